//! Obtains images that are missing on this host.
//!
//! Concurrent requests for one image share a single pull and its result, including a failure. A pinned digest is never
//! silently replaced by the tag's current image, because it identifies the exact content that the operator wants.
//! Members are queried before the registry: an image built on a member is in no registry, and an image that one member
//! has pulled need not be pulled again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use futures_util::TryFutureExt;
use serde_json::Value;
use shoal_core::images::ImageDigest;
use shoal_engine::{CallError, PullProgress};
use shoal_images::{FetchError, FetchOrPull, local_tag};
use shoal_model::reason::Fault;
use shoal_model::slot::{MAX_TEXT_BYTES, truncate_middle};
use shoal_model::spec::registry_auth::RegistryAuth;
use shoal_model::units::format_size;
use shoal_system::lock::locked;
use tokio::sync::Semaphore;

use super::RuntimeState;
use super::engine::Engine;

/// Maximum number of concurrent pulls, which share the host's bandwidth.
const MAX_CONCURRENT_PULLS: usize = 2;
/// How long a failed pull is cached.
const FAILURE_TTL: Duration = Duration::from_secs(10);
/// Number of tracked images at which entries without waiters are dropped.
const MAX_TRACKED: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ImageError {
    /// The image is neither local nor obtainable. It has the detail of a [`Fault::NoSuchImage`].
    Missing(String),
    Engine(CallError),
}

/// An image and its credentials, so that a failure with one set of credentials does not affect another.
type PullKey = (String, Option<String>);

#[derive(Debug, Default)]
struct Pull {
    failed: Option<(Instant, String)>,
}

pub(super) struct Pulls {
    images: Mutex<BTreeMap<PullKey, Arc<tokio::sync::Mutex<Pull>>>>,
    permits: Semaphore,
    /// The progress of the pulls from registries, by image. An entry ends with its pull.
    downloads: Mutex<BTreeMap<String, Weak<PullProgress>>>,
    /// The images that the engine has reported as missing. An entry ends with its fetch.
    missing: Mutex<BTreeMap<String, Weak<()>>>,
}

// The map keys contain credentials.
impl std::fmt::Debug for Pulls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pulls").finish_non_exhaustive()
    }
}

impl Pulls {
    pub(super) fn new() -> Self {
        Self {
            images: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_PULLS),
            downloads: Mutex::default(),
            missing: Mutex::default(),
        }
    }

    /// Whether a fetch has found the image missing. Until then, it waits only for the engine.
    pub(super) fn is_missing(&self, image: &str) -> bool {
        locked(&self.missing).get(image).is_some_and(|fetch| fetch.strong_count() > 0)
    }

    /// The mark lasts for as long as the result is held.
    fn mark_missing(&self, image: &str) -> Arc<()> {
        let mut missing = locked(&self.missing);
        missing.retain(|_, fetch| fetch.strong_count() > 0);
        let mark = missing.get(image).and_then(Weak::upgrade).unwrap_or_default();
        missing.insert(image.to_owned(), Arc::downgrade(&mark));
        mark
    }

    /// Describes a pull from a registry, once it has received something.
    pub(super) fn registry_progress(&self, image: &str) -> Option<String> {
        let progress = locked(&self.downloads).get(image)?.upgrade()?;
        let bytes = progress.downloaded_bytes();
        let step = if progress.is_local() { ", unpacking" } else { "" };
        (bytes > 0).then(|| format!("its registry: {}{step}", format_size(bytes)))
    }

    fn track_download(&self, image: &str) -> Arc<PullProgress> {
        let progress = Arc::default();
        let mut downloads = locked(&self.downloads);
        downloads.retain(|_, progress| progress.strong_count() > 0);
        downloads.insert(image.to_owned(), Arc::downgrade(&progress));
        progress
    }

    fn pull_of(&self, image: &str, auth: Option<&RegistryAuth>) -> Arc<tokio::sync::Mutex<Pull>> {
        // No code panics while holding this lock.
        let mut images = locked(&self.images);
        if images.len() >= MAX_TRACKED {
            images.retain(|_, pull| Arc::strong_count(pull) > 1);
        }
        let key = (image.to_owned(), auth.map(|auth| auth.reveal().to_owned()));
        images.entry(key).or_default().clone()
    }

    /// Ensures that `image` is available locally. Returns the reference to create the container from.
    pub(super) async fn fetch(
        &self,
        shared: &RuntimeState,
        image: &str,
        auth: Option<&RegistryAuth>,
    ) -> Result<String, ImageError> {
        let engine = &shared.engine;
        let pull = self.pull_of(image, auth);
        let mut pull = pull.lock().await;
        if let Some(local) = local(engine, image).await? {
            pull.failed = None;
            return Ok(local);
        }
        if let Some((at, message)) = &pull.failed
            && at.elapsed() < FAILURE_TTL
        {
            return Err(ImageError::Missing(message.clone()));
        }
        let _mark = self.mark_missing(image);
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let obtained = obtain(shared, image, auth).await;
        pull.failed = match &obtained {
            Err(ImageError::Missing(message)) => Some((Instant::now(), message.clone())),
            _ => None,
        };
        obtained
    }
}

