//! Removes the images that shoal built or brought to this host, some time after the last service stops referring to them.
//!
//! A build or an image from a member loses only shoal's own tag, so it remains under any other. An image that shoal
//! [pulled](super::pulled) is removed unless a user has tagged it since. Nothing is removed by force, and backups are not in the engine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use shoal_core::Node;
use shoal_core::images::ImageDigest;
use shoal_core::images::backup::ImageCatalog;
use shoal_core::images::tags::{BUILD_REPOSITORY, base_name, local_tag};
use shoal_system::clock::wall_now;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::engine::{ListedImage, repository};
use super::pulled::PulledNames;
use super::registry::REPOSITORY;
use super::{Images, LOCAL_REGISTRY, UNNAMED};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60);
/// The expiry of an old version of an image that services still use.
const SUPERSEDED_EXPIRY: Duration = Duration::from_secs(300);
/// A build's temporary tag that is this old belongs to a command that was killed.
const BUILD_TAG_EXPIRY: Duration = Duration::from_secs(86_400);
/// The repository in which earlier releases of `shoal diff` left their builds.
const PREVIEW_REPOSITORY: &str = "shoal.invalid/diff";

/// Returns how long the unused image `name` is kept. Without another version in the catalog, it may belong to a stack that was
/// removed only to be deployed again.
pub(super) fn expiry_of(name: &str, catalog: &ImageCatalog, expiry: Duration) -> Duration {
    let is_superseded =
        catalog.images.values().any(|image| base_name(&image.name) == base_name(name));
    if is_superseded { expiry.min(SUPERSEDED_EXPIRY) } else { expiry }
}

fn is_build_tag(tag: &str) -> bool {
    [BUILD_REPOSITORY, PREVIEW_REPOSITORY].contains(&repository(tag))
}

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

/// An upload leaves its temporary tag behind if the host crashes.
fn is_upload_tag(tag: &str) -> bool {
    let path = tag.strip_prefix("127.0.0.1:").and_then(|rest| rest.split_once('/'));
    path.zip(digest_of(tag))
        .is_some_and(|((_, path), digest)| path == format!("{REPOSITORY}:{}", digest.hex()))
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
        let is_needed = names().any(|name| needed.has_digest_of(name) || supplied.contains(&name));
        if is_needed || image.tags.iter().any(|tag| is_build_tag(tag)) {
            continue;
        }
        let others = || image.tags.iter().filter(|tag| !is_own_tag(tag) && !is_upload_tag(tag));
        let is_only_ours = pulled.get(&image.id).is_some_and(|pulls| {
            others().all(|tag| pulls.iter().any(|name| creates_tag(name, tag)))
        });
        // The next build takes such a name. Without shoal's tag, the image would then be anonymous, and stay forever.
        let is_latest_build = |name: &str| others().any(|tag| base_name(tag) == base_name(name));
        // An upload tags any untagged image, which may be a user's earlier build.
        let is_fetched = |name: &str| is_own_tag(name) && base_name(name) != UNNAMED;
        let is_removed = |name: &&String| {
            let is_leftover = is_upload_tag(name) && image.tags.len() > 1;
            is_only_ours || is_leftover || (is_fetched(name) && !is_latest_build(name))
        };
        let own = Vec::from_iter(names().filter(is_removed).cloned());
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
    /// Keeps the entries of `unused` that have been in it for their `expiry` without interruption.
    pub(super) fn retain_due<T>(
        &mut self,
        unused: &mut BTreeMap<String, T>,
        expiry: impl Fn(&T) -> Duration,
        now: Instant,
    ) {
        self.0.retain(|id, _| unused.contains_key(id));
        unused.retain(|id, entry| now - *self.0.entry(id.clone()).or_insert(now) >= expiry(entry));
    }
}

