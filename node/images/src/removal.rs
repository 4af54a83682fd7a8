//! Removes the images that shoal brought to this host, some time after the last service stops referring to them.
//!
//! An image from a member loses only shoal's own tag, so it remains under any other. An image that shoal [pulled](super::pulled) is
//! removed unless a user has tagged it since. Nothing is removed by force, and backups are not in the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_core::Node;
use shoal_core::images::ImageDigest;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::engine::{ListedImage, repository};
use super::pulled::PulledNames;
use super::{Images, LOCAL_REGISTRY, UNNAMED, base_name};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(600);

/// The images of the services' current and previous specs.
#[derive(Debug, Default)]
struct NeededImages {
    /// The pinned digests, and the IDs that the unpinned names have in this engine.
    digests: BTreeSet<ImageDigest>,
    unpinned: Vec<String>,
}

impl NeededImages {
    /// Whether an ID, a digest reference or one of shoal's tags ends with a needed digest.
    fn has_digest_of(&self, name: &str) -> bool {
        digest_of(name).is_some_and(|digest| self.digests.contains(&digest))
    }
}

fn digest_of(name: &str) -> Option<ImageDigest> {
    name.rsplit_once(':')?.1.parse().ok()
}

fn is_own_tag(tag: &str) -> bool {
    tag.split('/').next() == Some(LOCAL_REGISTRY) && !tag.contains('@') && digest_of(tag).is_some()
}

/// Whether pulling `name` creates `tag`. A pull by digest creates none.
fn creates_tag(name: &str, tag: &str) -> bool {
    let version = name.rsplit_once(':').filter(|(_, version)| !version.contains('/'));
    let version = version.map_or("latest", |(_, version)| version);
    !name.contains('@') && tag == format!("{}:{version}", repository(name))
}

/// Returns the names to remove, by image ID. `images` is sorted newest first.
fn unused(
    images: &[ListedImage],
    pulled: &PulledNames,
    needed: &NeededImages,
) -> BTreeMap<String, Vec<String>> {
    // An image that a member supplied for an unpinned name has only the last part of that name.
    let newest = |name: &String| {
        let mut tags = images.iter().flat_map(|image| &image.tags);
        tags.find(|tag| is_own_tag(tag) && base_name(tag) == base_name(name))
    };
    let supplied = Vec::from_iter(needed.unpinned.iter().filter_map(newest));
    let mut unused = BTreeMap::new();
    for image in images {
        let names = || image.tags.iter().chain(&image.digests).chain([&image.id]);
        if names().any(|name| needed.has_digest_of(name) || supplied.contains(&name)) {
            continue;
        }
        let is_only_ours = pulled.get(&image.id).is_some_and(|pulls| {
            let mut others = image.tags.iter().filter(|tag| !is_own_tag(tag));
            others.all(|tag| pulls.iter().any(|name| creates_tag(name, tag)))
        });
        // An upload tags any untagged image, which may be a user's earlier build.
        let is_fetched = |name: &str| is_own_tag(name) && base_name(name) != UNNAMED;
        let own = Vec::from_iter(names().filter(|name| is_only_ours || is_fetched(name)).cloned());
        if !own.is_empty() {
            unused.insert(image.id.clone(), own);
        }
    }
    unused
}

/// The time at which each image became unused. A restart resets the timers.
#[derive(Debug, Default)]
pub(super) struct Timers(BTreeMap<String, Instant>);

impl Timers {
    /// Keeps the entries of `unused` that have been in it for `expiry` without interruption.
    pub(super) fn retain_due<T>(
        &mut self,
        unused: &mut BTreeMap<String, T>,
        expiry: Duration,
        now: Instant,
    ) {
        self.0.retain(|id, _| unused.contains_key(id));
        unused.retain(|id, _| now - *self.0.entry(id.clone()).or_insert(now) >= expiry);
    }
}

