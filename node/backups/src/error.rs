//! The errors of a repository. No message contains a key or credentials.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid backup target: {0}")]
    InvalidTarget(String),
    #[error(
        "{0} holds no backup repository: check the location, and that a directory is mounted on this host. The location of a restic repository begins with restic:"
    )]
    NoRepository(String),
    #[error(
        "{0} holds backups, but its object shoal-repository is missing: they can be restored, but new backups need another location"
    )]
    NoMarker(String),
    #[error(
        "the key does not open the repository in {0}: use the key with which the repository was created"
    )]
    WrongKey(String),
    #[error(
        "{location} holds the backups of cluster {cluster:.12}, whose state this node does not have: restore that cluster, or choose another location"
    )]
    OtherCluster { location: String, cluster: String },
    #[error("object {0} was written by a newer shoal: upgrade shoal on this host")]
    NewerFormat(String),
    #[error("object {0} is damaged, or was encrypted with another key")]
    Damaged(String),
    #[error("object {0} is missing or truncated")]
    Missing(String),
    #[error("cannot {action} {path}: {reason}")]
    Storage { action: &'static str, path: String, reason: String },
    #[error(
        "{0} on this machine: install restic 0.14 or later. If the distribution has no such package, as Ubuntu 22.04, put the binary of a restic release into /usr/local/bin"
    )]
    NoRestic(String),
    #[error(
        "{location} is locked by {holder}. shoal removes the lock of a dead host after 30 minutes. If no restic is running on any host, `restic unlock --remove-all` removes it at once"
    )]
    Locked { location: String, holder: String },
    #[error(
        "{0}. A restic repository was created with this key, so give it with --key-file when you try again"
    )]
    AfterCreation(Box<Error>),
    #[error("cannot process the backup: {0}")]
    Internal(String),
}

impl Error {
    pub(crate) fn internal(error: impl std::fmt::Display) -> Self {
        Self::Internal(error.to_string())
    }
}
