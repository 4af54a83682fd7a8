//! One request to the local engine over a connection of its own, as the docker command line makes it.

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

/// The newest minor version of the engine's API 1 that is known here. A newer engine is asked in this one's way.
pub(crate) const NEWEST_KNOWN: u32 = bollard::API_DEFAULT_VERSION.minor_version as u32;

/// The version to speak with an engine that has those from `oldest` to `newest`.
pub(crate) fn common_version(oldest: u32, newest: u32) -> u32 {
    newest.min(NEWEST_KNOWN).max(oldest)
}

/// The minor version that was agreed on with each engine, by its socket.
static AGREED: Mutex<BTreeMap<PathBuf, u32>> = Mutex::new(BTreeMap::new());

fn all_agreed() -> MutexGuard<'static, BTreeMap<PathBuf, u32>> {
    // Nothing panics while it is held.
    AGREED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// From now on requests to this engine name this minor version.
pub(crate) fn agree(socket: &Path, minor: u32) {
    all_agreed().insert(socket.to_owned(), minor);
}

/// 0 before the engine was asked.
pub(crate) fn agreed_version(socket: &Path) -> u32 {
    all_agreed().get(socket).copied().unwrap_or(0)
}

/// The request with the API's version in its path.
pub(crate) fn named<B>(mut request: Request<B>, minor: u32) -> Request<B> {
    let uri = request.uri();
    // By these two an engine is asked what it speaks, also after another one has taken its place.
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

/// A request of the node's own, in the version that was agreed on. As [`send`].
pub(crate) async fn ask(
    socket: &Path,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    send(socket, named(request, agreed_version(socket))).await
}

/// How long an engine may take for what it knows by heart.
const ANSWER_TIME: Duration = Duration::from_secs(15);
const MAX_ANSWER_BYTES: usize = 4 * 1024 * 1024;

/// A short question with a short answer. What is no JSON is null.
///
/// # Errors
/// Why there is no answer, in words.
pub(crate) async fn ask_json(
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
        let answer = ask(socket, request).await?;
        let status = answer.status();
        let body = Limited::new(answer.into_body(), MAX_ANSWER_BYTES).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        Ok((status, serde_json::from_slice(&body).unwrap_or_default()))
    };
    let answer = tokio::time::timeout(ANSWER_TIME, exchange).await;
    answer.map_err(|_| "the engine does not answer".to_owned())?
}

/// How long an engine may take to accept a connection.
const CONNECT_TIME: Duration = Duration::from_secs(5);

/// Only connecting has a deadline here: `docker wait` may take days. Dropping the future or the body ends
/// the call.
///
/// # Errors
/// Why there is no answer, in words.
pub(crate) async fn send(
    socket: &Path,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let stream = tokio::time::timeout(CONNECT_TIME, UnixStream::connect(socket))
        .await
        .map_err(|_| format!("no connection within {CONNECT_TIME:?}"))?
        .map_err(|error| error.to_string())?;
    send_over(stream, request).await
}

/// Sends one request over a connection that is used for nothing else.
///
/// # Errors
/// Why there is no response.
pub(crate) async fn send_over(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    tokio::spawn(async move {
        // An error here also ends the response's body, where whoever reads it sees it.
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "a connection to the engine broke");
        }
    });
    sender.send_request(request).await.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_name_the_newest_version_that_both_know() {
        assert_eq!(common_version(12, 41), 41);
        assert_eq!(common_version(44, NEWEST_KNOWN + 9), NEWEST_KNOWN);
        assert_eq!(common_version(NEWEST_KNOWN + 2, NEWEST_KNOWN + 9), NEWEST_KNOWN + 2);
        let asked = |path: &str, minor| {
            let request = Request::get(format!("unix://2f61:0{path}"));
            let request = request.body(bollard::body_full("".into())).unwrap();
            named(request, minor).uri().to_string()
        };
        assert_eq!(
            asked("/containers/a/json?size=1", 41),
            "unix://2f61:0/v1.41/containers/a/json?size=1"
        );
        assert_eq!(asked("/containers/json", 0), "unix://2f61:0/containers/json");
        assert_eq!(asked("/version", 41), "unix://2f61:0/version");
    }
}
