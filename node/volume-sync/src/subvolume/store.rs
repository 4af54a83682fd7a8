//! The retained snapshots of a volume, in the directory `snapshots` beside its subvolume.
//!
//! Snapshots are a cache: without them, an inspection walks the volume and a stream starts from an inventory. An index file
//! lists them, and a lock on the directory protects it. Each reader holds a shared lock on its snapshot, which is not deleted
//! meanwhile.
//!
//! The writer keeps the snapshots of the last three rounds to each standby, and a standby those of the last three that
//! it received. If rounds are frequent, up to 15 are kept, which reach back 11 s from the newest.
//! They survive restarts. An outdated one holds the blocks that were overwritten or deleted since. It is
//! deleted after 30 minutes, or after 30 s if less than a quarter of the volume is free. A stream that has held one for
//! 30 s is ended when the volume's free space has halved and is below 10%.
//!
//! A new stream offers the writer's ids, and the standby names the one that its copy equals. Standbys share a round's
//! snapshot of a single volume, so after a failover one can fetch from a newer one in the same way. Without a common
//! snapshot, both hosts read all data. That adds to the downtime if a failover has to fetch from another standby, and
//! the two are further apart than the retained snapshots reach, or the bundle has several volumes.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use super::changes::Changes;
use super::items;
use super::scrub::Progress;
use super::view::View;
use crate::journal::remove_if_present;
use crate::steps::RelPath;
use crate::tree::{BLOCK, FileKind, TreeEntry};
use crate::{Error, btrfs, damage, seal};

const DIRECTORY: &str = "snapshots";
const INDEX: &str = "index";
/// A stream that breaks may lose its last two rounds, so the one before them is kept too.
const KEPT_PER_PEER: usize = 3;
/// Frequent rounds are kept for as long as three usual ones cover, because another standby may be that far behind.
const KEPT_SPAN: Duration = Duration::from_secs(11);
const MAX_KEPT_PER_PEER: usize = 15;
const MAX_PEERS: usize = 16;
/// The key in [`Index::peers`] for the rounds that this host has received.
const RECEIVED: u128 = 0;
/// How long an outdated snapshot is kept for a reconnect: usually, and if less than 1/`LOW_SPACE_DIVISOR` of the volume is free.
const RETENTION: Duration = Duration::from_secs(30 * 60);
const LOW_SPACE_RETENTION: Duration = Duration::from_secs(30);
const LOW_SPACE_DIVISOR: u64 = 4;
/// An upper bound for one tick of the clock for timestamps.
const CLOCK_STEP: Duration = Duration::from_millis(20);

/// Sums over the entries of a directory tree, which can be updated from its changes alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) fingerprint: u64,
    pub(crate) entries: u64,
    /// Allocated size.
    pub(crate) bytes: u64,
}

