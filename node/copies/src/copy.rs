//! The standby copy of one volume, and how it goes from one position to the next atomically.
//!
//! A difference is written to a journal first. Once that is committed the copy counts as being at the new position, and after any
//! crash the journal is applied again. Until then nothing of it shows. The `beside` directory holds:
//!
//! | name | contents |
//! | --- | --- |
//! | `mark` | the state of the directory, and which stream was applied last |
//! | `seal` | its fingerprint when it last became a copy; see [`crate::seal`] |
//! | `staged`, `committed`, `journal`, `applied` | a round in progress; see [`crate::journal::Stage`] |
//! | `aside/` | hard links to files that the round moves |

mod recovery;
mod round;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use files::Draft;

pub(crate) use self::round::round;
use crate::apply::{Applying, Asides};
use crate::footprint::{Footprint, Watch};
use crate::journal::{Journal, Stage};
use crate::mark::Stored;
use crate::received::Received;
use crate::tree::{Found, Tree};
use crate::{Error, Mark, Position, crash, inventory, seal};

/// The standby copy of one volume. Only one may be open for a directory. [`crate::Target`] is a group of these.
#[derive(Debug)]
pub struct Copy {
    root: PathBuf,
    beside: PathBuf,
    asides: Asides,
    stored: Option<Stored>,
    /// A round that is committed and not applied yet.
    pending: Option<Position>,
    /// The checksum of the last inventory; 0 if anything was applied since.
    inventoried: AtomicU64,
    /// The fingerprint at the last inventory or fill, which the next difference builds on; 0 if unknown.
    basis: AtomicU64,
    /// A sync has failed, and the mark on disk does not say so yet.
    lost_writes: bool,
}

impl Copy {
    /// Finishes a committed round that a crash interrupted, and drops an uncommitted one. `beside` is a directory on the same
    /// file system as `root`, and not in it; both are created if they are missing.
    ///
    /// # Errors
    /// When a disk fails or is full. A committed round is kept for the next attempt.
    pub fn open(root: &Path, beside: &Path) -> Result<Self, Error> {
        for directory in [root, beside] {
            std::fs::create_dir_all(directory).map_err(Error::file("make", directory))?;
        }
        for stage in Stage::ALL {
            Draft::forget(&stage.path(beside)).map_err(Error::file("remove", beside))?;
        }
        let mut copy = Self {
            root: root.into(),
            beside: beside.into(),
            asides: Asides::new(beside),
            stored: None,
            pending: None,
            inventoried: AtomicU64::new(0),
            basis: AtomicU64::new(0),
            lost_writes: false,
        };
        match copy.settle() {
            // The journal was given up, and the copy has to be filled again.
            Err(error) if error.is_of_the_stream() && copy.is_filling() => {}
            settled => settled?,
        }
        Ok(copy)
    }

    /// The copy's position; None while it is being filled or written to, or if it has no mark.
    ///
    /// After an error of [`Copy::round`] this says whether the round counts.
    pub fn position(&self) -> Option<Position> {
        match (self.pending, self.stored.map(|stored| stored.mark)) {
            (Some(position), _) | (None, Some(Mark::Copy(position))) => Some(position),
            _ => None,
        }
    }

    pub(crate) fn is_filling(&self) -> bool {
        self.stored.is_some_and(|stored| stored.mark == Mark::Filling)
    }

    /// Reads every file and writes its hashes, for [`crate::Original::against`]. About 2 MiB for each GiB.
    ///
    /// # Errors
    /// When the directory cannot be read, or `out` fails, or a round waits for disk space.
    pub fn inventory(&self, out: &mut dyn Write) -> Result<(), Error> {
        let path = Stage::Applying.path(&self.beside);
        if let Some(position) = self.pending
            && (path.exists() || Stage::Committed.path(&self.beside).exists())
        {
            let cause = Error::file("apply", &path)(io::ErrorKind::ResourceBusy.into());
            return Err(Error::Unapplied { position, cause: Box::new(cause) });
        }
        // Data that is not a copy may never have reached the disk. The page cache must not hide that.
        let (fingerprint, checksum) = inventory::write(&self.root, out, self.position().is_none())?;
        self.inventoried.store(checksum, Ordering::Relaxed);
        self.basis.store(fingerprint, Ordering::Relaxed);
        Ok(())
    }

