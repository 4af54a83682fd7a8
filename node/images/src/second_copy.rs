//! Finds and copies an image that only one host has. Backups follow only once a spec names the image, which is too late for a deploy.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use membership::id::NodeId;
use shoal_core::images::ImageDigest;
use tokio::time::timeout;

use super::slow_members::PROMPT_RESPONSE;
use super::{FetchError, Images, is_valid_name};

impl Images {
    /// Returns the only host that has an image, unless a registry has it too. No registry is asked for a local build.
    pub async fn find_only_holder(
        &self,
        image: ImageDigest,
        name: &str,
        is_built: bool,
    ) -> Option<NodeId> {
        let mut search = Box::pin(self.holders(image));
        let holders = match timeout(PROMPT_RESPONSE, &mut search).await.ok() {
            Some(holders) => holders,
            None => {
                // A slow host must not delay the deploy of a public image.
                if !is_built && self.is_public(name).await {
                    return None;
                }
                search.await
            }
        };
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
            match self.fetch(image, name, false).await {
                Ok(_) => Ok(()),
                Err(FetchError::NotFound) => Err("no reachable host has it".to_owned()),
                Err(FetchError::Failed(reason)) => Err(reason),
            }
        })
    }
}
