//! The writer's side of a volume: tracks the standby's contents and detects local changes.
//!
//! Timestamps determine which files must be reread, but they are unreliable in two ways. A write through `mmap` updates
//! the time only if it is the first write to a page since that page's writeback. And the file system's clock has a
//! granularity of several milliseconds, within which a second write leaves no trace. A stamp is therefore trusted only
//! if it is **settled**: the clock had advanced past it, then all pages were written back ([`Original::prescan`] does this
//! without a freeze), and the stamp was still the same when the file was read afterwards. Any later write changes it.
//! Stamps are compared only for equality, never for order, so setting the clock back does no harm.
//!
//! Linux also sets the time when a write begins, not when it ends. Blocking writes are waited for before a file is read, but
//! [late writes](crate::late_writes) cannot be. So a settled stamp is **confirmed** only by a read made when it is a minute old.
//! Until then, every difference reads a file again if its writers may write late. [`Original::distrust_recent`] discards all
//! unconfirmed stamps before a final round, which therefore does not depend on recognising such writers.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::OFlags;

use crate::backlog::Backlog;
use crate::clock_steps::ClockSteps;
use crate::freezer::Frozen;
use crate::known::{Prescanned, RemoteEntry, RemoteState};
use crate::late_writes::{Suspects, WriterProbe};
use crate::packing::{self, BlockWriter, StreamKind};
use crate::parallel::in_parallel;
use crate::prescan::{prescan_entry, write_back};
use crate::rescan::Listing;
use crate::scan::{Changes, EarlierReads, Scan, ScanResult};
use crate::scope::Scope;
use crate::sources::Sources;
use crate::spool::{self, SpooledPages};
use crate::steps::{RelPath, StreamStep};
use crate::tracking::{self, Pass};
use crate::tree::{FileKind, Tree, TreeEntry};
use crate::{Error, HashCache, inventory};

/// A write is assumed to have reached its file this long after it began.
pub(crate) const LONGEST_WRITE: Duration = Duration::from_secs(60);
/// Files are read by several threads if each thread gets at least this many.
const FILES_PER_THREAD: usize = 16;

/// A directory that containers write to, and the known contents of its copy on one standby.
#[derive(Debug)]
pub struct Original {
    root: PathBuf,
    /// The standby's entries, except those that `scope` has archived.
    known: HashMap<RelPath, RemoteEntry>,
    scope: Scope,
    /// The checksum of the stream after which the standby has the `known` entries.
    after: Option<u64>,
    /// Pre-scan results since the last accepted difference, by inode.
    prescanned: HashMap<u64, Prescanned>,
    spooled: SpooledPages,
    suspects: Suspects,
    pub(crate) cache: Option<Arc<HashCache>>,
    clock: ClockSteps,
    /// The listing of the last pre-scan, for use in the next freeze.
    listing: Option<Listing>,
    throttle: Option<Throttle>,
    /// [`LONGEST_WRITE`], except in tests.
    longest_write: Duration,
}

/// A callback that returns whether compression may be throttled.
#[derive(Clone)]
struct Throttle(Arc<dyn Fn() -> bool + Send + Sync>);

impl std::fmt::Debug for Throttle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Throttle").field(&(self.0)()).finish()
    }
}

/// The entries that a pre-scan has listed, and when it began.
pub(crate) struct Walk(Vec<TreeEntry>, SystemTime);

/// Runs at the end of a freeze. Its argument is true if the volumes have had their present content since their last pre-scan.
pub(crate) type BeforeThaw<'a> = &'a mut (dyn FnMut(bool) -> Result<(), Error> + Send);

/// Statistics of a difference, and the standby's new state once it has been applied.
#[derive(Debug)]
pub struct Difference {
    /// Number of files read because they may have changed.
    pub files: u64,
    /// Bytes read from those files.
    pub read: u64,
    /// Bytes of changed pages, before compression.
    pub changed_bytes: u64,
    /// Number of sockets, devices and mounts, which are not replicated.
    pub skipped: u64,
    /// How long the writers were frozen.
    pub frozen_for: Duration,
    steps: u64,
    changes: Changes,
    checksum: u64,
}