impl Summary {
    /// Adds or subtracts an entry.
    fn update(&mut self, found: &TreeEntry, operation: fn(u64, u64) -> u64) {
        let blocks = if found.kind == FileKind::Other { 0 } else { found.blocks };
        self.fingerprint = operation(self.fingerprint, seal::entry_hash(found));
        self.entries = operation(self.entries, 1);
        self.bytes = operation(self.bytes, blocks * BLOCK / u64::from(found.stamp.links.max(1)));
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Nanoseconds from the Unix epoch to its creation, which also name its directory.
    name: u64,
    /// Snapshots with the same id have the same content, on whichever host they are.
    pub(crate) id: u64,
    pub(super) generation: u64,
    pub(crate) summary: Summary,
    /// When a newer snapshot was taken.
    outdated_at: Option<Duration>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Peer {
    /// The names of the snapshots of the latest rounds, newest first.
    snapshots: Vec<u64>,
    scrub: Progress,
}

impl Peer {
    fn add_snapshot(&mut self, newest: u64) {
        self.snapshots.insert(0, newest);
        self.snapshots.dedup();
        let is_recent = |name: &&u64| Duration::from_nanos(newest.abs_diff(**name)) <= KEPT_SPAN;
        let recent = self.snapshots.iter().take_while(is_recent).count();
        self.snapshots.truncate(recent.clamp(KEPT_PER_PEER, MAX_KEPT_PER_PEER));
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Index {
    /// The id of the subvolume, which a restore may replace.
    subvolume: u64,
    /// Oldest first.
    records: Vec<Record>,
    peers: BTreeMap<u128, Peer>,
    /// The snapshot of the latest round, and the time since boot at which it equalled the volume.
    latest_round: Option<(u64, Duration)>,
}

impl Versioned for Index {
    const TAG: u8 = b'n';
    const VERSION: u8 = 1;
    const LIMIT: usize = 256 * 1024;
}

/// A read-only snapshot, which exists at least until this is dropped.
#[derive(Debug)]
pub(crate) struct SubvolumeSnapshot {
    pub(crate) record: Record,
    /// The id of the subvolume that it was taken of.
    pub(super) subvolume: u64,
    path: PathBuf,
    _lock: File,
}

impl SubvolumeSnapshot {
    pub(crate) fn view(&self) -> Result<View, Error> {
        View::open(&self.path)
    }
}

/// Exclusive access to the snapshots of one volume.
#[derive(Debug)]
pub(crate) struct Store {
    data: PathBuf,
    subvolume: File,
    directory: PathBuf,
    index: Index,
    /// The index as it is on the disk.
    stored: Vec<u8>,
    _lock: File,
}

pub(super) fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Deletes the snapshots of a volume, except those that a stream is reading. Returns whether none is left.
///
/// # Errors
/// When the file system fails.
pub fn release_snapshots(data: &Path) -> Result<bool, Error> {
    if !Store::supports(data) || !data.with_file_name(DIRECTORY).exists() {
        return Ok(true);
    }
    let mut store = Store::lock(data)?;
    store.index = Index::default();
    let is_empty = store.delete_unlisted()?;
    remove_if_present(&store.directory.join(INDEX))?;
    Ok(is_empty)
}

/// Returns a snapshot that equals the volume, or `None` if it has to be read as a plain directory.
pub(crate) fn current_snapshot(data: &Path) -> Option<SubvolumeSnapshot> {
    if !Store::supports(data) {
        return None;
    }
    let taken = Store::lock(data).and_then(|mut store| {
        let created = store.has_changed()?.then(|| store.create()).transpose()?;
        let snapshot = store.register(created)?;
        store.save().map(|()| snapshot)
    });
    if let Err(error) = &taken {
        // The usual cause is a full volume.
        let released = release_snapshots(data);
        tracing::warn!(%error, ?released, "cannot take a snapshot; the volume is scanned instead");
    }
    taken.ok()
}

impl Store {
    /// A subvolume that an operator has made among the engine's plain directories does not count, because read-only
    /// snapshots beside it would keep the engine from removing the volume.
    pub(crate) fn supports(data: &Path) -> bool {
        btrfs::is_subvolume(data) && data.parent().is_some_and(btrfs::is_subvolume)
    }

    pub(crate) fn exists(data: &Path) -> bool {
        data.with_file_name(DIRECTORY).join(INDEX).exists()
    }

    pub(crate) fn lock(data: &Path) -> Result<Self, Error> {
        let directory = data.with_file_name(DIRECTORY);
        let open = || -> io::Result<Self> {
            let subvolume = File::open(data)?;
            let id = btrfs::describe(&subvolume)?.id;
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            let _lock = File::open(&directory)?;
            _lock.lock()?;
            // An unreadable index only costs a full comparison.
            let stored = fs::read(directory.join(INDEX)).unwrap_or_default();
            let index = wire::decode::<Index>(&stored).ok().filter(|index| index.subvolume == id);
            let mut index = index.unwrap_or(Index { subvolume: id, ..Index::default() });
            index.records.retain(|record| directory.join(record.name.to_string()).exists());
            Ok(Self {
                data: data.into(),
                subvolume,
                directory: directory.clone(),
                index,
                stored,
                _lock,
            })
        };
        open().map_err(Error::file("open", &directory))
    }

    fn path(&self, name: u64) -> PathBuf {
        self.directory.join(name.to_string())
    }

    fn open(&self, record: Record) -> Result<SubvolumeSnapshot, Error> {
        let path = self.path(record.name);
        let locked = File::open(&path).and_then(|file| file.lock_shared().map(|()| file));
        Ok(SubvolumeSnapshot {
            record,
            subvolume: self.index.subvolume,
            _lock: locked.map_err(Error::file("open", &path))?,
            path,
        })
    }

    pub(super) fn open_all(&self) -> Result<Vec<SubvolumeSnapshot>, Error> {
        self.index.records.iter().map(|record| self.open(*record)).collect()
    }

    /// Syncs the volume, and returns whether it differs from the newest snapshot. Only writeback puts a write into the tree.
    pub(super) fn has_changed(&self) -> Result<bool, Error> {
        damage::sync_image(&self.data)?;
        let Some(newest) = self.index.records.last() else { return Ok(true) };
        let changed = items::changed_inodes(self.subvolume.as_fd(), newest.generation, 1);
        Ok(!changed.map_err(Error::file("search", &self.data))?.is_empty())
    }

    /// Takes a snapshot and returns its name. It is separate from [`Self::register`], because it may run in a freeze.
    pub(super) fn create(&self) -> Result<u64, Error> {
        let name = wall_time().as_nanos() as u64;
        btrfs::create_snapshot(&self.data, &self.path(name))
            .map_err(Error::file("take a snapshot of", &self.data))?;
        Ok(name)
    }

    /// Adds a snapshot to the index, if one was created, and returns the newest.
    pub(super) fn register(&mut self, created: Option<u64>) -> Result<SubvolumeSnapshot, Error> {
        if let Some(name) = created {
            let path = self.path(name);
            let info = File::open(&path).and_then(|file| btrfs::describe(&file));
            let btrfs::SubvolumeInfo { id, generation } =
                info.map_err(Error::file("open", &path))?;
            let summary = self.summarize(&View::open(&path)?)?;
            if let Some(previous) = self.index.records.last_mut() {
                previous.outdated_at = Some(wall_time());
            }
            self.index.records.push(Record { name, id, generation, summary, outdated_at: None });
            // Any later change must get other timestamps, and thereby another fingerprint.
            std::thread::sleep(CLOCK_STEP);
        }
        self.open(*self.index.records.last().ok_or(Error::BasisMismatch)?)
    }

    fn summarize(&self, new: &View) -> Result<Summary, Error> {
        let Some(previous) = self.index.records.last().filter(|record| record.summary.entries > 1)
        else {
            let (mut summary, mut walk) = (Summary::default(), new.walk(RelPath::default()));
            while let Some(found) = walk.next()? {
                summary.update(&found, u64::wrapping_add);
            }
            return Ok(summary);
        };
        let (mut summary, old) = (previous.summary, View::open(&self.path(previous.name))?);
        let mut changes = Changes::between(&old, previous.generation, new)?;
        while let Some(change) = changes.next()? {
            change.old.iter().for_each(|old| summary.update(old, u64::wrapping_sub));
            change.new.iter().for_each(|new| summary.update(new, u64::wrapping_add));
        }
        Ok(summary)
    }

    /// Returns the snapshot of the latest round to any standby, and the time since boot at which it equalled the volume.
    pub(super) fn latest_round(&self) -> Option<(SubvolumeSnapshot, Duration)> {
        let (name, at) = self.index.latest_round?;
        let record = self.index.records.iter().find(|record| record.name == name)?;
        Some((self.open(*record).ok()?, at))
    }

    pub(super) fn set_latest_round(&mut self, snapshot: &SubvolumeSnapshot, at: Duration) {
        self.index.latest_round = Some((snapshot.record.name, at));
    }

    pub(super) fn scrub_progress(&self, peer: u128) -> Progress {
        self.index.peers.get(&peer).map(|peer| peer.scrub.clone()).unwrap_or_default()
    }

    /// Keeps a snapshot, so that a later stream to this peer can start from it.
    pub(super) fn retain_for(&mut self, peer: u128, snapshot: &SubvolumeSnapshot, scrub: Progress) {
        let peers = &mut self.index.peers;
        if peers.len() >= MAX_PEERS && !peers.contains_key(&peer) {
            let oldest = peers.values().map(|peer| peer.snapshots.first().copied()).min();
            peers.retain(|_, peer| Some(peer.snapshots.first().copied()) != oldest);
        }
        let peer = peers.entry(peer).or_default();
        peer.add_snapshot(snapshot.record.name);
        peer.scrub = scrub;
    }

    /// Stops keeping the snapshots that were taken for this peer after `base`, the last one that it was sent. Attempts that have
    /// failed would otherwise displace the snapshot that its copy equals.
    pub(super) fn forget_unsent(&mut self, peer: u128, base: &SubvolumeSnapshot) {
        if let Some(Peer { snapshots, .. }) = self.index.peers.get_mut(&peer)
            && let Some(at) = snapshots.iter().position(|name| *name == base.record.name)
        {
            snapshots.drain(..at);
        }
    }

    /// Gives the snapshot of a standby copy the id that its content has on the writer, and keeps it for the other standbys.
    pub(crate) fn record_received(
        mut self,
        snapshot: &SubvolumeSnapshot,
        id: u64,
    ) -> Result<(), Error> {
        let records = self.index.records.iter_mut();
        records
            .filter(|record| record.name == snapshot.record.name)
            .for_each(|record| record.id = id);
        self.retain_for(RECEIVED, snapshot, Progress::default());
        self.save()
    }

    /// Deletes all snapshots but the newest.
    pub(crate) fn release_outdated(mut self) -> Result<(), Error> {
        self.index.records.retain(|record| record.outdated_at.is_none());
        self.save()
    }

    /// Fails if the index cannot be stored, even if it is unchanged.
    pub(super) fn require_writable(mut self) -> Result<(), Error> {
        self.stored.clear();
        self.save()
    }

    /// Deletes the snapshots that are no longer needed, and stores the index.
    pub(super) fn save(&mut self) -> Result<(), Error> {
        let has_space = rustix::fs::fstatvfs(&self.subvolume)
            .is_ok_and(|disk| disk.f_bavail > disk.f_blocks / LOW_SPACE_DIVISOR);
        let retention = if has_space { RETENTION } else { LOW_SPACE_RETENTION };
        let Index { records, peers, .. } = &mut self.index;
        records.retain(|record| {
            let Some(outdated_at) = record.outdated_at else { return true };
            peers.values().any(|peer| peer.snapshots.contains(&record.name))
                && wall_time().abs_diff(outdated_at) < retention
        });
        self.delete_unlisted()?;
        let bytes = wire::encode(&self.index).map_err(|error| Error::Damaged(error.to_string()))?;
        if bytes != self.stored {
            let path = self.directory.join(INDEX);
            shoal_files::write_atomic(&path, &bytes).map_err(Error::file("write", &path))?;
            self.stored = bytes;
        }
        Ok(())
    }

    /// Returns false if a snapshot is left because it is being read.
    fn delete_unlisted(&self) -> Result<bool, Error> {
        let deleted = fs::read_dir(&self.directory).and_then(|entries| {
            let mut is_complete = true;
            for entry in entries {
                let path = entry?.path();
                if !btrfs::is_subvolume(&path)
                    || self.index.records.iter().any(|record| self.path(record.name) == path)
                {
                    continue;
                }
                let is_unused = File::open(&path)?.try_lock().is_ok();
                if is_unused {
                    btrfs::delete_subvolume(&path)?;
                }
                is_complete &= is_unused;
            }
            Ok(is_complete)
        });
        deleted.map_err(Error::file("delete a snapshot in", &self.directory))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_retained_by_number_and_by_age() {
        let retained = |interval_ms: u64| {
            let mut peer = Peer::default();
            (0..100).for_each(|round| peer.add_snapshot(round * interval_ms * 1_000_000));
            peer.snapshots.len()
        };
        assert_eq!([60_000, 5_000, 800, 10].map(retained), [3, 3, 14, 15]);
    }

    #[test]
    fn disk_format_is_stable() {
        let (summary, time) =
            (Summary { fingerprint: 5, entries: 6, bytes: 7 }, Duration::new(8, 9));
        let index = Index {
            subvolume: 1,
            records: vec![Record {
                name: 2,
                id: 3,
                generation: 4,
                summary,
                outdated_at: Some(time),
            }],
            peers: [(10, Peer { snapshots: vec![2], scrub: Progress::default() })].into(),
            latest_round: Some((2, time)),
        };
        let golden =
            [b'n', 1, 1, 1, 2, 3, 4, 5, 6, 7, 1, 8, 9, 1, 10, 1, 2, 0, 0, 0, 0, 1, 2, 8, 9];
        assert_eq!(wire::encode(&index).unwrap(), golden);
    }
}
