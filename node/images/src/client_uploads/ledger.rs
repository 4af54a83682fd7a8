//! The list of the images that each owner has uploaded to this host. It decides which layers an owner may reuse, which images it
//! may run, and how much of its limit it has used.
//!
//! If the list is lost, clients send all layers again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use shoal_core::images::ImageDigest;
use shoal_files::write_atomic;
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tracing::warn;

use super::layer::CachedLayer;

/// Each layer and each image counts with at least this size, so that the limit also bounds their number.
const MIN_CHARGE_BYTES: u64 = 1 << 20;
/// How long an upload is kept although no service names it. Its deploy may still be sending others, or waiting for a confirmation.
const HOLD_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Layer {
    /// The digest of the uncompressed content.
    #[serde(with = "digest_text")]
    pub(super) diff_id: ImageDigest,
    pub(super) bytes: u64,
}

impl Layer {
    pub(super) fn charge(&self) -> u64 {
        self.bytes.max(MIN_CHARGE_BYTES)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UploadedImage {
    /// The ID in this host's engine.
    #[serde(with = "digest_text")]
    pub(super) id: ImageDigest,
    #[serde(with = "digest_text")]
    pub(super) fingerprint: ImageDigest,
    pub(super) layers: Vec<Layer>,
    /// Milliseconds since 1970.
    pub(super) uploaded_ms: u64,
}

/// The layers that an owner has sent for images that are not complete yet, by their uncompressed digests.
pub(super) type PendingLayers = BTreeMap<ImageDigest, CachedLayer>;

/// Returns the bytes that an owner's images count as. An engine shares a layer only if all layers below it are the same too.
pub(super) fn usage(images: &[UploadedImage]) -> u64 {
    let mut chains: BTreeSet<&[Layer]> = BTreeSet::new();
    let mut total = 0;
    for image in images {
        total += MIN_CHARGE_BYTES;
        for (index, layer) in image.layers.iter().enumerate() {
            if chains.insert(&image.layers[..=index]) {
                total += layer.charge();
            }
        }
    }
    total
}

#[derive(Debug)]
pub(crate) struct Ledger {
    path: PathBuf,
    /// Each owner's images, oldest first.
    images: Mutex<BTreeMap<String, Vec<UploadedImage>>>,
    pending: std::sync::Mutex<BTreeMap<String, Arc<Mutex<PendingLayers>>>>,
}

impl Ledger {
    pub(crate) fn open(path: PathBuf) -> Self {
        let stored = std::fs::read(&path)
            .and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from));
        let images = stored.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(?path, %error, "cannot read the list of uploaded images, so clients will send all layers again");
            }
            BTreeMap::new()
        });
        Self { path, images: Mutex::new(images), pending: std::sync::Mutex::default() }
    }

    /// Waits for an owner's turn. Concurrent uploads could together exceed its limit.
    pub(super) async fn lock(&self, owner: &str) -> OwnedMutexGuard<PendingLayers> {
        let pending = Arc::clone(locked(&self.pending).entry(owner.to_owned()).or_default());
        pending.lock_owned().await
    }

    pub(super) async fn images_of(&self, owner: &str) -> Vec<UploadedImage> {
        self.images.lock().await.get(owner).cloned().unwrap_or_default()
    }

    /// The caller must hold the owner's [lock](Self::lock). The images count from now on, even if the file cannot be written.
    pub(super) async fn replace(&self, owner: &str, images: Vec<UploadedImage>) -> io::Result<()> {
        let mut all = self.images.lock().await;
        all.insert(owner.to_owned(), images);
        let (path, bytes) = (self.path.clone(), serde_json::to_vec(&*all)?);
        spawn_blocking(move || write_atomic(&path, &bytes)).await?
    }

    /// The IDs of the uploads that are too recent to be removed.
    pub(crate) async fn list_held(&self, now_ms: u64) -> Vec<ImageDigest> {
        let all = self.images.lock().await;
        let images = all.values().flatten();
        let held = images.filter(|image| now_ms.abs_diff(image.uploaded_ms) < HOLD_MS);
        held.map(|image| image.id).collect()
    }
}

/// Stores a digest as `sha256:HEX` instead of a list of numbers.
mod digest_text {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};
    use shoal_core::images::ImageDigest;

    pub(super) fn serialize<S: Serializer>(
        digest: &ImageDigest,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_str(digest)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<ImageDigest, D::Error> {
        String::deserialize(deserializer)?.parse::<ImageDigest>().map_err(Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Each layer is named after its size in MiB.
    fn image(id: u8, layers: &[u8]) -> UploadedImage {
        let layer =
            |size: &u8| Layer { diff_id: ImageDigest([*size; 32]), bytes: u64::from(*size) * MIB };
        UploadedImage {
            id: ImageDigest([id; 32]),
            fingerprint: ImageDigest([0; 32]),
            layers: layers.iter().map(layer).collect(),
            uploaded_ms: 5,
        }
    }

    #[test]
    fn a_shared_base_counts_once_and_an_empty_layer_is_not_free() {
        assert_eq!(usage(&[image(1, &[100, 5]), image(2, &[100, 7])]), (100 + 5 + 7 + 2) * MIB);
        assert_eq!(usage(&[image(1, &[100, 5]), image(2, &[5, 100])]), (2 * 105 + 2) * MIB);
        assert_eq!(usage(&[image(1, &[0, 0])]), 3 * MIB);
    }

    #[tokio::test]
    async fn uploads_survive_a_restart_and_belong_only_to_their_owner() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        std::fs::write(&path, "{").unwrap();
        Ledger::open(path.clone()).replace("shop", vec![image(1, &[2])]).await.unwrap();
        let [zeros, ones, twos] = ["00", "01", "02"].map(|byte| byte.repeat(32));
        assert_eq!(
            std::fs::read_to_string(&path).unwrap(),
            format!(
                r#"{{"shop":[{{"id":"sha256:{ones}","fingerprint":"sha256:{zeros}","layers":[{{"diff_id":"sha256:{twos}","bytes":2097152}}],"uploaded_ms":5}}]}}"#
            )
        );

        let ledger = Ledger::open(path);
        assert_eq!(ledger.images_of("shop").await, [image(1, &[2])]);
        assert!(ledger.images_of("bank").await.is_empty());
        assert_eq!(ledger.list_held(HOLD_MS).await, [ImageDigest([1; 32])]);
        assert!(ledger.list_held(HOLD_MS + 5).await.is_empty());
    }
}