impl Difference {
    /// Whether the standby is already up to date. Sending the stream is then optional.
    pub fn is_empty(&self) -> bool {
        self.steps == 0
    }
}

impl Original {
    /// Starts without knowledge of the standby: the first difference removes its contents and sends everything.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.into(),
            known: HashMap::new(),
            scope: Scope::default(),
            after: None,
            prescanned: HashMap::new(),
            spooled: SpooledPages::new(),
            suspects: Suspects::default(),
            cache: None,
            clock: ClockSteps::new(SystemTime::now()),
            listing: None,
            throttle: None,
            longest_write: LONGEST_WRITE,
        }
    }

    /// Throttles the compression of data read during a freeze while `throttle` returns true, which leaves the CPUs to
    /// the thawed writers.
    #[must_use]
    pub fn throttle_while(self, throttle: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { throttle: Some(Throttle(Arc::new(throttle))), ..self }
    }

    /// Asks `probe` about the writers whenever a pre-scan finds a recent change. Any directory that other programs write to needs this.
    pub fn watch_writers(&mut self, probe: WriterProbe) {
        self.suspects.set_probe(probe);
    }

    /// Starts from the standby's inventory ([`crate::Copy::inventory`]).
    ///
    /// # Errors
    /// When the inventory cannot be read to its end.
    pub fn from_inventory(root: &Path, inventory: &mut dyn Read) -> Result<Self, Error> {
        let (known, checksum) = inventory::read(inventory)?;
        Ok(Self { known, after: Some(checksum), ..Self::new(root) })
    }

    /// Pre-scans the volume without a freeze, and returns whether anything may have changed. Dirty pages of changed
    /// files are written back, so that later `mmap` writes update timestamps. An idle volume costs one metadata walk,
    /// unless it is [tracked](crate::track_changes), and returns false. Files that are not currently being written are
    /// hashed now, which shortens the freeze.
    ///
    /// On an in-memory file system, which has no writeback, `mmap` writes are not detected.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn prescan(&mut self) -> Result<bool, Error> {
        let (differs, walk) = self.find_changes()?;
        if differs {
            self.keep_for_freeze(walk);
        }
        Ok(differs)
    }

    /// Spares the next freeze a walk.
    pub(crate) fn keep_for_freeze(&mut self, Walk(all, started): Walk) {
        if !self.scope.is_narrow() {
            let is_settled = |found: &TreeEntry| has_clock_advanced(found.stamp.changed, started);
            self.listing = Listing::of(all, is_settled);
        }
    }

    /// The part of [`Self::prescan`] that does not depend on the other volumes of a bundle.
    pub(crate) fn find_changes(&mut self) -> Result<(bool, Walk), Error> {
        let tree = Tree::open(&self.root)?;
        let mut known = 0;
        self.listing = None;
        let started = SystemTime::now();
        let all = self.list(&tree)?;
        let now = SystemTime::now();
        let has_stepped = self.clock.has_stepped(now, self.longest_write);
        let longest_write = if has_stepped { Duration::MAX } else { self.longest_write };
        let is_old = |found: &TreeEntry| age(found.stamp.changed, now) > longest_write;
        // The hashes of a suspect must not outlast the suspicion.
        self.prescanned.retain(|inode, read| read.confirmed || !self.suspects.includes(*inode));
        self.suspects.expire(now, longest_write);
        self.check_unconfirmed(&tree, &all, &is_old)?;
        let changed = all.iter().filter(|found| {
            let before = self.known.get(&found.name);
            known += usize::from(before.is_some());
            !before.is_some_and(|before| before.is_unchanged(found))
        });
        let mut changed: Vec<&TreeEntry> = changed.collect();
        let differs = !changed.is_empty() || known < self.known.len();
        if changed.iter().any(|found| found.kind == FileKind::File && !is_old(found)) {
            self.suspects.observe();
        }
        // Earlier results stay valid, so that each pass of a catch-up is shorter than the one before.
        let earlier = std::mem::take(&mut self.prescanned);
        changed.retain(|found| match earlier.get(&found.stamp.inode) {
            Some(read) if read.stamp == found.stamp && read.pages.is_some() => {
                self.prescanned.insert(found.stamp.inode, read.clone());
                false
            }
            _ => true,
        });
        if changed.len() > 1 {
            // Start writeback for all files before waiting for any, so that the disk can batch them.
            for found in changed.iter().filter(|found| found.kind == FileKind::File) {
                if let Ok(file) = tree.file(&found.name, OFlags::RDONLY) {
                    write_back(&file, nix::libc::SYNC_FILE_RANGE_WRITE);
                }
            }
        }
        // Before the first transfer, everything will be read anyway.
        let reads = !self.spooled.is_empty()
            || self.scope.has_archive()
            || self.known.values().any(|known| matches!(known.state, RemoteState::File(_)));
        let prescanned = in_parallel(&tree, &changed, FILES_PER_THREAD, |tree, found| {
            prescan_entry(tree, found, reads, is_old(found), self.cache.as_deref())
        })?;
        self.prescanned
            .extend(prescanned.into_iter().map(|prescanned| (prescanned.stamp.inode, prescanned)));
        for found in changed {
            let read = self.prescanned.get(&found.stamp.inode);
            if let Some((known, read)) = self.known.get_mut(&found.name).zip(read) {
                known.match_inventory(found, read);
            }
        }
        let backlog = self.prepare_backlog(&tree, &all)?;
        self.scope.narrow(&mut self.known, &all, backlog);
        Ok((differs, Walk(all, started)))
    }

    fn prepare_backlog(&self, tree: &Tree, all: &[TreeEntry]) -> Result<Backlog, Error> {
        if self.spooled.is_empty() || !self.scope.is_tracked() {
            return Ok(Backlog::default());
        }
        let (sources, mut writer) = (Sources::new(&self.known, all), BlockWriter::in_memory());
        Scan::new(&sources, self.earlier_reads(), tree, None, &mut writer).prepare()
    }

    fn earlier_reads(&self) -> EarlierReads<'_> {
        let Self { prescanned, spooled, suspects, cache, .. } = self;
        EarlierReads { prescanned, spooled, suspects, cache: cache.as_deref() }
    }

    /// Lists the entries to compare with `known`, outside a freeze.
    fn list(&mut self, tree: &Tree) -> Result<Vec<TreeEntry>, Error> {
        if let Some(found) = self.scope.list(tree, &mut self.known, Pass::Thorough)? {
            return Ok(found);
        }
        let all = tree.walk(None)?;
        tracking::note_walk(&self.root, all.len());
        Ok(all)
    }

    /// Reads files again whose stamps have become old enough to be confirmed. Those that differ count as changed.
    ///
    /// If no stamp has changed, it also reads the suspects. Otherwise a difference follows, which does that.
    fn check_unconfirmed(
        &mut self,
        tree: &Tree,
        all: &[TreeEntry],
        is_old: &(dyn Fn(&TreeEntry) -> bool + Sync),
    ) -> Result<(), Error> {
        let Self { known, prescanned, suspects, cache, .. } = self;
        let is_unchanged = |found: &TreeEntry| {
            known.get(&found.name).is_some_and(|entry| entry.is_unchanged(found))
        };
        let reads_suspects = !suspects.is_empty() && all.iter().all(is_unchanged);
        let is_due = |found: &&TreeEntry| {
            found.kind == FileKind::File
                && (is_old(found) || reads_suspects && suspects.includes(found.stamp.inode))
                && known
                    .get(&found.name)
                    .is_some_and(|entry| entry.is_recent() && entry.is_unchanged(found))
        };
        let due: Vec<&TreeEntry> = all.iter().filter(is_due).collect();
        let read = in_parallel(tree, &due, FILES_PER_THREAD, |tree, found| {
            let read = prescan_entry(tree, found, true, is_old(found), cache.as_deref())?;
            Ok(read.map(|read| (&found.name, read)))
        })?;
        for (name, read) in read {
            if let Some(RemoteEntry {
                state: RemoteState::File(body), settled, confirmed, ..
            }) = known.get_mut(name)
            {
                *settled = read.pages.as_ref() == Some(&body.pages);
                *confirmed = *settled && read.confirmed;
                // An earlier pre-scan may have hashed the file while the write was in flight.
                prescanned.remove(&read.stamp.inode);
            }
        }
        Ok(())
    }

    /// Makes the next [`Original::prescan`] or [`Original::difference`] read every file again that was last read within a minute of
    /// its change. Call it when the writers have stopped, before the final round: a write may have been in flight at that read.
    /// If the volume is tracked, this also checks the metadata of all entries, so that the round does not depend on events.
    pub fn distrust_recent(&mut self) {
        tracking::verify_tracking(&self.root);
        self.scope.discard_backlog();
        self.suspects.clear();
        self.prescanned.retain(|_, prescanned| prescanned.confirmed);
        for known in self.known.values_mut().filter(|known| known.is_recent()) {
            known.settled = false;
        }
    }

    /// Sends the changed pages to the standby's spool without a freeze ([`crate::Copy::catch_up`]), so that the next
    /// difference only refers to them. Returns their size in bytes.
    ///
    /// # Errors
    /// When the directory cannot be read, or `out` fails. Start again from an inventory then.
    pub fn catch_up(&mut self, out: &mut dyn Write) -> Result<u64, Error> {
        self.prescan()?;
        let before = std::mem::take(&mut self.spooled);
        let found = self.list(&Tree::open(&self.root)?)?;
        let Self { root, known, prescanned, .. } = &*self;
        let ((spooled, bytes), _) =
            packing::write(StreamKind::CatchUp, out, false, &|| false, |writer| {
                let tree = Tree::open(root)?;
                spool::send(&tree, &Sources::new(known, &found), prescanned, &before, writer)
            })?;
        self.spooled = spooled;
        Ok(bytes)
    }

    /// Writes the difference to `out`. It is consistent if nothing writes to the directory meanwhile.
    ///
    /// The standby's known state changes only with [`Original::accept`], so a difference that was not delivered can be
    /// dropped and recomputed.
    ///
    /// # Errors
    /// [`Error::Timeout`] when reading does not finish by `until`; [`Error::Stream`] when `out` fails. A receiver
    /// rejects the incomplete stream.
    pub fn difference(
        &mut self,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<Difference, Error> {
        Ok(write(std::slice::from_mut(self), out, until, None, &mut |_| Ok(()))?.remove(0))
    }

    /// Writes a consistent difference while `frozen` holds the writers. They are thawed as soon as all changes are
    /// read, without waiting for `out` unless more than 256 MiB have changed.
    ///
    /// # Errors
    /// As [`Original::difference`], and [`Error::Thawed`] when a writer was thawed before all changes were read.
    pub fn frozen_difference(
        &mut self,
        frozen: Frozen<'_>,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<Difference, Error> {
        Ok(write(std::slice::from_mut(self), out, until, Some(frozen), &mut |_| Ok(()))?.remove(0))
    }

    /// Writes this volume's stream.
    fn scan(
        &mut self,
        is_frozen: bool,
        until: Option<Instant>,
        writer: &mut BlockWriter,
    ) -> Result<ScanResult, Error> {
        let tree = Tree::open(&self.root)?;
        let narrowed = self.scope.list(&tree, &mut self.known, Pass::Quick(until))?;
        let found = match (narrowed, self.listing.take()) {
            (Some(found), _) => found,
            (None, Some(listing)) if is_frozen => listing.rescan(&tree, until)?,
            (None, _) => tree.walk(until)?,
        };
        let backlog = self.scope.take_backlog();
        let (sources, earlier) = (Sources::new(&self.known, &found), self.earlier_reads());
        writer.stream(|writer| {
            Scan::new(&sources, earlier, &tree, until, writer).run(self.after, backlog)
        })
    }

    /// Whether everything that a scan has found was already there at the last pre-scan. A removal shows in its directory's stamp.
    fn is_as_prescanned(&self, scan: &ScanResult) -> bool {
        scan.changes.found.iter().all(|(_, entry)| {
            let is_suspect = entry.stamp.is_none_or(|stamp| self.suspects.includes(stamp.inode));
            entry.settled && !(entry.is_recent() && is_suspect)
        })
    }

    /// Records that the standby has applied the difference.
    pub fn accept(&mut self, difference: Difference) {
        if !difference.is_empty() {
            self.after = Some(difference.checksum);
        }
        for name in difference.changes.removed {
            self.known.remove(&name);
        }
        self.known.extend(difference.changes.found);
        self.scope.accept_backlog(difference.changes.backlog, &mut self.known);
        self.prescanned = HashMap::new();
        self.spooled = SpooledPages::new();
    }
}

