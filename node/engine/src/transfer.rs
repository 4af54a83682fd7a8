//! Pulls and pushes images. Each is one request whose response is a progress stream.
//!
//! This bypasses bollard, which encodes credentials with the standard base64 alphabet. Engines decode only the URL-safe
//! alphabet (RFC 4648 section 5) and silently ignore credentials that they cannot decode. Passwords whose encoding
//! contains one of the two differing characters would fail.

use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use bollard::errors::Error as BollardError;
use http_body_util::{BodyExt, Limited};
use hyper::Request;
use hyper::body::Incoming;
use hyper::header::{CONTENT_LENGTH, HOST};
use serde_json::Value;
use shoal_model::spec::registry_auth::RegistryAuth;

use super::DockerClient;

/// Idle timeout for a transfer. An unreachable registry often just never responds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a progress line or an error body.
const MAX_LINE_BYTES: usize = 256 * 1024;

impl DockerClient {
    /// Pulls `name` with `tag`, which may be a digest. Only the idle timeout applies.
    pub async fn pull(
        &self,
        name: &str,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), BollardError> {
        let query = serde_urlencoded::to_string([("fromImage", name), ("tag", tag)])
            .map_err(|error| failed(error.to_string()))?;
        transfer(self, &format!("/images/create?{query}"), auth).await
    }

    /// Pushes `name` with `tag` to the registry in its name. Only the idle timeout applies.
    pub async fn push(
        &self,
        name: &str,
        tag: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<(), BollardError> {
        let query = serde_urlencoded::to_string([("tag", tag)])
            .map_err(|error| failed(error.to_string()))?;
        transfer(self, &format!("/images/{name}/push?{query}"), auth).await
    }
}

async fn transfer(
    client: &DockerClient,
    path: &str,
    auth: Option<&RegistryAuth>,
) -> Result<(), BollardError> {
    let mut request = Request::post(path).header(HOST, "docker").header(CONTENT_LENGTH, 0);
    if let Some(auth) = auth {
        request = request.header("X-Registry-Auth", URL_SAFE.encode(auth.reveal()));
    }
    let request = request.body(Body::empty()).map_err(|error| failed(error.to_string()))?;
    let response = tokio::time::timeout(IDLE_TIMEOUT, client.send(request))
        .await
        .map_err(|_| idle_timeout_error())?
        .map_err(|reason| BollardError::IOError { err: std::io::Error::other(reason) })?;
    let status = response.status();
    if status.is_success() {
        follow(response.into_body()).await
    } else {
        error_from_response(status, response).await
    }
}

async fn error_from_response(
    status: hyper::StatusCode,
    response: hyper::Response<Incoming>,
) -> Result<(), BollardError> {
    let body = Limited::new(response.into_body(), MAX_LINE_BYTES).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    let parsed = serde_json::from_slice::<Value>(&body).ok();
    let parsed = parsed.and_then(|parsed| parsed["message"].as_str().map(str::to_owned));
    let message = parsed.unwrap_or_else(|| String::from_utf8_lossy(&body).trim().to_owned());
    Err(BollardError::DockerResponseServerError { status_code: status.as_u16(), message })
}

/// Reads the progress stream to its end. Errors arrive in the last line, after a successful status.
async fn follow(mut body: Incoming) -> Result<(), BollardError> {
    let mut line = Vec::new();
    loop {
        let frame = tokio::time::timeout(IDLE_TIMEOUT, body.frame())
            .await
            .map_err(|_| idle_timeout_error())?;
        let Some(frame) = frame else { return check_line(&line) };
        let frame = frame.map_err(|error| BollardError::IOError {
            err: std::io::Error::other(error.to_string()),
        })?;
        for byte in frame.data_ref().map(|data| &data[..]).unwrap_or_default() {
            if *byte != b'\n' {
                line.push(*byte);
                continue;
            }
            check_line(&line)?;
            line.clear();
        }
        if line.len() > MAX_LINE_BYTES {
            return Err(failed("cannot parse the engine's progress output".to_owned()));
        }
    }
}

fn check_line(line: &[u8]) -> Result<(), BollardError> {
    let step = serde_json::from_slice::<Value>(line).unwrap_or_default();
    // Older engines use the deprecated `error` field.
    match step["errorDetail"]["message"].as_str().or(step["error"].as_str()) {
        Some(error) => Err(failed(error.to_owned())),
        None => Ok(()),
    }
}

fn failed(error: String) -> BollardError {
    BollardError::DockerStreamError { error }
}

fn idle_timeout_error() -> BollardError {
    failed(format!("the registry sent nothing for {} s", IDLE_TIMEOUT.as_secs()))
}

#[cfg(test)]
mod tests {
    use super::check_line;

    #[test]
    fn errors_are_read_from_either_field() {
        for line in [
            r#"{"errorDetail":{"message":"no such tag"},"error":"no such tag"}"#,
            r#"{"errorDetail":{"message":"no such tag"}}"#,
            r#"{"error":"no such tag"}"#,
        ] {
            assert!(check_line(line.as_bytes()).unwrap_err().to_string().contains("no such tag"));
        }
        for line in [r#"{"status":"Pulling","errorDetail":null}"#, "", "no JSON"] {
            assert!(check_line(line.as_bytes()).is_ok(), "{line}");
        }
    }
}
