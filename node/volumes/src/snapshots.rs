//! The sending jobs for a bundle whose volumes all have btrfs snapshots. [`crate::transfer`] has those for other bundles.

use std::io::Write;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use shoal_model::spec::volume_size::SIZE;
use shoal_replication::{JobFailure, SnapshotOutcome};
use shoal_volume_sync::{
    Capture, Dirs, Error, FreezeError, SentRound, SnapshotSource, release_snapshots,
};
use tracing::{debug, warn};

use super::disk_space::{disk_stats, free};
use super::{JobContext, SharedFreezer, SharedStatus, blocking, failure, millis};

/// The number and interval of the attempts to delete snapshots that a closing stream may still be reading.
const RELEASE_ATTEMPTS: usize = 20;
const RELEASE_INTERVAL: Duration = Duration::from_secs(15);

/// A stream may always hold a snapshot for this long.
const MIN_HOLD: Duration = Duration::from_secs(30);

/// Keeps the snapshots of a slow stream from filling the writer's volumes with old blocks.
#[derive(Clone, Debug)]
pub(super) struct SpaceWatch {
    since: Instant,
    status: SharedStatus,
    names: Vec<String>,
    /// Each volume's directory, and its free bytes then.
    volumes: Vec<(PathBuf, u64)>,
}

impl SpaceWatch {
    /// Watches the volumes whose indexes are not in `scanned`. Returns `None` if there are none.
    pub(super) fn start(
        bundle: &[Dirs],
        scanned: &[usize],
        names: &[String],
        status: &SharedStatus,
    ) -> Option<Self> {
        let watched = bundle.iter().enumerate().filter(|(index, _)| !scanned.contains(index));
        let volumes =
            Vec::from_iter(watched.map(|(_, dirs)| (dirs.data.clone(), free(&dirs.data))));
        if volumes.is_empty() {
            return None;
        }
        Some(Self { since: Instant::now(), status: status.clone(), names: names.to_vec(), volumes })
    }

    /// Fails if the stream has to end. The snapshots are then given up, so that the next stream does not hold them again.
    pub(super) async fn check(self) -> Result<(), JobFailure> {
        if self.since.elapsed() < MIN_HOLD {
            return Ok(());
        }
        blocking(move || {
            for (data, before) in &self.volumes {
                if disk_stats(data).is_some_and(|(size, free)| is_filling_up(size, *before, free)) {
                    let released = release_snapshots(data);
                    warn!(volume = %data.display(), ?released, "ending a slow stream, whose snapshots would fill the volume");
                    let problem = format!("the writer's volume had no space for the changes made during a transfer: raise the label {SIZE}");
                    self.status.record_lack_of_space(&self.names, &problem);
                    return Err(failure(problem));
                }
            }
            Ok(())
        })
        .await
    }
}

/// A volume that is nearly full but stays so must still be replicated.
fn is_filling_up(size: u64, free_before: u64, free: u64) -> bool {
    free < size / 10 && free < free_before / 2
}

#[derive(Debug)]
pub(super) struct SnapshotSender {
    source: SnapshotSource,
    /// The round that is waiting to be sent, and its freeze.
    round: Option<(Capture, Duration)>,
}

impl SnapshotSender {
    pub(super) fn new(source: SnapshotSource) -> Self {
        Self { source, round: None }
    }

    pub(super) fn fill(&mut self, out: &mut dyn Write) -> Result<u64, Error> {
        let capture = self.source.capture(Duration::ZERO, &mut |take| take())?;
        Ok(self.source.write(capture, false, out)?.changed_bytes)
    }

    pub(super) fn capture(
        &mut self,
        freezer: &SharedFreezer,
        cgroups: &[PathBuf],
        force: bool,
        limit: Duration,
        max_age: Duration,
    ) -> Result<SnapshotOutcome, JobFailure> {
        let mut frozen = Duration::ZERO;
        let captured = self.source.capture(max_age, &mut |take| {
            if cgroups.is_empty() {
                return take();
            }
            let taken = freezer.with(|freezer| {
                let started = Instant::now();
                let taken = match freezer.freeze(cgroups, limit) {
                    Ok(writers) => {
                        take().and_then(|()| writers.thaw().then_some(()).ok_or(Error::Thawed))
                    }
                    Err(FreezeError::Gone(_) | FreezeError::Timeout(_)) => Err(Error::Thawed),
                    Err(error) => Err(Error::Freeze(error)),
                };
                frozen = started.elapsed();
                taken
            });
            taken.map_err(|reason| {
                Error::Freeze(FreezeError::Guard(std::io::Error::other(reason)))
            })?
        });
        match captured {
            Ok(capture) if capture.is_redundant && !force => Ok(SnapshotOutcome::Unchanged),
            Ok(capture) => {
                let (age, is_verifying) = (millis(capture.age), self.source.is_verifying());
                self.round = Some((capture, frozen));
                Ok(SnapshotOutcome::Captured { frozen: millis(frozen), age, is_verifying })
            }
            Err(Error::Thawed) if frozen < limit => {
                Ok(SnapshotOutcome::Disturbed { frozen: millis(frozen) })
            }
            Err(Error::Thawed) => Ok(SnapshotOutcome::TooLarge),
            Err(error) => Err(failure(error)),
        }
    }

    /// The service is down during a final round, so that has no scrub.
    pub(super) fn write_round(
        &mut self,
        is_final: bool,
        out: &mut dyn Write,
    ) -> Result<SentRound, Error> {
        let (capture, frozen) = self.round.take().ok_or(Error::BasisMismatch)?;
        let started = Instant::now();
        let sent = self.source.write(capture, !is_final, out)?;
        debug!(is_final, stood = ?frozen, read = sent.changed_bytes, took = ?started.elapsed(), "sending a replication round");
        Ok(sent)
    }
}

impl JobContext {
    /// Deletes the snapshots of a volume whose replication has ended. They would keep its old data forever.
    pub(super) async fn release_snapshots(&self, volume: &str, is_replicated: impl Fn() -> bool) {
        for _ in 0..RELEASE_ATTEMPTS {
            tokio::time::sleep(RELEASE_INTERVAL).await;
            if is_replicated() {
                return;
            }
            let released = match self.local.engine.find(volume).await {
                Ok(Some(dirs)) => {
                    blocking(move || release_snapshots(&dirs.data).map_err(failure)).await
                }
                Ok(None) => return,
                Err(error) => Err(failure(error)),
            };
            match released {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => debug!(volume, %error, "cannot delete snapshots yet"),
            }
        }
        warn!(volume, "cannot delete the snapshots of a volume that is no longer replicated");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_ends_only_if_space_is_low_and_shrinking() {
        assert!(is_filling_up(100, 50, 9));
        assert!(!is_filling_up(100, 50, 10));
        assert!(!is_filling_up(100, 6, 5));
    }
}
