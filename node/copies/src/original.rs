//! What somebody writes to, and what the other side has of it.
//!
//! Time stamps say what has to be read again, and they lie in two ways. A write by `mmap` moves the time only when it is the
//! first one to a page since that was written to the disk; and the clock of files stands still for some milliseconds, in which
//! a second write leaves no trace. So a stamp is believed only if it is **settled**: the clock had moved on from it, then all
//! pages were written to the disk ([`Original::stir`] does it while everybody goes on), and when the file was read after that
//! the stamp was still the same. Whatever is written later changes it. Stamps are compared for equality only, never for
//! order, so a clock that is set back does no harm.
//!
//! Linux also sets the time when a write begins, not when it ends. Blocking writes are waited for before a file is read, but no
//! system call waits for asynchronous direct I/O without changing the file. So a settled stamp is **confirmed** only by a read
//! made when it is a minute old, and [`Original::distrust_recent`] discards all unconfirmed stamps before a final round.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rustix::fs::OFlags;

use crate::Error;
use crate::freezer::Frozen;
use crate::inventory;
use crate::known::{Known, Stirred, Thing};
use crate::packing::{self, Content};
use crate::reading;
use crate::scan::{Changes, Done, Scan};
use crate::sources::Sources;
use crate::steps::Name;
use crate::tree::{Found, Kind, Tree, is_gone};
use crate::walked::Walked;

/// A write is assumed to have reached its file this long after it began.
const LONGEST_WRITE: Duration = Duration::from_secs(60);
/// Files are read by several threads if each thread gets at least this many.
const FILES_PER_THREAD: usize = 16;

/// What somebody writes to, and what the other side is known to have of it.
#[derive(Debug)]
pub struct Original {
    root: PathBuf,
    known: HashMap<Name, Known>,
    /// The stream after which the other side has that.
    after: Option<u64>,
    /// By inode.
    stirred: HashMap<u64, Stirred>,
    /// What was there when it was stirred, for the next time that the writers stand still.
    walked: RefCell<Option<Walked>>,
    calm: Calm,
    /// [`LONGEST_WRITE`], except in tests.
    longest_write: Duration,
}

/// Whether there is no hurry.
#[derive(Clone)]
struct Calm(Arc<dyn Fn() -> bool + Send + Sync>);

impl std::fmt::Debug for Calm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Calm").field(&(self.0)()).finish()
    }
}

/// What a difference came to, and what the other side has once it has arrived.
#[derive(Debug)]
pub struct Difference {
    /// Files that were read because they may have changed.
    pub files: u64,
    /// Bytes that were read of them.
    pub read: u64,
    /// Bytes of pages that differ, before they were compressed.
    pub differ: u64,
    /// Sockets, devices and mounts, which no copy has.
    pub left_out: u64,
    /// How long the writers stood still for it.
    pub stood: Duration,
    steps: u64,
    changes: Changes,
    checksum: u64,
}

impl Difference {
    /// Whether the other side has everything already. The stream need not be sent then, and may be.
    pub fn is_empty(&self) -> bool {
        self.steps == 0
    }
}

impl Original {
    /// The other side has nothing; what it has is removed by the first difference.
    pub fn new(root: &Path) -> Self {
        Self {
            root: root.into(),
            known: HashMap::new(),
            after: None,
            stirred: HashMap::new(),
            walked: RefCell::default(),
            calm: Calm(Arc::new(|| false)),
            longest_write: LONGEST_WRITE,
        }
    }

    /// What is read while writers stand still is packed slowly afterwards, for as long as this says that there is no hurry: so they have
    /// the processors.
    #[must_use]
    pub fn calm_while(self, calm: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { calm: Calm(Arc::new(calm)), ..self }
    }

    /// The other side has what its inventory says ([`crate::Copy::inventory`]).
    ///
    /// # Errors
    /// When the inventory cannot be read to its end.
    pub fn against(root: &Path, inventory: &mut dyn Read) -> Result<Self, Error> {
        let (known, checksum) = inventory::read(inventory)?;
        Ok(Self { known, after: Some(checksum), ..Self::new(root) })
    }

