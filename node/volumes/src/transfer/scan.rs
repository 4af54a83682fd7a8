//! The sending jobs for volumes without snapshots, whose changes are read in a freeze.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use shoal_replication::{JobFailure, SnapshotOutcome};
use shoal_volume_sync::{Bases, BundleDifference, Dirs, Error, FreezeError, Frozen, Source};

use crate::{SharedFreezer, failure, millis};

/// How often a stream checks whether it could use snapshots for a volume that it scans.
const METHOD_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Notices when snapshots can be taken again of a scanned volume, such as one that was full.
#[derive(Debug)]
pub(super) struct MethodCheck {
    volumes: Vec<Dirs>,
    checked_at: Instant,
}

impl MethodCheck {
    pub(super) fn new(volumes: Vec<Dirs>) -> Self {
        Self { volumes, checked_at: Instant::now() }
    }

    /// Fails if the stream has to start again.
    pub(super) fn run(&mut self) -> Result<(), JobFailure> {
        if self.checked_at.elapsed() > METHOD_CHECK_INTERVAL {
            self.checked_at = Instant::now();
            if Bases::find(&self.volumes).is_some() {
                return Err(JobFailure::SnapshotsAvailable);
            }
        }
        Ok(())
    }
}

/// Calls `read` while the cgroups are frozen, with the end of the freeze. The inner error is the result of an attempt that can be repeated.
pub(super) fn read_frozen<T>(
    freezer: &SharedFreezer,
    cgroups: &[PathBuf],
    limit: Duration,
    read: impl FnOnce(Option<Frozen<'_>>, Option<Instant>) -> Result<T, Error>,
) -> Result<Result<T, SnapshotOutcome>, JobFailure> {
    let (result, elapsed) = if cgroups.is_empty() {
        (read(None, None), Duration::ZERO)
    } else {
        freezer.with(|freezer| {
            let started = Instant::now();
            let result = match freezer.freeze(cgroups, limit) {
                Ok(frozen) => read(Some(frozen), Some(started + limit)),
                Err(FreezeError::Gone(_) | FreezeError::Timeout(_)) => Err(Error::Thawed),
                Err(error) => Err(Error::Freeze(error)),
            };
            (result, started.elapsed())
        })?
    };
    match result {
        Ok(read) => Ok(Ok(read)),
        Err(Error::Thawed) if elapsed < limit => {
            Ok(Err(SnapshotOutcome::Disturbed { frozen: millis(elapsed) }))
        }
        Err(Error::Timeout | Error::Thawed) => Ok(Err(SnapshotOutcome::TooLarge)),
        Err(error) => Err(failure(error)),
    }
}

#[derive(Debug)]
pub(super) struct ScanSender {
    pub(super) source: Source,
    method: MethodCheck,
    /// The snapshot that is waiting to be sent.
    pub(super) round: Option<(Vec<u8>, BundleDifference)>,
}

impl ScanSender {
    /// The stream ends when snapshots can be taken of one of the `candidates`.
    pub(super) fn new(source: Source, candidates: Vec<Dirs>) -> Self {
        Self { source, method: MethodCheck::new(candidates), round: None }
    }

    /// Returns whether anything may have changed.
    pub(super) fn prescan(&mut self, is_final: bool) -> Result<bool, JobFailure> {
        if is_final {
            self.source.distrust_recent();
        } else {
            self.method.run()?;
        }
        self.source.prescan().map_err(failure)
    }

    /// Computes the difference while the cgroups are frozen.
    pub(super) fn snapshot(
        &mut self,
        freezer: &SharedFreezer,
        cgroups: &[PathBuf],
        force: bool,
        limit: Duration,
    ) -> Result<SnapshotOutcome, JobFailure> {
        let mut bytes = Vec::new();
        let compared = read_frozen(freezer, cgroups, limit, |frozen, until| match frozen {
            Some(frozen) => self.source.frozen_difference(frozen, &mut bytes, until),
            None => self.source.difference(&mut bytes, until),
        })?;
        Ok(match compared {
            Ok(difference) if difference.is_empty() && !force => {
                self.source.accept(difference);
                SnapshotOutcome::Unchanged
            }
            Ok(difference) => {
                let frozen = millis(difference.frozen_for);
                self.round = Some((bytes, difference));
                SnapshotOutcome::Taken { frozen }
            }
            Err(failed) => failed,
        })
    }
}
