//! A node's set of records and their last-writer-wins merge rule.
//!
//! Of two records for a key, the greater (stamp, writer) wins regardless of arrival order. A loser that is not an
//! ancestor of the winner was a concurrent edit. It is kept as a [`Kind::Conflict`] record, which is derived from the
//! loser alone and thus identical on every node, until it is dismissed with a tombstone.
//!
//! [`Registers`] is in memory only. The caller persists [`Registers::outcome`] before merging, and then forwards each
//! record that [`Registers::merge`] reports as changed and each conflict that it returns.

mod buckets;
mod check;
mod conflict;
mod tombstones;

use std::collections::{BTreeMap, BTreeSet};

pub use buckets::BUCKETS;
use buckets::Buckets;
pub use check::Refusal;
pub use conflict::Conflict;
pub use tombstones::TOMBSTONE_AGE;

use crate::clock::{Clock, MAX_AHEAD, Stamp};
use crate::id::{CellId, NodeId};
use crate::record::{Digest, Key, Kind, MAX_ANCESTORS, Record};
use crate::time::Wall;

/// The result of a merge.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Merge {
    /// The record became the current value and should be forwarded.
    pub changed: bool,
    /// A new conflict record for a losing concurrent edit. It is already merged, and should be forwarded too.
    pub conflict: Option<Record>,
}

#[derive(Clone, Debug)]
struct StoredRecord {
    record: Record,
    digest: Digest,
}

impl StoredRecord {
    fn new(record: Record) -> Self {
        let digest = record.digest();
        Self { record, digest }
    }

    /// Extends [`Record::order`] to a total order, so that nodes converge even if a writer reuses a stamp (after
    /// restoring a disk, for example).
    fn order(&self) -> (Stamp, NodeId, Digest) {
        (self.record.stamp, self.record.writer, self.digest)
    }
}

/// A node's records, indexed by key.
#[derive(Clone, Debug)]
pub struct Registers {
    cell: CellId,
    entries: BTreeMap<Key, StoredRecord>,
    buckets: Buckets,
    /// Tombstones stamped before this time are expired and excluded from the root.
    horizon: Wall,
    /// The keys of expired tombstones.
    expired: BTreeSet<Key>,
}

impl Registers {
    pub fn new(cell: CellId) -> Self {
        Self {
            cell,
            entries: BTreeMap::new(),
            buckets: Buckets::default(),
            horizon: Wall(0),
            expired: BTreeSet::new(),
        }
    }

    /// Rebuilds the registers from stored records. Their conflicts were detected when they were first merged. Call
    /// [`Self::expire`] afterwards.
    pub fn load(cell: CellId, records: impl IntoIterator<Item = Record>) -> Self {
        let mut registers = Self::new(cell);
        for record in records {
            registers.merge(record);
        }
        registers
    }

    /// Returns the greatest stamp, to pass to [`Clock::starting_after`] after a restart.
    pub fn last_stamp(&self) -> Stamp {
        self.iter().map(|record| record.stamp).max().unwrap_or_default()
    }

    /// Returns the current record for `key`, which may be a tombstone.
    pub fn get(&self, key: &Key) -> Option<&Record> {
        self.entries.get(key).map(|entry| &entry.record)
    }

    /// Returns the digest of the current record for `key`, which a new draft would list as its parent.
    pub fn digest(&self, key: &Key) -> Option<Digest> {
        self.entries.get(key).map(|entry| entry.digest)
    }

    /// Returns the records of one kind in id order, excluding tombstones.
    pub fn live(&self, kind: Kind) -> impl Iterator<Item = (u128, &Record)> {
        self.entries
            .range(Key { kind, id: 0 }..=Key { kind, id: u128::MAX })
            .map(|(key, entry)| (key.id, &entry.record))
            .filter(|(_, record)| !record.is_tombstone())
    }

    /// Like [`Self::live`], restricted to a range of ids.
    pub fn live_within(
        &self,
        kind: Kind,
        ids: std::ops::RangeInclusive<u128>,
    ) -> impl Iterator<Item = &Record> {
        let (first, last) = (Key { kind, id: *ids.start() }, Key { kind, id: *ids.end() });
        let entries = self.entries.range(first..=last).map(|(_, entry)| &entry.record);
        entries.filter(|record| !record.is_tombstone())
    }

    /// Returns all records in key order, including tombstones.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.entries.values().map(|entry| &entry.record)
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns true if merging `record` would replace the current value or create a conflict.
    pub fn would_change(&self, record: &Record) -> bool {
        let (wins, conflict) =
            resolve(|key| self.entries.get(key), &StoredRecord::new(record.clone()));
        wins || conflict.is_some()
    }

