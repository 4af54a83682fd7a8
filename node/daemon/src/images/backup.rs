//! Backups of images that no registry has, so that they survive `docker system prune` and the loss of a host.
//!
//! [`ImageCatalog::backup_hosts`] chooses the hosts. A chosen host takes the layers from its engine or from members, and stores them in
//! its [`Archive`](super::archive::Archive) without unpacking them. A host that is no longer chosen deletes its backup only after
//! all chosen hosts have theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use node::images::ImageDigest;
use node::images::backup::ImageCatalog;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::fetch_state::FetchState;
use super::manifest::Manifest;
use super::{Availability, FetchError, ImageQuery, Images, is_in_registry};

/// Minimum interval for reading the catalog from the core. The engine and members are not queried while all backups are
/// in place.
const INTERVAL: Duration = Duration::from_secs(3);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// Why no backup was made.
enum SkipReason {
    InRegistry,
    /// No reachable host has the image, possibly because it has not been pulled yet.
    Absent,
    Failed(String),
}

#[derive(Debug)]
struct Retry {
    at: Instant,
    delay: Duration,
}

impl Images {
    /// Reconciles this host's backups with the catalog until the core stops.
    pub(super) async fn reconcile_backups(self: Arc<Self>, enabled: bool) {
        let mut in_registry = BTreeSet::new();
        let mut retries: BTreeMap<ImageDigest, Retry> = BTreeMap::new();
        let mut hosts = BTreeMap::new();
        let (mut changes, mut is_idle) = (self.core.changes(), false);
        while enabled || !self.archive.images().is_empty() {
            if is_idle {
                changes.next(INTERVAL).await;
            } else {
                sleep(INTERVAL).await;
            }
            let Some(catalog) = self.core.read(node::Node::image_catalog).await else { return };
            let Some(catalog) = catalog else { continue };
            // A returning host may have a missing image.
            let hosts_changed = std::mem::replace(&mut hosts, catalog.hosts.clone()) != hosts;
            retries.retain(|image, _| !hosts_changed && catalog.images.contains_key(image));
            in_registry.retain(|image| catalog.images.contains_key(image));
            let stored = BTreeSet::from_iter(self.archive.images());
            // A backup can be lost or wait for a retry without any change in the core.
            is_idle =
                stored.is_empty() && catalog.images.keys().all(|image| in_registry.contains(image));
            for image in
                catalog.images.keys().copied().chain(stored.clone()).collect::<BTreeSet<_>>()
            {
                let is_waiting = retries.get(&image).is_some_and(|retry| Instant::now() < retry.at);
                if is_waiting || in_registry.contains(&image) {
                    continue;
                }
                let is_chosen = enabled && catalog.backup_hosts(image).contains(&self.me);
                let is_done = match (is_chosen, stored.contains(&image)) {
                    (false, true) => self.release(image, &catalog, enabled).await,
                    (true, false) => {
                        let name = &catalog.images[&image].name;
                        // A task is fetching the image, which also fills the layer cache.
                        if self.registry_state.progress(name).is_some() {
                            continue;
                        }
                        let result = self.back_up(image, name).await;
                        match &result {
                            Ok(()) => info!(name, "stored a backup of an image"),
                            Err(SkipReason::InRegistry) => drop(in_registry.insert(image)),
                            Err(SkipReason::Absent) => {
                                debug!(name, "no host has an image to back up")
                            }
                            Err(SkipReason::Failed(reason)) => {
                                warn!(name, reason, "cannot back up an image")
                            }
                        }
                        result.is_ok()
                    }
                    _ => true,
                };
                let earlier = retries.remove(&image);
                if !is_done {
                    let delay =
                        earlier.map_or(INTERVAL, |retry| MAX_RETRY_DELAY.min(retry.delay * 2));
                    retries.insert(image, Retry { at: Instant::now() + delay, delay });
                }
            }
        }
    }

    async fn back_up(self: &Arc<Self>, image: ImageDigest, name: &str) -> Result<(), SkipReason> {
        let holders = self.holders(image).await;
        if holders.is_empty() {
            return Err(SkipReason::Absent);
        }
        // The classic image store identifies a pulled image by a different digest than its registry does.
        let own = holders.into_iter().find(|(_, info)| info.content == image);
        let Some((_, info)) = own else { return Err(SkipReason::InRegistry) };
        if is_in_registry(&self.engine.client, name).await {
            return Err(SkipReason::InRegistry);
        }
        if self.ensure_cached(image).await.is_err() {
            let (root, source) = self
                .fetch_root_manifest(image, &mut BTreeSet::new())
                .await
                .map_err(|reason| match reason {
                    FetchError::NotFound => SkipReason::Absent,
                    FetchError::Failed(reason) => SkipReason::Failed(reason),
                })?;
            self.cache
                .check_fits(root.size())
                .map_err(|error| SkipReason::Failed(error.to_string()))?;
            Arc::clone(self)
                .cache_missing_layers(FetchState::new(image, name, &root, &source), root)
                .await;
        }
        let images = Arc::clone(self);
        let stored = spawn_blocking(move || images.archive.store(&info, &images.cache)).await;
        stored
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|e| SkipReason::Failed(e.to_string()))
    }

    /// Deletes this host's backup unless it is still needed. Returns whether it was deleted.
    async fn release(
        self: &Arc<Self>,
        image: ImageDigest,
        catalog: &ImageCatalog,
        enabled: bool,
    ) -> bool {
        let (query, hosts) = (ImageQuery::Backup(image), catalog.backup_hosts(image));
        let queries = hosts.iter().filter(|_| enabled).map(|host| self.query(*host, &query));
        if !join_all(queries)
            .await
            .iter()
            .all(|answer| matches!(answer, Some(Availability::Has { .. })))
        {
            return false;
        }
        let images = Arc::clone(self);
        spawn_blocking(move || images.archive.delete(image)).await.is_ok()
    }

    /// Loads this host's backup of an image into the layer cache, if it has an intact backup.
    pub(super) async fn restore(self: &Arc<Self>, image: ImageDigest) -> Option<Arc<Manifest>> {
        self.archive.find(image)?;
        let images = Arc::clone(self);
        let restored = spawn_blocking(move || images.archive.restore(image, &images.cache)).await;
        restored
            .ok()?
            .inspect_err(|error| warn!(%image, %error, "cannot use the backup of an image"))
            .ok()
    }
}
