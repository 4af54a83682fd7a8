//! The IO that the replication state machine asks of its driver, and the possible results.

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::command::Reply;
use shoal_model::io::volumes::{Labels, Position, VolumeReport};
use shoal_model::spec::volume_size::SIZE;

use super::disk::Inspection;
use super::message::{Request, Response};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobId(pub u64);

/// One end of a call between two hosts: a request, followed by any number of responses in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamId(pub u64);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Run a job on a bundle and report its result.
    Start { id: JobId, volumes: Vec<String>, job: Job },
    /// Send a last response, then close the stream.
    Respond { stream: StreamId, response: Response },
    /// Close the stream. A job that uses it fails.
    Close { stream: StreamId },
}

/// An IO operation for the driver. A volume has at most one disk job at a time (see [`Job::is_disk_job`]). A stream has
/// one job, and may have a [`Job::Send`] beside one that sends nothing. A job succeeds with [`Outcome::Done`] unless
/// another outcome is documented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Job {
    /// Inspect the volumes and the containers that use them: [`Outcome::Inspected`].
    Inspect,
    /// Mark the volumes as written in this term. Missing volumes are an error, unless `create` has labels to create them with.
    /// With `accept_damage`, an operator has chosen this data, so it no longer counts as damaged.
    MarkWritten { epoch: u64, create: Option<Labels>, accept_damage: bool },
    /// Sync the volumes and mark them as a copy at `position` that is valid while they have these fingerprints.
    Seal { position: Position, fingerprints: Vec<u64> },
    /// Remove the volume's mark.
    Unmark { volume: String },
    /// Move the volume's data into a new conflict copy, leaving it empty and unmarked.
    KeepAsConflict { volume: String },
    /// Replace the volume's data with that of the volume `from`, which is removed. Existing data becomes a conflict copy.
    Restore { volume: String, from: String },
    /// Remove the volumes from the engine. Fails unless they still have these fingerprints, because a later change is not
    /// known to be expendable.
    Remove { fingerprints: Vec<u64> },
    /// Create missing volumes, then send the hashes of their content on the stream, or name the one of the snapshots
    /// `bases` that a volume equals. The volumes whose indexes are in `cached` may use their caches, which gives [`Outcome::UsesCache`].
    SendInventory { stream: StreamId, bases: Vec<u64>, cached: Vec<usize> },
    /// Apply the difference that follows on the stream: atomically as the round at `position`, or else as a fill. With `reserve`,
    /// fail with [`JobFailure::NoSpace`] before the disk is completely full. A round may give [`Outcome::Scrubbed`].
    Apply { stream: StreamId, position: Option<Position>, reserve: bool },
    /// Apply a first round to data that a former writer has left, after keeping what it overwrites as conflict copies. A volume
    /// below [`MIN_PARTIAL_BYTES`](crate::MIN_PARTIAL_BYTES) is kept as a whole. A failure before the commit changes no volume.
    KeepAndApply { stream: StreamId, position: Position },
    /// Store the catch-up that follows on the stream beside the copy, for the next round. `reserve` is as for `Apply`.
    Spool { stream: StreamId, reserve: bool },

    /// Send a request and keep the stream for its responses.
    Open { stream: StreamId, to: NodeId, request: Request },
    /// Wait for the next response: [`Outcome::Response`].
    Receive { stream: StreamId, timeout: Millis },
    /// Send a request and wait for a single response: [`Outcome::Response`], or [`JobFailure::Timeout`].
    Ask { to: NodeId, request: Request, timeout: Millis },
    /// Send a request that has no response.
    Notify { to: NodeId, request: Request },

    /// Get the inventory of the member at the other end, as the base of all differences on this stream. These may come from file
    /// system snapshots: [`Outcome::UsesSnapshots`]. The content is then compared in the background, or with `verify` at once.
    /// Without snapshots, it may give [`Outcome::UsesCache`]. If only some volumes have them, it gives [`Outcome::UsesBothMethods`].
    FetchInventory { stream: StreamId, from: NodeId, verify: bool },
    /// Read the files again whose hashes are cached, and have the member `to` do the same. It runs beside the stream's other
    /// jobs, and gives [`Outcome::UsesCache`] unless neither host has such files.
    Reread { stream: StreamId, to: NodeId },
    /// The member's part of [`Job::Reread`]. Sends an empty heartbeat on the stream when it begins, and one when it is complete.
    RereadCopy { stream: StreamId },
    /// Send the difference without freezing anything, as [`Response::Fill`]: [`Outcome::Filled`].
    Fill { stream: StreamId },
    /// Send the changed pages without freezing anything, as [`Response::CatchUp`]: [`Outcome::Filled`].
    CatchUp { stream: StreamId },
    /// Compute a point-in-time difference and keep it for [`Job::SendRound`]: [`Outcome::Snapshot`]. With
    /// `fingerprints`, the volumes must match them, and only declared writers may be running. Writing containers are
    /// frozen for at most `max_freeze`. `force` keeps an empty difference too. A file system snapshot that was taken for another
    /// standby may be used if it is younger than `max_age`.
    Snapshot {
        stream: StreamId,
        force: bool,
        fingerprints: Option<Vec<u64>>,
        max_freeze: Millis,
        max_age: Millis,
    },
    /// Send the kept difference, after the response that announces it: [`Outcome::Filled`] or [`Outcome::SentMixedRound`].
    SendRound { stream: StreamId, header: Response },
    /// Send a response and keep the stream open.
    Send { stream: StreamId, response: Response },

    /// Send a report to the core and wait for its reply, without a timeout: the core may act on it at any later time.
    Report(VolumeReport),
    /// Find the conflict copies that were not dismissed: [`Outcome::Conflicts`].
    FindConflicts,
    /// Record on disk that a conflict copy was dismissed.
    MarkDismissed { conflict: String },
}

