//! `/volumes`: the engine's own, but for those with the label `shoal.shared=true`, which are the same on every host, and those whose
//! data follows a replica, which are removed with their copies.
//!
//! The definition of a shared volume is the cluster's. This host's engine is given it before it is asked about volumes, so that it shows
//! them as it does its own. It mounts nothing before a container needs it.

use axum::Json;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use node::desired::volumes::SHARED;
use node::io::command::Command;
use serde_json::{Value, json};

use crate::api::endpoints::networks::with_body;
use crate::api::endpoints::passthrough;
use crate::api::error::ApiError;
use crate::api::show::rfc3339;
use crate::api::state::Api;
use crate::volumes::State as Copy;

fn is_shared(spec: &Value) -> bool {
    spec["Labels"][SHARED].as_str().is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

pub(crate) async fn create(State(api): State<Api>, request: Request) -> Result<Response, ApiError> {
    let (request, bytes) = with_body(request).await;
    let spec = serde_json::from_slice::<Value>(&bytes).unwrap_or_default();
    if is_shared(&spec) {
        api.backend.command(Command::CreateVolume { spec }).await?;
    }
    Ok(passthrough::forward_or_refuse(State(api), request).await)
}

/// Lists and inspects, with what the cluster has defined.
pub(crate) async fn show(State(api): State<Api>, request: Request) -> Response {
    for volume in api.backend.volumes().await {
        if let Err(error) = api.engine.post_body("/volumes/create", &volume.spec).await {
            // It says so itself, in answer to the question.
            tracing::debug!(name = volume.name, %error, "a shared volume is not made here");
        }
    }
    passthrough::forward_or_refuse(State(api), request).await
}

pub(crate) async fn remove(
    State(api): State<Api>,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let (shared, following) = tokio::join!(api.backend.volumes(), api.backend.following());
    let known = shared.iter().any(|volume| volume.name == name)
        || following.iter().any(|(view, _)| view.volume == name);
    if !known {
        return Ok(passthrough::forward_or_refuse(State(api), request).await);
    }
    api.backend.command(Command::RemoveVolume { name }).await?;
    let response = passthrough::forward_or_refuse(State(api), request).await;
    // This host may never have had it.
    if response.status() == StatusCode::NOT_FOUND {
        let mut gone = Response::default();
        *gone.status_mut() = StatusCode::NO_CONTENT;
        return Ok(gone);
    }
    Ok(response)
}

/// Volumes whose data follows a replica.
pub(crate) async fn following(State(api): State<Api>) -> Json<Value> {
    let volumes = api.backend.following().await;
    let shown = volumes.into_iter().map(|(view, copies)| {
        let copy = |(host, state): (String, Option<Copy>)| {
            json!({ "host": host, "state": in_words(state.as_ref()), "behind_ms": state.and_then(|state| state.behind_ms) })
        };
        json!({
            "name": view.volume,
            "host": view.writer,
            "since": rfc3339::from_wall(view.since),
            "copies": copies.into_iter().map(copy).collect::<Vec<_>>(),
        })
    });
    Json(shown.collect())
}

pub(crate) fn in_words(copy: Option<&Copy>) -> String {
    match copy {
        None => "cannot be asked".to_owned(),
        Some(Copy { why, .. }) if !why.is_empty() => why.clone(),
        Some(Copy { behind_ms: Some(behind), .. }) => {
            format!("whole, {} s behind at most", behind.div_ceil(1_000) + 5)
        }
        Some(Copy { arrived, .. }) => format!("being filled, {} MB have come", arrived / 1_000_000),
    }
}

/// This node goes on from its copy.
pub(crate) async fn take(
    State(api): State<Api>,
    Path(name): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.backend.command(Command::TakeVolume { name }).await?;
    Ok(StatusCode::NO_CONTENT)
}
