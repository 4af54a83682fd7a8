//! Reads an image's configuration from the layer cache.
//!
//! An engine with the containerd store skips the layers that it has already unpacked from a differently compressed copy. It runs
//! such an image, but its description of the image has no configuration.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde_json::Value;
use shoal_core::images::ImageDigest;
use tokio::io::AsyncReadExt;

use super::Images;
use super::manifest::MAX_MANIFEST_BYTES;

impl Images {
    /// Returns the configuration of a pinned image, or `None` if no host can supply it.
    pub fn read_config<'a>(self: &'a Arc<Self>, name: &'a str) -> BoxFuture<'a, Option<Value>> {
        Box::pin(async move {
            let image = ImageDigest::pinned(name)?;
            if let Some(config) = self.read_cached_config(image).await {
                return Some(config);
            }
            self.fill_cache(image, name).await.ok()?;
            self.read_cached_config(image).await
        })
    }

    async fn read_cached_config(&self, image: ImageDigest) -> Option<Value> {
        let config = self.cache.root(image)?.config?;
        let (file, _) = self.cache.read(config).await?;
        let mut bytes = Vec::new();
        file.take(MAX_MANIFEST_BYTES as u64).read_to_end(&mut bytes).await.ok()?;
        serde_json::from_slice(&bytes).ok()
    }
}
