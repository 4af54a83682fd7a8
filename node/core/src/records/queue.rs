//! The write queue: stores changes one write at a time, and acknowledges a command only when it is durable.
//!
//! A change is first written to this node's disk, then merged, then pushed. Its command is acknowledged when a second
//! node confirms that it has stored the change too, or when no other node is alive. Writes are sequential, so the disk
//! always holds a state that existed in memory.
//!
//! A failed write makes the entire store suspect: the OS reports the failure once, and later reads may return data that
//! never reached the disk. The store is therefore rewritten completely before any further write.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use membership::clock::{MAX_AHEAD, Stamp};
use membership::id::NodeId;
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::{Instant, Millis};
use shoal_model::io::command::Reply;
use shoal_model::io::{CommandId, PersistId};

use crate::view::members::Members;

/// Maximum queue length for batches from peers. Further batches are dropped, and anti-entropy delivers them again.
pub(crate) const MAX_QUEUED_BATCHES: usize = 1024;
/// Interval at which an unconfirmed change is resent to the live members.
pub(crate) const RESEND_INTERVAL: Millis = Millis(500);

/// Retry delay for rewriting a failed store while changes are queued.
const REWRITE_RETRY: Millis = Millis(2_000);
/// Retry delay for rewriting a failed store while the queue is empty.
const REWRITE_IDLE: Millis = Millis(30_000);

/// Uniquely identifies a record.
pub(crate) type RecordName = (Key, Stamp, NodeId);

pub(crate) fn name_of(record: &Record) -> RecordName {
    (record.key, record.stamp, record.writer)
}

/// The source of a batch, which is notified of the result.
#[derive(Clone, Debug)]
pub(crate) enum Origin {
    Command {
        id: CommandId,
        reply: Reply,
    },
    Peer {
        from: NodeId,
        /// The peer waits to hear that the records are on this node's disk.
        confirm: bool,
    },
    /// Originated by this node, such as a rollout step or its admission.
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
    /// The records that no peer has confirmed yet.
    pub missing: BTreeSet<RecordName>,
    /// The records that each peer has confirmed.
    pub stored_on: BTreeMap<NodeId, BTreeSet<RecordName>>,
    pub deadline: Instant,
    pub resend_at: Instant,
}

impl Unconfirmed {
    /// Whether the command needs a majority of disks, and does not have it yet.
    pub(crate) fn lacks_majority(&self, me: NodeId, members: &Members) -> bool {
        if !matches!(self.reply, Reply::WriterTerm { on_majority: true, .. }) {
            return false;
        }
        let holders = self.stored_on.keys().copied().filter(|id| self.is_stored_on(*id));
        !members.wins_tie() && !members.is_majority(holders.chain([me]))
    }

    pub(crate) fn is_stored_on(&self, peer: NodeId) -> bool {
        let names = self.stored_on.get(&peer);
        names
            .is_some_and(|names| self.records.iter().all(|record| names.contains(&name_of(record))))
    }

    /// Waits for the successors of the records that have been overwritten meanwhile. A peer does not confirm a record
    /// whose successor is much newer, as happens with an old record that the command left unchanged. A writer term must
    /// be confirmed itself, because its task starts on the reply.
    pub(crate) fn follow_successors(&mut self, registers: &Registers) {
        for record in &mut self.records {
            if record.key.kind != Kind::Volume
                && let Some(current) = registers.get(&record.key)
                && current.stamp.ms.saturating_sub(record.stamp.ms) > MAX_AHEAD.0
                && current.ancestors.contains(&record.digest())
                && self.missing.remove(&name_of(record))
            {
                self.missing.insert(name_of(current));
                *record = current.clone();
            }
        }
    }
}

/// A disk operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Write {
    /// Inserts or overwrites these records.
    Upsert(Vec<Record>),
    /// Replaces the entire store with these records.
    Rewrite(Vec<Record>),
}

#[derive(Debug)]
struct InFlight {
    id: PersistId,
    batches: Vec<Batch>,
    is_rewrite: bool,
}

#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    next: u64,
    in_flight: Option<InFlight>,
    queue: VecDeque<Batch>,
    /// Set after a failed write: when to rewrite the store if changes are queued, and when if none are.
    failed: Option<(Instant, Instant)>,
    pub unconfirmed: Vec<Unconfirmed>,
}

