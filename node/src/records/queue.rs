//! The way of a change to the disks: one batch at a time, and an answer only when it is safe.
//!
//! A change is first put on this node's disk, then merged, then pushed; the command that made it is
//! answered when a second node says that it has it on its disk too (or when there is no other live
//! node). Batches go one after the other, so what stands on disk is always a state that memory had.
//!
//! A write that fails says something about the whole store: a system tells of such a failure once, and then shows
//! what never reached the disk. So everything is written anew before anything else is.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use membership::clock::Stamp;
use membership::id::NodeId;
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis};

use crate::io::command::Reply;
use crate::io::{CommandId, PersistId};

/// Batches from peers that may wait for the disk. When full, further ones are dropped: anti-entropy
/// brings them again.
pub(crate) const MAX_QUEUED_BATCHES: usize = 1024;
/// How often an unconfirmed change is offered to the live members again.
pub(crate) const OFFER_AGAIN: Millis = Millis(500);

/// How soon a failed store is written anew while changes wait for it, and while none does.
const REWRITE_AGAIN: Millis = Millis(2_000);
const REWRITE_IDLE: Millis = Millis(30_000);

/// Names one record exactly.
pub(crate) type RecordName = (Key, Stamp, NodeId);

pub(crate) fn name_of(record: &Record) -> RecordName {
    (record.key, record.stamp, record.writer)
}

/// Where a batch came from, and so who wants to hear of its end.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    Command {
        id: CommandId,
        reply: Reply,
    },
    Peer {
        from: NodeId,
        confirm: bool,
    },
    /// This node's own: a steward's step, its admission.
    Own,
}

#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub records: Vec<Record>,
    pub origin: Origin,
}

/// An acknowledgement that waits for the second disk.
#[derive(Clone, Debug)]
pub(crate) struct Unconfirmed {
    pub id: CommandId,
    pub reply: Reply,
    pub records: Vec<Record>,
    pub missing: BTreeSet<RecordName>,
    pub deadline: Instant,
    pub offer_at: Instant,
}

/// What the disk is to do next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    /// Put these over what is there.
    These(Vec<Record>),
    /// Put these in the place of everything.
    All(Vec<Record>),
}

#[derive(Debug)]
struct InFlight {
    id: PersistId,
    batches: Vec<Batch>,
    all: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Writes {
    next: u64,
    in_flight: Option<InFlight>,
    queue: VecDeque<Batch>,
    /// A write has failed: when everything is written anew if changes wait, and when if none does.
    failed: Option<(Instant, Instant)>,
    pub unconfirmed: Vec<Unconfirmed>,
}

impl Writes {
    /// True while a batch of this node's own making is not merged yet: another draft now could be
    /// made over a register that is about to change.
    pub(crate) fn busy(&self) -> bool {
        self.in_flight.is_some() || !self.queue.is_empty()
    }

    /// Records with such ids are on their way to the disk, and nothing goes by them yet.
    pub(crate) fn hold(&self, kind: Kind, ids: &RangeInclusive<u128>) -> bool {
        let in_flight = self.in_flight.iter().flat_map(|write| &write.batches);
        let mut records = in_flight.chain(&self.queue).flat_map(|batch| &batch.records);
        records.any(|record| record.key.kind == kind && ids.contains(&record.key.id))
    }

    /// Queues a batch; false if there is no room for it.
    pub(crate) fn push(&mut self, batch: Batch) -> bool {
        let from_peer = matches!(batch.origin, Origin::Peer { .. });
        if from_peer && self.queue.len() >= MAX_QUEUED_BATCHES {
            return false;
        }
        self.queue.push_back(batch);
        true
    }

    /// What is on the disk is worth nothing more than it was when it was last written without a failure.
    pub(crate) fn distrust(&mut self, now: Instant) {
        self.failed.get_or_insert((now, now));
    }

    /// True from a write that failed until everything has been written anew.
    pub(crate) fn distrusted(&self) -> bool {
        self.failed.is_some()
    }

    fn rewrite_at(&self) -> Option<Instant> {
        let (soon, idle) = self.failed.filter(|_| self.in_flight.is_none())?;
        Some(if self.queue.is_empty() { idle } else { soon })
    }

    /// The next write, if the disk is free: what merging everything that waits will change. A record that
    /// lost already must not replace the winner on the disk; and an edit that loses now is kept as a conflict
    /// by the very write that puts the winner in its place, for a host may lose power between two. Empty when
    /// there is nothing to put on the disk for these batches. After a failure they wait until all that stands has
    /// been written anew, without them: whoever is refused must not find the change there later.
    pub(crate) fn take(
        &mut self,
        registers: &Registers,
        now: Instant,
    ) -> Option<(PersistId, Write)> {
        let all = self.failed.is_some();
        let idle = if all { self.rewrite_at()? > now } else { self.queue.is_empty() };
        if self.in_flight.is_some() || idle {
            return None;
        }
        self.next += 1;
        let id = PersistId(self.next);
        let batches: Vec<Batch> = if all { Vec::new() } else { self.queue.drain(..).collect() };
        let write = if all {
            Write::All(registers.iter().cloned().collect())
        } else {
            Write::These(registers.outcome(batches.iter().flat_map(|b| &b.records)))
        };
        self.in_flight = Some(InFlight { id, batches, all });
        Some((id, write))
    }

