//! A crash-consistent local copy of a bundle of volumes whose containers keep running.
//!
//! Most data is copied without freezing. The remainder is read under a freeze, and the permitted freeze grows only if shorter
//! ones were not enough.

use std::io::{self, BufWriter, Read, Write};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::{
    BundleDifference, Dirs, Error, FreezeError, Frozen, Position, Source, Survey, Target,
    WriterProbe,
};

/// The permitted freeze of each attempt, in milliseconds.
const FREEZES: [u64; 7] = [500, 500, 500, 1_000, 2_000, 5_000, 5_000];

/// The containers that write to a volume.
pub trait Writers {
    fn probe(&self) -> WriterProbe;

    /// Freezes all of them for at most `at_most`, and calls `read` once: with None if no container runs.
    ///
    /// # Errors
    /// When they cannot be frozen; `read` is not called then.
    fn with_frozen(
        &mut self,
        at_most: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError>;
}

/// Copies each directory of `data` to its counterpart in `into`, all as of one moment. The directories of `into` are
/// created, and the caller removes them.
/// `progress` receives the number of bytes copied so far, after compression.
///
/// # Errors
/// [`Error::TooBusy`] if the changes could never be read within a freeze; otherwise when a disk fails or is full.
pub fn snapshot(
    data: &[&Path],
    into: &[Dirs],
    writers: &mut dyn Writers,
    progress: &mut dyn FnMut(u64),
) -> Result<(), Error> {
    let mut copy = Target::open(into)?;
    let mut inventory = Vec::new();
    copy.inventory(&mut inventory)?;
    // The volume's own metadata directory belongs to replication.
    let sources = data
        .iter()
        .zip(into)
        .map(|(data, into)| Dirs { data: data.to_path_buf(), meta_dir: into.meta_dir.clone() });
    let mut original = Source::from_inventory(&Vec::from_iter(sources), &mut inventory.as_slice())?
        .watch_writers(|_| writers.probe());
    let (mut copied, mut last_failure) = (0, String::new());
    for at_most in FREEZES.map(Duration::from_millis) {
        original.prescan()?;
        let earlier = copied;
        let source = &mut original;
        let filled = piped(
            move |out| source.difference(out, None),
            |from| {
                copy.fill(from, &mut |bytes| {
                    copied = earlier + bytes;
                    progress(copied);
                })
            },
        )?;
        original.accept(filled);
        original.prescan()?;
        let mut result = Err(Error::Thawed);
        let frozen = writers.with_frozen(at_most, &mut |frozen| {
            let until = frozen.as_ref().map(|frozen| frozen.since() + at_most);
            result = match frozen {
                Some(frozen) => frozen_round(&mut original, &mut copy, frozen, until),
                None => unfrozen_round(data, &mut original, &mut copy),
            };
        });
        last_failure = match (frozen, result) {
            (Ok(()), Ok(())) => return Ok(()),
            (Ok(()), Err(error @ (Error::Timeout | Error::Thawed | Error::UnfrozenWriter))) => {
                error.to_string()
            }
            (Ok(()), Err(error)) => return Err(error),
            (Err(error @ (FreezeError::Timeout(_) | FreezeError::Gone(_))), _) => error.to_string(),
            (Err(error), _) => return Err(Error::Freeze(error)),
        };
    }
    Err(Error::TooBusy { attempts: FREEZES.len(), last_failure })
}

fn frozen_round(
    original: &mut Source,
    copy: &mut Target,
    frozen: Frozen<'_>,
    until: Option<Instant>,
) -> Result<(), Error> {
    let write = move |out: &mut dyn Write| original.frozen_difference(frozen, out, until);
    piped(write, |from| copy.round_within(u64::MAX, from, Position::default())).map(drop)
}

/// No container runs, but a process of the host may write.
fn unfrozen_round(data: &[&Path], original: &mut Source, copy: &mut Target) -> Result<(), Error> {
    require_unchanged(data, || {
        original.distrust_recent();
        let source = &mut *original;
        let round = piped(
            move |out| source.difference(out, None),
            |from| copy.round_within(u64::MAX, from, Position::default()),
        )?;
        // The copy has applied the round, so a further attempt must continue from it.
        original.accept(round);
        Ok(())
    })
}

/// Fails if the data changes during `read`, because without a freeze its result would then mix several moments.
fn require_unchanged(
    data: &[&Path],
    read: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    let fingerprints = |take: fn(&Path) -> Result<Survey, Error>| {
        Result::<Vec<u64>, Error>::from_iter(data.iter().map(|path| Ok(take(path)?.fingerprint)))
    };
    let before = fingerprints(Survey::take_after_sync)?;
    read()?;
    if fingerprints(Survey::take)? == before { Ok(()) } else { Err(Error::UnfrozenWriter) }
}

/// Runs `write` in another thread, and gives its output to `read`.
pub(crate) fn piped(
    write: impl FnOnce(&mut dyn Write) -> Result<BundleDifference, Error> + Send,
    read: impl FnOnce(&mut dyn Read) -> Result<(), Error>,
) -> Result<BundleDifference, Error> {
    let (mut from, out) = io::pipe().map_err(Error::Stream)?;
    thread::scope(|scope| {
        let writing = scope.spawn(move || write(&mut BufWriter::new(out)));
        let read = read(&mut from);
        drop(from);
        match (writing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), read) {
            // A broken pipe only reflects the failure of the other side.
            (Ok(_) | Err(Error::Stream(_)), Err(error)) => Err(error),
            (written, _) => written,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_during_a_round_without_a_freeze_is_noticed() {
        let root = tempfile::tempdir().unwrap();
        let write = |content: &str| std::fs::write(root.path().join("rows"), content).unwrap();
        write("old");
        assert!(require_unchanged(&[root.path()], || Ok(())).is_ok());
        let result = require_unchanged(&[root.path()], || {
            write("new");
            Ok(())
        });
        assert!(matches!(result, Err(Error::UnfrozenWriter)), "{result:?}");
    }
}
