//! The steps of a restore that need the core's rules: deriving the progress from a cluster state, and holding its services.
//!
//! The node computes them, so that the client-only build needs no core. A node before protocol 21 cannot. A build that has the
//! core then computes them itself, and the client-only build refuses the restore.

use bytes::Bytes;
use serde_json::json;
use shoal_backups::state::ClusterState;
use shoal_model::io::restore::{RestorePlan, RestoreProgress};
#[cfg(feature = "node")]
use shoal_system::clock::wall_now;

use super::file;
use crate::client::Client;
use crate::exit::Failure;

const PROGRESS_PATH: &str = "/shoal/v1/restore/progress";
const HOLDS_PATH: &str = "/shoal/v1/restore/holds";

/// The place where the core's rules are applied.
#[derive(Clone, Copy)]
pub(super) enum Planner {
    Node,
    #[cfg(feature = "node")]
    Local,
}

/// Returns the progress of the node's own cluster, and the planner that works with this node.
pub(super) async fn fetch_progress(client: &Client) -> Result<(RestoreProgress, Planner), Failure> {
    match client.get_as::<RestoreProgress>(PROGRESS_PATH).await {
        #[cfg(feature = "node")]
        Err(error) if error.is_not_found() => {
            let state = file::fetch_state(client).await?;
            Ok((Planner::Local.read_progress(client, &state).await?, Planner::Local))
        }
        #[cfg(not(feature = "node"))]
        Err(error) if error.is_not_found() => Err(Failure::failed(
            "the node runs an older shoal, on which the client-only build cannot restore. Nothing was changed. Run the command on the node's host, or upgrade the node with `shoal node upgrade --from DIRECTORY`",
        )),
        progress => Ok((progress?, Planner::Node)),
    }
}

impl Planner {
    pub(super) async fn read_progress(
        self,
        client: &Client,
        state: &ClusterState,
    ) -> Result<RestoreProgress, Failure> {
        match self {
            Self::Node => {
                let response =
                    file::transfer_state(client, PROGRESS_PATH, encode(state)?, unreadable).await?;
                serde_json::from_slice(&response).map_err(|error| unreadable(&error))
            }
            #[cfg(feature = "node")]
            Self::Local => Ok(shoal_core::read_restore_progress(&state.records, wall_now())),
        }
    }

    /// Returns the encoding of `state` with all services held.
    pub(super) async fn hold_services(
        self,
        client: &Client,
        state: &ClusterState,
        plan: &RestorePlan,
    ) -> Result<Bytes, Failure> {
        match self {
            Self::Node => {
                let mut body = format!("{}\n", json!(plan)).into_bytes();
                body.extend(encode(state)?);
                file::transfer_state(client, HOLDS_PATH, body, unreadable).await
            }
            #[cfg(feature = "node")]
            Self::Local => {
                let mut held = state.clone();
                shoal_core::hold_for_restore(&mut held.records, plan, wall_now())
                    .map_err(|error| Failure::failed(error.message))?;
                encode(&held).map(Bytes::from)
            }
        }
    }
}

fn encode(state: &ClusterState) -> Result<Vec<u8>, Failure> {
    state.encode().map_err(|error| Failure::failed(error.to_string()))
}

fn unreadable(error: &dyn std::fmt::Display) -> Failure {
    Failure::failed(format!("cannot read the node's response: {error}"))
}