    /// Nobody needs to be frozen: writes pages of changed files to the disk, so that later writes by `mmap` show, and says
    /// whether anything may differ. An idle volume costs one walk over metadata and says no. Files that nobody writes to just
    /// now are read here already, so that nobody has to stand still for it.
    ///
    /// On a file system in memory, which has no disk to write to, writes by `mmap` stay unseen.
    ///
    /// # Errors
    /// When the folder cannot be read.
    pub fn stir(&mut self) -> Result<bool, Error> {
        let tree = Tree::open(&self.root)?;
        let mut known = 0;
        let began = SystemTime::now();
        let all = tree.walk(None)?;
        self.confirm(&tree, &all, began)?;
        let changed = all.iter().filter(|found| {
            let before = self.known.get(&found.name);
            known += usize::from(before.is_some());
            !before.is_some_and(|before| before.is_still(found))
        });
        let changed: Vec<&Found> = changed.collect();
        if changed.len() > 1 {
            // All are on their way before the first one is waited for, so that the disk takes them together.
            for found in changed.iter().filter(|found| found.kind == Kind::File) {
                if let Ok(file) = tree.file(&found.name, OFlags::RDONLY) {
                    write_back(&file, nix::libc::SYNC_FILE_RANGE_WRITE);
                }
            }
        }
        self.stirred.clear();
        // Where the other side has nothing yet all of it will be read anyway.
        let (reads, longest_write) = (self.after.is_some(), self.longest_write);
        let stirred = in_parallel(&tree, &changed, |tree, found| {
            stir_one(tree, found, reads, longest_write)
        })?;
        self.stirred.extend(stirred.into_iter().map(|stirred| (stirred.stamp.inode, stirred)));
        let differs = !changed.is_empty() || known < self.known.len();
        let is_settled = |found: &Found| is_over(found.stamp.changed, began);
        self.walked.replace(Walked::of(all, is_settled).filter(|_| differs));
        Ok(differs)
    }

    /// Reads files again whose stamps have become old enough to be confirmed. Those that differ count as changed.
    fn confirm(&mut self, tree: &Tree, all: &[Found], now: SystemTime) -> Result<(), Error> {
        let Self { known, longest_write, .. } = self;
        let is_due = |found: &&Found| {
            found.kind == Kind::File
                && age(found.stamp.changed, now) > *longest_write
                && known.get(&found.name).is_some_and(|it| it.is_recent() && it.is_still(found))
        };
        let due: Vec<&Found> = all.iter().filter(is_due).collect();
        let read = in_parallel(tree, &due, |tree, found| {
            Ok(stir_one(tree, found, true, *longest_write)?.map(|read| (&found.name, read)))
        })?;
        for (name, read) in read {
            if let Some(Known { thing: Thing::File(body), settled, confirmed, .. }) =
                known.get_mut(name)
            {
                *settled = read.pages.as_ref() == Some(&body.pages);
                *confirmed = *settled;
            }
        }
        Ok(())
    }

    /// Makes the next [`Original::stir`] or [`Original::difference`] read every file again that was last read within a minute of
    /// its change. Call it when the writers have stopped, before the final round: a write may have been in flight at that read.
    pub fn distrust_recent(&mut self) {
        self.stirred.retain(|_, stirred| stirred.confirmed);
        for known in self.known.values_mut().filter(|known| known.is_recent()) {
            known.settled = false;
        }
    }

