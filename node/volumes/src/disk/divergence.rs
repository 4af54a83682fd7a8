//! Runs a [`DivergentRound`], and gives each of its conflict copies a volume of the engine.

use std::io::{self, Read};
use std::sync::Arc;

use shoal_replication::{JobFailure, MIN_PARTIAL_BYTES};
use shoal_volume_sync::{
    ConflictCopyDir, Dirs, DivergentRound, DraftLimits, Error, Position, Target,
};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{Disks, LocalVolumes, create_conflict_volume};
use crate::{Anchor, SharedStatus, disk_space, wait_on};

/// What a blocking thread needs to apply a first round to a former writer's data.
pub(crate) struct ConflictKeeper {
    volumes: Vec<String>,
    bundle: Vec<Dirs>,
    anchor: Anchor,
    disks: Arc<Disks>,
    status: SharedStatus,
    runtime: Handle,
    cancelled: CancellationToken,
    pub(super) min_partial_bytes: u64,
}

impl LocalVolumes {
    pub(crate) async fn conflict_keeper(
        &self,
        volumes: &[String],
        cancelled: CancellationToken,
    ) -> Result<ConflictKeeper, JobFailure> {
        Ok(ConflictKeeper {
            volumes: volumes.to_vec(),
            bundle: self.bundle_dirs(volumes, None).await?,
            anchor: self.anchor.clone(),
            disks: Arc::clone(&self.disks),
            status: self.status.clone(),
            runtime: Handle::current(),
            cancelled,
            min_partial_bytes: MIN_PARTIAL_BYTES,
        })
    }
}

impl ConflictKeeper {
    /// The caller must hold the bundle's lock. A failure that leaves the volumes untouched leaves no conflict copy either.
    pub(crate) fn keep_and_apply(
        &self,
        target: &mut Target,
        from: &mut dyn Read,
        position: Position,
    ) -> Result<(), Error> {
        let limits = DraftLimits {
            min_partial_bytes: self.min_partial_bytes,
            max_growth: &disk_space::available_for_growth,
            is_cancelled: &|| self.cancelled.is_cancelled(),
        };
        let round = DivergentRound::receive(&self.bundle, from, limits).inspect_err(|error| {
            warn!(volumes = ?self.volumes, %error, "cannot reuse the local data for a standby copy");
        })?;
        let _listing = self.disks.listing.blocking_lock();
        let mut conflicts = Vec::new();
        let applied = self
            .list_drafts(&round, &mut conflicts)
            .and_then(|()| round.commit(target, limits.max_growth, position));
        self.status.record_applied(&self.volumes, target, &applied);
        // Content that a crash has cut off is no damage of a standby copy.
        target.take_repair();
        if let Err(error) = &applied
            && DivergentRound::has_left_untouched(&self.bundle)
        {
            warn!(volumes = ?self.volumes, %error, "cannot reuse the local data for a standby copy");
            conflicts.into_iter().for_each(|conflict| self.remove(conflict));
        } else {
            for conflict in conflicts {
                warn!(%conflict, "local data that is not part of the volume was kept as a conflict copy");
            }
        }
        applied
    }

    /// Turns each draft into a listed conflict copy, and adds the name of its volume to `conflicts`.
    fn list_drafts(
        &self,
        round: &DivergentRound,
        conflicts: &mut Vec<String>,
    ) -> Result<(), Error> {
        for ((volume, dirs), extent) in self.volumes.iter().zip(&self.bundle).zip(round.extents()) {
            let Some(extent) = *extent else { continue };
            let failed = |reason: String| Error::File {
                action: "make a conflict copy of",
                path: dirs.data.clone(),
                cause: io::Error::other(reason),
            };
            // The search that follows a cancelled job may be over, so nobody would report the copy.
            if self.cancelled.is_cancelled() {
                return Err(failed("cancelled".to_owned()));
            }
            let (engine, volume) = (self.anchor.engine.clone(), volume.clone());
            let create = async move { create_conflict_volume(&engine, &volume, extent).await };
            let (name, conflict) = wait_on(&self.runtime, create).map_err(failed)?;
            conflicts.push(name);
            ConflictCopyDir::at(&conflict.data, &conflict.meta_dir).take_draft(&dirs.meta_dir)?;
        }
        Ok(())
    }

    fn remove(&self, conflict: String) {
        let (anchor, name) = (self.anchor.clone(), conflict.clone());
        if let Err(error) = wait_on(&self.runtime, async move { anchor.remove_volume(&name).await })
        {
            warn!(%conflict, %error, "cannot remove a redundant conflict copy");
        }
    }
}
