//! Why a request has failed.
//!
//! A node responds with only a status and a text, as Docker does. This module is the one place that interprets them.

use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;
use shoal_model::reason::decode;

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
    UnreachableSsh {
        address: String,
        reason: String,
        /// The host has refused the user's key or password.
        is_denied: bool,
    },
    #[error(
        "{0} belongs to another cluster than before, and this command has no other member of that one to use. If the new cluster replaces it, run `shoal login` for this address again, for a context with --context NAME --force. To use it once, name it with --host"
    )]
    OtherCluster(String),
    #[error(
        "cannot use unix://{}: permission denied. Use sudo, or add this user to the group docker", .0.display()
    )]
    Denied(PathBuf),
    #[error("{message}")]
    Refused { reason: Refusal, message: String },
    #[error(
        "the node's response was interrupted: {0}. A change that it was asked for may or may not have been made; check before you retry"
    )]
    Interrupted(String),
    #[error("the node did not respond within {} s. A change that it was asked for may or may not have been made; check before you retry", .0.as_secs())]
    Timeout(Duration),
    /// The client has lost the member with this id during a change, and is connected again.
    #[error(
        "{address} has stopped responding. A change that it was asked for may or may not have been made; check before you retry"
    )]
    Unconfirmed { address: String, member: String },
    #[error("cannot read the node's response: {0}. Check that this is the socket of a shoal node")]
    Malformed(String),
    /// The request has changed nothing.
    #[error("interrupted; no further change was sent")]
    Cancelled,
    #[error(
        "interrupted while the node was working on a request, which it may still complete; check before you retry"
    )]
    Abandoned,
    /// The request was not sent.
    #[error("{0}, so this command has stopped, and changes nothing more: see `shoal status`")]
    LockLost(String),
    /// The request was not sent.
    #[error("no further change was made, because this command cannot renew its lock: {0}")]
    LockUnconfirmed(String),
}

/// Why a node has not done what it was asked to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// A container is already in the requested state.
    NotModified,
    /// An older node takes a route that it lacks for one of its engine, and so says that it `needs_admin`.
    Forbidden { needs_admin: bool },
    /// The object or the route does not exist.
    NotFound,
    /// The name is taken, the object is in use, or another command holds its lease.
    Conflict,
    /// Any other fault of the request.
    Invalid,
    /// The object has changed since the version that the update names.
    OutOfSequence,
    /// The node lacks the feature, for example because it runs plain processes.
    NotImplemented,
    /// The same request may succeed later.
    Unavailable,
    /// The node has stopped waiting for the work, which may still complete.
    TimedOut,
    /// Any other failure of the node.
    Failed,
}

impl Refusal {
    fn of(status: StatusCode, message: &str) -> Self {
        match status {
            _ if message.ends_with("update out of sequence") => Self::OutOfSequence,
            StatusCode::NOT_MODIFIED => Self::NotModified,
            StatusCode::FORBIDDEN => Self::Forbidden { needs_admin: decode::needs_admin(message) },
            StatusCode::NOT_FOUND => Self::NotFound,
            StatusCode::CONFLICT => Self::Conflict,
            StatusCode::NOT_IMPLEMENTED => Self::NotImplemented,
            StatusCode::SERVICE_UNAVAILABLE => Self::Unavailable,
            StatusCode::GATEWAY_TIMEOUT => Self::TimedOut,
            _ if status.is_client_error() => Self::Invalid,
            _ => Self::Failed,
        }
    }
}

impl From<Interrupted> for ClientError {
    fn from(_: Interrupted) -> Self {
        Self::Cancelled
    }
}

impl ClientError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { reason: Refusal::NotFound, .. })
    }

    /// Whether the node may be too old to have the route. It takes such a path for one of its engine, which only an admin may use.
    pub fn is_unknown_route(&self) -> bool {
        use Refusal::{Forbidden, NotFound, NotImplemented};
        matches!(
            self,
            Self::Refused {
                reason: NotFound | NotImplemented | Forbidden { needs_admin: true },
                ..
            }
        )
    }

    /// Whether the node has refused the request itself, and has not failed.
    pub fn is_client_error(&self) -> bool {
        use Refusal::{Conflict, Forbidden, Invalid, NotFound};
        matches!(
            self,
            Self::Refused { reason: Forbidden { .. } | NotFound | Conflict | Invalid, .. }
        )
    }

    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Refused { reason, .. } => *reason == Refusal::Unavailable,
            Self::Cancelled | Self::LockLost(_) => false,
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
                | Self::OtherCluster(_)
                | Self::Denied(_)
                | Self::Cancelled
                | Self::LockLost(_)
                | Self::LockUnconfirmed(_)
        )
    }

    /// Whether the update was rejected because the object was modified concurrently.
    pub fn is_out_of_sequence(&self) -> bool {
        matches!(self, Self::Refused { reason: Refusal::OutOfSequence, .. })
    }

    /// Whether the node names this object as a reason for its refusal.
    pub fn is_about(&self, name: &str) -> bool {
        matches!(self, Self::Refused { message, .. } if message.contains(&format!("'{name}'")))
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
        "page not found: is this the socket of a shoal node, and does its version support this command? DOCKER_HOST may name a Docker engine".to_owned()
    } else {
        message
    };
    ClientError::Refused { reason: Refusal::of(status, &message), message }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_status_and_the_text_determine_the_refusal() {
        for (status, message, reason) in [
            (500, "rpc error: update out of sequence", Refusal::OutOfSequence),
            (500, "the disk is full", Refusal::Failed),
            (403, "this needs the role admin", Refusal::Forbidden { needs_admin: true }),
            (403, "this needs the role viewer", Refusal::Forbidden { needs_admin: false }),
            (404, "service web not found", Refusal::NotFound),
            (418, "unknown", Refusal::Invalid),
        ] {
            let body = json!({ "message": message }).to_string();
            let error = error_from_response(StatusCode::from_u16(status).unwrap(), body.as_bytes());
            assert_eq!(error, ClientError::Refused { reason, message: message.to_owned() });
        }
    }
}
