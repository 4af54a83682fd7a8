//! Removes images fetched for a service one day after the last service stops referencing them.
//!
//! Only shoal's own tags are considered and removed. An image with other tags remains under those, and the engine keeps
//! an image that a container uses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_core::images::ImageDigest;
use tokio::time::Instant;
use tracing::{debug, info};

use super::Images;

/// Retention period for unused images, so that a rolled-back or recreated service still finds its image.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Tags of fetched images and the time at which each became unused. A restart resets the timers.
#[derive(Debug, Default)]
pub(super) struct UnusedImages(BTreeMap<String, Instant>);

impl UnusedImages {
    /// Returns the tags in `names` that are due for removal, given the images that services reference.
    fn due(
        &mut self,
        names: &[String],
        needed: &BTreeSet<ImageDigest>,
        now: Instant,
    ) -> Vec<String> {
        let content = |name: &str| name.rsplit_once(':').and_then(|(_, tag)| tag.parse().ok());
        let unneeded = |name: &&String| content(name).is_some_and(|one| !needed.contains(&one));
        let unneeded: BTreeSet<&String> = names.iter().filter(unneeded).collect();
        self.0.retain(|name, _| unneeded.contains(name));
        for name in unneeded {
            self.0.entry(name.clone()).or_insert(now);
        }
        let due = self.0.iter().filter(|(_, since)| now.duration_since(**since) >= RETENTION);
        due.map(|(name, _)| name.clone()).collect()
    }
}

impl Images {
    pub(super) async fn remove_unneeded(&self, unneeded: &mut UnusedImages) {
        // Without the engine there is nothing to remove, and without the core the images in use are unknown.
        let Ok(names) = self.engine.fetched_tags().await else { return };
        let Some(needed) = self.core.read(shoal_core::Node::needed_images).await else {
            return;
        };
        if names.is_empty() {
            return;
        }
        for name in unneeded.due(&names, &needed, Instant::now()) {
            match self.engine.remove(&name).await {
                Ok(()) => info!(name, "removed an image that no service has used for a day"),
                Err(error) => debug!(name, %error, "cannot remove an image"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_is_removed_a_day_after_its_last_use() {
        let (one, other) = (ImageDigest([1; 32]), ImageDigest([2; 32]));
        let names = [one, other].map(|content| super::super::local_tag("app:dev", content));
        let mut unneeded = UnusedImages::default();
        let start = Instant::now();
        let mut due = |needed: &[ImageDigest], hours: u64| {
            let now = start + Duration::from_secs(hours * 3600);
            unneeded.due(&names, &needed.iter().copied().collect(), now)
        };
        assert!(due(&[one, other], 0).is_empty());
        assert!(due(&[one], 100).is_empty());
        assert!(due(&[one], 123).is_empty());
        assert_eq!(due(&[one], 124), [names[1].clone()]);
        // Using the image again resets its timer.
        assert!(due(&[one, other], 125).is_empty());
        assert!(due(&[one], 126).is_empty());
    }
}
