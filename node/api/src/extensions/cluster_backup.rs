//! `/shoal/v1/backup` and `/restore`: the cluster state in the format of [`shoal_backups::state`].
//!
//! The routes below `/restore` apply the core's rules to a state, for a client that lacks the core. They change nothing.

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::Query;
use axum::http::StatusCode;
use serde::Deserialize;
use shoal_backups::state::{ClusterState, MAX_BYTES};
use shoal_core::{hold_for_restore, read_restore_progress, read_saved_stack};
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::restore::{RestorePlan, RestoreProgress, SavedStack};
use shoal_system::clock::wall_now;

use crate::error::ApiError;
use crate::extensions::what_if::run_blocking;
use crate::state::{Api, check_value_count};

pub(crate) async fn create(api: Api) -> Result<Vec<u8>, ApiError> {
    let state = own_state(&api).await?;
    state.encode().map_err(|error| ApiError::unavailable(format!("cannot make a backup: {error}")))
}

pub(crate) async fn restore(api: Api, body: Body) -> Result<StatusCode, ApiError> {
    let refuse = |reason: &dyn std::fmt::Display| {
        ApiError::bad_request(format!("cannot restore the backup: {reason}. Nothing was changed"))
    };
    let bytes = axum::body::to_bytes(body, MAX_BYTES).await.map_err(|error| refuse(&error))?;
    api.backend
        .as_admin()?
        .restore(ClusterState::decode(&bytes).map_err(|error| refuse(&error))?)
        .await?;
    Ok(StatusCode::ACCEPTED)
}

pub(crate) async fn own_progress(api: Api) -> Result<Json<RestoreProgress>, ApiError> {
    progress_of(own_state(&api).await?).await
}

/// The body is a state.
pub(crate) async fn progress_of_body(body: Body) -> Result<Json<RestoreProgress>, ApiError> {
    let state = ClusterState::decode(&receive(body).await?).map_err(unreadable)?;
    progress_of(state).await
}

async fn progress_of(state: ClusterState) -> Result<Json<RestoreProgress>, ApiError> {
    run_blocking(move || Json(read_restore_progress(&state.records, wall_now()))).await
}

/// The body is a [`RestorePlan`] as one line of JSON, and then a state. Returns that state with all services held.
pub(crate) async fn add_holds(body: Body) -> Result<Vec<u8>, ApiError> {
    let bytes = receive(body).await?;
    run_blocking(move || encode_with_holds(&bytes)).await?
}

fn encode_with_holds(request: &[u8]) -> Result<Vec<u8>, ApiError> {
    let mut parts = request.splitn(2, |byte| *byte == b'\n');
    let line = parts.next().unwrap_or_default();
    check_value_count(line)?;
    let plan: RestorePlan = serde_json::from_slice(line).map_err(unreadable)?;
    let mut state = ClusterState::decode(parts.next().unwrap_or_default()).map_err(unreadable)?;
    hold_for_restore(&mut state.records, &plan, wall_now())?;
    state.encode().map_err(|error| ApiError::bad_request(error.to_string()))
}

#[derive(Debug, Deserialize)]
pub(crate) struct StackQuery {
    stack: String,
    /// The name under which the stack is about to be restored.
    name: String,
}

/// The body is a state. Returns a stack of that state, unless this cluster cannot restore it under the given name.
pub(crate) async fn read_stack(
    api: Api,
    Query(StackQuery { stack, name }): Query<StackQuery>,
    body: Body,
) -> Result<Json<SavedStack>, ApiError> {
    let bytes = receive(body).await?;
    let access = api.access();
    let [own, other] =
        [&stack, &name].map(|stack| access.namespaces.owner(stack).map(|owner| owner.name.clone()));
    if own != other {
        let describe = |owner: Option<String>| {
            owner.map_or("no namespace".to_owned(), |name| format!("namespace {name}"))
        };
        return Err(ApiError::conflict(format!(
            "stack {stack} belongs to {}, and {name} would belong to {}, with its data and secrets. Choose a name such as {stack}-old. Nothing was changed",
            describe(own),
            describe(other)
        )));
    }
    let state = ClusterState::decode(&bytes).map_err(unreadable)?;
    let namespace = access.namespaces.owner(&name);
    let allows_backup_labels =
        namespace.is_none_or(|namespace| namespace.allows(AllowanceKind::Backup, ""));
    let saved = run_blocking(move || read_saved_stack(&state.records, &stack, wall_now())).await?;
    Ok(Json(SavedStack { allows_backup_labels, ..saved }))
}

async fn own_state(api: &Api) -> Result<ClusterState, ApiError> {
    let state = api.backend.as_admin()?.cluster_state().await;
    state.ok_or_else(|| ApiError::unavailable("this node is stopping"))
}

async fn receive(body: Body) -> Result<Bytes, ApiError> {
    axum::body::to_bytes(body, MAX_BYTES).await.map_err(unreadable)
}

fn unreadable(error: impl std::fmt::Display) -> ApiError {
    ApiError::bad_request(format!("cannot read the request body: {error}"))
}
