//! Garbage collection of tombstones.
//!
//! If a tombstone is dropped too early, a node that missed it resurrects the deleted record. A tombstone is therefore
//! dropped only when it is old *and* every member has reported the same records as this node since it became old.
//! (Garage does the same, and calls relying on age alone a weakness: doc/book/design/internals.md.)
//!
//! Nodes collect garbage at different times, which must not make their roots differ. A tombstone is therefore excluded
//! from the root once it is old, at the same full hour on every node. This is safe because a node that missed it still
//! includes the deleted record, so the roots differ exactly as long as it matters.

use super::Registers;
use crate::record::{Digest, Key, Record};
use crate::time::{Millis, Wall};

/// The minimum age at which a tombstone can be garbage-collected.
pub const TOMBSTONE_AGE: Millis = Millis::from_secs(24 * 60 * 60);

/// Tombstones expire at full hours, so clocks that differ by a second disagree for at most one second per hour.
const STEP_MS: u64 = 60 * 60 * 1000;

impl Registers {
    pub(super) fn is_expired(&self, record: &Record) -> bool {
        record.is_tombstone() && record.stamp.ms < self.horizon.0
    }

    /// Excludes tombstones older than [`TOMBSTONE_AGE`] from the root. If the clock was set back by more than an hour,
    /// includes them again, since they looked old only to this node. Call it about once a minute; it does real work
    /// only once an hour.
    pub fn expire(&mut self, wall: Wall) {
        let horizon = Wall(wall.0.saturating_sub(TOMBSTONE_AGE.0) / STEP_MS * STEP_MS);
        let jitter = horizon < self.horizon && self.horizon.0 - horizon.0 <= STEP_MS;
        if horizon == self.horizon || jitter {
            return;
        }
        self.horizon = horizon;
        let tombstones: Vec<(Key, Digest)> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.record.is_tombstone())
            .map(|(key, entry)| (*key, entry.digest))
            .collect();
        for (key, digest) in tombstones {
            let old = self.get(&key).is_some_and(|record| self.is_expired(record));
            self.buckets.set(key, (!old).then_some(digest));
            if old {
                self.expired.insert(key);
            } else {
                self.expired.remove(&key);
            }
        }
    }

    /// Returns the number of expired tombstones that await garbage collection.
    pub fn expired_tombstones(&self) -> usize {
        self.expired.len()
    }
    /// Drops the tombstones that are older than [`TOMBSTONE_AGE`] and that every member is known to have. Returns them
    /// for the caller to delete from disk.
    ///
    /// `peer_roots` has one entry for every other member that has not left, including those that are down: its last
    /// published root, and when that was last known to be current. That is now for a live member. For a member that is
    /// down it is the time it went down, which keeps all younger tombstones in place.
    pub fn collect_garbage(
        &mut self,
        wall: Wall,
        peer_roots: impl IntoIterator<Item = (Digest, Wall)>,
    ) -> Vec<Record> {
        self.expire(wall);
        let mut agreed_at = wall;
        for (root, at) in peer_roots {
            if root != self.root() {
                return Vec::new();
            }
            agreed_at = agreed_at.min(at);
        }
        let collectable: Vec<Key> = self
            .expired
            .iter()
            .filter(|key| {
                self.get(key).is_some_and(|r| agreed_at.since(Wall(r.stamp.ms)) > TOMBSTONE_AGE)
            })
            .copied()
            .collect();
        collectable.iter().filter_map(|key| self.remove(key)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Clock;
    use crate::id::{CellId, NodeId};
    use crate::record::Kind;

    const DAY: u64 = TOMBSTONE_AGE.0;
    const START: Wall = Wall(1_800_000_000_000);
    const KEY: Key = Key { kind: Kind::Service, id: 7 };

    /// Returns registers in which a record was written and deleted at `START`.
    fn removed() -> (Registers, Record) {
        let (mut registers, mut clock) = (Registers::new(CellId(0)), Clock::default());
        let mut write = |registers: &mut Registers, body| {
            let draft = registers.draft(KEY, body, NodeId(1), &mut clock, START);
            let record = draft.unwrap().unwrap();
            registers.merge(record.clone());
            record
        };
        let written = write(&mut registers, Some(vec![1]));
        write(&mut registers, None);
        (registers, written)
    }

    fn keys(records: Vec<Record>) -> Vec<Key> {
        records.into_iter().map(|record| record.key).collect()
    }

    fn later(ms: u64) -> Wall {
        Wall(START.0 + ms)
    }

    #[test]
    fn expired_tombstone_is_collected_once_all_members_agree() {
        let (mut registers, _) = removed();
        let now = later(DAY + STEP_MS);
        assert!(registers.collect_garbage(later(DAY - 1), []).is_empty());
        // A member last seen before the tombstone expired may have missed it.
        let early = (Digest(0), later(DAY - 1));
        assert!(registers.collect_garbage(now, [(Digest(0), now), early]).is_empty());
        // So may a member whose root differs.
        assert!(registers.collect_garbage(now, [(Digest(9), now)]).is_empty());
        assert_eq!(keys(registers.collect_garbage(now, [(Digest(0), now)])), [KEY]);
        assert!(registers.is_empty());
    }

    #[test]
    fn garbage_collection_does_not_change_the_root() {
        let (mut one, _) = removed();
        let mut other = one.clone();
        let now = later(DAY + STEP_MS);
        one.expire(now);
        assert_eq!(keys(other.collect_garbage(now, [])), [KEY]);
        assert_eq!(one.root(), other.root());
        assert_ne!(one.len(), other.len());
    }

    #[test]
    fn temporary_clock_jump_does_not_expire_tombstones() {
        let (mut registers, _) = removed();
        let root = registers.root();
        registers.expire(later(3 * DAY));
        assert_eq!((registers.root(), registers.expired_tombstones()), (Digest(0), 1));
        registers.expire(later(5_000));
        assert_eq!((registers.root(), registers.expired_tombstones()), (root, 0));
        // Jitter of a few seconds around the full hour does not undo the expiry.
        let hour = later(DAY + STEP_MS - START.0 % STEP_MS);
        registers.expire(hour);
        assert_eq!(registers.root(), Digest(0));
        registers.expire(Wall(hour.0 - 1_000));
        assert_eq!(registers.root(), Digest(0));
    }

    #[test]
    fn rewrite_over_expired_tombstone_is_included_in_root() {
        let (mut registers, _) = removed();
        let now = later(DAY + STEP_MS);
        registers.expire(now);
        let mut clock = Clock::default();
        let again = registers.draft(KEY, Some(vec![2]), NodeId(1), &mut clock, now);
        registers.merge(again.unwrap().unwrap());
        assert_ne!(registers.root(), Digest(0));
        assert!(registers.collect_garbage(now, []).is_empty());
    }

    #[test]
    fn expired_tombstone_still_prevents_resurrection() {
        let (mut registers, written) = removed();
        registers.expire(later(DAY + STEP_MS));
        assert!(!registers.merge(written).changed);
        assert!(registers.get(&KEY).is_some_and(Record::is_tombstone));
    }
}