    /// Writes what differs to `out`. If nobody writes meanwhile it is the state of one moment.
    ///
    /// What the other side is known to have changes only with [`Original::accept`]: a difference that did not arrive is
    /// dropped and made again.
    ///
    /// # Errors
    /// [`Error::TooSlow`] when not everything was read by `until`; [`Error::Stream`] when `out` fails. Nobody takes a stream
    /// that was begun and failed.
    pub fn difference(
        &self,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<Difference, Error> {
        self.write(out, until, None)
    }

    /// The same of the moment at which `frozen` stands still. It goes on as soon as everything is read, and does not wait for
    /// `out` unless more than 256 MiB differ.
    ///
    /// # Errors
    /// As [`Original::difference`], and [`Error::Thawed`] when somebody went on before everything was read.
    pub fn moment(
        &self,
        frozen: Frozen<'_>,
        out: &mut dyn Write,
        until: Option<Instant>,
    ) -> Result<Difference, Error> {
        self.write(out, until, Some(frozen))
    }

    fn write(
        &self,
        out: &mut dyn Write,
        until: Option<Instant>,
        frozen: Option<Frozen<'_>>,
    ) -> Result<Difference, Error> {
        Ok(write(std::slice::from_ref(self), out, until, frozen)?.remove(0))
    }

    /// The difference has arrived: the other side has it now.
    pub fn accept(&mut self, difference: Difference) {
        if !difference.is_empty() {
            self.after = Some(difference.checksum);
        }
        for name in difference.changes.removed {
            self.known.remove(&name);
        }
        self.known.extend(difference.changes.found);
    }
}

/// Writes a file's dirty pages back and, if it `reads`, hashes it. None if it is still being changed, or gone.
fn stir_one(
    tree: &Tree,
    found: &Found,
    reads: bool,
    longest_write: Duration,
) -> Result<Option<Stirred>, Error> {
    let now = SystemTime::now();
    let is_over = is_over(found.stamp.changed, now);
    let mut pages = None;
    if found.kind == Kind::File {
        let file = match tree.file(&found.name, OFlags::RDONLY) {
            Err(error) if is_gone(&error) => return Ok(None),
            file => file.map_err(Error::file("open", &tree.full(&found.name)))?,
        };
        if is_over {
            wait_for_blocking_writes(&file);
        }
        // Only with all three is a page written that was changed again while it was being written.
        let all = nix::libc::SYNC_FILE_RANGE_WAIT_BEFORE
            | nix::libc::SYNC_FILE_RANGE_WRITE
            | nix::libc::SYNC_FILE_RANGE_WAIT_AFTER;
        if !write_back(&file, all) {
            return Ok(None);
        }
        if is_over && reads {
            let read = reading::pages(&file, found.stamp.len);
            let read = read.map_err(Error::file("read", &tree.full(&found.name)))?;
            pages = Some(Arc::new(read));
        }
    }
    let confirmed = age(found.stamp.changed, now) > longest_write;
    Ok(is_over.then_some(Stirred { stamp: found.stamp, pages, confirmed }))
}

/// A blocking write, direct or buffered, holds the inode's lock until it ends. Removing an attribute takes that lock exclusively,
/// and changes nothing if the attribute does not exist.
fn wait_for_blocking_writes(file: &File) {
    let _ = rustix::fs::fremovexattr(file, "user.shoal.never-set");
}

/// Collects the results of `work` for all entries, in any order.
fn in_parallel<'a, T: Send>(
    tree: &Tree,
    entries: &[&'a Found],
    work: impl Fn(&Tree, &'a Found) -> Result<Option<T>, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let (root, next) = (tree.opened(), AtomicUsize::new(0));
    let share = || {
        let tree = root.tree()?;
        let mut results = Vec::new();
        while let Some(found) = entries.get(next.fetch_add(1, Ordering::Relaxed)) {
            results.extend(work(&tree, found)?);
        }
        Ok::<_, Error>(results)
    };
    thread::scope(|scope| {
        let threads = (*reading::THREADS).min(entries.len() / FILES_PER_THREAD);
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(share)).collect();
        let mut results = share()?;
        for other in others {
            results.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}

/// Writes one stream for each volume, and returns their differences. The writers are thawed when the last volume is read.
pub(crate) fn write(
    originals: &[Original],
    out: &mut dyn Write,
    until: Option<Instant>,
    frozen: Option<Frozen<'_>>,
) -> Result<Vec<Difference>, Error> {
    let waits = frozen.is_some();
    let volumes: Vec<_> = (originals.iter())
        .map(|Original { root, known, after, stirred, walked, .. }| {
            (root, known, *after, stirred, walked.take().filter(|_| waits))
        })
        .collect();
    let calm = || waits && originals.first().is_some_and(|first| (first.calm.0)());
    let ((scans, stood), checksums) =
        packing::write_all(Content::Difference, out, waits, &calm, |gathering| {
            let mut scans = Vec::new();
            for (root, known, after, stirred, walked) in volumes {
                let tree = Tree::open(root)?;
                let found = match walked {
                    Some(walked) => walked.again(&tree, until)?,
                    None => tree.walk(until)?,
                };
                let sources = Sources::new(known, &found);
                scans.push(gathering.stream(|gathering| {
                    Scan::new(&sources, stirred, &tree, until, gathering).run(after)
                })?);
            }
            let Some(frozen) = frozen else { return Ok((scans, Duration::ZERO)) };
            let since = frozen.since();
            if !frozen.thaw() {
                return Err(Error::Thawed);
            }
            Ok((scans, since.elapsed()))
        })?;
    let differences = scans.into_iter().zip(checksums);
    Ok(differences.map(|(scan, checksum)| Difference { stood, checksum, ..scan.into() }).collect())
}

impl From<Done> for Difference {
    fn from(done: Done) -> Self {
        let Done { files, read, differ, left_out, steps, changes } = done;
        Self { files, read, differ, left_out, stood: Duration::ZERO, steps, changes, checksum: 0 }
    }
}

/// Whether the clock of files had moved on from this time by then, so that what was changed later got another one.
pub(crate) fn is_over(changed: (i64, u32), by: SystemTime) -> bool {
    age(changed, by) > clock_step(changed)
}

/// The distance in either direction, since the clock may have been set back.
pub(crate) fn age(changed: (i64, u32), now: SystemTime) -> Duration {
    let time = Duration::new(changed.0.max(0).cast_unsigned(), changed.1);
    now.duration_since(UNIX_EPOCH).unwrap_or_default().abs_diff(time)
}

/// An upper bound for one tick of the clock that made this time stamp. It ticks 100 to 1000 times a second, but some file systems
/// keep only whole seconds, or two.
pub(crate) fn clock_step(changed: (i64, u32)) -> Duration {
    Duration::from_millis(if changed.1 == 0 { 2_000 } else { 20 })
}

/// Writes the file's pages to the disk, so that the kernel notices the next write to each. No sync: that would also wait for the
/// journal of the file system, and whoever writes would wait with it.
#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
fn write_back(file: &File, how: nix::libc::c_uint) -> bool {
    // SAFETY: it takes numbers only, and the descriptor is open.
    unsafe { nix::libc::sync_file_range(file.as_raw_fd(), 0, 0, how) == 0 }
}

#[cfg(test)]
mod tests;
