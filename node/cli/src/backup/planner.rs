//! The steps of a restore that need the core's rules: deriving the progress from a cluster state, and holding its services.
//!
//! The node computes them, so that the client-only build needs no core.

use bytes::Bytes;
use serde_json::json;
use shoal_backups::state::ClusterState;
use shoal_model::io::restore::{RestorePlan, RestoreProgress};

use super::file;
use crate::client::Client;
use crate::exit::Failure;

const PROGRESS_PATH: &str = "/shoal/v1/restore/progress";
const HOLDS_PATH: &str = "/shoal/v1/restore/holds";

/// Returns the progress of the node's own cluster.
pub(super) async fn fetch_progress(client: &Client) -> Result<RestoreProgress, Failure> {
    Ok(client.get_as(PROGRESS_PATH).await?)
}

pub(super) async fn read_progress(
    client: &Client,
    state: &ClusterState,
) -> Result<RestoreProgress, Failure> {
    let response = file::transfer_state(client, PROGRESS_PATH, encode(state)?, unreadable).await?;
    serde_json::from_slice(&response).map_err(|error| unreadable(&error))
}

/// Returns the encoding of `state` with all services held.
pub(super) async fn hold_services(
    client: &Client,
    state: &ClusterState,
    plan: &RestorePlan,
) -> Result<Bytes, Failure> {
    let mut body = format!("{}\n", json!(plan)).into_bytes();
    body.extend(encode(state)?);
    file::transfer_state(client, HOLDS_PATH, body, unreadable).await
}

fn encode(state: &ClusterState) -> Result<Vec<u8>, Failure> {
    state.encode().map_err(|error| Failure::failed(error.to_string()))
}

fn unreadable(error: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!("cannot read the node's response: {error}"))
}
