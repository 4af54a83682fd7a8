//! Decides when this host's conflict copies leave their images. [`crate::sized`] moves the data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::query::volumes::{ConflictCopyInfo, VolumeCatalog};
use shoal_system::lock::locked;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::VolumeAdmin;
use crate::sized::Scratch;

const RETRY_DELAY: Duration = Duration::from_secs(600);
/// A compaction keeps the disk busy, so a failing one takes at most 1/`RETRY_SHARE` of the time.
const RETRY_SHARE: u32 = 100;

impl VolumeAdmin {
    /// Runs after each housekeeping pass, for one copy at a time.
    pub(super) async fn compact_conflict_copies(
        self: &Arc<Self>,
        mut passes: watch::Receiver<VolumeCatalog>,
    ) {
        let mut retries: BTreeMap<u128, Instant> = BTreeMap::new();
        while passes.changed().await.is_ok() {
            if let Some(root) = self.disks.root()
                && let Err(error) = Scratch::within(&root, self.transfers.me()).remove().await
            {
                debug!(%error, "cannot remove the remains of a compaction");
            }
            retries.retain(|_, at| *at > Instant::now());
            let mut copies = passes.borrow_and_update().conflict_copies.clone();
            copies.retain(|copy| copy.host.is_me && !copy.discarded);
            copies.retain(|copy| !retries.contains_key(&copy.id));
            for copy in &copies {
                let started = Instant::now();
                if let Err(error) = self.compact(copy).await
                    && !self.is_busy(&copy.name)
                {
                    warn!(copy = copy.name, %error, "a conflict copy keeps the space of its whole image");
                    let delay = RETRY_DELAY.max(started.elapsed() * RETRY_SHARE);
                    retries.insert(copy.id, Instant::now() + delay);
                }
            }
        }
    }

    async fn compact(self: &Arc<Self>, copy: &ConflictCopyInfo) -> Result<(), String> {
        let Some(volume) = self.engine.volume(&copy.name).await? else { return Ok(()) };
        let image = volume.image();
        let scratch = Scratch::within(image.root(), self.transfers.me());
        if !image.exists() || self.is_busy(&copy.name) || self.is_restoring(&copy.volume).await? {
            return scratch.remove().await.map_err(|error| error.to_string());
        }
        let (admin, name) = (Arc::clone(self), copy.name.clone());
        let compacted =
            self.sized.compact(&copy.name, &image, &scratch, move || admin.is_busy(&name));
        compacted.await.map_err(|error| error.to_string())?;
        info!(copy = copy.name, "moved a conflict copy out of its image");
        // The next pass publishes the new size.
        self.wake();
        Ok(())
    }

    fn is_busy(&self, name: &str) -> bool {
        self.is_reserved(name) || locked(&self.exported).iter().any(|exported| exported == name)
    }
}
