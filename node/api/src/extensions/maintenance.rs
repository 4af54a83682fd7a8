//! Prepares a host for a reboot, or its shoal for a restart. Each route returns `{"pending": [...]}` and is polled
//! until the list is empty.

use axum::Json;
use axum::extract::Path;
use shoal_model::io::command::{Command, Maintenance};

use crate::error::ApiError;
use crate::state::Api;
use crate::v1::PendingSteps;

type Response = Result<Json<PendingSteps>, ApiError>;

/// Lists the steps still pending before a drained member is safe to reboot.
pub(crate) async fn drain(api: Api, Path(reference): Path<String>) -> Response {
    let member = api.member(&reference).await?;
    let Json(steps) = pending(&api, Maintenance::Drain(member.id)).await?;
    Ok(Json(PendingSteps { notes: api.backend.staying_members(member.id).await, ..steps }))
}

/// Lists the work that a restart of a member's node would interrupt.
pub(crate) async fn work_in_progress(api: Api, Path(reference): Path<String>) -> Response {
    let member = api.member(&reference).await?;
    respond(api.backend.work_in_progress(member.id).await)
}

/// Prepares for a shutdown of this host.
pub(crate) async fn shutdown(api: Api) -> Response {
    api.command(Command::PrepareShutdown).await?;
    pending(&api, Maintenance::Shutdown).await
}

/// Prepares for a restart of this process.
pub(crate) async fn restart(api: Api) -> Response {
    api.command(Command::PrepareRestart).await?;
    pending(&api, Maintenance::Restart).await
}

async fn pending(api: &Api, maintenance: Maintenance) -> Response {
    respond(api.backend.pending(maintenance).await)
}

fn respond(pending: Option<Vec<String>>) -> Response {
    let pending = pending.ok_or_else(|| ApiError::unavailable("this node is stopping"))?;
    Ok(Json(PendingSteps { pending, notes: Vec::new() }))
}
