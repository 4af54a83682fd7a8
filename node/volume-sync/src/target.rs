//! The standby side of a bundle of volumes, and the state of volumes on disk.
//!
//! A bundle's stream is the streams of its volumes, one after the other. Each volume has its own mark and seal. Only rounds are
//! atomic across the bundle: a crash during another operation can leave different marks, each correct for its volume.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::contents::Contents;
use crate::copy::log::{self, LogWriter};
use crate::journal::{Stage, sync_directory};
use crate::mark::StoredMark;
use crate::spool::Spool;
use crate::subvolume::store::{Store, Summary};
use crate::tree::TreeEntry;
use crate::{Copy, Error, HashCache, Mark, Position, copy, damage, hash_cache, seal, skipped};

/// The directories of one volume.
#[derive(Clone, Debug)]
pub struct Dirs {
    /// The directory that containers mount.
    pub data: PathBuf,
    /// For the mark, seal and journal: on the same file system as `data`, and not inside it.
    pub meta_dir: PathBuf,
}

/// The state of one volume on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Inspection {
    pub mark: Option<Mark>,
    /// The copy was written and marked on this host, not received.
    pub own: bool,
    pub empty: bool,
    /// A scrub or a sync has failed, and the data was neither repaired nor accepted since.
    pub is_damaged: bool,
    /// It has data that no copy gets; see [`crate::find_skipped`].
    pub has_skipped: bool,
    /// A hash of all metadata. Any change made after the inspection changes it; reading and rebooting do not.
    pub fingerprint: u64,
    /// The fingerprint when the directory last became a copy. None for other marks, and if no seal belongs to the mark.
    pub seal: Option<u64>,
    /// Set if the directory is marked as written but still has the files of the copy at this position.
    pub former: Option<Position>,
    /// Allocated size.
    pub bytes: u64,
}

/// Reads the metadata of each volume, after applying its log and finishing an interrupted round. Must not run during a round
/// or a fill.
///
/// # Errors
/// When a data directory is missing or unreadable, or a committed round cannot be applied.
pub fn inspect(bundle: &[Dirs]) -> Result<Vec<Inspection>, Error> {
    bundle.iter().map(|dirs| finish_round(dirs).and_then(|()| peek_tracked(dirs))).collect()
}

/// The read-only half of [`inspect`], which may run at any time. While a round is being applied, or waits to be finished after a
/// crash, the seal is missing or does not match. Only a matching seal shows that the data is at the marked position. Logged rounds
/// are ignored.
///
/// # Errors
/// When the data directory is missing or unreadable.
pub fn peek(dirs: &Dirs) -> Result<Inspection, Error> {
    inspect_with(dirs, Contents::Listing)
}

/// Like [`peek`], without a walk if the volume is tracked and shows no sign of an external change.
fn peek_tracked(dirs: &Dirs) -> Result<Inspection, Error> {
    let stored = StoredMark::read(&dirs.meta_dir)?;
    if let Some(tracked) = Contents::tracked_settled(&dirs.data, None)
        && seal::read(&dirs.meta_dir, stored)?.is_none_or(|seal| seal == tracked.fingerprint())
    {
        return describe(dirs, stored, &tracked);
    }
    inspect_with(dirs, |entries| Contents::walked(&dirs.data, entries))
}

fn inspect_with(
    dirs: &Dirs,
    from_walk: impl FnOnce(Vec<TreeEntry>) -> Contents,
) -> Result<Inspection, Error> {
    let stored = StoredMark::read(&dirs.meta_dir)?;
    // Nothing would delete the snapshot of a volume that is not replicated.
    let contents = if Store::exists(&dirs.data) {
        Contents::read_settled(&dirs.data)?
    } else {
        from_walk(seal::settled_walk(&dirs.data)?)
    };
    describe(dirs, stored, &contents)
}

fn describe(
    dirs: &Dirs,
    stored: Option<StoredMark>,
    contents: &Contents,
) -> Result<Inspection, Error> {
    let Summary { fingerprint, entries, bytes } = contents.summary();
    let is_written = matches!(stored, Some(StoredMark { mark: Mark::Written { .. }, .. }));
    Ok(Inspection {
        mark: stored.map(|stored| stored.mark),
        own: stored.is_some_and(StoredMark::is_own),
        empty: entries == 1,
        is_damaged: damage::exists(&dirs.data, &dirs.meta_dir),
        has_skipped: skipped::exists(&dirs.data, contents)?,
        fingerprint,
        former: is_written.then(|| seal::position_of(&dirs.meta_dir, fingerprint)).flatten(),
        seal: seal::read(&dirs.meta_dir, stored)?,
        bytes,
    })
}

/// Whether the directory has a readable mark. Unlike [`peek`], this does not read the data.
pub fn is_marked(dirs: &Dirs) -> bool {
    matches!(StoredMark::read(&dirs.meta_dir), Ok(Some(_)))
}

