//! Store errors. Each message states what is still intact and what to do next.

use std::io;
use std::path::{Path, PathBuf};

use membership::wire::WireError;
use nix::errno::Errno;

/// The recovery instructions for an unusable store.
const JOIN_AGAIN: &str = "Move the file aside (do not delete it yet) and start this node with --join ADDRESS of any other member, each of which has every record. Without another member, use `shoal restore`";

/// The store could not be opened. Its contents are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "another shoal ({}) uses the data directory {}: nothing was changed. Stop it, or use a different --data-dir",
        pid.map_or("unknown pid".to_owned(), |pid| format!("pid {pid}")), dir.display()
    )]
    InUse { dir: PathBuf, pid: Option<u32> },
    #[error(
        "the store {} is encrypted, and node.key beside it is missing or belongs to another node: nothing was changed. Restore that file from a backup, or: {JOIN_AGAIN}", path.display()
    )]
    OtherKey { path: PathBuf },
    #[error(
        "the store {} was written by a newer shoal (format {found}; this version supports {known}): nothing was changed. Start the newer shoal again, or: {JOIN_AGAIN}", path.display()
    )]
    NewerFormat { path: PathBuf, found: u64, known: u64 },
    #[error(
        "the store {} has format {found}, which this shoal (format {known}) can no longer read: nothing was changed. Run an intermediate version of shoal once, or: {JOIN_AGAIN}", path.display()
    )]
    OlderFormat { path: PathBuf, found: u64, known: u64 },
    #[error("{} is not a shoal store ({reason}): it was not touched. {JOIN_AGAIN}", path.display())]
    NotAStore { path: PathBuf, reason: String },
    #[error("the store {} is damaged ({reason}): it was not touched. {JOIN_AGAIN}", path.display())]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "cannot {doing} {}: the file system is read-only. Nothing was changed. Remount it (a disk with errors is often remounted read-only by the kernel: see dmesg), or use another --data-dir", path.display()
    )]
    ReadOnly { path: PathBuf, doing: &'static str },
    #[error(
        "cannot {doing} {}: permission denied. Nothing was changed. Start shoal as the user that owns it, or give that user the directory (chown, chmod 700)", path.display()
    )]
    Permission { path: PathBuf, doing: &'static str },
    #[error(
        "cannot {doing} {}: the disk is full. Existing data is intact. Free some space and start again", path.display()
    )]
    Full { path: PathBuf, doing: &'static str },
    #[error("cannot {doing} {}: {reason}. Existing data is unchanged", path.display())]
    Io { path: PathBuf, doing: &'static str, reason: String },
}

impl OpenError {
    pub(super) fn from_io(path: &Path, doing: &'static str, error: &io::Error) -> Self {
        let path = path.to_owned();
        match error.raw_os_error().map(Errno::from_raw) {
            Some(Errno::EROFS) => Self::ReadOnly { path, doing },
            Some(Errno::EACCES | Errno::EPERM) => Self::Permission { path, doing },
            Some(Errno::ENOSPC | Errno::EDQUOT) => Self::Full { path, doing },
            _ => Self::Io { path, doing, reason: error.to_string() },
        }
    }

    /// Converts a redb error from opening the file for writing, after it has passed the check.
    pub(super) fn from_redb(path: &Path, doing: &'static str, error: redb::Error) -> Self {
        match error {
            redb::Error::Io(io) => Self::from_io(path, doing, &io),
            redb::Error::DatabaseAlreadyOpen => {
                let dir = path.parent().unwrap_or(path).to_owned();
                Self::InUse { dir, pid: None }
            }
            other => Self::Damaged { path: path.to_owned(), reason: other.to_string() },
        }
    }
}

/// A write (or read) failed. Existing data is intact, and the node recovers automatically by writing a new file as soon
/// as the disk allows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error(
        "the disk with {} is full (or its backing storage is): this change was not stored, existing data is intact. Free some space; no restart is needed", path.display()
    )]
    Full { path: PathBuf },
    #[error(
        "the file system with {} is read-only: this change was not stored, existing data is intact. The kernel remounts a disk with errors read-only: see dmesg", path.display()
    )]
    ReadOnly { path: PathBuf },
    #[error(
        "the disk with {} failed ({reason}): treat this change as not stored; existing data is intact. shoal rewrites its state to a new file as soon as the disk allows; use another node meanwhile, and see dmesg", path.display()
    )]
    Disk { path: PathBuf, reason: String },
    #[error("the store {} cannot be used ({reason}): treat this change as not stored", path.display())]
    Unusable { path: PathBuf, reason: String },
    #[error("{subject} cannot be stored: {reason}. Nothing was changed")]
    TooLarge { subject: String, reason: String },
    #[error("the store is closed: shoal is shutting down. This change was not stored")]
    Closed,
}

impl WriteError {
    pub(super) fn from_redb(path: &Path, error: redb::Error) -> Self {
        let path = path.to_owned();
        match error {
            redb::Error::Io(io) => match io.raw_os_error().map(Errno::from_raw) {
                Some(Errno::ENOSPC | Errno::EDQUOT) => Self::Full { path },
                Some(Errno::EROFS) => Self::ReadOnly { path },
                _ => Self::Disk { path, reason: io.to_string() },
            },
            other => Self::Unusable { path, reason: other.to_string() },
        }
    }

    pub(super) fn from_open(path: &Path, error: OpenError) -> Self {
        let path = path.to_owned();
        match error {
            OpenError::Full { .. } => Self::Full { path },
            OpenError::ReadOnly { .. } => Self::ReadOnly { path },
            other => Self::Unusable { path, reason: other.to_string() },
        }
    }

    pub(super) fn unencodable(subject: String, error: &WireError) -> Self {
        Self::TooLarge { subject, reason: error.to_string() }
    }
}
