//! A repository of compressed and encrypted backups, in S3-compatible storage, a directory or a restic repository.
//!
//! ```text
//! shoal-repository          the marker, which names the cluster that may write here
//! data/BACKUP.STREAM.PART   up to 8 MiB of a stream: a volume's archive, a dump or the cluster state
//! manifests/BACKUP          the list of a backup's streams; it is written last, and deleted first
//! retention/SERIES-CLUSTER  the rules that a series has had, and the large backups that it keeps
//! ```
//!
//! Each attempt has its own name, and backups share no objects, so concurrent senders need no locks. Parts are separate
//! objects instead of a multipart upload, which is limited to 10,000 parts and leaves hidden data when it is interrupted.

#![cfg_attr(
    not(feature = "node"),
    allow(dead_code, unused_imports, reason = "a client backs up no directories")
)]

mod cipher;
mod directory;
mod error;
mod listing;
mod manifest;
mod pruning;
mod relay;
mod repository;
mod restic;
mod s3;
pub mod state;
mod storage;
mod stored;
mod succession;
mod target;
#[cfg(test)]
mod tests;
mod upload;

pub use error::Error;
pub use listing::Listing;
pub use manifest::{BackupId, CLUSTER_SERIES, Manifest, Stream, StreamKind};
pub use pruning::Pruning;
pub use relay::{ReadRequest, Relay};
pub use repository::{Identity, Repository};
pub use restic::{RestLocation, ResticBackend, ResticLocation, restic_version};
pub use succession::EndedFindings;
pub use target::{Location, S3Location, S3Update, Target};
pub use upload::Upload;
