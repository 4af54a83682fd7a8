//! Appends the small rounds of one stream to its log, and leaves all others to the ordinary path.

use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::file::{Base, Cursor, LogFile, Part, Record};
use super::schedule::Schedule;
use super::{apply_log, close, is_linked, link_path, read_base};
use crate::copy::{Copy, round};
use crate::growth::Growth;
use crate::journal::sync_directory;
use crate::received::StepReader;
use crate::steps::{FileSource, StreamStep, Trailer};
use crate::subvolume::store::Store;
use crate::tree::{FileKind, Tree};
use crate::{Dirs, Error, Mark, Position, crash, damage};

/// The largest round that is logged, as received. A larger one would cost more in the log than it saves.
const MAX_ROUND_BYTES: u64 = 256 << 10;
/// The most that a batch may write and allocate, which bounds the delay of a failover or a round that has to apply it.
const MAX_BATCH_BYTES: u64 = 8 << 20;
/// Each step counts as this many bytes, in addition to its data.
const STEP_BYTES: u64 = 256;
/// A copy whose log cannot be applied cannot take over, so nothing is logged unless there is ample space for a batch.
const MIN_FREE_BYTES: u64 = 8 * MAX_BATCH_BYTES;

/// The rounds that are in the log.
#[derive(Clone, Debug)]
struct Batch {
    bases: Vec<Base>,
    /// For each volume, the stream that the next one must follow.
    last: Vec<Option<u64>>,
    position: Position,
    bytes: u64,
    /// `None` before the first record.
    end: Option<Cursor>,
}

impl Batch {
    /// Returns `None` unless all volumes are at the same position.
    fn new(bases: Vec<Base>) -> Option<Self> {
        let Mark::Copy(position) = bases.first()?.mark.mark else { return None };
        let last = bases.iter().map(|base| base.mark.last).collect();
        let is_uniform = bases.iter().all(|base| base.mark.mark == Mark::Copy(position));
        is_uniform.then_some(Self { bases, last, position, bytes: 0, end: None })
    }

    /// Adds a round, and returns its record and its trailers. Returns `None` if it cannot be logged, which includes every
    /// invalid round: the ordinary path reports those.
    fn add(
        &mut self,
        copies: &[Copy],
        mut rest: &[u8],
        position: Position,
    ) -> Option<(Record, Vec<Option<Trailer>>)> {
        // Applying the batch has to change the marks, or it would stay pending.
        if position.epoch != self.position.epoch || position <= self.position {
            return None;
        }
        let (mut parts, mut trailers) = (Vec::new(), Vec::new());
        for ((copy, base), last) in copies.iter().zip(&self.bases).zip(&mut self.last) {
            let start = rest;
            let mut received = StepReader::new(&mut rest).ok()?;
            if last.is_none() || received.after() != *last {
                return None;
            }
            let limit = MAX_BATCH_BYTES - self.bytes;
            self.bytes += measure(&mut received, &Tree::open(&copy.root).ok()?, limit)?;
            *last = received.last();
            trailers.push(received.trailer.take());
            parts.push(Part { base: *base, stream: start[..start.len() - rest.len()].to_vec() });
        }
        self.position = position;
        rest.is_empty().then_some((Record { position, parts }, trailers))
    }
}

/// Returns the bytes that a difference writes and allocates, if it only updates existing entries and stays within `limit`.
fn measure(received: &mut StepReader<'_>, tree: &Tree, limit: u64) -> Option<u64> {
    let (mut growth, mut steps) = (Growth::default(), 0);
    while let Some(step) = received.next().ok()? {
        let is_in_place = match &step {
            StreamStep::File { name, source: FileSource::Same, len, .. } => {
                // The file system may refuse a great length, which must show before the round is acknowledged.
                let found = tree.lookup(name).ok()?;
                found.kind == FileKind::File && len.saturating_sub(found.stamp.len) <= limit
            }
            StreamStep::Finish { name, .. } => tree.dir(&name.0).is_ok(),
            StreamStep::Data { .. } | StreamStep::Hole { .. } | StreamStep::Allocate => true,
            // A slice of the scrub describes the files right after this round.
            StreamStep::Trailer(trailer) => trailer.slice.is_none(),
            _ => false,
        };
        growth.record(&step, tree);
        steps += STEP_BYTES;
        if !is_in_place || growth.written + steps > limit {
            return None;
        }
    }
    let bytes = (growth.written + steps).saturating_add(growth.bytes());
    (bytes <= limit).then_some(bytes)
}

impl Copy {
    /// Returns the state on the disk, unless the next round has more to do than changing files.
    fn base_for_log(&self) -> Result<Option<Base>, Error> {
        let follows_round = self.inventoried.load(Ordering::Relaxed) == 0
            && self.basis.load(Ordering::Relaxed) == 0;
        let is_damaged =
            self.is_repairing.load(Ordering::Relaxed) || damage::exists(&self.root, &self.meta_dir);
        if !follows_round || is_damaged || self.spool.exists() {
            return Ok(None);
        }
        read_base(&self.meta_dir)
    }
}