    /// Applies a difference without a journal. The copy has no position from now on (also after a crash), until the next round.
    /// `progress` gets the number of stream bytes received.
    ///
    /// # Errors
    /// [`Error::Modified`] and an invalid stream header change nothing. After any other error the data that arrived stays, and
    /// an inventory says what is missing.
    pub fn fill(
        &mut self,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        self.settle()?;
        let mut received = Received::new(from)?;
        let before = self.check_seal()?;
        self.check_basis(received.after(), &before)?;
        self.store(Mark::Filling, None)?;
        seal::remove(&self.beside)?;
        let mut watch = Watch::new(&before);
        let mut footprint = Footprint::new(received.after().is_none());
        let applying = Applying::new(&self.root, &self.asides, &mut watch)?;
        applying.all(&mut received, Some(&mut footprint), progress)?;
        self.asides.clear()?;
        let after = seal::settled_walk(&self.root)?;
        if !footprint.expect(&before).0.is_met_by(&after) || !watch.is_met_by(&after) {
            return Err(Error::OtherBasis);
        }
        self.store(Mark::Filling, received.last())?;
        self.basis.store(seal::fingerprint(&after), Ordering::Relaxed);
        Ok(())
    }

    /// All or nothing: the whole difference goes to a journal and is synced; from then on the copy counts as being at
    /// `position`, whatever crashes. Then it is applied and sealed. Nothing of a truncated or damaged stream ever shows.
    ///
    /// # Errors
    /// After [`Error::Unapplied`] the round counts, and the next call applies it first. [`Error::Modified`] comes before
    /// anything is changed, unless the foreign change happened during the round: then the copy has the new position and a
    /// seal that does not match. After any other error the copy is as it was.
    pub fn round(&mut self, from: &mut dyn Read, position: Position) -> Result<(), Error> {
        self.round_within(u64::MAX, from, position)
    }

    /// As [`Copy::round`], if the copy grows by at most `room` bytes.
    ///
    /// # Errors
    /// [`Error::Full`] if it needs more; the copy is as it was.
    pub fn round_within(
        &mut self,
        room: u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        round(std::slice::from_mut(self), room, from, position)
    }

    /// Lists the directory, and fails if it has a seal that does not match.
    pub(crate) fn check_seal(&self) -> Result<Vec<Found>, Error> {
        let entries = Tree::open(&self.root)?.walk(None)?;
        match seal::read(&self.beside, self.stored)? {
            Some(seal) if seal != seal::fingerprint(&entries) => Err(Error::Modified),
            _ => Ok(entries),
        }
    }

    /// Fails unless a difference that follows the stream `after` was made against these entries.
    fn check_basis(&self, after: Option<u64>, entries: &[Found]) -> Result<(), Error> {
        let Some(after) = after else { return Ok(()) };
        let follows = self.stored.and_then(|stored| stored.last) == Some(after)
            || self.inventoried.load(Ordering::Relaxed) == after;
        let basis = self.basis.load(Ordering::Relaxed);
        if follows && (basis == 0 || basis == seal::fingerprint(entries)) {
            return Ok(());
        }
        Err(Error::OtherBasis)
    }

