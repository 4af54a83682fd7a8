//! A host's disk: the contents of the daemon's store.
//!
//! Writes are transactions, as in redb: after a crash, a write that was in progress is either complete or absent. The
//! options model how real disks break this: a full disk, a lying disk (an acknowledged write is lost on power failure),
//! a failed sync (the OS reports it once, then serves data that never reached the disk) and a replaced disk (empty, or
//! restored from an old copy).

use std::collections::BTreeMap;

use membership::clock::Stamp;
use membership::id::{Incarnation, NodeId};
use membership::record::{Key, Record};
use membership::time::Wall;

use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;

/// How a disk behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskBehavior {
    /// Minimum and maximum duration of a synced write.
    pub write: (Span, Span),
    /// Every write fails with `ENOSPC`.
    pub full: bool,
    /// The last writes before a power loss are lost although they were acknowledged.
    pub lies: bool,
}

impl Default for DiskBehavior {
    /// A plain solid-state disk: 1 to 40 ms for a sync.
    fn default() -> Self {
        Self { write: (Span::ms(1), Span::ms(40)), full: false, lies: false }
    }
}

/// The state that survives a crash.
#[derive(Clone, Debug, Default)]
pub struct Content {
    pub records: BTreeMap<Key, Record>,
    /// The last incarnation used. The next start uses a higher one.
    pub incarnation: Incarnation,
}

const SYNC_FAILED: &str = "Input/output error (os error 5)";

/// How many earlier versions a disk keeps, to simulate lost writes.
const HISTORY: usize = 4;

#[derive(Clone, Debug, Default)]
pub struct Disk {
    content: Content,
    /// Contents before the latest writes, newest last.
    before: Vec<Content>,
    behavior: DiskBehavior,
    /// The next sync fails, once.
    pub sync_fails: bool,
    /// After a failed sync, the data actually on disk, while reads return `content`. Later writes to the same file do
    /// not change it, even if they are acknowledged.
    persisted: Option<Content>,
    /// The store rejects the file as corrupt, so shoal does not start.
    pub damaged: bool,
}

impl Disk {
    pub fn behavior(&self) -> DiskBehavior {
        self.behavior
    }

    pub fn set_behavior(&mut self, behavior: DiskBehavior) {
        self.behavior = behavior;
    }

    pub fn content(&self) -> &Content {
        &self.content
    }

    pub fn write_time(&self, rng: &mut SimRng) -> Span {
        rng.long_tailed(self.behavior.write.0, self.behavior.write.1)
    }

    /// Writes the records atomically, replacing those with the same keys.
    ///
    /// # Errors
    /// The operating system's message if the disk is full (nothing is written) or the sync fails.
    pub fn write(&mut self, records: &[Record]) -> Result<(), String> {
        self.check_writable()?;
        let synced = !std::mem::take(&mut self.sync_fails);
        if !synced && self.persisted.is_none() {
            self.persisted = Some(self.content.clone());
        }
        if self.behavior.lies {
            if self.before.len() == HISTORY {
                self.before.remove(0);
            }
            self.before.push(self.content.clone());
        }
        for record in records {
            self.content.records.insert(record.key, record.clone());
        }
        if synced { Ok(()) } else { Err(SYNC_FAILED.to_owned()) }
    }

    /// Replaces the store's file with a new one that contains exactly these records.
    ///
    /// # Errors
    /// As for [`Disk::write`]. The old file stays in place.
    pub fn rewrite(&mut self, records: &[Record]) -> Result<(), String> {
        self.check_writable()?;
        if std::mem::take(&mut self.sync_fails) {
            return Err(SYNC_FAILED.to_owned());
        }
        self.content.records = records.iter().map(|record| (record.key, record.clone())).collect();
        self.persisted = None;
        Ok(())
    }

    fn check_writable(&self) -> Result<(), String> {
        if self.behavior.full {
            Err("No space left on device (os error 28)".to_owned())
        } else {
            Ok(())
        }
    }

    /// Whether the data that reads return is actually on disk.
    pub fn is_synced(&self) -> bool {
        self.persisted.is_none()
    }

