//! The wire format of the requests that daemons send to each other without involving their cores.

use membership::id::{ServiceId, TaskId};
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_core::images::ImageDigest;
use shoal_engine::logs::LogOptions;

/// A request from one daemon to another. Variants may only be appended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PeerRequest {
    Logs {
        task: TaskId,
        options: LogOptions,
    },
    Image(ImageQuery),
    /// Resource usage of the host and its tasks, optionally with the last hour.
    Load {
        hour: bool,
    },
    /// A service's usage on the host, per minute over the last hour.
    Hour {
        service: String,
    },
    /// The state of the host's replicated volumes.
    Volumes,
    /// The problems that only the host itself can see.
    Report,
    /// Lines for the host's audit log, optionally with an fsync. An empty frame confirms them.
    Audit {
        lines: Vec<String>,
        sync: bool,
    },
    /// Like `Audit`, for the host's event history.
    Events {
        lines: Vec<String>,
    },
    /// A request about saved logs.
    Archive(ArchiveRequest),
    /// The requests for a service that the host's ingress has logged. The response is like that to `Logs`.
    RequestLog {
        service: ServiceId,
        options: LogOptions,
    },
    /// The default limit of open files in the host's containers.
    OpenFileLimit,
}

/// A request about the saved logs of ended tasks. An empty frame ends a successful response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ArchiveRequest {
    /// Each frame has the header of one task.
    List { service: String },
    /// The frames are the parts of the log, if the host has it.
    Read(TaskId),
    /// Stores the encoded tail of one of the sender's tasks.
    Store(Vec<u8>),
}

impl Versioned for PeerRequest {
    const TAG: u8 = b'q';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_REQUEST_BYTES;
}

/// An availability query, sent over the regular member connection. The response is an `Availability`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageQuery {
    /// Resolves an image name on the receiving host.
    Name(String),
    /// Checks whether the host can serve this image now.
    Image(ImageDigest),
    /// Checks whether the host can serve this part of an image now.
    Part { image: ImageDigest, part: ImageDigest },
    /// Like [`ImageQuery::Name`], but only for an image pulled from the name's registry.
    Pulled(String),
    /// Checks whether the host has a backup of this image.
    Backup(ImageDigest),
    /// Asks for the host's backup of an image as a spec names it, or why it has none.
    BackupOf(String),
}
