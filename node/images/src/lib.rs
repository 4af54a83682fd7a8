//! Peer-to-peer image distribution: an image built on one host reaches every host that needs it, without an external
//! registry.
//!
//! The source engine pushes the image to, and the destination engine pulls it from, a small registry that shoal runs on
//! each host's loopback interface during a transfer ([`loopback`], [`registry`]). shoal moves the layers between hosts
//! ([`upload`], [`fetch`]) and keeps them in a layer [`cache`], so every host that has received an image can serve it.
//! The core decides which members to query and when to give up ([`shoal_core::images`]).
//!
//! Images fetched from members are tagged `cluster.shoal/...`, which is how they are found later. A client can send an image
//! too ([`client_uploads`]).
//!
//! A host that lacks an image without a digest tries the registry, then the other hosts' engines, then the backups.
//! Meanwhile its task is `Preparing`, and shows the source and the progress.

mod advance_pull;
mod archive;
mod backup;
mod base_images;
mod cache;
mod client_uploads;
mod engine;
mod failover;
mod fetch;
mod fetch_state;
mod layer_transfer;
mod loopback;
mod manifest;
mod protocol;
mod pull_once;
mod pulled;
mod registry;
mod removal;
mod second_copy;
mod slow_members;
mod upload;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::{fmt, io};

use futures_util::future::{BoxFuture, join_all};
use gossip::GossipHandle;
use membership::id::NodeId;
use shoal_core::Node;
use shoal_core::images::failover::resolve_runnable;
use shoal_core::images::fanout::UploadTracker;
use shoal_core::images::resolve::HostImage;
use shoal_core::images::tags::{LOCAL_REGISTRY, base_name};
use shoal_core::images::{ImageDigest, ImagePeer};
use shoal_engine::DockerClient;
use shoal_handle::CoreHandle;
use shoal_handle::status::UnprotectedImage;
use shoal_settings::Settings;
use shoal_system::rate::BandwidthLimiter;
use tokio::sync::{Mutex, Semaphore};

pub use client_uploads::{UploadError, UploadOwner, UploadProgress};
pub use engine::{has_unknown_origin, inspect, is_valid_name, was_pulled};
pub use failover::PlannedStarts;
pub use fetch::FetchError;
pub use protocol::{Availability, ImageQuery};
pub use pull_once::FetchOrPull;
pub use shoal_core::images::tags::local_tag;

use self::archive::Archive;
use self::cache::LayerCache;
use self::client_uploads::Ledger;
use self::engine::{ImageEngine, ImageInfo};
use self::layer_transfer::ActiveDownloads;
use self::loopback::{LoopbackRegistry, RegistryGuard};
use self::pull_once::ActivePulls;
use self::pulled::PulledImages;
use self::registry::RegistryState;
use self::slow_members::{OpenLookups, gather};

/// The repository in the tag that an untagged image gets when it is uploaded.
const UNNAMED: &str = "image";
/// The layer cache's subdirectory of the data directory.
const CACHE_DIR: &str = "images";
const BACKUP_DIR: &str = "image-backups";
/// The name carries the version of the format.
const PULLED_FILE: &str = "pulled-images.v1.json";
const UPLOADED_FILE: &str = "uploaded-images.v1.json";

/// A member that has an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageHolder {
    pub node: NodeId,
    /// The image's creation time, as reported by the engine.
    pub built: String,
}

impl ImageHolder {
    pub fn new(node: NodeId, known: ImageInfo) -> Self {
        Self { node, built: known.built }
    }
}

/// An image on another host, as shown by the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteImage {
    pub meaning: HostImage,
    pub os: String,
    pub architecture: String,
    pub variant: String,
}

/// This node's image distribution service.
pub struct Images {
    me: NodeId,
    host_name: String,
    gossip: GossipHandle,
    core: CoreHandle,
    engine: Arc<ImageEngine>,
    lookups: OpenLookups,
    cache: Arc<LayerCache>,
    downloads: ActiveDownloads,
    archive: Archive,
    /// The setting `backup_images`.
    keeps_backups: bool,
    loopback: Arc<LoopbackRegistry>,
    registry_state: RegistryState,
    /// Limits concurrent layer uploads.
    upload_permits: Semaphore,
    turns: std::sync::Mutex<UploadTracker>,
    push_lock: Mutex<()>,
    rate: BandwidthLimiter,
    pulls: ActivePulls,
    pulled: PulledImages,
    ledger: Ledger,
    /// Why this host has no backup of an image, by catalog key.
    backup_errors: std::sync::Mutex<BTreeMap<ImageDigest, String>>,
    /// Whether a registry serves an image, and until when that response is cached, by image reference.
    registry_lookups: std::sync::Mutex<BTreeMap<String, (bool, tokio::time::Instant)>>,
    unprotected: std::sync::Mutex<Vec<UnprotectedImage>>,
}

impl fmt::Debug for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Images").field("cache", &self.cache).finish_non_exhaustive()
    }
}

