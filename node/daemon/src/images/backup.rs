//! Backups of images that no registry has, so that they survive `docker system prune` and the loss of a host.
//!
//! [`ImageCatalog::backup_hosts`] chooses the hosts. A chosen host takes the layers from its engine or from members, and stores them in
//! its [`Archive`](super::archive::Archive) without unpacking them. A host that is no longer chosen deletes its backup only after
//! all chosen hosts have theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use node::images::Content;
use node::images::backup::ImageCatalog;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::manifest::Manifest;
use super::trip::Trip;
use super::{Images, NotFetched, Stock, Wanted, is_in_registry};

/// How often the catalog is read from the core. Neither the engine nor members are asked while all backups are in place.
const INTERVAL: Duration = Duration::from_secs(3);
const LONGEST_RETRY: Duration = Duration::from_secs(600);

/// Why no backup was made.
enum Skipped {
    InRegistry,
    /// No reachable host has the image. It may be one that nobody has pulled yet.
    Absent,
    Failed(String),
}

#[derive(Debug)]
struct Retry {
    at: Instant,
    delay: Duration,
}

impl Images {
    /// Keeps this host's backups in line with the catalog, until the core stops.
    pub(super) async fn keep_backups(self: Arc<Self>, enabled: bool) {
        let mut in_registry = BTreeSet::new();
        let mut retries: BTreeMap<Content, Retry> = BTreeMap::new();
        let mut hosts = BTreeMap::new();
        while enabled || !self.archive.images().is_empty() {
            sleep(INTERVAL).await;
            let Some(catalog) = (self.cluster.catalog)().await else { return };
            let Some(catalog) = catalog else { continue };
            // A host that comes back may bring a missing image.
            let hosts_changed = std::mem::replace(&mut hosts, catalog.hosts.clone()) != hosts;
            retries.retain(|image, _| !hosts_changed && catalog.images.contains_key(image));
            in_registry.retain(|image| catalog.images.contains_key(image));
            let stored = BTreeSet::from_iter(self.archive.images());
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
                        // A task is fetching it, which also fills the shelf.
                        if self.desk.progress(name).is_some() {
                            continue;
                        }
                        let result = self.back_up(image, name).await;
                        match &result {
                            Ok(()) => info!(name, "stored a backup of an image"),
                            Err(Skipped::InRegistry) => drop(in_registry.insert(image)),
                            Err(Skipped::Absent) => debug!(name, "no host has an image to back up"),
                            Err(Skipped::Failed(why)) => {
                                warn!(name, why, "cannot back up an image")
                            }
                        }
                        result.is_ok()
                    }
                    _ => true,
                };
                let earlier = retries.remove(&image);
                if !is_done {
                    let delay =
                        earlier.map_or(INTERVAL, |retry| LONGEST_RETRY.min(retry.delay * 2));
                    retries.insert(image, Retry { at: Instant::now() + delay, delay });
                }
            }
        }
    }

    async fn back_up(self: &Arc<Self>, image: Content, name: &str) -> Result<(), Skipped> {
        let holders = self.holders(image).await;
        if holders.is_empty() {
            return Err(Skipped::Absent);
        }
        // An engine with the classic store knows a pulled image by another digest than its registry does.
        let own = holders.into_iter().find(|(_, known)| known.content == image);
        let Some((_, known)) = own else { return Err(Skipped::InRegistry) };
        if is_in_registry(&self.engine.socket, name).await {
            return Err(Skipped::InRegistry);
        }
        if self.put_on_shelf(image).await.is_err() {
            let (root, giver) =
                self.root(image, &mut BTreeSet::new()).await.map_err(|why| match why {
                    NotFetched::Nobody => Skipped::Absent,
                    NotFetched::Failed(why) => Skipped::Failed(why),
                })?;
            self.shelf
                .check_fits(root.size())
                .map_err(|error| Skipped::Failed(error.to_string()))?;
            Arc::clone(self).keep_the_rest(Trip::new(image, name, &root, &giver), root).await;
        }
        let images = Arc::clone(self);
        let stored = spawn_blocking(move || images.archive.store(&known, &images.shelf)).await;
        stored.unwrap_or_else(|error| Err(error.into())).map_err(|e| Skipped::Failed(e.to_string()))
    }

    /// Deletes this host's backup, unless it is still needed. Returns whether it did.
    async fn release(
        self: &Arc<Self>,
        image: Content,
        catalog: &ImageCatalog,
        enabled: bool,
    ) -> bool {
        let (wanted, hosts) = (Wanted::Backup(image), catalog.backup_hosts(image));
        let asked = hosts.iter().filter(|_| enabled).map(|host| self.ask(*host, &wanted));
        if !join_all(asked).await.iter().all(|answer| matches!(answer, Some(Stock::Has { .. }))) {
            return false;
        }
        let images = Arc::clone(self);
        spawn_blocking(move || images.archive.delete(image)).await.is_ok()
    }

    /// Puts this host's backup of an image on the shelf, if it has a sound one.
    pub(super) async fn restore(self: &Arc<Self>, image: Content) -> Option<Arc<Manifest>> {
        self.archive.find(image)?;
        let images = Arc::clone(self);
        let restored = spawn_blocking(move || images.archive.restore(image, &images.shelf)).await;
        restored
            .ok()?
            .inspect_err(|error| warn!(%image, %error, "cannot use the backup of an image"))
            .ok()
    }
}