/// Fetches a pinned image from members, falling back to its registry. An unpinned name is pulled from its registry,
/// falling back to members.
async fn obtain(
    shared: &RuntimeState,
    image: &str,
    auth: Option<&RegistryAuth>,
) -> Result<String, ImageError> {
    let (images, pinned) = (shared.images.get(), ImageDigest::pinned(image));
    let (mut member_error, mut _pull_guard) = (None, None);
    if let (Some(images), Some(content)) = (images, pinned) {
        match images.fetch_or_pull(content, image).await {
            FetchOrPull::FromMember(image_id) => return Ok(image_id),
            FetchOrPull::Pull(guard, reason) => {
                (member_error, _pull_guard) = (Some(reason), Some(guard))
            }
        }
    }
    let pull = Box::pin(download(shared, image, auth));
    let pulled = match images {
        Some(images) => images.track_pull(image, pull).await,
        None => pull.await,
    };
    let error = match pulled {
        Ok(()) => return Ok(image.to_owned()),
        Err(CallError::Unavailable(reason)) => {
            return Err(ImageError::Engine(CallError::Unavailable(reason)));
        }
        Err(error) => error,
    };
    if let (Some(images), None) = (images, pinned) {
        match images.fetch_by_name(image).await {
            Ok(image_id) => return Ok(image_id),
            Err(reason) => member_error = Some(reason),
        }
    }
    let mut reason = error.to_string();
    if let (Some((tagged, _)), Some(FetchError::NotFound)) = (image.split_once('@'), &member_error)
        && inspect(&shared.engine, tagged).await?.is_some()
    {
        reason += ". This host has another build: `docker service update --image` selects it";
    }
    Err(ImageError::Missing(describe_missing_image(image, member_error, &reason)))
}

/// Maximum length of the member fetch error when it is combined with the registry's error.
const MAX_MEMBER_ERROR_BYTES: usize = 110;

/// Builds the detail of the error for a missing image from the member fetch error, if members were queried, and the registry's error.
fn describe_missing_image(image: &str, members: Option<FetchError>, registry: &str) -> String {
    let members = match members {
        Some(FetchError::NotFound) => "no other host has it; its registry: ".to_owned(),
        Some(FetchError::Failed(reason)) => {
            format!("{}; its registry: ", truncate_middle(&reason, MAX_MEMBER_ERROR_BYTES))
        }
        None => String::new(),
    };
    let requested = match Reference::parse(image) {
        // Omit the digest. It was added automatically and does not help the reader.
        Reference { name, tag: Some(tag), .. } => format!("{name}:{tag}"),
        other => other.to_string(),
    };
    let prefix = format!(": {requested} ({members}");
    let used = Fault::NoSuchImage { detail: format!("{prefix})") }.to_string().len();
    let left = MAX_TEXT_BYTES.saturating_sub(used);
    format!("{prefix}{})", truncate_middle(registry, left))
}

