//! The standby copy of one volume, which advances atomically from one position to the next.
//!
//! A difference is first written to a journal. Once the journal is committed, the copy is logically at the new
//! position, and the journal is replayed after any crash. Before the commit, none of the difference is visible. The
//! metadata directory holds:
//!
//! | name | contents |
//! | --- | --- |
//! | `mark` | the state of the directory, and which stream was applied last |
//! | `seal` | its fingerprint when it last became a copy; see [`crate::seal`] |
//! | `staged`, `committed`, `journal`, `applied` | a round in progress; see [`crate::journal::Stage`] |
//! | `aside/` | hard links to files that the round moves |
//! | `spool/` | pages that arrived ahead of the round; see [`crate::spool`] |
//! | `log` | a link to the bundle's log of small rounds; see [`log`] |
//! | `hashes` | the page hashes of a large volume; see [`crate::hash_cache`] |
//! | `differs` | exists from a failed scrub until the repair; see [`crate::damage`] |

pub(crate) mod log;
mod recovery;
mod relocation;
mod round;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use shoal_files::AtomicFile;

pub use self::relocation::Relocation;
pub(crate) use self::round::{catch_up, round};
use crate::apply::{Applier, Stash};
use crate::contents::Contents;
use crate::footprint::Footprint;
use crate::journal::{Journal, Stage};
use crate::mark::StoredMark;
use crate::received::StepReader;
use crate::spool::Spool;
use crate::steps::Trailer;
use crate::tree::Tree;
use crate::{Error, HashCache, Mark, Position, crash, damage, inventory, seal};

/// The standby copy of one volume. Only one may be open for a directory. [`crate::Target`] is a bundle of these.
#[derive(Debug)]
pub struct Copy {
    root: PathBuf,
    meta_dir: PathBuf,
    stash: Stash,
    spool: Spool,
    stored: Option<StoredMark>,
    /// A round that is committed but not yet applied.
    pending: Option<Position>,
    /// The last operation has logged this round.
    logged: Option<Position>,
    /// The checksum of the last inventory; 0 if anything was applied since.
    inventoried: AtomicU64,
    /// The fingerprint at the last inventory or fill, which the next difference builds on; 0 if unknown.
    basis: AtomicU64,
    /// A sync has failed, and the mark on disk does not reflect that yet.
    lost_writes: bool,
    /// The last inventory has listed damaged content, so the next round repairs it.
    is_repairing: AtomicBool,
    /// See [`crate::Target::take_repair`].
    has_repaired: AtomicBool,
    /// The end of the last round, if that was read from a snapshot.
    pub(crate) trailer: Option<Trailer>,
}

impl Copy {
    /// Opens a copy, applying its log, finishing a committed round that a crash interrupted and dropping an uncommitted one.
    /// `meta_dir` must be on the same file system as `root`, and outside it. Both are created if missing.
    ///
    /// # Errors
    /// When a disk fails or is full. A committed round is kept for the next attempt.
    pub fn open(root: &Path, meta_dir: &Path) -> Result<Self, Error> {
        log::close(meta_dir)?;
        Self::open_without_log(root, meta_dir)
    }

    /// Opens the copy at the position of its files, and leaves its log as it is.
    pub(crate) fn open_without_log(root: &Path, meta_dir: &Path) -> Result<Self, Error> {
        for directory in [root, meta_dir] {
            std::fs::create_dir_all(directory).map_err(Error::file("create", directory))?;
        }
        for stage in Stage::ALL {
            AtomicFile::remove_stale(&stage.path(meta_dir))
                .map_err(Error::file("remove", meta_dir))?;
        }
        let mut copy = Self {
            root: root.into(),
            meta_dir: meta_dir.into(),
            stash: Stash::new(meta_dir),
            spool: Spool::new(meta_dir),
            stored: None,
            pending: None,
            logged: None,
            inventoried: AtomicU64::new(0),
            basis: AtomicU64::new(0),
            lost_writes: false,
            is_repairing: AtomicBool::new(false),
            has_repaired: AtomicBool::new(false),
            trailer: None,
        };
        match copy.reload() {
            // The journal was discarded, so the copy must be refilled.
            Err(error) if error.is_stream_error() && copy.is_filling() => {}
            recovered => recovered?,
        }
        copy.spool.clear()?;
        Ok(copy)
    }

    /// The copy's position; None while it is being filled or written to, or if it has no mark.
    ///
    /// After an error from [`Copy::round`], this shows whether the round was committed.
    pub fn position(&self) -> Option<Position> {
        match (self.pending.or(self.logged), self.stored.map(|stored| stored.mark)) {
            (Some(position), _) | (None, Some(Mark::Copy(position))) => Some(position),
            _ => None,
        }
    }

