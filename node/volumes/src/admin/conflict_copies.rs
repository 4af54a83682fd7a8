//! Maintains the conflict copies on this host: publishes their size and expiry, deletes those that an operator discarded or that
//! expired, and drops the records of those that were deleted by hand.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use membership::time::{Millis, Wall};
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
    /// Whether the copy was in an image when this process last measured it.
    measured_image: Option<bool>,
}

impl Retention {
    fn load(file: &Path) -> Self {
        let saved = std::fs::read_to_string(file).ok().and_then(|text| text.parse().ok());
        Self { saved: Millis(saved.unwrap_or(0)), saved_at: Instant::now(), measured_image: None }
    }

    fn retained(&self) -> Millis {
        self.saved + Millis(u64::try_from(self.saved_at.elapsed().as_millis()).unwrap_or(0))
    }

    async fn save_if_due(&mut self, file: &Path) {
        if self.saved_at.elapsed() < SAVE_INTERVAL {
            return;
        }
        (self.saved, self.saved_at) = (self.retained(), Instant::now());
        let (file, text) = (file.to_owned(), self.saved.0.to_string());
        let write =
            move || shoal_files::write_atomic(&file, text.as_bytes()).map_err(|e| e.to_string());
        if let Err(error) = blocking(write).await {
            debug!(%error, "cannot save the age of a conflict copy");
        }
    }
}

/// What its host does with a conflict copy.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// It needs attention again after `next`.
    Keep {
        expires: Option<Wall>,
        next: Duration,
    },
    Delete,
}

impl Fate {
    fn of(copy: &ConflictCopyInfo, expiry: Expiry) -> Self {
        match expiry {
            _ if copy.discarded => Self::Delete,
            Expiry::Never => Self::Keep { expires: None, next: SAVE_INTERVAL },
            Expiry::Pending { remaining, at } => {
                Self::Keep { expires: Some(at), next: Duration::from_millis(remaining.0) }
            }
            Expiry::Due if copy.is_needed => {
                Self::Keep { expires: copy.expires, next: SAVE_INTERVAL }
            }
            Expiry::Due => Self::Delete,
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
        let Fate::Keep { expires, next } = Fate::of(copy, expiry) else {
            return self.delete(copy).await.map(|()| SAVE_INTERVAL);
        };
        let (mut bytes, is_image) = (copy.bytes, Some(volume.image().exists()));
        if bytes.is_none() || retention.measured_image != is_image {
            bytes = measure(volume).await;
        }
        if (bytes, expires) != (copy.bytes, copy.expires) {
            self.report(ConflictCopyChange::Measured { id: copy.id, bytes, expires }).await?;
        }
        retention.measured_image = is_image;
        Ok(next)
    }

    /// Whether a promotion is pending, for which any conflict copy of the volume may be the source.
    pub(super) async fn is_restoring(&self, volume: &str) -> Result<bool, String> {
        let terms = self.core.read(Node::replicated_volumes).await.ok_or("the node is stopping")?;
        Ok(terms.iter().any(|term| term.volume == volume && term.restoring))
    }

    async fn delete(&self, copy: &ConflictCopyInfo) -> Result<(), String> {
        // The removal takes a while, during which no promotion may begin.
        let reservation = self.reserve(&copy.name);
        if reservation.is_none() || self.is_restoring(&copy.volume).await? {
            return Err("it may be the source of a pending promotion".to_owned());
        }
        let _guard = self.disks.lock(std::slice::from_ref(&copy.name)).await;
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
    use membership::id::NodeId;
    use shoal_core::query::volumes::VolumeHost;

    use super::*;

    #[test]
    fn a_copy_is_deleted_on_request_and_expires_unless_its_volume_is_lost() {
        let is_deleted = |expiry, discarded, is_needed| {
            let (id, name) = (NodeId(1), String::new());
            let copy = ConflictCopyInfo {
                id: 1,
                name: "db.kept-1".to_owned(),
                volume: "db".to_owned(),
                host: VolumeHost {
                    id,
                    name,
                    is_me: true,
                    reachable: true,
                    removable_as: None,
                    is_long_down: false,
                },
                created: Wall(0),
                bytes: None,
                expires: None,
                discarded,
                is_needed,
            };
            Fate::of(&copy, expiry) == Fate::Delete
        };
        let pending = Expiry::Pending { remaining: Millis(1), at: Wall(0) };
        let expiries = [Expiry::Never, pending, Expiry::Due];
        assert_eq!(expiries.map(|expiry| is_deleted(expiry, false, false)), [false, false, true]);
        assert_eq!(expiries.map(|expiry| is_deleted(expiry, false, true)), [false; 3]);
        assert_eq!(expiries.map(|expiry| is_deleted(expiry, true, true)), [true; 3]);
    }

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
