//! Plain HTTP to the engine, for proxied requests and for responses that are needed as they are. Like the docker CLI,
//! it uses one connection per request. Errors are descriptions, which callers put into their own messages.

use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use bollard::errors::Error as BollardError;
use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use super::{CallError, DockerClient, READ_TIMEOUT, WRITE_TIMEOUT};

const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl DockerClient {
    /// Sends a request unchanged; see [`send_to`].
    pub async fn forward(&self, request: Request<Body>) -> Result<Response<Incoming>, String> {
        send_to(self.socket(), request).await
    }

    /// Sends a request with the negotiated API version.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>, String> {
        self.forward(self.0.version.apply(request)).await
    }

    /// Sends a GET whose response is a stream or may be large.
    pub async fn get(&self, path: &str) -> Result<Response<Incoming>, String> {
        self.send(request(Method::GET, path, None)?).await
    }

    /// Sends a small request and parses the response as JSON. A body that is not JSON becomes null. It takes
    /// its turn and has its limit like a typed call.
    pub async fn json(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<(StatusCode, Value), String> {
        let limit = if method == Method::GET { READ_TIMEOUT } else { WRITE_TIMEOUT };
        let exchange = async {
            let response = self.send(request(method, path, body)?).await?;
            let status = response.status();
            let body = read_body(response.into_body()).await?;
            Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
        };
        let exchange = exchange
            .map_err(|reason: String| BollardError::IOError { err: std::io::Error::other(reason) });
        self.calls().run("respond", limit, exchange).await.map_err(|error| match error {
            CallError::Timeout { .. } => "the engine does not respond".to_owned(),
            CallError::Unavailable(reason) => reason,
            other => other.to_string(),
        })
    }
}

/// Builds a request to the engine, with an optional JSON body.
pub fn request(method: Method, path: &str, body: Option<&Value>) -> Result<Request<Body>, String> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let request = Request::builder().method(method).uri(path).header(HOST, "docker");
    let request =
        request.header(CONTENT_TYPE, "application/json").header(CONTENT_LENGTH, body.len());
    request.body(Body::from(body)).map_err(|error| error.to_string())
}

/// Reads the body of a small response.
pub async fn read_body(body: Incoming) -> Result<Bytes, String> {
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
    Ok(body.map_err(|error| error.to_string())?.to_bytes())
}

/// Builds the `filters` query parameter of a list request.
pub fn filters(filters: &Value) -> String {
    // A pair of strings can always be encoded.
    serde_urlencoded::to_string([("filters", filters.to_string())]).unwrap_or_default()
}

/// Sends one request to the engine or a plugin. Only connecting has a timeout, because `docker wait` may take
/// days. Dropping the future or the body cancels the call.
///
/// # Errors
/// A description of the failure.
pub fn send_to(
    socket: &Path,
    request: Request<Body>,
) -> BoxFuture<'_, Result<Response<Incoming>, String>> {
    Box::pin(async move {
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(socket))
            .await
            .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
            .map_err(|error| error.to_string())?;
        send_over(stream, request).await
    })
}

/// Sends one request over a connection that is used for nothing else.
///
/// # Errors
/// A description of the failure.
pub async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    tokio::spawn(async move {
        // An error here also ends the response body, so its reader sees it.
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "engine connection failed");
        }
    });
    sender.send_request(request).await.map_err(|error| error.to_string())
}