    /// The write ended, well or not: the batches that are stored, or refused, by that.
    pub(crate) fn finished(&mut self, id: PersistId, stored: bool, now: Instant) -> Vec<Batch> {
        let Some(write) = self.in_flight.take_if(|write| write.id == id) else {
            return Vec::new();
        };
        match (write.all, stored) {
            (false, true) => write.batches,
            (false, false) => {
                self.distrust(now);
                write.batches
            }
            (true, true) => {
                self.failed = None;
                Vec::new()
            }
            (true, false) => {
                self.failed = Some((now + REWRITE_AGAIN, now + REWRITE_IDLE));
                self.queue.drain(..).collect()
            }
        }
    }

    /// A peer has these on its disk. Answers the commands that are safe with it.
    pub(crate) fn confirmed(&mut self, names: &[RecordName]) -> Vec<Unconfirmed> {
        for waiting in &mut self.unconfirmed {
            for name in names {
                waiting.missing.remove(name);
            }
        }
        self.take_where(|u| u.missing.is_empty())
    }

    pub(crate) fn take_where(&mut self, done: impl Fn(&Unconfirmed) -> bool) -> Vec<Unconfirmed> {
        let (done, rest) = std::mem::take(&mut self.unconfirmed).into_iter().partition(|u| done(u));
        self.unconfirmed = rest;
        done
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let unconfirmed = self.unconfirmed.iter().map(|u| u.deadline.min(u.offer_at)).min();
        unconfirmed.into_iter().chain(self.rewrite_at()).min()
    }
}

#[cfg(test)]
mod tests {
    use membership::id::CellId;

    use super::*;

    fn record(ms: u64, body: u8) -> Record {
        Record {
            cell: CellId(0),
            key: Key { kind: Kind::Rollout, id: 1 },
            stamp: Stamp { ms, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: Some(vec![body]),
        }
    }

    fn some(writes: &mut Writes, registers: &Registers) -> (PersistId, Vec<Record>) {
        match writes.take(registers, Instant(0)) {
            Some((id, Write::These(records))) => (id, records),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn after_a_failed_write_everything_is_written_anew_without_what_was_refused() {
        let mut registers = Registers::new(CellId(0));
        registers.merge(record(1, 1));
        let batch = |ms| Batch { records: vec![record(ms, 2)], origin: Origin::Own };
        let mut writes = Writes::default();
        writes.push(batch(2));
        let (id, _) = some(&mut writes, &registers);
        writes.push(batch(3));
        assert_eq!(writes.finished(id, false, Instant(5)).len(), 1, "it is refused");
        let all = Write::All(vec![record(1, 1)]);
        let (id, write) = writes.take(&registers, Instant(5)).unwrap();
        assert_eq!(write, all);
        // That fails as well: what has waited meanwhile is refused, and it is tried again after a pause, which
        // is longer while nobody waits.
        assert_eq!(writes.finished(id, false, Instant(5)).len(), 1);
        assert_eq!(writes.next_wake(), Some(Instant(5) + REWRITE_IDLE));
        writes.push(batch(4));
        assert_eq!(writes.next_wake(), Some(Instant(5) + REWRITE_AGAIN));
        assert_eq!(writes.take(&registers, Instant(6)), None);
        let (id, write) = writes.take(&registers, Instant(5) + REWRITE_AGAIN).unwrap();
        assert_eq!((write, writes.busy()), (all, true));
        assert!(writes.finished(id, true, Instant(9_000)).is_empty() && !writes.distrusted());
        assert_eq!(some(&mut writes, &registers).1, [record(4, 2)]);
    }

    /// Found by the simulator, seed 1: what stood already came once more behind what beats it, and took
    /// its place in the write.
    #[test]
    fn a_repeated_record_does_not_displace_a_newer_one_on_its_way_to_the_disk() {
        let mut registers = Registers::new(CellId(0));
        registers.merge(record(1, 1));
        let mut writes = Writes::default();
        let origin = || Origin::Peer { from: NodeId(2), confirm: false };
        writes.push(Batch { records: vec![record(2, 2)], origin: origin() });
        writes.push(Batch { records: vec![record(1, 1)], origin: origin() });
        let (_, written) = some(&mut writes, &registers);
        assert_eq!(written, [record(2, 2)]);
    }

    /// Found by reading: the edit that lost was replaced on the disk by one write and kept as a conflict by
    /// the next, which a loss of power or a full disk could prevent.
    #[test]
    fn an_edit_that_loses_is_kept_by_the_write_that_replaces_it() {
        let edit = |ms, body| Record { key: Key { kind: Kind::Scale, id: 1 }, ..record(ms, body) };
        let mut registers = Registers::new(CellId(0));
        registers.merge(edit(1, 1));
        let mut writes = Writes::default();
        writes.push(Batch { records: vec![edit(2, 2)], origin: Origin::Own });
        let (id, written) = some(&mut writes, &registers);
        let kinds: Vec<Kind> = written.iter().map(|record| record.key.kind).collect();
        assert_eq!(kinds, [Kind::Scale, Kind::Conflict]);
        // As it is on the disk, so it is in memory after the merge.
        writes
            .finished(id, true, Instant(0))
            .into_iter()
            .flat_map(|b| b.records)
            .for_each(|r| _ = registers.merge(r));
        assert!(written.iter().all(|record| registers.get(&record.key) == Some(record)));
        // One that comes late and lost already is kept as well, and what stands is not touched.
        writes.push(Batch { records: vec![edit(1, 3)], origin: Origin::Own });
        let (_, written) = some(&mut writes, &registers);
        let kinds: Vec<Kind> = written.iter().map(|record| record.key.kind).collect();
        assert_eq!(kinds, [Kind::Conflict]);
    }
}
