//! The API of a node whose key is locked. It responds to as much as `docker swarm unlock` needs.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::json;
use shoal_secrets::secret_key::SecretKey;
use shoal_system::task::spawn_task;
use tokio::sync::{Semaphore, mpsc};

use crate::audit::{AuditEntry, AuditLog};
use crate::engine::EngineApiInfo;
use crate::error::ApiError;
use crate::listen::{ApiSocket, describe_peer};
use crate::requests::version;
use crate::state::{read_body, read_json};

const MAX_CONNECTIONS: usize = 64;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Swarm's wording, which scripts search for.
const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" or \"shoal unlock\" to unlock it.";

/// Serves the socket until `unlock` accepts a key, and returns its result. Later clients wait for the node to start.
pub async fn serve<T: Send + 'static>(
    socket: &ApiSocket,
    log: AuditLog,
    unlock: impl Fn(&SecretKey) -> Option<T> + Send + Sync + 'static,
) -> T {
    let (unlock, permits) = (Arc::new(unlock), Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    let (unlocked, mut results) = mpsc::channel(1);
    loop {
        let stream = tokio::select! {
            biased;
            Some(result) = results.recv() => return result,
            stream = socket.accept() => stream,
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let shared = (Arc::clone(&unlock), unlocked.clone(), log.clone(), describe_peer(&stream));
        let service = service_fn(move |request: Request<Incoming>| {
            let (unlock, unlocked, log, source) = shared.clone();
            async move {
                let is_attempt = request.uri().path().ends_with("/swarm/unlock");
                let mut opened = None;
                let try_key = |key: &SecretKey| unlock(key).map(|result| opened = Some(result));
                let mut response = respond(request.map(Body::new), try_key).await.into_response();
                if is_attempt {
                    record_attempt(&log, source, response.status()).await;
                }
                if let Some(opened) = opened {
                    let _ = unlocked.try_send(opened);
                }
                let version =
                    HeaderValue::from_str(&EngineApiInfo::default().api_version.to_string());
                response.headers_mut().extend(version.ok().map(|value| (API_VERSION, value)));
                response.headers_mut().insert("Swarm", HeaderValue::from_static("locked"));
                Ok::<_, Infallible>(response)
            }
        });
        spawn_task(async move {
            let mut builder = hyper::server::conn::http1::Builder::new();
            let connection =
                builder.keep_alive(false).serve_connection(TokioIo::new(stream), service);
            let _ = tokio::time::timeout(CONNECTION_TIMEOUT, connection).await;
            drop(permit);
        });
    }
}

/// A locked node has no peers, so the entry stays on this host. The writer warns if it cannot store it.
async fn record_attempt(log: &AuditLog, source: String, status: StatusCode) {
    let entry = AuditEntry {
        user: "(socket)".to_owned(),
        source,
        status: Some(status.as_u16()),
        reason: if status.is_success() { "" } else { "invalid key" }.to_owned(),
        ..log.new_entry("unlock")
    };
    let line = entry.to_line();
    tracing::info!(target: "audit", "{line}");
    log.journal.store(vec![line], true).await;
}

const API_VERSION: axum::http::HeaderName = axum::http::HeaderName::from_static("api-version");

async fn respond(
    request: Request,
    try_key: impl FnOnce(&SecretKey) -> Option<()>,
) -> Result<Response, ApiError> {
    let (head, body) = request.into_parts();
    let body = read_body(body).await?;
    match (head.method.as_str(), version::split(head.uri.path()).1) {
        ("GET" | "HEAD", "/_ping") => Ok("OK".into_response()),
        ("GET", "/info") => {
            Ok(Json(json!({ "Swarm": { "LocalNodeState": "locked", "Error": LOCKED } }))
                .into_response())
        }
        ("POST", "/swarm/unlock") => {
            let key = SecretKey::parse(read_json(&body)?["UnlockKey"].as_str().unwrap_or_default());
            try_key(&key.map_err(ApiError::bad_request)?).map(IntoResponse::into_response).ok_or_else(|| {
                tracing::warn!("an invalid unlock key was refused");
                ApiError::bad_request(
                    "invalid key: `docker swarm unlock-key` on another member prints it. If it was rotated while this host was down, use the previous key",
                )
            })
        }
        _ => Err(ApiError::unavailable(LOCKED)),
    }
}