/// Writes one stream for each volume, and returns their differences. The writers are thawed when the last volume is read.
pub(crate) fn write(
    originals: &mut [Original],
    out: &mut dyn Write,
    until: Option<Instant>,
    frozen: Option<Frozen<'_>>,
    before_thaw: BeforeThaw<'_>,
) -> Result<Vec<Difference>, Error> {
    let is_frozen = frozen.is_some();
    let throttle = originals.first().and_then(|first| first.throttle.clone());
    let throttle = || is_frozen && throttle.as_ref().is_some_and(|throttle| (throttle.0)());
    let ((scans, frozen_for), checksums) =
        packing::write_all(StreamKind::Difference, out, is_frozen, &throttle, |writer| {
            let (mut scans, mut is_as_prescanned) = (Vec::new(), true);
            for original in originals {
                let scan = original.scan(is_frozen, until, writer)?;
                is_as_prescanned &= original.is_as_prescanned(&scan);
                scans.push(scan);
            }
            before_thaw(is_as_prescanned)?;
            let Some(frozen) = frozen else { return Ok((scans, Duration::ZERO)) };
            let since = frozen.since();
            if !frozen.thaw() {
                return Err(Error::Thawed);
            }
            Ok((scans, since.elapsed()))
        })?;
    let differences = scans.into_iter().zip(checksums);
    Ok(differences
        .map(|(scan, checksum)| Difference { frozen_for, checksum, ..scan.into() })
        .collect())
}

