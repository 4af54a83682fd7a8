//! The peer messages of volume administration, sent as blob calls. Append only.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::io::command::{CommandError, CommandErrorKind};

/// The first byte of each request.
pub const TAG: u8 = b'X';
/// The first byte of a response frame that carries archive bytes instead of a [`Status`].
pub(super) const DATA_TAG: u8 = 0;

/// A request to a peer. Transfer IDs are chosen by the node that received the operator's command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Request {
    /// Starts an operation whose events become the transfer `id`. The response is the same as for `Poll`.
    Start {
        id: u64,
        operation: Operation,
    },
    /// Responds with the transfer's next events, or with none after a short wait.
    Poll {
        id: u64,
    },
    Cancel {
        id: u64,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    Export {
        volume: String,
    },
    /// The archive is the caller's transfer `upload`.
    Import {
        volume: String,
        upload: u64,
    },
    Promote {
        copy: String,
    },
    Take {
        volume: String,
    },
    /// Fails while a container writes to the volume.
    CheckIdle {
        volume: String,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Status {
    /// An archive follows. `bytes` is the size of the volume on disk.
    Ready {
        bytes: u64,
    },
    /// The last event of a successful transfer. `bytes` counts the data that it carried.
    Done {
        bytes: u64,
    },
    Failed(AdminFailure),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct AdminFailure {
    pub kind: FailureKind,
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    Invalid,
    NotFound,
    Conflict,
    /// A host, engine or disk failed.
    Unavailable,
    /// The change was accepted, and is not complete yet.
    Pending,
}

impl FailureKind {
    pub(crate) fn because(self, message: impl Into<String>) -> AdminFailure {
        // File names in a message can be long, and the frame has a limit.
        AdminFailure { kind: self, message: message.into().chars().take(2_000).collect() }
    }
}

impl From<String> for AdminFailure {
    fn from(message: String) -> Self {
        FailureKind::Unavailable.because(message)
    }
}

impl From<shoal_volume_sync::Error> for AdminFailure {
    fn from(error: shoal_volume_sync::Error) -> Self {
        error.to_string().into()
    }
}

impl From<CommandError> for AdminFailure {
    fn from(error: CommandError) -> Self {
        let kind = match error.kind {
            CommandErrorKind::Invalid
            | CommandErrorKind::Forbidden
            | CommandErrorKind::NotSupported => FailureKind::Invalid,
            CommandErrorKind::NotFound => FailureKind::NotFound,
            CommandErrorKind::Conflict | CommandErrorKind::OutOfSequence => FailureKind::Conflict,
            CommandErrorKind::NotStored | CommandErrorKind::Busy => FailureKind::Unavailable,
        };
        kind.because(error.message)
    }
}

impl Versioned for Request {
    const TAG: u8 = TAG;
    const VERSION: u8 = 1;
    const LIMIT: usize = 4 * 1024;
}

impl Versioned for Status {
    const TAG: u8 = b'Y';
    const VERSION: u8 = 1;
    const LIMIT: usize = 16 * 1024;
}

#[cfg(test)]
mod tests {
    use membership::wire::encode;

    use super::*;

    #[test]
    fn wire_format_is_stable() {
        let db = || "db".to_owned();
        let start = |operation| Request::Start { id: 7, operation };
        for (request, bytes) in [
            (start(Operation::Export { volume: db() }), "5801000700026462"),
            (start(Operation::Import { volume: db(), upload: 9 }), "580100070102646209"),
            (start(Operation::Promote { copy: db() }), "5801000702026462"),
            (start(Operation::Take { volume: db() }), "5801000703026462"),
            (start(Operation::CheckIdle { volume: db() }), "5801000704026462"),
            (Request::Poll { id: 7 }, "58010107"),
            (Request::Cancel { id: 7 }, "58010207"),
        ] {
            assert_eq!(hex::encode(encode(&request).unwrap()), bytes, "{request:?}");
        }
        let failed = |kind: FailureKind| Status::Failed(kind.because("x"));
        for (status, bytes) in [
            (Status::Ready { bytes: 5 }, "59010005"),
            (Status::Done { bytes: 5 }, "59010105"),
            (failed(FailureKind::Invalid), "590102000178"),
            (failed(FailureKind::NotFound), "590102010178"),
            (failed(FailureKind::Conflict), "590102020178"),
            (failed(FailureKind::Unavailable), "590102030178"),
            (failed(FailureKind::Pending), "590102040178"),
        ] {
            assert_eq!(hex::encode(encode(&status).unwrap()), bytes, "{status:?}");
        }
    }
}
