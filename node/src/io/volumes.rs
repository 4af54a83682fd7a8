//! Volumes whose data follows their replica: what the driver does about them on this host, and what it says of them.
//!
//! The core says who writes a volume and who keeps copies of it. The driver carries the data, and alone knows how far each copy
//! is.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis};

/// All that the driver is to do, by the names of the volumes.
pub type Duties = BTreeMap<String, Duty>;

/// One volume, as it is written down, and what this host has to do with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Duty {
    /// The tenure of whoever writes it; 0: nobody has.
    pub epoch: u64,
    pub part: Part,
    /// Tenures of this host, and after which round who goes on has nothing of them. A copy that has more is the only one.
    pub lacks: BTreeMap<u64, u64>,
    /// The latest tenures that were known when the present one began, its own too. Empty where an older program wrote its record.
    pub knows: BTreeSet<u64>,
    /// It is written down that other hosts have all that was written in this tenure, but for the last seconds.
    pub copied: bool,
}

impl Duty {
    /// Of a volume that nobody has written.
    pub fn of_a_new_volume(part: Part) -> Self {
        Self { epoch: 0, part, lacks: BTreeMap::new(), knows: BTreeSet::new(), copied: false }
    }

    /// Whether a copy of this moment has something that nobody goes on with. `own`: the disk says that it was written here.
    pub fn is_only_here(&self, epoch: u64, round: u64, own: bool) -> bool {
        let lacked = self.lacks.get(&epoch).map(|after| round > *after);
        lacked.unwrap_or(own && self.overlooks(epoch))
    }

    /// Whether that tenure went on beside the present one, in another part of a cut cluster. Nothing of it is in this history then,
    /// and `lacks` cannot say so.
    fn overlooks(&self, epoch: u64) -> bool {
        self.knows.first().is_some_and(|oldest| *oldest < epoch) && !self.knows.contains(&epoch)
    }

    /// Whether this host wrote the volume last, and its folder may lack what the copies have: it was removed from the engine, its
    /// sync failed, or the host was put back to an earlier day. `here`: the tenure that the folder is marked with, if it is whole.
    pub fn doubts(&self, me: NodeId, here: Option<u64>) -> bool {
        let wrote = match &self.part {
            Part::Writes { running, .. } => !running,
            Part::Begins(begins) => begins.last == Some(me),
            Part::Keeps { .. } | Part::Rests { .. } | Part::Removed => false,
        };
        wrote && self.copied && here < Some(self.epoch)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    /// It is written here, or was written here last: the members that keep copies get them from this host.
    Writes {
        copies: BTreeSet<NodeId>,
        /// A task of this node may be writing; else the copies get the last difference, and are told that it is that.
        running: bool,
    },
    /// This host keeps a copy.
    Keeps { writer: NodeId },
    /// A task is to write it here. See that the newest data is on this host, and say so with [`News::Ready`].
    Begins(Begins),
    /// Others write it and keep its copies. What was written here and nobody else has is kept aside.
    Rests { writer: NodeId },
    /// The volume was removed: so is what is here of it.
    Removed,
}

impl Part {
    /// Whether what a task wrote here is a copy like any other once this member has all of it. Where another host goes on with something
    /// else, only the one that goes on may say so: others give up their copies for that one's.
    pub fn closes_for(&self, member: NodeId) -> bool {
        match self {
            Self::Writes { running, .. } => !running,
            Self::Keeps { writer } | Self::Rests { writer } => *writer == member,
            Self::Begins(_) | Self::Removed => false,
        }
    }
}

/// Where the newest data of a volume can be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begins {
    /// The new tenure.
    pub epoch: u64,
    pub task: TaskId,
    /// Who wrote it last, if anybody has.
    pub last: Option<NodeId>,
    /// That member can be reached: it has the last word.
    pub reached: bool,
    /// Other members that can be reached and have copies, or may have one still: it may be newer than this host's.
    pub ask: BTreeSet<NodeId>,
    /// An operator said to go on from what is here, whatever may be elsewhere.
    pub anyway: bool,
}

/// Its last writer may have gone on for so long after the copy that a task goes on from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lost {
    pub span: Millis,
    /// Of which tenure the copy is, and of which round in it.
    pub epoch: u64,
    pub round: u64,
}

/// Until when containers here may write each volume. Who writes one for which there is no lease may.
pub type Leases = BTreeMap<String, Lease>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// From then on its containers are to stand still.
    pub until: Instant,
    /// The ids of its containers.
    pub containers: BTreeSet<String>,
    /// They are being stopped: where they stand still they are to be killed, and not to go on for that.
    pub ends: bool,
}

/// What the driver says, as a command: what follows from it is written down.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// The data for a tenure is here. `lost`: what was written last may be missing.
    Ready { volume: String, epoch: u64, lost: Option<Lost> },
    /// The data for a tenure is not here yet, and why or how far it has come.
    Waits { volume: String, epoch: u64, why: String },
    /// These members have all that was written here, but for the last seconds.
    Copied { volume: String, epoch: u64, to: BTreeSet<NodeId> },
    /// This member's disk has no room for a copy of what is written here.
    Full { volume: String, member: NodeId },
    /// What this host had written and nobody else has is a volume of its own now.
    Aside { volume: String, kept: String },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn duty(part: Part) -> Duty {
        Duty { epoch: 20, knows: [10, 20].into(), copied: true, ..Duty::of_a_new_volume(part) }
    }

    #[test]
    fn what_was_written_here_beside_the_history_is_the_only_one() {
        let rests = duty(Part::Rests { writer: NodeId(2) });
        let alone =
            |duty: &Duty, own| [5, 10, 15, 25].map(|epoch| duty.is_only_here(epoch, 7, own));
        assert_eq!(alone(&rests, true), [false, false, true, true]);
        assert_eq!(alone(&rests, false), [false; 4], "who wrote it keeps it");
        assert_eq!(alone(&Duty { knows: BTreeSet::new(), ..rests.clone() }, true), [false; 4]);
        let lacking = Duty { lacks: [(10, 6), (15, 7)].into(), ..rests };
        assert_eq!(alone(&lacking, true), [false, true, false, true]);
    }

    #[test]
    fn who_wrote_last_doubts_a_folder_that_is_not_of_its_tenure() {
        let writes = |running| duty(Part::Writes { copies: BTreeSet::new(), running });
        let doubted = |duty: &Duty| [None, Some(10), Some(20)].map(|at| duty.doubts(NodeId(1), at));
        assert_eq!(doubted(&writes(false)), [true, true, false]);
        assert_eq!(doubted(&writes(true)), [false; 3]);
        assert_eq!(
            doubted(&Duty { copied: false, ..writes(false) }),
            [false; 3],
            "there is no other"
        );
    }
}
