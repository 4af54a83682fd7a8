//! Preparing a host for a reboot, or its shoal for a restart. Each route answers `{"pending": [...]}` and is polled until that is empty.

use axum::Json;
use axum::extract::{Path, State};
use node::io::command::{Command, Maintenance};
use serde_json::{Value, json};

use crate::api::error::ApiError;
use crate::api::state::Api;

/// What keeps a drained member from being safe to reboot.
pub(crate) async fn drain(
    State(api): State<Api>,
    Path(wanted): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let member = api.member(&wanted).await?;
    pending(&api, Maintenance::Drain(member.id)).await
}

/// This host is about to go down.
pub(crate) async fn shutdown(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    api.backend.command(Command::PrepareShutdown).await?;
    pending(&api, Maintenance::Shutdown).await
}

/// This process is about to be replaced by another.
pub(crate) async fn restart(State(api): State<Api>) -> Result<Json<Value>, ApiError> {
    api.backend.command(Command::PrepareRestart).await?;
    pending(&api, Maintenance::Restart).await
}

async fn pending(api: &Api, maintenance: Maintenance) -> Result<Json<Value>, ApiError> {
    let pending = api.backend.pending(maintenance).await;
    let pending =
        pending.ok_or_else(|| ApiError::unavailable("this node is stopping".to_owned()))?;
    Ok(Json(json!({ "pending": pending })))
}