impl Job {
    /// Whether the job needs exclusive access to the volumes' directories.
    pub fn is_disk_job(&self) -> bool {
        matches!(
            self,
            Self::Inspect
                | Self::MarkWritten { .. }
                | Self::Seal { .. }
                | Self::Unmark { .. }
                | Self::KeepAsConflict { .. }
                | Self::Restore { .. }
                | Self::Remove { .. }
                | Self::SendInventory { .. }
                | Self::Apply { .. }
                | Self::KeepAndApply { .. }
                | Self::Spool { .. }
        )
    }

    /// The stream that the job uses.
    pub fn stream(&self) -> Option<StreamId> {
        match self {
            Self::SendInventory { stream, .. }
            | Self::Apply { stream, .. }
            | Self::KeepAndApply { stream, .. }
            | Self::Open { stream, .. }
            | Self::Receive { stream, .. }
            | Self::FetchInventory { stream, .. }
            | Self::Reread { stream, .. }
            | Self::RereadCopy { stream }
            | Self::Fill { stream }
            | Self::CatchUp { stream }
            | Self::Spool { stream, .. }
            | Self::Snapshot { stream, .. }
            | Self::SendRound { stream, .. }
            | Self::Send { stream, .. } => Some(*stream),
            _ => None,
        }
    }
}

pub type JobResult = Result<Outcome, JobFailure>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Inspected(Inspection),
    Response(Response),
    /// `bytes` is the size of the difference.
    Filled {
        bytes: u64,
    },
    /// Rounds are read from file system snapshots, so they may have any size.
    UsesSnapshots,
    /// Hashes may have come from a cache, in place of the content on the disk.
    UsesCache,
    /// Some volumes are read from snapshots. The others are scanned, and their hashes may have come from a cache.
    UsesBothMethods,
    /// The sizes of the two parts of a round of such a stream.
    SentMixedRound {
        scanned: u64,
        from_snapshots: u64,
    },
    /// A round from snapshots was applied, and a comparison of all content has ended this long ago.
    Scrubbed {
        ago: Millis,
    },
    Snapshot(SnapshotOutcome),
    /// Pairs of a volume and its conflict copy.
    Conflicts(Vec<(String, String)>),
    /// An operator has dismissed the reported conflict copy.
    Dismissed,
}

impl From<&Reply> for Outcome {
    fn from(reply: &Reply) -> Self {
        if *reply == Reply::Dismissed { Self::Dismissed } else { Self::Done }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotOutcome {
    /// A difference is kept. Containers were frozen for this long.
    Taken {
        frozen: Millis,
    },
    /// File system snapshots are kept, and the difference of any volumes without them. They lack the writes of at most `age`
    /// before the job began. `is_verifying`: the comparison that [`Job::FetchInventory`] has asked for is not complete.
    Captured {
        frozen: Millis,
        age: Millis,
        is_verifying: bool,
    },
    Unchanged,
    /// The volumes may have been written during the snapshot. Containers were frozen for this long.
    Disturbed {
        frozen: Millis,
    },
    /// The difference is too large to be read within the freeze.
    TooLarge,
    /// The cgroup of a writing container was not found.
    NoCgroup,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobFailure {
    #[error("this host's disk has no space for a copy")]
    NoSpace,
    /// Unlike [`Self::NoSpace`], this would be the same on any other host.
    #[error("the writer's changes do not fit into this host's image: raise the label {SIZE}")]
    ImageFull,
    /// Not a fault: a stream that scans has found that the next one can send snapshots.
    #[error("the stream restarts to use snapshots")]
    SnapshotsAvailable,
    /// The other host has neither responded nor closed the stream, so it may only be slow.
    #[error("the other host does not respond")]
    Timeout,
    #[error("{0}")]
    Other(String),
}

impl From<String> for JobFailure {
    fn from(reason: String) -> Self {
        Self::Other(reason)
    }
}

impl From<&str> for JobFailure {
    fn from(reason: &str) -> Self {
        Self::Other(reason.to_owned())
    }
}
