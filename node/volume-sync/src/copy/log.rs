//! The write-ahead log of a standby, which makes a small round durable with one sync.
//!
//! An ordinary round syncs a journal, the files, a mark and a seal. A small one is instead appended to a log that the
//! bundle's volumes share, and the logged rounds are later applied together as one ordinary round. Until then the files, marks
//! and seals describe an earlier position.
//!
//! - Only rounds that update existing files in place are logged, because any sequence of those can be replayed from its
//!   beginning. A round that moves or removes files assumes one starting state.
//! - A record names the mark and the seal that its batch builds on. The log is *pending* for a volume only while that has both.
//!   Applying the log therefore also empties it, and so does every other change of the mark.
//! - Everything that opens or changes a copy applies a pending log first, and fails if it cannot.
//! - The file is outside of the volumes, because a sync inside an image writes many times as much. The symbolic link `log` in
//!   each metadata directory leads to it, so that a volume recovers correctly even when opened alone. A lock on the file
//!   keeps that apart from the stream's rounds.

mod file;
#[cfg(test)]
mod released_tests;
mod schedule;
#[cfg(test)]
pub(crate) mod tests;
mod writer;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use self::file::{Base, LogFile, Record};
pub(crate) use self::writer::LogWriter;
use super::{Copy, round};
use crate::journal::{remove_if_present, sync_directory};
use crate::mark::StoredMark;
use crate::packing::{self, BlockWriter, StreamKind};
use crate::received::StepReader;
use crate::steps::{StreamStep, Trailer};
use crate::{Dirs, Error, Mark, Position, crash, seal};

fn link_path(meta_dir: &Path) -> PathBuf {
    meta_dir.join("log")
}

fn read_link(meta_dir: &Path) -> Result<Option<PathBuf>, Error> {
    let link = link_path(meta_dir);
    match fs::read_link(&link) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(Error::file("read", &link)),
    }
}

fn is_linked(meta_dir: &Path, log: &LogFile) -> Result<bool, Error> {
    Ok(read_link(meta_dir)?.is_some_and(|path| path == log.path))
}

/// Opens a volume's log. A copy of its directory under another name has the link too, but is not a member.
fn open_linked(meta_dir: &Path) -> Result<Option<LogFile>, Error> {
    let Some(path) = read_link(meta_dir)? else { return Ok(None) };
    let log = LogFile::open(&path)?;
    Ok(log.filter(|log| log.members.iter().any(|member| member.meta_dir == meta_dir)))
}

/// Returns `None` unless the volume is a sealed copy.
fn read_base(meta_dir: &Path) -> Result<Option<Base>, Error> {
    let stored = StoredMark::read(meta_dir)?;
    Ok(stored.zip(seal::read(meta_dir, stored)?).map(|(mark, seal)| Base { mark, seal }))
}

/// The logged rounds that have not been applied.
struct Pending {
    records: Vec<Record>,
    /// That of the last record.
    position: Position,
    /// The indices of the members that lack them. One that was removed, or whose image is not mounted, is left out.
    members: Vec<usize>,
    /// Another member has changed without the log, so these must not advance either.
    is_stale: bool,
}

fn find_pending(log: &LogFile) -> Result<Option<Pending>, Error> {
    let mut records = log.records();
    let Some(first) = records.next().transpose()? else { return Ok(None) };
    let (mut members, mut others) = (Vec::new(), Vec::new());
    for (index, (dirs, part)) in log.members.iter().zip(&first.parts).enumerate() {
        if !dirs.data.exists() || !is_linked(&dirs.meta_dir, log)? {
            continue;
        }
        if read_base(&dirs.meta_dir)? == Some(part.base) {
            members.push(index);
        } else {
            others.push(dirs);
        }
    }
    if members.is_empty() {
        return Ok(None);
    }
    let position = first.position;
    let mut pending = Pending { position, records: vec![first], members, is_stale: false };
    for record in records {
        let record = record?;
        pending.position = record.position;
        pending.records.push(record);
    }
    for dirs in others {
        pending.is_stale |=
            Copy::journaled_mark(&dirs.meta_dir)? != Some(Mark::Copy(pending.position));
    }
    Ok(Some(pending))
}

/// Returns the position of a volume's last logged round, unless that has been applied.
pub(crate) fn position(meta_dir: &Path) -> Result<Option<Position>, Error> {
    let Some(log) = open_linked(meta_dir)? else { return Ok(None) };
    let is_mine = |index: &usize| log.members[*index].meta_dir == meta_dir;
    let applies = |pending: &Pending| !pending.is_stale && pending.members.iter().any(is_mine);
    let pending = find_pending(&log)?.filter(applies);
    Ok(pending.map(|pending| pending.position))
}

/// Calls `read` with the volume's logged position, while nothing applies its log. Returns `None` if nothing is pending.
pub(crate) fn while_pending<T>(
    meta_dir: &Path,
    read: impl FnOnce(Position) -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let Some(log) = open_linked(meta_dir)? else { return Ok(None) };
    log.lock()?;
    position(meta_dir)?.map(read).transpose()
}

/// Brings the files of a standby copy, and of the rest of its bundle, to the position of the last logged round. It may run at
/// any time. If another process has changed the bundle, the rounds stay in the log, because that change may be undone.
///
/// # Errors
/// When a disk fails or is full. The rounds are kept for the next attempt.
pub fn apply_log(meta_dir: &Path) -> Result<(), Error> {
    open_linked(meta_dir)?.map_or(Ok(()), |log| apply(&log, IfModified::Keep))
}

