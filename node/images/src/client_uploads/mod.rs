//! Receives the images that clients have built on their own engines.
//!
//! A client offers an image's configuration, sends the layers that this host reports as missing, and offers it again. The host then
//! writes a manifest, and its engine pulls the image from the layer cache like one from a member.
//!
//! Each upload has an owner, which is a namespace. Two rules keep the owners apart:
//!
//! - A layer counts as present only if the same owner has sent its content. An engine reuses any layer whose digest an image names,
//!   so naming a digest must not be enough.
//! - An image gets only tags that end with its own digest. No name therefore changes its meaning for another service.

mod config;
mod layer;
mod ledger;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use axum::body::Body;
use futures_util::future::BoxFuture;
use shoal_core::images::ImageDigest;
use shoal_core::images::tags::local_tag;
use shoal_system::clock::wall_now;
use shoal_system::task::spawn_task;
use tracing::info;

use self::config::ImageConfig;
use self::layer::CachedLayer;
pub(super) use self::ledger::Ledger;
use self::ledger::{PendingLayers, UploadedImage, usage};
use super::Images;
use super::engine::repository;
use super::fetch_state::FetchState;
use super::manifest::Manifest;

/// The name under which the engine pulls an upload. The engine may refuse the client's name, and would then keep the image forever.
const PULL_NAME: &str = "upload";

/// The party that an upload counts against.
#[derive(Clone, Debug)]
pub struct UploadOwner {
    /// A namespace, or empty for the stacks that are in none.
    pub name: String,
    /// How many bytes its uploads may take on this host, uncompressed.
    pub max_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadProgress {
    /// The client has to send these layers. Each is named by the digest of its uncompressed content.
    Missing(Vec<ImageDigest>),
    /// The engine has the image under this ID.
    Complete(ImageDigest),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadError {
    /// The client has sent something invalid.
    Invalid(String),
    /// The owner's uploads would exceed [`UploadOwner::max_bytes`].
    OverLimit,
    /// The host cannot store the upload.
    Failed(String),
}

impl From<io::Error> for UploadError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

type UploadResult<T> = Result<T, UploadError>;

impl Images {
    /// Receives a layer in gzip format. `diff_id` is the digest of its uncompressed content.
    pub fn receive_layer(
        self: Arc<Self>,
        owner: UploadOwner,
        diff_id: ImageDigest,
        body: Body,
    ) -> BoxFuture<'static, UploadResult<()>> {
        Box::pin(async move {
            let mut pending = self.ledger.lock(&owner.name).await;
            run_to_end(Box::pin(async move {
                let stored = self.refresh_uploads(&owner.name, &mut pending).await?;
                let waiting: u64 = pending.values().map(|cached| cached.layer.charge()).sum();
                let room = owner.max_bytes.saturating_sub(usage(&stored) + waiting);
                let cached = layer::receive(&self.cache, diff_id, body, room).await?;
                pending.insert(diff_id, cached);
                Ok(())
            }))
            .await
        })
    }

    /// Stores the image with this configuration, unless layers are missing. An earlier upload of the same content stands for it.
    pub fn receive_image(
        self: Arc<Self>,
        owner: UploadOwner,
        name: String,
        config: String,
    ) -> BoxFuture<'static, UploadResult<UploadProgress>> {
        Box::pin(async move {
            let config = ImageConfig::read(&config).map_err(UploadError::Invalid)?;
            let mut pending = self.ledger.lock(&owner.name).await;
            run_to_end(Box::pin(async move {
                self.store_upload(&owner, &name, &config, &mut pending).await
            }))
            .await
        })
    }

    /// Whether this host has received the image from this owner.
    pub async fn was_uploaded_by(&self, owner: &str, image: ImageDigest) -> bool {
        self.ledger.images_of(owner).await.iter().any(|uploaded| uploaded.id == image)
    }

    async fn store_upload(
        self: &Arc<Self>,
        owner: &UploadOwner,
        name: &str,
        config: &ImageConfig,
        pending: &mut PendingLayers,
    ) -> UploadResult<UploadProgress> {
        let mut stored = self.refresh_uploads(&owner.name, pending).await?;
        let same = stored.iter().rfind(|image| image.fingerprint == config.fingerprint).cloned();
        if let Some(same) = same
            && self.cache_upload(&same).await.is_some()
        {
            // It gets no further tag, because tags do not count against the limit.
            let id = same.id;
            self.record_upload(&owner.name, same, stored).await?;
            return Ok(UploadProgress::Complete(id));
        }
        let found = self.find_layers(&config.diff_ids, pending, &stored).await;
        let (mut layers, mut missing) = (Vec::new(), Vec::new());
        for diff_id in &config.diff_ids {
            match found.get(diff_id) {
                Some(cached) => layers.push(*cached),
                None if missing.contains(diff_id) => {}
                None => missing.push(*diff_id),
            }
        }
        if !missing.is_empty() {
            return Ok(UploadProgress::Missing(missing));
        }
        let mut image = UploadedImage {
            // The engine's ID replaces this one.
            id: config.digest,
            fingerprint: config.fingerprint,
            layers: layers.iter().map(|cached| cached.layer).collect(),
            uploaded_ms: 0,
        };
        stored.push(image.clone());
        if usage(&stored) > owner.max_bytes {
            return Err(UploadError::OverLimit);
        }
        stored.pop();
        let id = self.load_upload(config, &layers).await?;
        image.id = id;
        pending.retain(|diff_id, _| !config.diff_ids.contains(diff_id));
        info!(image = %id, name, owner = %owner.name, "received an image from a client");
        self.record_upload(&owner.name, image, stored).await?;
        // An old version expires sooner if it is tagged like a fetched image.
        let tag = local_tag(name, id);
        self.engine.tag(id, repository(&tag), &id.hex()).await.map_err(UploadError::Failed)?;
        Ok(UploadProgress::Complete(id))
    }

