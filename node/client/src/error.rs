//! Why a request has failed.
//!
//! A node's error has a [code](Refusal). One that it passes on from its engine has only a status. This module is the one place that
//! interprets them.

use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;
use shoal_wire::v1::{PREVIOUS_RELEASE, Refusal};

use crate::interrupt::Interrupted;
use crate::previous;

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
    #[error(
        "the node at {address} runs shoal {version}, which this client does not support. Upgrade the cluster with `shoal node upgrade` of shoal {} first, or stop shoal on all hosts and replace the binaries{}",
        PREVIOUS_RELEASE,
        if *.was_change { ". The node has received this change, and may have made it" } else { "" }
    )]
    UnsupportedNode { address: String, version: String, was_change: bool },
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

impl From<Interrupted> for ClientError {
    fn from(_: Interrupted) -> Self {
        Self::Cancelled
    }
}

impl ClientError {
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Refused { reason: Refusal::NotFound, .. })
    }

    /// Whether the node has refused the request itself, and has not failed.
    pub fn is_client_error(&self) -> bool {
        use Refusal::{Conflict, Forbidden, ImageForbidden, Invalid, NotFound, Unauthenticated};
        matches!(
            self,
            Self::Refused {
                reason: Unauthenticated
                    | Forbidden
                    | ImageForbidden
                    | NotFound
                    | Conflict
                    | Invalid,
                ..
            }
        )
    }

    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::Refused { reason, .. } => *reason == Refusal::Unavailable,
            Self::Cancelled | Self::LockLost(_) | Self::UnsupportedNode { .. } => false,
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
}

pub(crate) fn error_from_response(
    status: StatusCode,
    code: Option<&str>,
    body: &[u8],
) -> ClientError {
    let message = serde_json::from_slice::<Value>(body)
        .ok()
        .and_then(|value| value["message"].as_str().map(str::to_owned))
        .unwrap_or_else(|| format!("the node responded with {status}"));
    let reason = match code {
        Some(code) => Refusal::from_code(code),
        None => previous::decode_refusal(status, &message),
    };
    let reason = reason.unwrap_or(Refusal::from_status(status.as_u16()));
    // A dockerd that is not in a swarm returns this for every swarm endpoint.
    let message = if message.starts_with("This node is not a swarm manager") {
        "this is the socket of a Docker engine, not of a shoal node: pass the node's socket with --host (the default is unix:///run/shoal/docker.sock)".to_owned()
    } else if message == "page not found" {
        "page not found: is this the socket of a shoal node, and does its version support this command? DOCKER_HOST may name a Docker engine".to_owned()
    } else {
        message
    };
    ClientError::Refused { reason, message }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_code_determines_the_refusal_and_the_text_counts_only_without_one() {
        let stale = "rpc error: update out of sequence";
        for (status, code, message, reason) in [
            (500, Some("out-of-sequence"), "it has changed", Refusal::OutOfSequence),
            (500, Some("failed"), stale, Refusal::Failed),
            (409, Some("of-a-later-version"), "it is in use", Refusal::Conflict),
            (500, None, stale, Refusal::OutOfSequence),
            (403, None, "namespace a refuses the image b: no", Refusal::ImageForbidden),
            (403, None, "this needs the role admin", Refusal::Forbidden),
            (418, None, "unknown", Refusal::Invalid),
        ] {
            let body = json!({ "message": message }).to_string();
            let error =
                error_from_response(StatusCode::from_u16(status).unwrap(), code, body.as_bytes());
            assert_eq!(error, ClientError::Refused { reason, message: message.to_owned() });
        }
    }
}