/// Like [`apply_log`], but leaves nothing pending, so that the caller may change the copy.
pub(super) fn drain(meta_dir: &Path) -> Result<(), Error> {
    open_linked(meta_dir)?.map_or(Ok(()), |log| apply(&log, IfModified::Discard))
}

/// Applies a volume's log, and ends its use of that file.
pub(crate) fn close(meta_dir: &Path) -> Result<(), Error> {
    let Some(path) = read_link(meta_dir)? else { return Ok(()) };
    drain(meta_dir)?;
    remove_if_present(&link_path(meta_dir))?;
    crash::point();
    remove_if_unused(&path);
    Ok(())
}

/// What becomes of the logged rounds of a bundle that another process has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IfModified {
    Keep,
    Discard,
}

/// Locks the log, and applies it if it is pending.
fn apply(log: &LogFile, if_modified: IfModified) -> Result<(), Error> {
    log.lock()?;
    let Some(Pending { members, .. }) = find_pending(log)? else { return Ok(()) };
    let open = |members: &[usize]| -> Result<Vec<Copy>, Error> {
        let dirs = members.iter().map(|index| &log.members[*index]);
        dirs.map(|dirs| Copy::open_without_log(&dirs.data, &dirs.meta_dir)).collect()
    };
    // This finishes or drops an earlier attempt that a crash has interrupted.
    open(&members)?;
    let Some(pending) = find_pending(log)? else { return Ok(()) };
    let (mut copies, position) = (open(&pending.members)?, pending.position);
    if pending.is_stale {
        return discard(&copies, position, "another volume of its bundle has changed");
    }
    match round::apply(&mut copies, &|_| u64::MAX, &mut merge(&pending)?.as_slice(), position) {
        Ok(()) => Ok(()),
        // The rounds would overwrite the changes. The broken seal shows that the bundle is no valid copy.
        Err(Error::Modified) if if_modified == IfModified::Keep => Ok(()),
        Err(Error::Modified) => {
            discard(&copies, position, "another process has changed its bundle")
        }
        Err(error @ Error::Unapplied { .. }) => Err(error),
        Err(cause) => Err(Error::Unapplied { position, cause: Box::new(cause) }),
    }
}

fn discard(copies: &[Copy], position: Position, reason: &str) -> Result<(), Error> {
    for Copy { root, meta_dir, .. } in copies {
        tracing::warn!(directory = %root.display(), %position, reason, "dropping the logged rounds of a standby copy");
        remove_if_present(&link_path(meta_dir))?;
        sync_directory(meta_dir)?;
    }
    Ok(())
}

/// Returns one round with the steps of all records.
fn merge(pending: &Pending) -> Result<Vec<u8>, Error> {
    let mut merged = Vec::new();
    packing::write_all(StreamKind::Difference, &mut merged, false, &|| false, |writer| {
        let mut members = pending.members.iter();
        members.try_for_each(|index| writer.stream(|writer| merge_volume(pending, *index, writer)))
    })?;
    Ok(merged)
}

fn merge_volume(pending: &Pending, index: usize, writer: &mut BlockWriter) -> Result<(), Error> {
    let mut last = pending.records[0].parts[index].base.mark.last;
    writer.put(&StreamStep::Begin { after: last })?;
    for record in &pending.records {
        let mut stream = record.parts[index].stream.as_slice();
        let mut received = StepReader::new(&mut stream)?;
        while let Some(step) = received.next()? {
            if !matches!(step, StreamStep::Trailer(_)) {
                writer.put(&step)?;
            }
            if matches!(step, StreamStep::Data { .. }) {
                writer.bytes(&received.bytes)?;
            }
        }
        last = received.last();
    }
    // The writer's next round follows its last one, whose id the merged stream therefore takes.
    let id = last.ok_or(Error::BasisMismatch)?;
    writer.put(&StreamStep::Trailer(Trailer { id, slice: None, verified_ago: None }))
}

/// Applies all logs in `directory`, so that the files have the latest rounds while shoal is not running.
///
/// # Errors
/// The first failure. The other logs are applied nevertheless.
pub fn apply_logs(directory: &Path) -> Result<(), Error> {
    let apply_file =
        |path: &PathBuf| LogFile::open(path)?.map_or(Ok(()), |log| apply(&log, IfModified::Keep));
    let results = Vec::from_iter(LogFile::list(directory)?.iter().map(apply_file));
    results.into_iter().collect()
}

/// Deletes the logs in `directory` whose volumes have been removed. It waits for no lock.
pub fn remove_unused_logs(directory: &Path) {
    match LogFile::list(directory) {
        Ok(paths) => paths.iter().for_each(|path| remove_if_unused(path)),
        Err(error) => tracing::debug!(%error, "cannot look for unused logs"),
    }
}

/// A file that stays is found by the next [`remove_unused_logs`].
fn remove_if_unused(path: &Path) {
    let removed =
        LogFile::open(path).and_then(|log| log.iter().try_for_each(remove_opened_if_unused));
    if let Err(error) = removed {
        tracing::debug!(%error, "cannot remove an unused log");
    }
}

fn remove_opened_if_unused(opened: &LogFile) -> Result<(), Error> {
    if !opened.try_lock() {
        return Ok(());
    }
    // The file may have been opened before its creator had locked it and written the header.
    let Some(log) = LogFile::open(&opened.path)? else { return Ok(()) };
    for Dirs { data, meta_dir } in &log.members {
        // An image that is not mounted hides its link, and has a dangling one in place of its data.
        if data.is_symlink() || is_linked(meta_dir, &log)? {
            return Ok(());
        }
    }
    remove_if_present(&log.path)
}