impl WriteQueue {
    /// Whether a batch is not merged yet. A record drafted now could be based on a register that is about to change.
    pub(crate) fn busy(&self) -> bool {
        self.in_flight.is_some() || !self.queue.is_empty()
    }

    /// Whether records with these ids are queued or being written, and so are not in effect yet.
    pub(crate) fn has_pending(&self, kind: Kind, ids: &RangeInclusive<u128>) -> bool {
        let in_flight = self.in_flight.iter().flat_map(|write| &write.batches);
        let mut records = in_flight.chain(&self.queue).flat_map(|batch| &batch.records);
        records.any(|record| record.key.kind == kind && ids.contains(&record.key.id))
    }

    /// Queues a batch. Returns `false` if it comes from a peer and the queue is full.
    pub(crate) fn push(&mut self, batch: Batch) -> bool {
        let from_peer = matches!(batch.origin, Origin::Peer { .. });
        if from_peer && self.queue.len() >= MAX_QUEUED_BATCHES {
            return false;
        }
        self.queue.push_back(batch);
        true
    }

    /// Marks the store as failed: nothing written since the last successful write can be trusted.
    pub(crate) fn mark_failed(&mut self, now: Instant) {
        self.failed.get_or_insert((now, now));
    }

    /// Whether a write has failed and the store has not been rewritten yet.
    pub(crate) fn is_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// When to rewrite the store. `None` unless it has failed and no write is in flight.
    fn rewrite_at(&self) -> Option<Instant> {
        if self.in_flight.is_some() {
            return None;
        }
        let (soon, idle) = self.failed?;
        Some(if self.queue.is_empty() { idle } else { soon })
    }

    /// Returns the next write, unless one is in flight. It contains the result of merging all queued batches, and is
    /// empty if they change nothing. A record that has already lost must not replace the winner on disk. An edit that
    /// loses now is stored as a conflict in the same write as the winner, because the host may lose power between two
    /// writes.
    ///
    /// After a failure, the batches wait until the current registers have been rewritten without them, so that a
    /// rejected change cannot reappear later.
    pub(crate) fn take(
        &mut self,
        registers: &Registers,
        now: Instant,
    ) -> Option<(PersistId, Write)> {
        let is_rewrite = self.failed.is_some();
        let idle = if is_rewrite { self.rewrite_at()? > now } else { self.queue.is_empty() };
        if self.in_flight.is_some() || idle {
            return None;
        }
        self.next += 1;
        let id = PersistId(self.next);
        let batches: Vec<Batch> =
            if is_rewrite { Vec::new() } else { self.queue.drain(..).collect() };
        let write = if is_rewrite {
            Write::Rewrite(registers.iter().cloned().collect())
        } else {
            Write::Upsert(registers.outcome(batches.iter().flat_map(|b| &b.records)))
        };
        self.in_flight = Some(InFlight { id, batches, is_rewrite });
        Some((id, write))
    }

    /// Completes a write and returns the batches that it stored or, on failure, rejected.
    pub(crate) fn finished(&mut self, id: PersistId, stored: bool, now: Instant) -> Vec<Batch> {
        let Some(write) = self.in_flight.take_if(|write| write.id == id) else {
            return Vec::new();
        };
        match (write.is_rewrite, stored) {
            (false, true) => write.batches,
            (false, false) => {
                self.mark_failed(now);
                write.batches
            }
            (true, true) => {
                self.failed = None;
                Vec::new()
            }
            // The disk still fails, so the queued batches are rejected instead of being kept waiting.
            (true, false) => {
                self.failed = Some((now + REWRITE_RETRY, now + REWRITE_IDLE));
                self.queue.drain(..).collect()
            }
        }
    }

    /// Records that a peer has stored these records.
    pub(crate) fn confirmed(&mut self, from: NodeId, names: &[RecordName]) {
        for waiting in &mut self.unconfirmed {
            for name in waiting.records.iter().map(name_of).filter(|name| names.contains(name)) {
                waiting.missing.remove(&name);
                waiting.stored_on.entry(from).or_default().insert(name);
            }
        }
    }

    pub(crate) fn take_where(&mut self, done: impl Fn(&Unconfirmed) -> bool) -> Vec<Unconfirmed> {
        let (done, rest) = std::mem::take(&mut self.unconfirmed).into_iter().partition(|u| done(u));
        self.unconfirmed = rest;
        done
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        let unconfirmed = self.unconfirmed.iter().map(|u| u.deadline.min(u.resend_at)).min();
        unconfirmed.into_iter().chain(self.rewrite_at()).min()
    }
}

