//! Why a difference could not be made, sent or applied, in words that say what to do next.

use std::io;
use std::path::{Path, PathBuf};

use crate::mark::Position;

/// Why something failed. Unless it says otherwise, a copy is as it was before.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot {action} {path}: {cause}")]
    File { action: &'static str, path: PathBuf, cause: io::Error },
    /// Also where a quota is used up.
    #[error("no room on the disk to {action} {path}: {cause}")]
    Full { action: &'static str, path: PathBuf, cause: io::Error },
    /// Whoever gave the stream failed, not a disk: the connection broke, or the stream ended early.
    #[error("the stream broke off: {0}")]
    Stream(io::Error),
    #[error("the stream is damaged: {0}")]
    Damaged(String),
    #[error(
        "the stream has layout {found}, this shoal knows up to {known}: upgrade shoal on the host that is older"
    )]
    Version { found: u8, known: u8 },
    /// It was made against another state than the one that is here. Send an inventory and make it anew.
    #[error(
        "the difference does not begin with what is here: it has to be made anew, from an inventory"
    )]
    OtherBasis,
    /// The seal does not match.
    #[error("the copy was modified by another program")]
    Modified,
    #[error("reading what changed took longer than it may")]
    TooSlow,
    #[error("the writers went on before everything was read")]
    Thawed,
    #[error(
        "the volume changes too fast for a consistent snapshot ({attempts} attempts, the last one: {last_failure}): try again when it is less busy, or stop the service"
    )]
    TooBusy { attempts: usize, last_failure: String },
    #[error("the archive cannot be imported: {0}")]
    Archive(String),
    #[error(transparent)]
    Freeze(crate::FreezeError),
    #[error("what is here is no whole copy: it has to be filled first")]
    Unfilled,
    /// The round is kept and counts; it is applied by the next call that finds the disk able to.
    #[error("the copy is of {position}, but that is not applied yet: {cause}")]
    Unapplied { position: Position, cause: Box<Error> },
}

impl Error {
    /// For `map_err`: what was done, and to what.
    pub(crate) fn file(
        action: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |cause| match cause.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Self::Full { action, path, cause }
            }
            _ => Self::File { action, path, cause },
        }
    }

    /// Whether the disk that it was to come to has no room.
    pub fn is_full(&self) -> bool {
        match self {
            Self::Full { .. } => true,
            Self::Stream(cause) => cause.kind() == io::ErrorKind::StorageFull,
            Self::Unapplied { cause, .. } => cause.is_full(),
            _ => false,
        }
    }

    /// Whether the difference is at fault and not the disk: to apply it again would fail again.
    pub(crate) fn is_of_the_stream(&self) -> bool {
        match self {
            Self::File { cause, .. } => matches!(
                cause.kind(),
                io::ErrorKind::NotFound
                    | io::ErrorKind::NotADirectory
                    | io::ErrorKind::IsADirectory
                    | io::ErrorKind::AlreadyExists
                    | io::ErrorKind::InvalidInput
                    | io::ErrorKind::FileTooLarge
            ),
            Self::Stream(cause) => cause.kind() == io::ErrorKind::UnexpectedEof,
            Self::Damaged(_) | Self::Version { .. } => true,
            _ => false,
        }
    }
}
