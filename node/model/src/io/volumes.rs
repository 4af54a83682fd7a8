//! The interface between the core and the [replication state machine](shoal_replication).
//!
//! The core decides which host writes a volume and which hosts keep standby copies. The state machine moves the data, and reports
//! what the core has to record.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis};
use serde::{Deserialize, Serialize};

use crate::reason::Reason;
use crate::spec::volume_policy::VolumePolicy;

/// A point in a volume's history: the epoch of a writer's term, and a round that rises within it. Epoch 0 is data from before the
/// first term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub epoch: u64,
    pub round: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "round {} of epoch {}", self.round, self.epoch)
    }
}

/// The state marker that is stored next to a volume's data. A variant is stored as its position, so the enum is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeMark {
    /// A consistent copy at this position.
    Copy(Position),
    /// An incomplete copy.
    Filling,
    /// A task on this host has written it in this term.
    Written { epoch: u64 },
}

impl VolumeMark {
    /// The term that the data is from; `None` if it is incomplete.
    pub fn epoch(self) -> Option<u64> {
        match self {
            Self::Copy(Position { epoch, .. }) | Self::Written { epoch } => Some(epoch),
            Self::Filling => None,
        }
    }
}

/// This host's role for each bundle, by the name of the bundle's first volume.
pub type VolumeAssignments = BTreeMap<String, VolumeAssignment>;

/// Engine labels by volume name.
pub type Labels = BTreeMap<String, BTreeMap<String, String>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeAssignment {
    /// The volumes that are replicated as one unit, sorted by name.
    pub volumes: Vec<BundleVolume>,
    /// The recorded term; 0 if there is none.
    pub epoch: u64,
    pub role: VolumeRole,
    /// Some standby copy is recorded as in sync.
    pub copied: bool,
    /// More than one host is assigned to keep a standby copy.
    pub has_several_standbys: bool,
    /// An operator removed the volume during the term with this epoch.
    pub removed: Option<u64>,
    /// The removal has moved another host's data out of the cluster. Local writes that this data lacks must not be deleted.
    pub keeps_unique_writes: bool,
    pub policy: VolumePolicy,
    /// While a task here waits for the lease and a majority responds to the requests for it: the writer and standbys that this
    /// node believes to be down.
    pub suspects: BTreeSet<NodeId>,
}

/// One volume of a bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BundleVolume {
    pub name: String,
    pub history: History,
    /// The size in bytes of the image that should hold the volume.
    pub size: Option<u64>,
}

/// Which earlier data the current data of a volume contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// For earlier terms: the last round that the current data contains.
    pub last_rounds: BTreeMap<u64, u64>,
    /// The latest terms that were known when the current one began, including itself. Empty in the oldest records.
    pub epochs: BTreeSet<u64>,
    /// Set if the current term began while its host was writing: the epoch of the last promotion, which may still be the volume's mark.
    pub promoted_epoch: Option<u64>,
    /// It was empty when it joined its bundle, and a standby may still have copies of only the other volumes.
    pub joined_empty: bool,
}

impl History {
    /// Whether a copy at `position` has data that the term `current` does not. `own`: it was written on this host.
    pub fn excludes(&self, position: Position, own: bool, current: u64) -> bool {
        let Position { epoch, round } = position;
        match self.last_rounds.get(&epoch) {
            // Data from before the first term has no common history: only the adopted state itself is contained.
            last if epoch == 0 => own && last != Some(&round),
            _ if epoch == current => false,
            // Its writer's final state has exactly one round. Any other is that of a host with a copy of the writer's identity.
            Some(last) if own => round != *last,
            Some(last) => round > *last,
            None if self.epochs.is_empty() || self.epochs.contains(&epoch) => false,
            None if own => true,
            // A term in another network partition, or one that is newer than restored records. Its writer is unknown, so a
            // standby copy may be all that remains. The record of a term after the current one may still arrive.
            None => self.epochs.first().is_some_and(|oldest| (*oldest..current).contains(&epoch)),
        }
    }
}

impl VolumeAssignment {
    pub fn names(&self) -> Vec<String> {
        self.volumes.iter().map(|member| member.name.clone()).collect()
    }

