//! Maintains the conflict copies on this host: publishes their size and expiry, deletes those that an operator discarded or that
//! expired, and drops the records of those that were deleted by hand.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use membership::time::Millis;
use shoal_core::Node;
use shoal_core::desired::conflict_copies::Expiry;
use shoal_core::query::volumes::{ConflictCopyInfo, VolumeCatalog};
use shoal_model::io::command::{Command, ConflictCopyChange};
use shoal_system::clock::wall_now;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tracing::{debug, info};

use super::housekeeping::RETRY_DELAY;
use super::{VolumeAdmin, blocking};
use crate::disk::RETAINED_FILE;
use crate::disk_space;
use crate::engine::Volume;

/// A restart loses at most this much of the retained time, which only delays expiry.
const SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// Counts how long this host has had a conflict copy while shoal was running.
struct Retention {
    saved: Millis,
    saved_at: Instant,
}

impl Retention {
    fn load(file: &Path) -> Self {
        let saved = std::fs::read_to_string(file).ok().and_then(|text| text.parse().ok());
        Self { saved: Millis(saved.unwrap_or(0)), saved_at: Instant::now() }
    }

    fn retained(&self) -> Millis {
        self.saved + Millis(u64::try_from(self.saved_at.elapsed().as_millis()).unwrap_or(0))
    }

    async fn save_if_due(&mut self, file: &Path) {
        if self.saved_at.elapsed() < SAVE_INTERVAL {
            return;
        }
        *self = Self { saved: self.retained(), saved_at: Instant::now() };
        let (file, text) = (file.to_owned(), self.saved.0.to_string());
        let write =
            move || shoal_files::write_atomic(&file, text.as_bytes()).map_err(|e| e.to_string());
        if let Err(error) = blocking(write).await {
            debug!(%error, "cannot save the age of a conflict copy");
        }
    }
}

impl VolumeAdmin {
    /// Runs after each housekeeping pass. It has its own loop because measuring a large copy must not delay the anchor.
    pub(super) async fn maintain_conflict_copies(
        &self,
        mut passes: watch::Receiver<VolumeCatalog>,
    ) {
        let mut retentions: BTreeMap<u128, Retention> = BTreeMap::new();
        let mut delay = SAVE_INTERVAL;
        while !matches!(timeout(delay, passes.changed()).await, Ok(Err(_))) {
            let mut copies = passes.borrow_and_update().conflict_copies.clone();
            copies.retain(|copy| copy.host.is_me && !self.is_reserved(&copy.name));
            retentions.retain(|id, _| copies.iter().any(|copy| copy.id == *id));
            delay = SAVE_INTERVAL;
            for copy in &copies {
                let next = self.maintain(copy, &mut retentions).await.unwrap_or_else(|error| {
                    debug!(copy = copy.name, %error, "cannot maintain a conflict copy");
                    RETRY_DELAY
                });
                delay = delay.min(next);
            }
        }
    }

    /// Returns the time after which the copy needs attention again.
    async fn maintain(
        &self,
        copy: &ConflictCopyInfo,
        retentions: &mut BTreeMap<u128, Retention>,
    ) -> Result<Duration, String> {
        let Some(volume) = self.engine.volume(&copy.name).await? else {
            self.report(ConflictCopyChange::Deleted { id: copy.id }).await?;
            return Ok(SAVE_INTERVAL);
        };
        let file = volume.sibling(RETAINED_FILE);
        let retention = retentions.entry(copy.id).or_insert_with(|| Retention::load(&file));
        retention.save_if_due(&file).await;
        let expiry =
            Expiry::of(self.conflict_expiry, retention.retained(), wall_now(), copy.expires);
        let (expires, next) = match expiry {
            Expiry::Never if !copy.discarded => (None, SAVE_INTERVAL),
            Expiry::Pending { remaining, at } if !copy.discarded => {
                (Some(at), Duration::from_millis(remaining.0))
            }
            _ => return self.delete(copy).await.map(|()| SAVE_INTERVAL),
        };
        let bytes = match copy.bytes {
            Some(bytes) => Some(bytes),
            None => measure(volume).await,
        };
        if (bytes, expires) != (copy.bytes, copy.expires) {
            self.report(ConflictCopyChange::Measured { id: copy.id, bytes, expires }).await?;
        }
        Ok(next)
    }

    async fn delete(&self, copy: &ConflictCopyInfo) -> Result<(), String> {
        let volumes =
            self.core.read(Node::replicated_volumes).await.ok_or("the node is stopping")?;
        let restoring = volumes.iter().any(|term| term.volume == copy.volume && term.restoring);
        if restoring || self.is_reserved(&copy.name) {
            return Err("it may be the source of a pending promotion".to_owned());
        }
        self.anchor.remove_volume(&copy.name).await?;
        let reason = if copy.discarded { "removed by an operator" } else { "expired" };
        info!(copy = copy.name, reason, "deleted a conflict copy");
        self.report(ConflictCopyChange::Deleted { id: copy.id }).await
    }

    pub(super) async fn report(&self, change: ConflictCopyChange) -> Result<(), String> {
        let result = self.core.command(Command::ConflictCopy(change)).await;
        result.map(drop).map_err(|error| error.to_string())
    }
}

async fn measure(volume: Volume) -> Option<u64> {
    // An image takes its whole size, however little data it has.
    if volume.image().exists() {
        return disk_space::disk_stats(&volume.mountpoint).map(|(total, _)| total);
    }
    blocking(move || Ok(shoal_volume_sync::peek(&volume.dirs())))
        .await
        .ok()?
        .ok()
        .map(|found| found.bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_retained_time_survives_a_restart_and_excludes_downtime() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(RETAINED_FILE);
        let mut retention = Retention::load(&file);
        tokio::time::advance(Duration::from_secs(700)).await;
        retention.save_if_due(&file).await;
        tokio::time::advance(Duration::from_secs(86_400)).await;
        assert_eq!(retention.retained(), Millis::from_secs(87_100));
        assert_eq!(Retention::load(&file).retained(), Millis::from_secs(700));
    }
}