/// Returns a reference under which the engine has the image, if any.
async fn local(engine: &Engine, image: &str) -> Result<Option<String>, ImageError> {
    if inspect(engine, image).await?.is_some() {
        return Ok(Some(image.to_owned()));
    }
    // An engine finds an image by digest only under the name that it was pulled by. The tag may still point to the same
    // content, in which case nothing needs fetching.
    let Reference { name, tag, digest: Some(digest) } = Reference::parse(image) else {
        return Ok(None);
    };
    let tagged = format!("{name}:{}", tag.unwrap_or("latest"));
    if let Some(found) = inspect(engine, &tagged).await? {
        let pinned = format!("@{digest}");
        let mut digests = found["RepoDigests"].as_array().into_iter().flatten();
        let id = found["Id"].as_str();
        if id == Some(digest)
            || digests.any(|known| known.as_str().is_some_and(|known| known.ends_with(&pinned)))
        {
            return Ok(id.map(str::to_owned));
        }
    }
    // A local build is found by its ID even if its tag has moved to a later build. An image from a member whose engine
    // uses a different ID is tagged with that ID.
    let Ok(content) = digest.parse::<ImageDigest>() else { return Ok(None) };
    for name in [content.to_string(), local_tag(image, content)] {
        if let Some(found) = inspect(engine, &name).await? {
            return Ok(found["Id"].as_str().map(str::to_owned));
        }
    }
    Ok(None)
}

pub(super) async fn inspect(engine: &Engine, image: &str) -> Result<Option<Value>, ImageError> {
    let inspected = shoal_images::inspect(&engine.client, image).map_err(CallError::Unavailable);
    engine.unless_lost(Box::pin(inspected)).await.map_err(ImageError::Engine)
}

/// Pulls an image from its registry. Only the time without progress is limited.
async fn download(
    shared: &RuntimeState,
    image: &str,
    auth: Option<&RegistryAuth>,
) -> Result<(), CallError> {
    let progress = shared.pulls.track_download(image);
    let pull = shared.engine.client.pull_from_registry(image, None, auth, &progress);
    shared.engine.unless_lost(pull.map_err(CallError::from_bollard)).await
}

/// A parsed image reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reference<'a> {
    name: &'a str,
    tag: Option<&'a str>,
    digest: Option<&'a str>,
}

impl<'a> Reference<'a> {
    fn parse(image: &'a str) -> Self {
        let (rest, digest) = match image.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (image, None),
        };
        // A colon before the last slash belongs to the port of a registry.
        match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => Self { name, tag: Some(tag), digest },
            _ => Self { name: rest, tag: None, digest },
        }
    }
}

impl std::fmt::Display for Reference<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)?;
        match (self.tag, self.digest) {
            (Some(tag), _) => write!(f, ":{tag}")?,
            (None, None) => f.write_str(":latest")?,
            (None, Some(_)) => {}
        }
        self.digest.map_or(Ok(()), |digest| write!(f, "@{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_are_parsed_like_docker() {
        let parsed = |image| {
            let Reference { name, tag, digest } = Reference::parse(image);
            (name, tag, digest)
        };
        assert_eq!(parsed("nginx"), ("nginx", None, None));
        assert_eq!(parsed("nginx:1.25"), ("nginx", Some("1.25"), None));
        assert_eq!(parsed("r:5000/a/b"), ("r:5000/a/b", None, None));
        assert_eq!(parsed("r:5000/a:1@sha256:f"), ("r:5000/a", Some("1"), Some("sha256:f")));
        assert_eq!(parsed("a@sha256:f"), ("a", None, Some("sha256:f")));
        assert_eq!(Reference::parse("nginx").to_string(), "nginx:latest");
        assert_eq!(Reference::parse("a:1@sha256:f").to_string(), "a:1@sha256:f");
    }

    #[test]
    fn error_includes_member_and_registry_causes() {
        let image = format!("team/app:dev@sha256:{}", "0".repeat(64));
        let full = "failed to register layer: Error processing tar file(exit status 1): write /noise: no space left on device";
        let registry = "Get \"https://registry-1.docker.io/v2/\": dial tcp: lookup registry-1.docker.io on 10.255.255.53:53: dial udp 10.255.255.53:53: connect: network is unreachable";
        let detail =
            describe_missing_image(&image, Some(FetchError::Failed(full.to_owned())), registry);
        let message = Fault::NoSuchImage { detail }.to_string();
        assert!(
            message.starts_with("No such image: team/app:dev (failed to register"),
            "{message}"
        );
        assert!(message.contains(": no space left on device; its registry: Get"), "{message}");
        assert!(
            message.ends_with("network is unreachable)") && message.len() <= MAX_TEXT_BYTES,
            "{message}"
        );
        assert_eq!(describe_missing_image("a", None, "denied"), ": a:latest (denied)");
    }
}
