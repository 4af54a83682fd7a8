//! The housekeeping loop: reconciles this host's engine with the cluster's volume catalog.
//!
//! A pass runs when the catalog changes, when the engine reports a volume event, and once a minute to repair what was missed.

use std::collections::BTreeSet;
use std::time::Duration;

use http_body_util::BodyExt;
use serde_json::json;
use shoal_core::desired::volumes::SHARED;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_engine::http;
use shoal_model::io::answers::VolumeInfo;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info};

use super::VolumeAdmin;
use crate::engine::Volume;

/// Minimum interval for reading the catalog from the core. This does not involve the engine.
const CATALOG_INTERVAL: Duration = Duration::from_secs(2);
/// Volumes are often created in bursts, and each change replaces the anchor.
const DEBOUNCE: Duration = Duration::from_millis(700);
pub(super) const REPAIR_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// New volumes lack their protection for at most this long after the cause of a failure has gone.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

impl VolumeAdmin {
    /// Publishes the catalog of each pass to `passes`. Returns when the core has stopped.
    pub(super) async fn run_housekeeping(&self, passes: watch::Sender<VolumeCatalog>) {
        let mut next_pass = Instant::now();
        // The shared volume definitions with which the engine is known to agree.
        let mut applied: Option<Vec<VolumeInfo>> = None;
        let (mut swept, mut backoff) = (false, RETRY_DELAY);
        let mut changes = self.core.changes();
        loop {
            let woken = tokio::select! {
                () = self.wake.notified() => true,
                () = changes.next(CATALOG_INTERVAL) => false,
                () = sleep_until(next_pass.max(Instant::now() + CATALOG_INTERVAL)) => false,
            };
            if woken {
                sleep(DEBOUNCE).await;
            }
            // Before the initial sync the catalog may be incomplete. An existing anchor keeps running meanwhile.
            let catalog =
                self.core.read(|node| (!node.is_syncing()).then(|| node.volume_catalog()));
            let Some(catalog) = catalog.await else { return };
            let Some(catalog) = catalog else { continue };
            if !woken && Instant::now() < next_pass && *passes.borrow() == catalog {
                continue;
            }
            let protected = self.protect_volumes(&catalog).await;
            self.sized.remove_leftovers().await;
            self.disks.remove_unused_logs();
            swept = swept || self.remove_old_snapshots().await.is_ok();
            let mut delay = REPAIR_INTERVAL;
            // A definition that was created and removed between two passes shows only as an engine event.
            if woken || applied.as_ref() != Some(&catalog.shared) {
                let removed = self.remove_stale_shared_volumes(&catalog.shared).await;
                applied = removed.is_ok().then(|| catalog.shared.clone());
                if let Err(error) = removed {
                    debug!(%error, "cannot remove a stale shared volume yet");
                    delay = RETRY_DELAY;
                }
            }
            passes.send_replace(catalog);
            next_pass = Instant::now() + delay;
            if let Err(error) = protected {
                debug!(%error, "cannot update the anchor container");
                // A failed start causes volume events of its own.
                sleep(backoff).await;
                next_pass = Instant::now();
                // A stopped engine has no load to add to, and its volumes need their protection as soon as it is back.
                if !self.engine.client.is_stopped().await {
                    backoff = (backoff * 2).min(MAX_RETRY_DELAY);
                }
            } else {
                backoff = RETRY_DELAY;
            }
        }
    }

    pub(super) async fn protect_volumes(&self, catalog: &VolumeCatalog) -> Result<(), String> {
        let volumes = self.engine.local_volumes().await?;
        let protected = |volume: &&Volume| {
            catalog.protects(&volume.name)
                || self.is_reserved(&volume.name)
                // During an adoption it has the only copy of a directory, and may be in no container.
                || volume.label(shoal_compose::DIRECTORY_LABEL).is_some()
                // A conflict copy may have no record yet.
                || shoal_volume_sync::ConflictCopyDir::at(&volume.mountpoint, &volume.metadata()).is_listed()
        };
        let desired = volumes.iter().filter(|volume| self.protect && protected(volume));
        let desired: BTreeSet<String> = desired.map(|volume| volume.name.clone()).collect();
        let protected = self.anchor.protect(&desired).await;
        for volume in volumes.iter().filter(|volume| self.is_abandoned_import(volume)) {
            if let Err(error) = self.anchor.remove_volume(&volume.name).await {
                debug!(volume = volume.name, %error, "cannot remove an abandoned import");
            }
        }
        protected
    }

    /// Removes the engine's volumes whose shared definition was removed or replaced.
    async fn remove_stale_shared_volumes(&self, defined: &[VolumeInfo]) -> Result<(), String> {
        let mut result = Ok(());
        for volume in self.engine.volumes("label", SHARED).await? {
            let name = volume.name.clone();
            let removed = self.core.read(move |node| node.shared_volume_was_removed(&name)).await;
            let definition = defined.iter().find(|definition| definition.name == volume.name);
            if is_stale(&volume, definition, removed.unwrap_or(false)) {
                match self.anchor.remove_volume(&volume.name).await {
                    Ok(()) => info!(volume = volume.name, "removed a stale shared volume"),
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    /// Requests a pass whenever a volume is created, removed or unmounted. An anchor that exits unmounts its volumes.
    pub(super) async fn watch_engine(&self) {
        let filters = json!({ "type": ["volume"], "event": ["create", "destroy", "unmount"] });
        let path = format!("/events?{}", http::filters(&filters));
        loop {
            if let Ok(response) = self.engine.client.get(&path).await {
                // Events may have been missed while there was no stream.
                self.wake();
                let mut events = response.into_body();
                while let Some(Ok(_)) = events.frame().await {
                    self.wake();
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn is_stale(volume: &Volume, definition: Option<&VolumeInfo>, removed: bool) -> bool {
    if !volume.label(SHARED).is_some_and(|value| value.trim().eq_ignore_ascii_case("true")) {
        return false;
    }
    if volume.is_plain() {
        // Despite the label its files are on this host only.
        return removed && volume.is_empty();
    }
    let Some(definition) = definition else { return removed };
    // The definition was removed and created again while this host was down. Removing a local volume with options only drops
    // the options, whereas a plugin might delete data.
    let options = &definition.spec.fields().driver_opts;
    volume.driver == "local" && options.is_some() && *options != volume.options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_volume_is_removed_only_on_request_and_without_local_data() {
        let pairs = |key: &str, value: &str| Some([(key.to_owned(), value.to_owned())].into());
        let share = Volume {
            driver: "local".to_owned(),
            labels: pairs(SHARED, "true"),
            options: pairs("device", ":/old"),
            ..Volume::default()
        };
        let defined = |device: &str| VolumeInfo {
            name: String::new(),
            spec: json!({ "DriverOpts": { "device": device } }).into(),
        };
        assert!(is_stale(&share, None, true));
        assert!(!is_stale(&share, None, false), "this node may just lack the definition");
        assert!(!is_stale(&share, Some(&defined(":/old")), false));
        assert!(is_stale(&share, Some(&defined(":/new")), false));
        let plugin = Volume { driver: "ebs".to_owned(), ..share.clone() };
        assert!(!is_stale(&plugin, Some(&defined(":/new")), false));
        assert!(!is_stale(&Volume { labels: pairs(SHARED, "false"), ..share.clone() }, None, true));

        let directory = tempfile::tempdir().unwrap();
        let plain = Volume { options: None, mountpoint: directory.path().to_owned(), ..share };
        assert!(is_stale(&plain, None, true));
        std::fs::write(directory.path().join("file"), "data").unwrap();
        assert!(!is_stale(&plain, None, true));
    }
}