    fn store(&mut self, mark: Mark, last: Option<u64>) -> Result<(), Error> {
        let stored = Stored { mark, last };
        stored.write(&self.beside)?;
        self.stored = Some(stored);
        self.inventoried.store(0, Ordering::Relaxed);
        self.basis.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// Marks the directory as this host's own copy at `position`, sealed as it is now.
    ///
    /// # Errors
    /// See [`crate::Target::seal`].
    pub fn mark(&mut self, position: Position) -> Result<(), Error> {
        self.settle()?;
        if self.is_filling() {
            return Err(Error::Unfilled);
        }
        self.seal(position, seal::fingerprint(&seal::settled_walk(&self.root)?))
    }

    pub(crate) fn seal(&mut self, position: Position, fingerprint: u64) -> Result<(), Error> {
        self.sync()?;
        let mark = Mark::Copy(position);
        seal::write(&self.beside, self.stored, Stored { mark, last: None }, fingerprint)?;
        crash::point();
        self.store(mark, None)
    }

    pub(crate) fn adopt_seal(&mut self) -> Result<(), Error> {
        let Some(stored @ Stored { mark: Mark::Copy(_), .. }) = self.stored else { return Ok(()) };
        if seal::read(&self.beside, self.stored)?.is_some() {
            return Ok(());
        }
        let fingerprint = seal::fingerprint(&seal::settled_walk(&self.root)?);
        self.sync()?;
        seal::write(&self.beside, None, stored, fingerprint)
    }

    /// Syncs the data, which a mark or seal must not outlive. A failed sync loses writes and is reported only once, so the
    /// directory stops being a copy.
    fn sync(&mut self) -> Result<(), Error> {
        let tree = Tree::open(&self.root)?;
        let Err(error) = rustix::fs::syncfs(tree.root()) else { return Ok(()) };
        // If the disk takes no new mark, no mark at all also means that this is not a copy.
        if self.store(Mark::Filling, None).is_err() {
            self.lost_writes = true;
            self.stored = Some(Stored { mark: Mark::Filling, last: None });
            self.inventoried.store(0, Ordering::Relaxed);
            Stored::remove(&self.beside)?;
        }
        Err(Error::file("sync", &self.root)(error.into()))
    }

    /// No task started: the directory is the copy that it was when [`Copy::begin_writing`] was called.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn nothing_written(&mut self, position: Position) -> Result<(), Error> {
        self.settle()?;
        self.store(Mark::Copy(position), None)
    }

    /// A task is about to write here: the directory is not a copy until it is marked again. A copy keeps its seal until
    /// the second call, so that it can be recognised if the task never starts.
    ///
    /// # Errors
    /// When the disk fails, or a committed round cannot be applied.
    pub fn begin_writing(&mut self, epoch: u64) -> Result<(), Error> {
        self.settle()?;
        let was_copy = matches!(self.stored, Some(Stored { mark: Mark::Copy(_), .. }));
        self.store(Mark::Written { epoch }, None)?;
        if was_copy { Ok(()) } else { seal::remove(&self.beside) }
    }

    /// The mark of the directory that belongs to `beside`, without opening it. None if it was never marked.
    ///
    /// # Errors
    /// When the mark cannot be read.
    pub fn mark_of(beside: &Path) -> Result<Option<Mark>, Error> {
        // A committed round counts before the mark says so. The stages are read in the order in which they pass.
        if let Ok(Some(journal)) = Journal::open(beside, Stage::Committed)
            && let Ok(Some(plan)) = journal.plan()
            && plan.from == Stored::read(beside)?
        {
            return Ok(Some(Mark::Copy(journal.position)));
        }
        if let Ok(Some(journal)) = Journal::open(beside, Stage::Applying) {
            return Ok(Some(Mark::Copy(journal.position)));
        }
        Ok(Stored::read(beside)?.map(|stored| stored.mark))
    }

    /// Whether the directory is a copy that came by no stream: it was written here, and marked afterwards.
    ///
    /// # Errors
    /// When the mark cannot be read.
    pub fn was_marked_here(beside: &Path) -> Result<bool, Error> {
        Ok(Stored::read(beside)?.is_some_and(Stored::is_own))
    }
}