    pub(crate) fn take_repair(&self) -> bool {
        self.has_repaired.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn is_filling(&self) -> bool {
        self.stored.is_some_and(|stored| stored.mark == Mark::Filling)
    }

    /// Reads every file and writes its hashes, for [`crate::Original::from_inventory`]. About 2 MiB per GiB of data.
    ///
    /// # Errors
    /// When the directory cannot be read, or `out` fails, or a round waits for disk space.
    pub fn inventory(&self, out: &mut dyn Write) -> Result<(), Error> {
        self.resume(&[], None, out)
    }

    pub(crate) fn resume(
        &self,
        bases: &[u64],
        cache: Option<&HashCache>,
        out: &mut dyn Write,
    ) -> Result<(), Error> {
        log::drain(&self.meta_dir)?;
        let path = Stage::Applying.path(&self.meta_dir);
        if let Some(position) = self.pending
            && (path.exists() || Stage::Committed.path(&self.meta_dir).exists())
        {
            let cause = Error::file("apply", &path)(io::ErrorKind::ResourceBusy.into());
            return Err(Error::Unapplied { position, cause: Box::new(cause) });
        }
        let contents = Contents::read(&self.root)?;
        let is_damaged = damage::exists(&self.root, &self.meta_dir);
        self.is_repairing.store(is_damaged, Ordering::Relaxed);
        let bases = if is_damaged { &[] } else { bases };
        // Data that is not a copy may never have reached the disk. The page cache must not hide that.
        let bypass_cache = is_damaged || self.position().is_none();
        let checksum = inventory::write(&self.root, &contents, bases, cache, out, bypass_cache)?;
        self.inventoried.store(checksum, Ordering::Relaxed);
        self.basis.store(contents.fingerprint(), Ordering::Relaxed);
        Ok(())
    }

    /// Applies a difference without a journal. The copy has no position from now on (also after a crash), until the next round.
    /// `progress` receives the number of stream bytes read.
    ///
    /// # Errors
    /// [`Error::Modified`] and an invalid stream header change nothing. After any other error the data that arrived stays, and
    /// an inventory shows the missing parts.
    pub fn fill(
        &mut self,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        self.recover()?;
        let mut received = StepReader::new(from)?;
        let before = self.check_seal()?.detach()?;
        self.check_basis(received.after(), &before)?;
        self.store(Mark::Filling, None)?;
        seal::remove(&self.meta_dir)?;
        let mut watch = before.watch(&[]);
        let mut footprint = Footprint::new(received.after().is_none());
        let applier = Applier::new(&self.root, &self.stash, &self.spool, &mut watch)?;
        applier.apply_all(&mut received, Some(&mut footprint), progress)?;
        self.stash.clear()?;
        let (expected, _) = before.expect(&mut footprint)?;
        watch.names = footprint.names;
        let after = Contents::read_settled(&self.root)?;
        if !after.meets(&expected, &watch)? {
            return Err(Error::BasisMismatch);
        }
        self.store(Mark::Filling, received.last())?;
        self.basis.store(after.fingerprint(), Ordering::Relaxed);
        Ok(())
    }

    /// Stores pages for the next round ([`crate::Original::catch_up`]). The copy keeps its content and its position.
    ///
    /// # Errors
    /// When the stream or the disk fails. All stored pages are dropped then.
    pub fn catch_up(&mut self, from: &mut dyn Read) -> Result<(), Error> {
        catch_up(std::slice::from_mut(self), from)
    }

    /// Applies a difference atomically. The whole difference is journaled and synced, which commits the copy to
    /// `position` even across a crash. It is then applied and sealed. No part of a truncated or damaged stream becomes
    /// visible.
    ///
    /// # Errors
    /// After [`Error::Unapplied`] the round is committed, and the next call applies it first. [`Error::Modified`] is
    /// returned before anything is changed, unless the external change happened during the round: then the copy has the
    /// new position and a seal that does not match. After any other error the copy is unchanged.
    pub fn round(&mut self, from: &mut dyn Read, position: Position) -> Result<(), Error> {
        self.round_within(u64::MAX, from, position)
    }

    /// Like [`Copy::round`], but the copy may grow by at most `max_growth` bytes.
    ///
    /// # Errors
    /// [`Error::Full`] if it needs more. The copy is then unchanged.
    pub fn round_within(
        &mut self,
        max_growth: u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        round(std::slice::from_mut(self), &|_| max_growth, from, position)
    }

    /// Reads the directory, and fails if it has a seal that does not match.
    pub(crate) fn check_seal(&self) -> Result<Contents, Error> {
        let seal = seal::read(&self.meta_dir, self.stored)?;
        if let Some(tracked) = Contents::tracked(&self.root, None)
            && seal.is_none_or(|seal| seal == tracked.fingerprint())
        {
            return Ok(tracked);
        }
        let entries = Contents::read(&self.root)?;
        match seal {
            Some(seal) if seal != entries.fingerprint() => Err(Error::Modified),
            _ => Ok(entries),
        }
    }

    /// Fails unless a difference that follows the stream `after` was made against these entries.
    fn check_basis(&self, after: Option<u64>, entries: &Contents) -> Result<(), Error> {
        let Some(after) = after else { return Ok(()) };
        let follows = self.stored.and_then(|stored| stored.last) == Some(after)
            || self.inventoried.load(Ordering::Relaxed) == after;
        let basis = self.basis.load(Ordering::Relaxed);
        if follows && (basis == 0 || basis == entries.fingerprint()) {
            return Ok(());
        }
        Err(Error::BasisMismatch)
    }

    fn store(&mut self, mark: Mark, last: Option<u64>) -> Result<(), Error> {
        let stored = StoredMark { mark, last };
        stored.write(&self.meta_dir)?;
        self.stored = Some(stored);
        self.inventoried.store(0, Ordering::Relaxed);
        self.basis.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Marks the directory as this host's own copy at `position`, and seals its current state.
    ///
    /// # Errors
    /// See [`crate::Target::seal`].
    pub fn mark(&mut self, position: Position) -> Result<(), Error> {
        self.recover()?;
        if self.is_filling() {
            return Err(Error::Unfilled);
        }
        self.seal(position, Contents::read_settled(&self.root)?.fingerprint())
    }

    pub(crate) fn seal(&mut self, position: Position, fingerprint: u64) -> Result<(), Error> {
        self.sync()?;
        let mark = Mark::Copy(position);
        seal::write(&self.meta_dir, self.stored, StoredMark { mark, last: None }, fingerprint)?;
        crash::point();
        self.store(mark, None)
    }

    pub(crate) fn adopt_seal(&mut self) -> Result<(), Error> {
        let Some(stored @ StoredMark { mark: Mark::Copy(_), .. }) = self.stored else {
            return Ok(());
        };
        if seal::read(&self.meta_dir, self.stored)?.is_some() {
            return Ok(());
        }
        let fingerprint = Contents::read_settled(&self.root)?.fingerprint();
        self.sync()?;
        seal::write(&self.meta_dir, None, stored, fingerprint)
    }

    /// Syncs the data, which must be durable before a mark or seal refers to it. A failed sync loses writes and is
    /// reported only once, so the directory stops being a copy.
    fn sync(&mut self) -> Result<(), Error> {
        let tree = Tree::open(&self.root)?;
        let Err(error) = rustix::fs::syncfs(tree.root()) else { return Ok(()) };
        // If the new mark cannot be written, remove the old one: an unmarked directory is not a copy either.
        if self.store(Mark::Filling, None).is_err() {
            self.lost_writes = true;
            self.stored = Some(StoredMark { mark: Mark::Filling, last: None });
            self.inventoried.store(0, Ordering::Relaxed);
            StoredMark::remove(&self.meta_dir)?;
        }
        Err(Error::file("sync", &self.root)(error.into()))
    }

    /// Marks the directory as written by a task: it is not a copy until it is marked again. A copy keeps its seal until
    /// the second call, so that it can be recognised if the task never starts.
    ///
    /// # Errors
    /// When the disk fails, or a committed round cannot be applied.
    pub fn begin_writing(&mut self, epoch: u64) -> Result<(), Error> {
        self.recover()?;
        let was_copy = matches!(self.stored, Some(StoredMark { mark: Mark::Copy(_), .. }));
        self.store(Mark::Written { epoch }, None)?;
        if was_copy { Ok(()) } else { seal::remove(&self.meta_dir) }
    }

    /// Reads the mark in `meta_dir` without opening the copy. Returns `None` if it was never marked. The position includes
    /// rounds that are logged or committed, but not applied yet.
    ///
    /// # Errors
    /// When the mark cannot be read.
    pub fn mark_of(meta_dir: &Path) -> Result<Option<Mark>, Error> {
        match log::position(meta_dir)? {
            Some(position) => Ok(Some(Mark::Copy(position))),
            None => Self::journaled_mark(meta_dir),
        }
    }

    fn journaled_mark(meta_dir: &Path) -> Result<Option<Mark>, Error> {
        // A round is committed before the mark is updated. Read the stages in the order in which a round passes them.
        if let Ok(Some(journal)) = Journal::open(meta_dir, Stage::Committed)
            && let Ok(Some(plan)) = journal.plan()
            && plan.from == StoredMark::read(meta_dir)?
        {
            return Ok(Some(Mark::Copy(journal.position)));
        }
        if let Ok(Some(journal)) = Journal::open(meta_dir, Stage::Applying) {
            return Ok(Some(Mark::Copy(journal.position)));
        }
        Ok(StoredMark::read(meta_dir)?.map(|stored| stored.mark))
    }
}