/// One stream's use of a log. The disk has the last word, because an export or a conversion may apply or close the log.
#[derive(Debug, Default)]
pub(crate) struct LogWriter {
    path: Option<PathBuf>,
    /// The log could not be created, which is not tried again on this stream.
    is_unavailable: bool,
    batch: Option<Batch>,
    schedule: Schedule,
}

impl LogWriter {
    /// See [`crate::Target::log_round`].
    pub(crate) fn round(
        &mut self,
        copies: &mut [Copy],
        directory: &Path,
        max_growth: &dyn Fn(&Path) -> u64,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        let mut head = Vec::new();
        from.take(MAX_ROUND_BYTES + 1).read_to_end(&mut head).map_err(Error::Stream)?;
        let has_space = |place: &Path| max_growth(place) >= MIN_FREE_BYTES;
        if head.len() as u64 <= MAX_ROUND_BYTES
            && has_space(directory)
            && copies.iter().all(|copy| has_space(&copy.meta_dir))
            && self.append(copies, directory, &head, position)?
        {
            return Ok(());
        }
        self.batch = None;
        self.schedule.forget_batch();
        round(copies, max_growth, &mut head.as_slice().chain(from), position)
    }

    /// Returns false if the round has to take the ordinary path.
    fn append(
        &mut self,
        copies: &mut [Copy],
        directory: &Path,
        stream: &[u8],
        position: Position,
    ) -> Result<bool, Error> {
        let log = self.reopen(copies)?;
        // Without a log of its own, the stream may still find rounds in an earlier one.
        copies.iter_mut().try_for_each(if log.is_some() { Copy::reload } else { Copy::recover })?;
        let bases = copies.iter().map(Copy::base_for_log).collect::<Result<Option<Vec<_>>, _>>()?;
        let current = self.batch.clone().filter(|batch| Some(&batch.bases) == bases.as_ref());
        let Some(mut batch) = current.or_else(|| Batch::new(bases?)) else { return Ok(false) };
        let Some((record, trailers)) = batch.add(copies, stream, position) else {
            return Ok(false);
        };
        for copy in copies.iter() {
            copy.check_seal()?;
        }
        let Some(log) = log.or_else(|| self.create(copies, directory)) else { return Ok(false) };
        let Some(end) = log.write(batch.end.unwrap_or(log.start), &record)? else {
            return Ok(false);
        };
        if batch.end.replace(end).is_none() {
            self.schedule.forget_batch();
        }
        self.batch = Some(batch);
        let has_image = copies.iter().any(|copy| Store::supports(&copy.root));
        self.schedule.note_round(Instant::now(), has_image);
        for (copy, trailer) in copies.iter_mut().zip(trailers) {
            (copy.logged, copy.trailer) = (Some(position), trailer);
        }
        Ok(true)
    }

    /// Opens and locks the stream's log, if all volumes still use it.
    fn reopen(&mut self, copies: &[Copy]) -> Result<Option<LogFile>, Error> {
        let Some(path) = &self.path else { return Ok(None) };
        if let Some(log) = LogFile::open_for_writing(path)? {
            log.lock()?;
            let mut is_usable = log.members.len() == copies.len();
            for copy in copies {
                is_usable &= is_linked(&copy.meta_dir, &log)?;
            }
            if is_usable {
                return Ok(Some(log));
            }
        }
        (self.path, self.batch) = (None, None);
        Ok(None)
    }

    fn create(&mut self, copies: &[Copy], directory: &Path) -> Option<LogFile> {
        if self.is_unavailable {
            return None;
        }
        let created = create_linked(copies, directory).inspect_err(|error| {
            tracing::warn!(%error, "cannot create the log of a standby copy; every round is applied at once, which writes more");
        });
        self.is_unavailable = created.is_err();
        created.ok().inspect(|log| self.path = Some(log.path.clone()))
    }

    pub(crate) fn has_rounds(&self) -> bool {
        self.batch.is_some()
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.schedule.is_due(now)
    }

    pub(crate) fn apply(&mut self, copies: &[Copy]) -> Result<(), Error> {
        self.schedule.note_due_batch(Instant::now());
        copies.iter().try_for_each(|copy| apply_log(&copy.meta_dir))?;
        self.batch = None;
        Ok(())
    }
}

fn create_linked(copies: &[Copy], directory: &Path) -> Result<LogFile, Error> {
    copies.iter().try_for_each(|copy| close(&copy.meta_dir))?;
    let dirs = |copy: &Copy| Dirs { data: copy.root.clone(), meta_dir: copy.meta_dir.clone() };
    let log = LogFile::create(directory, copies.iter().map(dirs).collect())?;
    for copy in copies {
        crash::point();
        let link = link_path(&copy.meta_dir);
        symlink(&log.path, &link).map_err(Error::file("create", &link))?;
        sync_directory(&copy.meta_dir)?;
    }
    Ok(log)
}