    /// Reopens the store, which then reads from the disk instead of the page cache.
    pub fn reopen(&mut self) {
        if let Some(persisted) = self.persisted.take() {
            self.content.records = persisted.records;
        }
    }

    /// Deletes each record that is still the current one for its key.
    pub fn forget(&mut self, records: &[Record]) {
        for record in records {
            if self.content.records.get(&record.key) == Some(record) {
                self.content.records.remove(&record.key);
            }
        }
    }

    /// Allocates and persists the next incarnation. A driver that cannot persist it must not start, so this works on a
    /// full disk too, like the reserved page in the daemon's store.
    ///
    /// As in the daemon's store, the result exceeds the wall clock, so a cloned or restored disk does not reuse numbers
    /// allocated since the copy was made.
    pub fn next_incarnation(&mut self, above: Incarnation, wall: Wall) -> Incarnation {
        let last = self.content.incarnation.max(above).0.max(wall.0);
        self.content.incarnation = Incarnation(last + 1);
        self.content.incarnation
    }

    /// Simulates a power failure: a lying disk loses its latest writes, but never the incarnation.
    pub fn power_lost(&mut self) {
        self.reopen();
        if self.behavior.lies
            && let Some(old) = self.before.first().cloned()
        {
            self.content.records = old.records;
        }
        self.before.clear();
    }

    /// Replaces the disk with an empty one. The node's key is lost with it, so the simulator gives the host a new node
    /// ID.
    pub fn wipe(&mut self) {
        *self = Self { behavior: self.behavior, ..Self::default() };
    }

    /// Replaces the contents with an old copy.
    pub fn restore(&mut self, content: Content) {
        *self = Self { content, ..Self::default() };
    }

    /// Returns the stamp and writer of the record stored under `key`.
    pub fn holds(&self, key: &Key) -> Option<(Stamp, NodeId)> {
        self.content.records.get(key).map(Record::order)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::id::CellId;
    use membership::record::Kind;

    fn record(id: u128, ms: u64) -> Record {
        Record {
            cell: CellId(0),
            key: Key { kind: Kind::Service, id },
            stamp: Stamp { ms, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: Some(vec![1]),
        }
    }

    #[test]
    fn full_disk_rejects_writes_and_crash_keeps_earlier_ones() {
        let mut disk = Disk::default();
        disk.write(&[record(1, 5)]).unwrap();
        disk.set_behavior(DiskBehavior { full: true, ..DiskBehavior::default() });
        assert!(disk.write(&[record(2, 5)]).is_err());
        disk.power_lost();
        assert!(disk.holds(&record(1, 5).key).is_some() && disk.holds(&record(2, 5).key).is_none());
    }

    #[test]
    fn after_failed_sync_only_a_rewrite_is_durable() {
        let mut disk = Disk::default();
        disk.write(&[record(1, 5)]).unwrap();
        disk.sync_fails = true;
        assert!(disk.write(&[record(2, 5)]).is_err());
        disk.write(&[record(3, 5)]).unwrap();
        let holds = |disk: &Disk| [1, 2, 3].map(|id| disk.holds(&record(id, 5).key).is_some());
        assert_eq!(holds(&disk), [true; 3], "reads return all records");
        disk.power_lost();
        assert_eq!(holds(&disk), [true, false, false]);
        disk.sync_fails = true;
        assert!(disk.write(&[record(2, 5)]).is_err() && !disk.is_synced());
        disk.rewrite(&[record(1, 5), record(3, 5)]).unwrap();
        disk.power_lost();
        assert_eq!(holds(&disk), [true, false, true]);
    }

    #[test]
    fn a_lying_disk_loses_the_latest_writes_but_never_the_incarnation() {
        let mut disk = Disk::default();
        disk.write(&[record(1, 5)]).unwrap();
        disk.set_behavior(DiskBehavior { lies: true, ..DiskBehavior::default() });
        disk.write(&[record(2, 5)]).unwrap();
        let incarnation = disk.next_incarnation(Incarnation(0), Wall(5));
        disk.power_lost();
        assert!(disk.holds(&record(1, 5).key).is_some() && disk.holds(&record(2, 5).key).is_none());
        assert_eq!(disk.next_incarnation(Incarnation(0), Wall(0)).0, incarnation.0 + 1);
    }
}
