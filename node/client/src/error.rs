//! Why a request has failed.

use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;

use crate::interrupt::Interrupted;

/// A failed or rejected API request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    #[error(
        "cannot reach a shoal node at unix://{}: {reason}. Start one with `shoal up`, or name another with --host", socket.display()
    )]
    Unreachable { socket: PathBuf, reason: String },
    #[error("cannot reach a shoal node at tcp://{address}: {reason}")]
    UnreachableTls { address: String, reason: String },
    #[error("cannot reach a shoal node at ssh://{address}: {reason}")]
    UnreachableSsh { address: String, reason: String },
    #[error(
        "cannot use unix://{}: permission denied. Use sudo, or add this user to the group docker", .0.display()
    )]
    Denied(PathBuf),
    #[error("{message}")]
    Refused { status: StatusCode, message: String },
    #[error(
        "the node's response was interrupted: {0}. A change that it was asked for may or may not have been made; check before you retry"
    )]
    Interrupted(String),
    #[error("the node did not respond within {} s. A change that it was asked for may or may not have been made; check before you retry", .0.as_secs())]
    Timeout(Duration),
    #[error("cannot read the node's response: {0}. Check that this is the socket of a shoal node")]
    Malformed(String),
    /// The request has changed nothing.
    #[error("interrupted; no further change was sent")]
    Cancelled,
    #[error(
        "interrupted while the node was working on a request, which it may still complete; check before you retry"
    )]
    Abandoned,
}

impl From<Interrupted> for ClientError {
    fn from(_: Interrupted) -> Self {
        Self::Cancelled
    }
}

impl ClientError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if *status == StatusCode::NOT_FOUND)
    }

    /// Whether the node has refused the request itself, and has not failed.
    pub fn is_client_error(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if status.is_client_error())
    }

    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Refused { status, .. } => *status == StatusCode::SERVICE_UNAVAILABLE,
            Self::Cancelled => false,
            _ => true,
        }
    }

    /// Whether the node has certainly not received a change.
    pub fn is_unsent(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::UnreachableTls { .. }
                | Self::UnreachableSsh { .. }
                | Self::Denied(_)
                | Self::Cancelled
        )
    }

    /// Whether the update was rejected because the object was modified concurrently.
    pub fn is_out_of_sequence(&self) -> bool {
        matches!(self, Self::Refused { message, .. } if message.ends_with("update out of sequence"))
    }
}

pub(crate) fn error_from_response(status: StatusCode, body: &[u8]) -> ClientError {
    let message = serde_json::from_slice::<Value>(body)
        .ok()
        .and_then(|value| value["message"].as_str().map(str::to_owned))
        .unwrap_or_else(|| format!("the node responded with {status}"));
    // A dockerd that is not in a swarm returns this for every swarm endpoint.
    let message = if message.starts_with("This node is not a swarm manager") {
        "this is the socket of a Docker engine, not of a shoal node: pass the node's socket with --host (the default is unix:///run/shoal/docker.sock)".to_owned()
    } else if message == "page not found" {
        "page not found: is this the socket of a shoal node, and does its version support this command?".to_owned()
    } else {
        message
    };
    ClientError::Refused { status, message }
}
