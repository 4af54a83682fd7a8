//! `/shoal/v1/backup` and `/restore`: the cluster state in the format of [`shoal_backups::state`].

use axum::body::Body;
use axum::http::StatusCode;
use shoal_backups::state::{ClusterState, MAX_BYTES};

use crate::error::ApiError;
use crate::state::Api;

pub(crate) async fn create(api: Api) -> Result<Vec<u8>, ApiError> {
    let state = api.backend.as_admin()?.cluster_state().await;
    let state = state.ok_or_else(|| ApiError::unavailable("this node is stopping"))?;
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