    /// The recorded writer, if it is another host that this one gets data from.
    pub fn writer(&self) -> Option<NodeId> {
        match &self.role {
            VolumeRole::Secondary { writer } => Some(*writer),
            VolumeRole::Promoting(promotion) => promotion.last,
            _ => None,
        }
    }

    pub fn has_writer(&self) -> bool {
        self.epoch != 0
    }

    pub fn is_writer(&self, me: NodeId) -> bool {
        matches!(self.role, VolumeRole::Primary { .. }) || self.writer() == Some(me)
    }

    /// Whether unmarked local data is the volume's data: this is its first term, and it has no standby copy yet.
    pub fn adopts(&self, member: &BundleVolume) -> bool {
        !self.copied && member.history.epochs.iter().all(|epoch| [0, self.epoch].contains(epoch))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeRole {
    /// This host is the recorded writer.
    Primary {
        /// The hosts assigned to keep standby copies, and the subset that is recorded as in sync.
        copies: BTreeSet<NodeId>,
        in_sync: BTreeSet<NodeId>,
        /// A task may be writing.
        running: bool,
        /// The task is about to be moved: verify the standby copies and report [`VolumeReport::Verified`].
        moving: bool,
        /// The host is about to go down: inspect all copies and report [`VolumeReport::Rechecked`] with this number.
        recheck: Option<u64>,
    },
    /// This host keeps a standby copy.
    Secondary { writer: NodeId },
    /// This host is becoming the writer: get the newest data and report [`VolumeReport::Ready`].
    Promoting(PromotionRequest),
    /// The local data is neither offered nor changed: another host is the writer but a task here may still have the
    /// volume, or this host is a clone of the writer.
    InUse,
    /// Other hosts write the volume and keep its copies. `redundant` is set if they have the desired number of copies.
    Idle { redundant: bool },
    /// The volume was removed.
    Removed,
}

impl VolumeRole {
    /// Identifies the role, without the details that change while the role stays the same.
    pub fn role_key(&self) -> (std::mem::Discriminant<Self>, bool) {
        (std::mem::discriminant(self), matches!(self, Self::Primary { running: true, .. }))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PromotionRequest {
    /// The new term.
    pub epoch: u64,
    /// The waiting task; `None` for an operator's takeover.
    pub task: Option<TaskId>,
    /// The recorded writer.
    pub last: Option<NodeId>,
    /// The recorded writer is another host, and is alive.
    pub writer_alive: bool,
    /// The recorded writer is no longer a member, so it is not waited for.
    pub writer_left: bool,
    /// Other live members that may have data of the volume.
    pub peers: BTreeSet<NodeId>,
    /// The writer and standbys that this node believes to be down. An overloaded node is wrong about that, so they are asked too.
    pub suspects: BTreeSet<NodeId>,
    /// The standbys that are recorded as in sync.
    pub in_sync: BTreeSet<NodeId>,
    pub takeover: Option<Takeover>,
    /// For volumes that have to be created.
    pub labels: Labels,
}

/// An operator's request to make this host the writer without waiting for the recorded one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// Use the data that was written or changed on this host, or else the newest reachable copy.
    Local,
    /// Replace the content of `volume` with that of the local volume `from`.
    Restore { volume: String, from: String },
    /// Start with empty volumes, because an operator has replaced the group's member. Local files become conflict copies.
    Empty,
}

/// Where the data of a new term comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Origin {
    /// Everything up to this position is in the data, or in a conflict copy on this host.
    pub base: Option<Position>,
    /// Set in a failover: what the previous writer may have written after `base`.
    pub lost: Option<Loss>,
    /// The host that handed the data over and still has an identical copy.
    pub source: Option<NodeId>,
    /// The operator supplied the data, so no standby copy has it.
    pub replaced: bool,
    /// The volumes have no files.
    pub is_empty: bool,
}

/// The span of writes that a failover leaves behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    AtMost(Millis),
    /// No running process has received the copy from the writer.
    Unknown,
}

impl Loss {
    /// The loss as seen after `delay`. Messages show tenths of a second, and a bound must not be rounded down.
    #[must_use]
    pub fn extended_by(self, delay: Millis) -> Self {
        match self {
            Self::AtMost(span) => Self::AtMost(Millis((span + delay).0.div_ceil(100)) * 100),
            Self::Unknown => self,
        }
    }
}

/// The write leases of this host, by volume. A volume without an entry needs no lease.
pub type Leases = BTreeMap<String, Lease>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The expiry, at which the volume's containers are frozen.
    pub until: Instant,
    /// The tasks that use the volume, including those that have no container yet.
    pub tasks: BTreeSet<TaskId>,
    /// The ids of their main containers. The driver adds init containers and sidecars.
    pub containers: BTreeSet<String>,
    /// They are being stopped: if they are frozen, they are killed instead of thawed.
    pub stopping: bool,
}