    /// Returns whether the write of `record` can be confirmed to its writer. That requires the record itself, a newer
    /// one that the writer would accept, or a conflict that preserves it. The writer would reject a newer record
    /// stamped far ahead, and would keep using a record that is on no other disk.
    pub fn can_confirm(&self, record: &Record) -> bool {
        let Some(current) = self.entries.get(&record.key) else { return false };
        let ahead = current.record.stamp.ms.saturating_sub(record.stamp.ms);
        ahead <= MAX_AHEAD.0
            || conflict::detect(&current.record, record, record.digest())
                .is_some_and(|conflict| self.entries.contains_key(&conflict.key))
    }
    /// Returns the changes that merging these records in order would make: the new winners, and the conflicts for
    /// losing edits. Persisting the result in one write loses nothing, because every concurrent edit that it overwrites
    /// is kept as a conflict in the same write.
    pub fn outcome<'r>(&self, records: impl IntoIterator<Item = &'r Record>) -> Vec<Record> {
        let mut changed: BTreeMap<Key, StoredRecord> = BTreeMap::new();
        for record in records {
            let new = StoredRecord::new(record.clone());
            let lookup = |key: &Key| changed.get(key).or_else(|| self.entries.get(key));
            let (wins, conflict) = resolve(lookup, &new);
            changed.extend(wins.then_some((new.record.key, new)));
            changed.extend(conflict.map(|conflict| (conflict.key, StoredRecord::new(conflict))));
        }
        changed.into_values().map(|entry| entry.record).collect()
    }

    /// Merges a record. The caller must have validated it with [`Record::check`] and passed its stamp to the clock. The
    /// choice of winner is commutative, associative and idempotent.
    pub fn merge(&mut self, record: Record) -> Merge {
        let entry = StoredRecord::new(record);
        let (changed, conflict) = resolve(|key| self.entries.get(key), &entry);
        if changed {
            self.put(entry);
        }
        if let Some(conflict) = &conflict {
            self.put(StoredRecord::new(conflict.clone()));
        }
        Merge { changed, conflict }
    }

    /// Drops a record without a tombstone, so a peer can send it again. For a copy of a subset of the records.
    pub fn remove(&mut self, key: &Key) -> Option<Record> {
        self.expired.remove(key);
        self.buckets.remove(key);
        self.entries.remove(key).map(|entry| entry.record)
    }

    fn put(&mut self, entry: StoredRecord) {
        let key = entry.record.key;
        if self.is_expired(&entry.record) {
            self.buckets.set(key, None);
            self.expired.insert(key);
        } else {
            self.buckets.set(key, Some(entry.digest));
            self.expired.remove(&key);
        }
        self.entries.insert(key, entry);
    }

    /// Builds the record that would overwrite `key`, without merging it. Returns `None` if the value is unchanged, so
    /// that no-op writes are not gossiped.
    ///
    /// # Errors
    /// Fails if peers would reject the record: the body is too large, or the current record is stamped so far ahead of
    /// `wall` that its successor would be too.
    pub fn draft(
        &self,
        key: Key,
        body: Option<Vec<u8>>,
        writer: NodeId,
        clock: &mut Clock,
        wall: Wall,
    ) -> Result<Option<Record>, Refusal> {
        let current = self.entries.get(&key);
        if current.map_or(body.is_none(), |entry| entry.record.body == body) {
            return Ok(None);
        }
        let mut ancestors = Vec::new();
        if let Some(entry) = current {
            ancestors.push(entry.digest);
            ancestors.extend(entry.record.ancestors.iter().take(MAX_ANCESTORS - 1));
        }
        let current_stamp = current.map(|entry| entry.record.stamp).unwrap_or_default();
        let stamp = clock.tick_after(current_stamp, wall);
        let record = Record { cell: self.cell, key, stamp, writer, ancestors, body };
        record.check(wall)?;
        Ok(Some(record))
    }

    /// Returns the open conflicts, ordered by the affected key. A losing edit that is an ancestor of the current record
    /// or of another loser is not listed separately.
    pub fn conflicts(&self) -> Vec<Conflict> {
        conflict::open_conflicts(self)
    }
}

/// Returns whether `new` beats the current record, and the new conflict record, if any.
fn resolve<'e>(
    lookup: impl Fn(&Key) -> Option<&'e StoredRecord>,
    new: &StoredRecord,
) -> (bool, Option<Record>) {
    let Some(current) = lookup(&new.record.key) else { return (true, None) };
    if current.digest == new.digest {
        return (false, None);
    }
    let wins = current.order() < new.order();
    let (winner, loser) = if wins { (new, current) } else { (current, new) };
    let conflict = conflict::detect(&winner.record, &loser.record, loser.digest)
        // Skip conflicts that already exist or were dismissed.
        .filter(|c| lookup(&c.key).is_none_or(|known| known.record.order() < c.order()));
    (wins, conflict)
}