impl Images {
    /// Removes images that have been unused for `expiry`, until the node stops.
    pub fn remove_unused(self: Arc<Self>, expiry: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut timers = Timers::default();
            loop {
                sleep(expiry.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
                let mut unused = match self.find_unused().await {
                    Ok(unused) => unused,
                    Err(error) => {
                        debug!(%error, "cannot look for unused images");
                        continue;
                    }
                };
                timers.retain_due(&mut unused, expiry, Instant::now());
                for (id, names) in unused {
                    if let Err(error) = self.remove_names(&id, &names).await {
                        warn!(?names, %error, "cannot remove an unused image");
                        timers.0.remove(&id);
                    }
                }
            }
        })
    }

    async fn find_unused(&self) -> Result<BTreeMap<String, Vec<String>>, String> {
        let pulled = self.pulled.get().await;
        let images = self.engine.all().await?;
        for id in pulled.keys() {
            // If the image comes back, a user may have pulled it.
            if images.iter().all(|image| image.id != *id) {
                self.pulled.update(|names| drop(names.remove(id))).await;
            }
        }
        let specs =
            self.core.read(|node: &Node| Some((node.image_catalog()?, node.needed_images())));
        let (catalog, digests) = specs.await.flatten().ok_or("the services are not known yet")?;
        let mut needed = NeededImages { digests, unpinned: Vec::new() };
        for image in catalog.images.into_values() {
            if ImageDigest::pinned(&image.name).is_none() {
                let id = self.engine.id_of(&image.name).await?;
                needed.digests.extend(id.as_deref().and_then(digest_of));
                needed.unpinned.push(image.name);
            }
        }
        Ok(unused(&images, &pulled, &needed))
    }

    async fn remove_names(&self, id: &str, names: &[String]) -> Result<(), String> {
        // The engine would remove all but the last name of an image that is in use.
        if self.engine.has_containers(id).await? {
            return Ok(());
        }
        for name in names {
            // Removing one name can remove others, and a tag may have moved.
            if self.engine.id_of(name).await?.as_deref() == Some(id) {
                self.engine.remove(name).await?;
            }
        }
        self.pulled.update(|pulled| drop(pulled.remove(id))).await;
        info!(?names, "removed an image that no service uses");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_tag;

    fn digest(byte: u8) -> ImageDigest {
        ImageDigest([byte; 32])
    }

    fn image(id: u8, tags: &[&str]) -> ListedImage {
        let tags = tags.iter().map(|tag| (*tag).to_owned()).collect();
        ListedImage {
            id: digest(id).to_string(),
            tags,
            digests: vec![format!("app@{}", digest(9))],
        }
    }

    #[test]
    fn a_pulled_image_is_removed_unless_a_spec_or_a_user_names_it() {
        let is_removed = |pull: &str, tags: &[&str], needed: u8| {
            let pulled = [(digest(1).to_string(), [pull.to_owned()].into())].into();
            let needed = NeededImages { digests: [digest(needed)].into(), unpinned: Vec::new() };
            !unused(&[image(1, tags), image(2, &[])], &pulled, &needed).is_empty()
        };
        let pinned = format!("app:1@{}", digest(9));
        assert!(is_removed(&pinned, &[], 0));
        assert!(is_removed("docker.io/library/app", &["app:latest"], 0));
        assert!(is_removed("r:5000/app", &["r:5000/app:latest"], 0));
        assert!(!is_removed(&pinned, &[], 9), "a spec has its digest");
        assert!(!is_removed("app:1", &["app:1"], 1), "a spec's name resolves to it");
        assert!(!is_removed(&pinned, &["app:1"], 0), "a user pulled the tag");
        assert!(!is_removed("app:1", &["app:1", "app:keep"], 0), "a user tagged it");
    }

    #[test]
    fn an_image_from_a_member_loses_only_the_tag_that_shoal_added() {
        let [new, old] = [3, 4].map(|byte| local_tag("team/app:dev", digest(byte)));
        let images = [
            image(1, &[&new]),
            image(2, &[&old, "mine:1"]),
            image(5, &[&local_tag(UNNAMED, digest(5))]),
        ];
        let removed = |digests: &[ImageDigest], name: &str| {
            let digests = digests.iter().copied().collect();
            let needed = NeededImages { digests, unpinned: vec![name.to_owned()] };
            Vec::from_iter(unused(&images, &PulledNames::new(), &needed).into_values().flatten())
        };
        assert_eq!(removed(&[], "other"), [new.as_str(), old.as_str()]);
        assert_eq!(removed(&[digest(4)], "other"), [new.as_str()]);
        assert_eq!(removed(&[], "team/app:dev"), [old.as_str()]);
    }

    #[test]
    fn using_an_image_again_resets_its_timer() {
        let (mut timers, start, hour) =
            (Timers::default(), Instant::now(), Duration::from_secs(3600));
        let mut is_due = |id: &str, hours: u32| {
            let mut unused = BTreeMap::from([(id.to_owned(), ())]);
            timers.retain_due(&mut unused, hour * 24, start + hour * hours);
            !unused.is_empty()
        };
        assert!(!is_due("a", 100) && !is_due("a", 123) && is_due("a", 124));
        assert!(!is_due("b", 125) && !is_due("a", 126));
    }
}