#[cfg(test)]
mod tests {
    use membership::id::CellId;

    use super::*;
    use crate::desired::test_record;

    fn record(ms: u64, body: u8) -> Record {
        test_record(Key { kind: Kind::Rollout, id: 1 }, ms, Some(vec![body]))
    }

    fn take_upsert(writes: &mut WriteQueue, registers: &Registers) -> (PersistId, Vec<Record>) {
        match writes.take(registers, Instant(0)) {
            Some((id, Write::Upsert(records))) => (id, records),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn failed_write_triggers_a_rewrite_without_the_rejected_batches() {
        let mut registers = Registers::new(CellId(0));
        registers.merge(record(1, 1));
        let batch = |ms| Batch { records: vec![record(ms, 2)], origin: Origin::Own };
        let mut writes = WriteQueue::default();
        writes.push(batch(2));
        let (id, _) = take_upsert(&mut writes, &registers);
        writes.push(batch(3));
        assert_eq!(writes.finished(id, false, Instant(5)).len(), 1, "the batch is rejected");
        let all = Write::Rewrite(vec![record(1, 1)]);
        let (id, write) = writes.take(&registers, Instant(5)).unwrap();
        assert_eq!(write, all);
        // The rewrite fails too: the queued batch is rejected, and the rewrite is retried after a delay, which is
        // longer while the queue is empty.
        assert_eq!(writes.finished(id, false, Instant(5)).len(), 1);
        assert_eq!(writes.next_wake(), Some(Instant(5) + REWRITE_IDLE));
        writes.push(batch(4));
        assert_eq!(writes.next_wake(), Some(Instant(5) + REWRITE_RETRY));
        assert_eq!(writes.take(&registers, Instant(6)), None);
        let (id, write) = writes.take(&registers, Instant(5) + REWRITE_RETRY).unwrap();
        assert_eq!((write, writes.busy()), (all, true));
        assert!(writes.finished(id, true, Instant(9_000)).is_empty() && !writes.is_failed());
        assert_eq!(take_upsert(&mut writes, &registers).1, [record(4, 2)]);
    }

    /// Regression test (simulator, seed 1): the current record arrived again after a newer one and replaced it in the
    /// write.
    #[test]
    fn repeated_record_does_not_displace_a_newer_queued_record() {
        let mut registers = Registers::new(CellId(0));
        registers.merge(record(1, 1));
        let mut writes = WriteQueue::default();
        let origin = || Origin::Peer { from: NodeId(2), confirm: false };
        writes.push(Batch { records: vec![record(2, 2)], origin: origin() });
        writes.push(Batch { records: vec![record(1, 1)], origin: origin() });
        let (_, written) = take_upsert(&mut writes, &registers);
        assert_eq!(written, [record(2, 2)]);
    }

    /// If one write replaced the losing edit and the next stored the conflict, a power loss or a full disk could lose
    /// the edit.
    #[test]
    fn losing_edit_is_stored_as_a_conflict_in_the_same_write() {
        let edit = |ms, body| Record { key: Key { kind: Kind::Scale, id: 1 }, ..record(ms, body) };
        let mut registers = Registers::new(CellId(0));
        registers.merge(edit(1, 1));
        let mut writes = WriteQueue::default();
        writes.push(Batch { records: vec![edit(2, 2)], origin: Origin::Own });
        let (id, written) = take_upsert(&mut writes, &registers);
        let kinds: Vec<Kind> = written.iter().map(|record| record.key.kind).collect();
        assert_eq!(kinds, [Kind::Scale, Kind::Conflict]);
        // After the merge, memory matches the disk.
        writes
            .finished(id, true, Instant(0))
            .into_iter()
            .flat_map(|b| b.records)
            .for_each(|r| _ = registers.merge(r));
        assert!(written.iter().all(|record| registers.get(&record.key) == Some(record)));
        // A late record that has already lost is also kept as a conflict, and the winner is unchanged.
        writes.push(Batch { records: vec![edit(1, 3)], origin: Origin::Own });
        let (_, written) = take_upsert(&mut writes, &registers);
        let kinds: Vec<Kind> = written.iter().map(|record| record.key.kind).collect();
        assert_eq!(kinds, [Kind::Conflict]);
    }
}