impl Images {
    /// Removes images that have been unused for `expiry`, until the node stops.
    pub fn remove_unused(self: Arc<Self>, expiry: Duration) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut timers, mut build_timers) = (Timers::default(), Timers::default());
            loop {
                sleep(expiry.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
                if let Err(error) = self.expire_build_tags(&mut build_timers).await {
                    debug!(%error, "cannot remove the tags of abandoned builds");
                }
                let (mut unused, catalog) = match self.find_unused().await {
                    Ok(found) => found,
                    Err(error) => {
                        debug!(%error, "cannot look for unused images");
                        continue;
                    }
                };
                let shortest = |names: &Vec<String>| {
                    names
                        .iter()
                        .map(|name| expiry_of(name, &catalog, expiry))
                        .min()
                        .unwrap_or(expiry)
                };
                timers.retain_due(&mut unused, shortest, Instant::now());
                for (id, names) in unused {
                    if let Err(error) = self.remove_names(&id, &names).await {
                        warn!(?names, %error, "cannot remove an unused image");
                        timers.0.remove(&id);
                    }
                }
            }
        })
    }

    /// Replaces the tags that killed commands have left with shoal's own, which stays only if a service needs the image.
    async fn expire_build_tags(&self, timers: &mut Timers) -> Result<(), String> {
        let mut tags = BTreeMap::new();
        for image in self.engine.all().await? {
            let Some(id) = digest_of(&image.id) else { continue };
            tags.extend(
                image.tags.into_iter().filter(|tag| is_build_tag(tag)).map(|tag| (tag, id)),
            );
        }
        timers.retain_due(&mut tags, |_| BUILD_TAG_EXPIRY, Instant::now());
        for (tag, id) in tags {
            self.engine.tag(id, repository(&local_tag(&tag, id)), &id.hex()).await?;
            self.engine.untag(&tag).await?;
        }
        Ok(())
    }

    async fn find_unused(&self) -> Result<(BTreeMap<String, Vec<String>>, ImageCatalog), String> {
        let pulled = self.pulled.get().await;
        let images = self.engine.all().await?;
        for id in pulled.keys() {
            // If the image comes back, a user may have pulled it.
            if images.iter().all(|image| image.id != *id) {
                self.pulled.update(|names| drop(names.remove(id))).await;
            }
        }
        let catalog = self.core.read(Node::image_catalog).await.flatten();
        let catalog = catalog.ok_or("the services are not known yet")?;
        let names = catalog.images.values().map(|image| image.name.as_str());
        let digests = names.filter_map(ImageDigest::pinned).collect();
        let mut needed = NeededImages { digests, unpinned: Vec::new() };
        let held = self.ledger.list_held(wall_now().0).await;
        needed.digests.extend(held);
        for image in catalog.images.values() {
            if ImageDigest::pinned(&image.name).is_none() {
                let id = self.engine.id_of(&image.name).await?;
                needed.digests.extend(id.as_deref().and_then(digest_of));
                needed.unpinned.push(image.name.clone());
            }
        }
        Ok((unused(&images, &pulled, &needed), catalog))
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
        let digests: BTreeSet<ImageDigest> =
            names.iter().map(String::as_str).chain([id]).filter_map(digest_of).collect();
        for digest in digests {
            self.evict(digest).await;
        }
        info!(?names, "removed an image that no service uses");
        Ok(())
    }

    /// Removes an image from the layer cache.
    pub(super) async fn evict(&self, image: ImageDigest) {
        // A push relies on cached layers before its manifest names them.
        let _guard = self.push_lock.lock().await;
        self.cache.remove_image(image);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn a_build_keeps_its_tag_until_the_next_build_has_taken_its_name() {
        let own = local_tag("shop-web", digest(1));
        let removed = |tags: &[&str]| {
            let unused = unused(&[image(1, tags)], &PulledNames::new(), &NeededImages::default());
            Vec::from_iter(unused.into_values().flatten())
        };
        assert!(removed(&[&own, "shop-web:latest"]).is_empty());
        assert_eq!(removed(&[&own]), [own.as_str()]);
    }

    #[test]
    fn the_tag_of_an_interrupted_upload_is_removed_with_the_image() {
        let own = local_tag("db", digest(1));
        let push = format!("127.0.0.1:7947/{REPOSITORY}:{}", digest(1).hex());
        let images = [
            image(1, &[&own, &push]),
            image(2, &["127.0.0.1:5000/images:1", "a:1"]),
            image(3, &[&push]),
        ];
        let unused = unused(&images, &PulledNames::new(), &NeededImages::default());
        assert_eq!(Vec::from_iter(unused.into_values().flatten()), [own, push]);
    }

    #[test]
    fn a_build_is_kept_while_it_has_a_temporary_tag() {
        let (own, build) = (local_tag("app", digest(1)), format!("{BUILD_REPOSITORY}:1f-0"));
        let is_removed = |tags: &[&str]| {
            !unused(&[image(1, tags)], &PulledNames::new(), &NeededImages::default()).is_empty()
        };
        assert!(is_removed(&[&own]) && !is_removed(&[&own, &build]));
    }

    #[test]
    fn only_an_old_version_of_an_image_in_use_expires_early() {
        let mut catalog = ImageCatalog::default();
        catalog.images.entry(digest(1)).or_default().name = format!("team/app:1@{}", digest(1));
        let day = Duration::from_secs(86_400);
        let expiry = |name, limit| expiry_of(&local_tag(name, digest(2)), &catalog, limit);
        assert_eq!(expiry("app", day), SUPERSEDED_EXPIRY);
        assert_eq!(expiry("app", MIN_INTERVAL), MIN_INTERVAL);
        assert_eq!(expiry("other", day), day);
    }

    #[test]
    fn using_an_image_again_resets_its_timer() {
        let (mut timers, start, hour) =
            (Timers::default(), Instant::now(), Duration::from_secs(3600));
        let mut is_due = |id: &str, hours: u32| {
            let mut unused = BTreeMap::from([(id.to_owned(), ())]);
            timers.retain_due(&mut unused, |()| hour * 24, start + hour * hours);
            !unused.is_empty()
        };
        assert!(!is_due("a", 100) && !is_due("a", 123) && is_due("a", 124));
        assert!(!is_due("b", 125) && !is_due("a", 126));
    }
}
