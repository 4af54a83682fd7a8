//! A minimal HTTP client for the local engine. Like the docker CLI, it uses one connection per request.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

/// The newest minor version of engine API 1.x that shoal knows. Newer engines are addressed with this version.
pub(crate) const NEWEST_KNOWN: u32 = bollard::API_DEFAULT_VERSION.minor_version as u32;

/// The version to use with an engine that supports `oldest` to `newest`.
pub(crate) fn common_version(oldest: u32, newest: u32) -> u32 {
    newest.min(NEWEST_KNOWN).max(oldest)
}

/// The negotiated minor version of each engine, by socket.
static NEGOTIATED: Mutex<BTreeMap<PathBuf, u32>> = Mutex::new(BTreeMap::new());

fn negotiated() -> MutexGuard<'static, BTreeMap<PathBuf, u32>> {
    // No code panics while holding the lock.
    NEGOTIATED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets the minor version for all later requests to this engine.
pub(crate) fn set_negotiated_version(socket: &Path, minor: u32) {
    negotiated().insert(socket.to_owned(), minor);
}

/// The negotiated minor version; 0 before negotiation.
pub(crate) fn negotiated_version(socket: &Path) -> u32 {
    negotiated().get(socket).copied().unwrap_or(0)
}

/// Prefixes the request's path with the API version.
pub(crate) fn with_version<B>(mut request: Request<B>, minor: u32) -> Request<B> {
    let uri = request.uri();
    // These two are used for negotiation, which must also work after the engine is replaced.
    if minor == 0 || matches!(uri.path(), "/_ping" | "/version") {
        return request;
    }
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = format!("/v1.{minor}{path}").parse().ok();
    if let Ok(uri) = hyper::Uri::from_parts(parts) {
        *request.uri_mut() = uri;
    }
    request
}

/// Like [`send`], but with the negotiated API version. For the node's own requests.
pub(crate) async fn send_versioned(
    socket: &Path,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    send(socket, with_version(request, negotiated_version(socket))).await
}

/// Timeout for simple queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 4 * 1024 * 1024;

/// Sends a small request and parses the response as JSON. A body that is not JSON becomes null.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn request_json(
    socket: &Path,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> Result<(StatusCode, Value), String> {
    let exchange = async {
        let body = body.map(Value::to_string).unwrap_or_default();
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, "docker")
            .header(CONTENT_TYPE, "application/json")
            .header(CONTENT_LENGTH, body.len())
            .body(Body::from(body))
            .map_err(|error| error.to_string())?;
        let response = send_versioned(socket, request).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
    };
    let response = tokio::time::timeout(QUERY_TIMEOUT, exchange).await;
    response.map_err(|_| "the engine does not respond".to_owned())?
}

/// Timeout for connecting to the engine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one request. Only connecting has a timeout, because `docker wait` may take days. Dropping the future or the
/// body cancels the call.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn send(
    socket: &Path,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, UnixStream::connect(socket))
        .await
        .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?
        .map_err(|error| error.to_string())?;
    send_over(stream, request).await
}

/// Sends one request over a connection that is used for nothing else.
///
/// # Errors
/// A description of the failure.
pub(crate) async fn send_over(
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_use_the_newest_common_version() {
        assert_eq!(common_version(12, 41), 41);
        assert_eq!(common_version(44, NEWEST_KNOWN + 9), NEWEST_KNOWN);
        assert_eq!(common_version(NEWEST_KNOWN + 2, NEWEST_KNOWN + 9), NEWEST_KNOWN + 2);
        let versioned_uri = |path: &str, minor| {
            let request = Request::get(format!("unix://2f61:0{path}"));
            let request = request.body(bollard::body_full("".into())).unwrap();
            with_version(request, minor).uri().to_string()
        };
        assert_eq!(
            versioned_uri("/containers/a/json?size=1", 41),
            "unix://2f61:0/v1.41/containers/a/json?size=1"
        );
        assert_eq!(versioned_uri("/containers/json", 0), "unix://2f61:0/containers/json");
        assert_eq!(versioned_uri("/version", 41), "unix://2f61:0/version");
    }
}