    /// Forgets the pending layers that the cache has evicted, and returns the owner's images that the engine still has.
    async fn refresh_uploads(
        &self,
        owner: &str,
        pending: &mut PendingLayers,
    ) -> UploadResult<Vec<UploadedImage>> {
        pending.retain(|_, cached| self.cache.has(cached.blob));
        let in_engine = self.engine.all().await.map_err(UploadError::Failed)?;
        let mut stored = self.ledger.images_of(owner).await;
        stored.retain(|image| {
            let id = image.id.to_string();
            in_engine.iter().any(|listed| listed.id == id)
        });
        Ok(stored)
    }

    /// Looks for the `wanted` layers among those that an owner has sent, newest first. The result may have others too.
    async fn find_layers(
        self: &Arc<Self>,
        wanted: &[ImageDigest],
        pending: &PendingLayers,
        stored: &[UploadedImage],
    ) -> BTreeMap<ImageDigest, CachedLayer> {
        let mut found = pending.clone();
        for image in stored.iter().rev() {
            let is_useful = image.layers.iter().any(|layer| {
                wanted.contains(&layer.diff_id) && !found.contains_key(&layer.diff_id)
            });
            if is_useful && let Some(layers) = self.cache_upload(image).await {
                for cached in layers {
                    found.entry(cached.layer.diff_id).or_insert(cached);
                }
            }
        }
        found
    }

    /// Brings an earlier upload back into the layer cache, and returns its layers. If that fails, the client sends them again.
    async fn cache_upload(self: &Arc<Self>, image: &UploadedImage) -> Option<Vec<CachedLayer>> {
        Box::pin(self.fill_cache(image.id, PULL_NAME)).await.ok()?;
        let root = self.cache.complete_root(image.id)?;
        let (_config, parts) = root.parts.split_first()?;
        if root.config.is_none() || parts.len() != image.layers.len() {
            return None;
        }
        let mut layers = Vec::new();
        for (layer, part) in image.layers.iter().zip(parts) {
            layers.push(CachedLayer { layer: *layer, blob: part.content, blob_bytes: part.size });
        }
        Some(layers)
    }

    /// Makes the engine pull an image whose layers are in the cache, and returns its ID.
    async fn load_upload(
        self: &Arc<Self>,
        config: &ImageConfig,
        layers: &[CachedLayer],
    ) -> UploadResult<ImageDigest> {
        let root = Manifest::read(config.write_manifest(layers)).map_err(UploadError::Invalid)?;
        let root = Arc::new(root);
        self.cache.check_fits(root.size())?;
        let mut writer = self.cache.begin().await?;
        writer.write(config.text.as_bytes()).await?;
        writer.finish(config.digest).await?;
        self.cache.insert_manifest(Arc::clone(&root), Some(config.digest));
        let fetch = FetchState::new(config.digest, PULL_NAME, &root, "a client");
        let id = Box::pin(self.pull(&fetch, PULL_NAME)).await.map_err(UploadError::Failed)?;
        let id =
            id.parse::<ImageDigest>().map_err(|error| UploadError::Failed(error.to_string()))?;
        // The containerd store identifies the image by its manifest, and members ask for it by that ID.
        if root.content == id {
            self.cache.insert_manifest(root, Some(id));
        }
        Ok(id)
    }

    /// Stores `image` as the latest of the owner's images.
    async fn record_upload(
        &self,
        owner: &str,
        image: UploadedImage,
        mut stored: Vec<UploadedImage>,
    ) -> io::Result<()> {
        stored.retain(|other| other.id != image.id);
        stored.push(UploadedImage { uploaded_ms: wall_now().0, ..image });
        self.ledger.replace(owner, stored).await
    }
}

/// Finishes a step even if its client disconnects, so that no image is stored without being counted.
async fn run_to_end<T: Send + 'static>(
    step: BoxFuture<'static, UploadResult<T>>,
) -> UploadResult<T> {
    spawn_task(step).await.map_err(io::Error::from)?
}