/// Writes an empty difference for each volume, without looking at it.
pub(crate) fn write_unchanged(
    originals: &[Original],
    out: &mut dyn Write,
) -> Result<Vec<Difference>, Error> {
    let mut differences = Vec::new();
    for original in originals {
        // Without a stream to follow, the standby would empty its copy.
        let begin = StreamStep::Begin { after: Some(original.after.ok_or(Error::BasisMismatch)?) };
        packing::write(StreamKind::Difference, out, false, &|| false, |writer| writer.put(&begin))?;
        differences.push(ScanResult::default().into());
    }
    Ok(differences)
}

impl From<ScanResult> for Difference {
    fn from(result: ScanResult) -> Self {
        let ScanResult { files, read, changed_bytes, skipped, steps, changes } = result;
        Self {
            files,
            read,
            changed_bytes,
            skipped,
            frozen_for: Duration::ZERO,
            steps,
            changes,
            checksum: 0,
        }
    }
}

/// Whether the file system's clock had advanced past `changed` at time `by`, so that any later change gets a different
/// timestamp.
pub(crate) fn has_clock_advanced(changed: (i64, u32), by: SystemTime) -> bool {
    age(changed, by) > clock_step(changed)
}

/// Returns the absolute distance between a timestamp and `now`, since the clock may have been set back.
pub(crate) fn age(changed: (i64, u32), now: SystemTime) -> Duration {
    let time = Duration::new(changed.0.max(0).cast_unsigned(), changed.1);
    now.duration_since(UNIX_EPOCH).unwrap_or_default().abs_diff(time)
}

/// An upper bound for one tick of the clock that made this time stamp. It ticks 100 to 1000 times a second, but some file systems
/// keep only whole seconds, or two.
pub(crate) fn clock_step(changed: (i64, u32)) -> Duration {
    Duration::from_millis(if changed.1 == 0 { 2_000 } else { 20 })
}

#[cfg(all(test, feature = "fanotify"))]
impl Original {
    /// Makes every read confirm a stamp, so that a test need not wait a minute for that.
    pub(crate) fn assume_instant_writes(self) -> Self {
        Self { longest_write: Duration::ZERO, ..self }
    }

    pub(crate) fn backlog_len(&self) -> usize {
        self.scope.backlog_len()
    }

    /// The number of entries that the next pre-scan looks at even if nothing changes.
    pub(crate) fn working_set(&self) -> usize {
        self.known.len()
    }
}

#[cfg(test)]
mod tests;
