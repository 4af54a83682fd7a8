//! Which standby copies log their small rounds, and when this host applies those logs.
//!
//! Safety does not depend on this module: whatever opens or changes a copy applies its log first. After a failure here, the
//! next inspection tries again, and its error becomes the volume's problem in `shoal status`.

#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_model::io::volumes::VolumeRole;
use shoal_replication::JobFailure;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_volume_sync::{Dirs, Target};
use tokio::time::timeout;
use tracing::warn;

use super::disk::{Disks, LocalVolumes};
use super::{AssignmentWatch, blocking, failure};

/// How long a stopping node waits for its logs to be applied.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure ends the stream.
fn apply(slot: &mut Option<Target>) -> Result<(), JobFailure> {
    let Some(mut target) = slot.take() else { return Ok(()) };
    target.apply_log().map_err(failure)?;
    *slot = Some(target);
    Ok(())
}

/// Applies a bundle's log without waiting for its other disk jobs.
pub(super) async fn apply_to_files(bundle: Vec<Dirs>) -> Result<(), JobFailure> {
    let apply = |dirs: &Dirs| shoal_volume_sync::apply_log(&dirs.meta_dir).map_err(failure);
    blocking(move || bundle.iter().try_for_each(apply)).await
}

impl LocalVolumes {
    /// Returns the directory for the bundle's log, or `None` if its files have to follow every round.
    pub(super) fn log_dir(
        &self,
        volumes: &[String],
        assignments: &AssignmentWatch,
    ) -> Option<PathBuf> {
        let all = Arc::clone(&assignments.borrow());
        let bundle = all.get(volumes.first()?)?;
        // After a failover, a standby continues from a snapshot that it has in common with the new writer. Batches would
        // leave none, and both would read all data.
        let needs_snapshots = bundle.has_several_standbys
            && bundle.volumes.iter().any(|volume| volume.size.is_some());
        let is_standby = matches!(bundle.role, VolumeRole::Secondary { .. });
        if is_standby && !needs_snapshots { self.disks.root() } else { None }
    }

    /// Applies the rounds that the bundle's stream has logged.
    pub(super) async fn apply_log(&self, volumes: &[String]) -> Result<(), JobFailure> {
        self.on_disk(volumes, apply).await
    }
}

impl Disks {
    /// Starts to apply the logs that are due. A bundle whose disk is busy has its turn at a later call.
    pub(super) fn apply_due_logs(&self, now: Instant) {
        for (volume, target) in locked(&self.targets).iter() {
            let Ok(mut slot) = Arc::clone(target).try_lock_owned() else { continue };
            if slot.as_ref().is_some_and(|target| target.is_log_due(now)) {
                let volume = volume.clone();
                spawn_task(async move {
                    if let Err(error) = blocking(move || apply(&mut slot)).await {
                        warn!(volume, %error, "cannot apply the log of a standby copy");
                    }
                });
            }
        }
    }

    pub(super) async fn apply_all_logs(&self) {
        let Some(root) = self.root() else { return };
        let applying = blocking(move || shoal_volume_sync::apply_logs(&root).map_err(failure));
        let applied = timeout(SHUTDOWN_TIMEOUT, applying).await;
        if let Err(error) = applied.unwrap_or_else(|_| Err("the disk is too slow".into())) {
            warn!(%error, "cannot apply the logs of all standby copies; the next start does that");
        }
    }

    pub(super) fn remove_unused_logs(&self) {
        if let Some(root) = self.root() {
            shoal_volume_sync::remove_unused_logs(&root);
        }
    }
}