impl Lease {
    /// False for the volume of a service that is not fenced.
    pub fn can_expire(&self) -> bool {
        self.until != Instant(u64::MAX)
    }
}

/// A report of the state machine. `volume` is the bundle's first volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum VolumeReport {
    /// The data for the term `epoch` is here. `after` is the recorded term that it was chosen for. The span of a loss ends `at`.
    Ready {
        volumes: Vec<String>,
        epoch: u64,
        task: Option<TaskId>,
        after: u64,
        origin: Origin,
        at: Instant,
    },
    /// Why the data for a term is not here yet.
    Waiting { volume: String, epoch: u64, reason: Reason },
    /// These standby copies are in sync.
    Copied { volume: String, epoch: u64, to: BTreeSet<NodeId> },
    /// Every standby that is in sync has a copy of the volumes that have joined the bundle empty.
    CopiedNewVolumes { volume: String, epoch: u64 },
    /// No task is writing, and these standby copies have the final round. Replaces the previous report.
    Flushed { volume: String, epoch: u64, to: BTreeSet<NodeId> },
    /// All copies were inspected after the numbered request, and the latest `Flushed` report reflects the result.
    Rechecked { volume: String, number: u64 },
    /// The content of the standby copies was compared for a planned move.
    Verified { volume: String, epoch: u64 },
    /// No task is writing, and this host has lost the term's data.
    Missing { volume: String, epoch: u64 },
    /// Whether the volumes that a task writes in this term have so little data that a new copy is cheap. Replaces the previous report.
    Measured { volume: String, epoch: u64, is_small: bool },
    /// This member's disk has no space for a copy.
    Full { volume: String, member: NodeId },
    /// This host has the conflict copy `conflict` of `volume`. May be repeated.
    ConflictCopy { volume: String, conflict: String },
    /// A [`Takeover::Restore`] was abandoned.
    RestoreFailed { volume: String, reason: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn excluded(history: &History, own: bool) -> [bool; 5] {
        [5, 10, 15, 20, 25].map(|epoch| history.excludes(Position { epoch, round: 7 }, own, 20))
    }

    #[test]
    fn a_copy_from_outside_the_history_is_excluded() {
        let history = History { epochs: [10, 20].into(), ..History::default() };
        assert_eq!(excluded(&history, true), [true, false, true, false, true]);
        assert_eq!(excluded(&history, false), [false, false, true, false, false]);
        assert_eq!(excluded(&History::default(), true), [false; 5]);
        let complete = History { epochs: [0, 10, 20].into(), ..History::default() };
        assert_eq!(excluded(&complete, false), [true, false, true, false, false]);
    }

    #[test]
    fn rounds_after_the_base_of_the_next_term_are_excluded() {
        let last_rounds = [(0, 9), (10, 6), (15, 7)].into();
        let history =
            History { last_rounds, epochs: [0, 5, 10, 15, 20].into(), ..History::default() };
        assert_eq!(excluded(&history, false), [false, true, false, false, false]);
        let is_written = |round| !history.excludes(Position { epoch: 15, round }, true, 20);
        assert_eq!([6, 7, 8].map(is_written), [false, true, false]);
        let adopted = |round| !history.excludes(Position { epoch: 0, round }, true, 20);
        assert_eq!([8, 9].map(adopted), [false, true]);
    }
}
