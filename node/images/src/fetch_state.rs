//! State of one image fetch: the image's parts, the current source and the progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use membership::id::NodeId;
use shoal_core::images::{ImageDigest, ImagePeer};
use shoal_system::lock::locked;
use tokio::sync::watch;

use super::manifest::Manifest;

#[derive(Debug)]
pub(super) struct FetchState {
    pub(super) image: ImageDigest,
    /// The image name in the service spec.
    pub(super) name: String,
    size: u64,
    /// The parts listed in the image's manifests, with their sizes.
    parts: Mutex<BTreeMap<ImageDigest, u64>>,
    /// Members that sent invalid data.
    excluded: Mutex<BTreeSet<NodeId>>,
    received: AtomicU64,
    from: Mutex<String>,
    /// The reason, once the fetch has been aborted.
    aborted: watch::Sender<Option<String>>,
}

impl FetchState {
    pub(super) fn new(image: ImageDigest, name: &str, root: &Manifest, from: &str) -> Arc<Self> {
        let state = Self {
            image,
            name: name.to_owned(),
            size: root.size(),
            parts: Mutex::default(),
            excluded: Mutex::default(),
            received: AtomicU64::new(0),
            from: Mutex::new(from.to_owned()),
            aborted: watch::Sender::new(None),
        };
        state.add_parts(root);
        Arc::new(state)
    }

    pub(super) fn add_parts(&self, manifest: &Manifest) {
        locked(&self.parts).extend(manifest.parts.iter().map(|part| (part.content, part.size)));
    }

    pub(super) fn has_part(&self, part: ImageDigest) -> bool {
        locked(&self.parts).contains_key(&part)
    }

    pub(super) fn size_of(&self, part: ImageDigest) -> u64 {
        locked(&self.parts).get(&part).copied().unwrap_or_default()
    }

    pub(super) fn excluded(&self) -> BTreeSet<NodeId> {
        locked(&self.excluded).clone()
    }

    pub(super) fn exclude(&self, sources: impl IntoIterator<Item = NodeId>) {
        locked(&self.excluded).extend(sources);
    }

    /// Records received bytes. Several members may be sending parts; the most recent sender is reported.
    pub(super) fn record_received(&self, bytes: usize, source: &ImagePeer) {
        self.received.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut from = locked(&self.from);
        if *from != source.name {
            from.clone_from(&source.name);
        }
    }

    /// Formats the progress, for example "h1: 45 of 120 MB".
    pub(super) fn progress(&self) -> String {
        let megabytes = |bytes: u64| bytes.div_ceil(1_000_000);
        let received = self.received.load(Ordering::Relaxed).min(self.size);
        format!("{}: {} of {} MB", locked(&self.from), megabytes(received), megabytes(self.size))
    }

    pub(super) fn abort(&self, reason: String) {
        self.aborted.send_replace(Some(reason));
    }

    /// Waits until the fetch is aborted and returns the reason.
    pub(super) async fn aborted(&self) -> String {
        let mut aborted = self.aborted.subscribe();
        let reason = aborted.wait_for(Option::is_some).await;
        // The sender lives as long as `self`.
        reason.ok().and_then(|reason| reason.clone()).unwrap_or_default()
    }
}