/// Creates no directory: a missing volume must not turn into an empty one.
fn finish_round(dirs: &Dirs) -> Result<(), Error> {
    log::apply_log(&dirs.meta_dir)?;
    if dirs.data.exists() && Stage::ALL.iter().any(|stage| stage.path(&dirs.meta_dir).exists()) {
        Copy::open(&dirs.data, &dirs.meta_dir)?;
    }
    Ok(())
}

/// Removes marks and seals, leaving plain directories with their data.
///
/// # Errors
/// When the disk fails, or a committed round cannot be applied.
pub fn unmark(bundle: &[Dirs]) -> Result<(), Error> {
    for dirs in bundle.iter().filter(|dirs| dirs.meta_dir.exists()) {
        log::close(&dirs.meta_dir)?;
        finish_round(dirs)?;
        Stage::ALL.into_iter().try_for_each(|stage| stage.remove(&dirs.meta_dir))?;
        // In this order: a modified copy must never be left marked but unsealed.
        StoredMark::remove(&dirs.meta_dir)?;
        sync_directory(&dirs.meta_dir)?;
        seal::remove(&dirs.meta_dir)?;
        Spool::new(&dirs.meta_dir).clear()?;
        damage::clear(&dirs.data, &dirs.meta_dir)?;
        hash_cache::remove(&dirs.meta_dir)?;
    }
    Ok(())
}

/// The standby copies of a bundle of volumes. Every operation reloads the marks, so [`inspect`] and [`unmark`] may be
/// called
/// between operations.
#[derive(Debug)]
pub struct Target {
    copies: Vec<Copy>,
    log: LogWriter,
}

impl Target {
    /// As [`Copy::open`] for each volume. The order must be that of the [`crate::Source`].
    ///
    /// # Errors
    /// When a disk fails or is full.
    pub fn open(bundle: &[Dirs]) -> Result<Self, Error> {
        let copies = bundle.iter().map(|dirs| Copy::open(&dirs.data, &dirs.meta_dir));
        Ok(Self { copies: copies.collect::<Result<_, _>>()?, log: LogWriter::default() })
    }

    /// The position as of the last operation, if all volumes are copies at the same one.
    pub fn position(&self) -> Option<Position> {
        let first = self.copies.first()?.position();
        if self.copies.iter().all(|copy| copy.position() == first) { first } else { None }
    }

    /// Reads every file and writes its hashes, for [`crate::Source::from_inventory`].
    ///
    /// # Errors
    /// See [`Copy::inventory`].
    pub fn inventory(&self, out: &mut dyn Write) -> Result<(), Error> {
        self.resume(&[], out)
    }

    /// Like [`Self::inventory`], for [`crate::SnapshotSource::new`]. A copy that equals one of the writer's snapshots
    /// ([`crate::Bases::ids`]) is not read.
    ///
    /// # Errors
    /// See [`Copy::inventory`].
    pub fn resume(&self, bases: &[u64], out: &mut dyn Write) -> Result<(), Error> {
        self.resume_with(bases, &[], out)
    }

    /// Like [`Self::resume`], but an intact copy takes hashes from its cache instead of reading its files.
    ///
    /// # Errors
    /// See [`Copy::inventory`].
    pub fn resume_with(
        &self,
        bases: &[u64],
        caches: &[Option<Arc<HashCache>>],
        out: &mut dyn Write,
    ) -> Result<(), Error> {
        let cache = |index: usize| caches.get(index)?.as_deref();
        self.copies.iter().enumerate().try_for_each(|(at, copy)| copy.resume(bases, cache(at), out))
    }

    /// Whether the last round was read from snapshots, for the volume with this index.
    pub fn follows_snapshots(&self, index: usize) -> bool {
        self.copies.get(index).is_some_and(|copy| copy.trailer.is_some())
    }

    /// How long before the last round a scrub of the volume with this index had ended, if one has.
    pub fn scrubbed_ago(&self, index: usize) -> Option<Duration> {
        self.copies.get(index)?.trailer.as_ref()?.verified_ago
    }

    /// Whether a round has repaired damaged content since the last call.
    pub fn take_repair(&self) -> bool {
        self.copies.iter().filter(|copy| copy.take_repair()).count() > 0
    }

    /// The oldest [`Self::scrubbed_ago`], if all volumes have one.
    pub fn verified_ago(&self) -> Option<Duration> {
        (0..self.copies.len())
            .try_fold(Duration::ZERO, |oldest, index| Some(oldest.max(self.scrubbed_ago(index)?)))
    }

    /// As [`Copy::fill`] for each volume in turn. `progress` receives the total number of stream bytes received.
    ///
    /// # Errors
    /// See [`Copy::fill`]. All seals are checked before the first volume is changed.
    pub fn fill(
        &mut self,
        from: &mut dyn Read,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        self.recover()?;
        for copy in self.copies.iter().skip(1) {
            copy.check_seal()?;
        }
        let mut total = 0;
        for copy in &mut self.copies {
            let earlier = total;
            copy.fill(from, &mut |bytes| {
                total = earlier + bytes;
                progress(total);
            })?;
        }
        Ok(())
    }