impl Images {
    /// Opens the layer cache and the backups.
    ///
    /// # Errors
    /// Fails if the layer cache cannot be created in the data directory.
    pub fn open(
        settings: &Settings,
        docker: DockerClient,
        gossip: GossipHandle,
        core: CoreHandle,
    ) -> io::Result<Arc<Self>> {
        let data = &settings.data_dir;
        Ok(Arc::new(Self {
            me: gossip.node(),
            host_name: settings.name.clone(),
            gossip,
            core,
            engine: Arc::new(ImageEngine::new(docker)),
            lookups: OpenLookups::default(),
            cache: Arc::new(LayerCache::empty(data.join(CACHE_DIR))?),
            downloads: ActiveDownloads::default(),
            archive: Archive::open(data.join(BACKUP_DIR)),
            keeps_backups: settings.backup_images,
            loopback: Arc::new(LoopbackRegistry::new()),
            registry_state: RegistryState::default(),
            upload_permits: Semaphore::new(upload::MAX_CONCURRENT_UPLOADS),
            turns: std::sync::Mutex::default(),
            push_lock: Mutex::default(),
            rate: BandwidthLimiter::new(settings.image_rate),
            pulls: ActivePulls::default(),
            pulled: PulledImages::open(data.join(PULLED_FILE)),
            ledger: Ledger::open(data.join(UPLOADED_FILE)),
            backup_errors: std::sync::Mutex::default(),
            registry_lookups: std::sync::Mutex::default(),
            unprotected: std::sync::Mutex::default(),
        }))
    }

    /// The members that can currently be queried for images.
    async fn sources(&self) -> Vec<ImagePeer> {
        self.core.read(Node::image_peers).await.unwrap_or_default()
    }

    async fn is_source(&self, member: NodeId) -> bool {
        self.sources().await.iter().any(|source| source.id == member)
    }

    /// Starts the loopback registry, which listens until the returned guard is dropped.
    async fn start_registry(self: &Arc<Self>) -> Result<Arc<RegistryGuard>, String> {
        let images = Arc::clone(self);
        let serving = self.loopback.serve(|| registry::routes(images)).await;
        serving.map_err(|error| format!("cannot listen on 127.0.0.1 for the engine: {error}"))
    }

    /// Makes the engine pull the image that members have under `name`, provided they agree on its content and this host can run it.
    /// If no engine has the name, a backup is used.
    ///
    /// # Errors
    /// Same as [`Images::fetch`]. Also fails with an explanation if the members disagree.
    pub fn fetch_by_name<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
    ) -> BoxFuture<'a, Result<String, FetchError>> {
        Box::pin(async move {
            let mut queries = Vec::new();
            for host in self.hosts(None).await {
                queries.push(self.copy_on(host, name));
            }
            let copies = gather(queries).await;
            let architecture = self.engine.platform().await.map_or("", |own| own.1.as_str());
            match resolve_runnable(name, copies, architecture) {
                Ok(Some(content)) => self.fetch(content, name, false).await,
                Ok(None) => Err(FetchError::NotFound),
                Err(reason) => Err(FetchError::Failed(reason)),
            }
        })
    }

    /// Returns the source and progress of an image that is being fetched.
    pub fn progress(&self, image: &str) -> Option<String> {
        self.registry_state.progress(image)
    }

    /// Looks up an image in this host's backups, then in its engine.
    async fn find(&self, image: ImageDigest) -> Result<Option<ImageInfo>, String> {
        if let Some(known) = self.archive.find(image) {
            return Ok(Some(known));
        }
        let engine = Arc::clone(&self.engine);
        self.lookups.join(image, Box::pin(async move { engine.find(image).await })).await
    }

    /// Returns the reachable hosts that have an image, including this host.
    pub async fn holders(&self, image: ImageDigest) -> Vec<(NodeId, ImageInfo)> {
        let (sources, query) = (self.sources().await, ImageQuery::Image(image));
        let queries = join_all(sources.iter().map(|source| self.query(source.id, &query)));
        let (own, answers) = tokio::join!(self.find(image), queries);
        let others = sources.iter().zip(answers).filter_map(|(source, answer)| {
            let Availability::Has { image, built, os, architecture, variant } = answer? else {
                return None;
            };
            Some((
                source.id,
                ImageInfo { built, os, architecture, variant, ..ImageInfo::from_digest(image) },
            ))
        });
        own.ok().flatten().map(|known| (self.me, known)).into_iter().chain(others).collect()
    }

    pub async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        !self.find_on_members(&ImageQuery::Pulled(name.to_owned())).await.is_empty()
    }

    /// Returns the images that members have under `name`.
    pub async fn remote_images(&self, name: &str) -> Vec<RemoteImage> {
        self.find_on_members(&ImageQuery::Name(name.to_owned())).await
    }

    async fn find_on_members(&self, query: &ImageQuery) -> Vec<RemoteImage> {
        let mut queries = Vec::new();
        for source in self.sources().await {
            queries.push(self.find_on(source, query));
        }
        gather(queries).await
    }

    async fn find_on(&self, source: ImagePeer, query: &ImageQuery) -> Option<RemoteImage> {
        let answer = self.query(source.id, query).await?;
        let Availability::Has { image, built, os, architecture, variant } = answer else {
            return None;
        };
        let meaning = HostImage { host: source.name, content: image, built };
        Some(RemoteImage { meaning, os, architecture, variant })
    }
}

impl ImageInfo {
    /// Creates an entry with only the digest set.
    fn from_digest(content: ImageDigest) -> Self {
        let nothing = String::new;
        Self {
            content,
            names: Vec::new(),
            built: nothing(),
            os: nothing(),
            architecture: nothing(),
            variant: nothing(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_tag_uses_the_base_name_of_the_image() {
        let content = ImageDigest([0xab; 32]);
        let digits = "ab".repeat(32);
        for name in ["app", "app:dev", "r:5000/team/app", "r:5000/app:1@sha256:00"] {
            assert_eq!(local_tag(name, content), format!("cluster.shoal/app:{digits}"), "{name}");
        }
    }
}
