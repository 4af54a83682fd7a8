//! Finds and copies an image that only one host has. Backups follow only once a spec names the image, which is too late for a deploy.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use membership::id::NodeId;
use shoal_core::images::ImageDigest;

use super::{FetchError, Images, is_valid_name};

impl Images {
    /// Returns the only host that has an image, unless a registry has it too. No registry is asked for a local build.
    pub async fn find_only_holder(
        &self,
        image: ImageDigest,
        name: &str,
        is_built: bool,
    ) -> Option<NodeId> {
        let holders = self.holders(image).await;
        let [(holder, info)] = &holders[..] else { return None };
        // The classic image store identifies a pulled image by a different digest than its registry does.
        let is_in_registry = !is_built && (info.content != image || self.is_public(name).await);
        (!is_in_registry).then_some(*holder)
    }

    /// Brings a pinned image into this host's engine. Like the image of a task, it is removed later if no service names it.
    ///
    /// # Errors
    /// The name has no digest, or the transfer fails.
    pub fn fetch_from_members<'a>(
        self: &'a Arc<Self>,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let image = match ImageDigest::pinned(name) {
                Some(image) if is_valid_name(name) => image,
                _ => return Err("invalid reference format".to_owned()),
            };
            match self.fetch(image, name).await {
                Ok(_) => Ok(()),
                Err(FetchError::NotFound) => Err("no reachable host has it".to_owned()),
                Err(FetchError::Failed(reason)) => Err(reason),
            }
        })
    }
}