    /// As [`Copy::catch_up`] for each volume in turn.
    ///
    /// # Errors
    /// When the stream or the disk fails.
    pub fn catch_up(&mut self, from: &mut dyn Read) -> Result<(), Error> {
        copy::catch_up(&mut self.copies, from)
    }

    /// As [`Copy::round_within`], for all volumes or none, also across a crash. `max_growth` applies to all volumes
    /// on one file system together.
    ///
    /// # Errors
    /// See [`Copy::round`].
    pub fn round_within(
        &mut self,
        max_growth: u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        self.round_within_each(&|_| max_growth, from, position)
    }

    /// Like [`Self::round_within`], with a limit for each file system. `max_growth` receives a directory on it.
    ///
    /// # Errors
    /// See [`Copy::round`].
    pub fn round_within_each(
        &mut self,
        max_growth: &dyn Fn(&Path) -> u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        copy::round(&mut self.copies, max_growth, from, position)
    }

    /// Like [`Self::round_within_each`], but a small round that only updates existing files is appended to a log in
    /// `directory`, with one sync. The round is then durable, and the files follow with [`Self::apply_log`] or the next
    /// operation of another kind. `from` must end with the round, and `directory` must be an absolute path outside the volumes.
    ///
    /// # Errors
    /// See [`Copy::round`]. If the log cannot be synced, the round may be applied nevertheless.
    pub fn log_round(
        &mut self,
        directory: &Path,
        max_growth: &dyn Fn(&Path) -> u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        self.log.round(&mut self.copies, directory, max_growth, from, position)
    }

    /// Whether it is time for [`Self::apply_log`].
    pub fn is_log_due(&self, now: Instant) -> bool {
        self.log.is_due(now)
    }

    /// Applies the logged rounds.
    ///
    /// # Errors
    /// See [`crate::apply_log`].
    pub fn apply_log(&mut self) -> Result<(), Error> {
        self.log.apply(&self.copies)
    }

    /// Like [`inspect`], but leaves the rounds that this target has logged in the log. The marks then have the logged position.
    /// The fingerprints and seals are altered with it, so that they never match the files, which are at an earlier one.
    ///
    /// # Errors
    /// See [`inspect`].
    pub fn inspect(&self, bundle: &[Dirs]) -> Result<Vec<Inspection>, Error> {
        if !self.log.has_rounds() {
            return inspect(bundle);
        }
        let inspect_volume = |dirs: &Dirs| {
            let logged = log::while_pending(&dirs.meta_dir, |position| {
                let (found, alter) =
                    (peek_tracked(dirs)?, |sum: u64| sum.wrapping_add(position.round));
                let (fingerprint, seal) = (alter(found.fingerprint), found.seal.map(alter));
                Ok(Inspection { mark: Some(Mark::Copy(position)), fingerprint, seal, ..found })
            })?;
            logged.map_or_else(|| Ok(inspect(std::slice::from_ref(dirs))?[0]), Ok)
        };
        bundle.iter().map(inspect_volume).collect()
    }

    /// Marks the volumes as written by a task: they are not copies until they are sealed again.
    ///
    /// # Errors
    /// When the disk fails, or a committed round cannot be applied.
    pub fn begin_writing(&mut self, epoch: u64) -> Result<(), Error> {
        self.recover()?;
        self.copies.iter_mut().try_for_each(|copy| copy.begin_writing(epoch))
    }

    /// Syncs each volume and marks it as this host's own copy at `position`. `fingerprints` come from an earlier [`inspect`], so
    /// any change since then shows as a modification.
    ///
    /// # Errors
    /// [`Error::Unfilled`] if a volume is being filled. If the sync fails, writes are lost even though reads may still show
    /// them: the volume is then marked as [`Mark::Filling`].
    pub fn seal(&mut self, position: Position, fingerprints: &[u64]) -> Result<(), Error> {
        if fingerprints.len() != self.copies.len() {
            let (given, volumes) = (fingerprints.len(), self.copies.len());
            let cause = format!("{given} fingerprints were given for {volumes} volumes");
            let cause = io::Error::new(io::ErrorKind::InvalidInput, cause);
            return Err(Error::File { action: "seal", path: "a bundle".into(), cause });
        }
        self.recover()?;
        if self.copies.iter().any(Copy::is_filling) {
            return Err(Error::Unfilled);
        }
        let mut pairs = self.copies.iter_mut().zip(fingerprints);
        pairs.try_for_each(|(copy, fingerprint)| copy.seal(position, *fingerprint))
    }

    /// Seals the current state of every copy that has no seal. Marks and existing seals are unchanged.
    ///
    /// # Errors
    /// When the disk fails.
    pub fn adopt_seal(&mut self) -> Result<(), Error> {
        self.recover()?;
        self.copies.iter_mut().try_for_each(Copy::adopt_seal)
    }

    fn recover(&mut self) -> Result<(), Error> {
        self.copies.iter_mut().try_for_each(Copy::recover)
    }
}
