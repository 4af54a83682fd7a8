//! Image manifests: the JSON documents that list the parts of an image.

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use serde_json::Value;
use shoal_core::images::ImageDigest;

/// Maximum manifest size in bytes. Registries use the same limit.
pub(super) const MAX_MANIFEST_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of parts, well above the limit of any engine.
const MAX_PARTS: usize = 512;
pub(super) const DEFAULT_MEDIA_TYPE: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// An object referenced by a manifest: a configuration, a layer or another manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ManifestPart {
    pub(super) content: ImageDigest,
    pub(super) size: u64,
    pub(super) is_manifest: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) bytes: Bytes,
    pub(super) content: ImageDigest,
    pub(super) media_type: String,
    /// The configuration, if any, comes first.
    pub(super) parts: Vec<ManifestPart>,
    pub(super) config: Option<ImageDigest>,
}

/// Computes the SHA-256 digest of `bytes`.
pub(super) fn digest_of(bytes: &[u8]) -> ImageDigest {
    let mut content = [0; 32];
    content.copy_from_slice(digest(&SHA256, bytes).as_ref());
    ImageDigest(content)
}

impl Manifest {
    /// # Errors
    /// Returns a description of why the manifest is invalid.
    pub(super) fn read(bytes: Bytes) -> Result<Self, String> {
        if bytes.len() > MAX_MANIFEST_BYTES {
            return Err(format!("the manifest has {} bytes", bytes.len()));
        }
        let json: Value = serde_json::from_slice(&bytes)
            .map_err(|error| format!("the manifest is not JSON: {error}"))?;
        let list = |key: &str| json[key].as_array().map(Vec::as_slice).unwrap_or_default();
        let (layers, manifests) = (list("layers"), list("manifests"));
        let count = layers.len() + manifests.len();
        if count > MAX_PARTS {
            return Err(format!("the manifest names {count} parts, more than {MAX_PARTS}"));
        }
        let config = Some(&json["config"]).filter(|config| config.is_object());
        let described = config.into_iter().chain(layers).map(|part| (part, false));
        let described = described.chain(manifests.iter().map(|part| (part, true)));
        let parts: Option<Vec<ManifestPart>> = described
            .map(|(part, is_manifest)| {
                let content = part["digest"].as_str()?.parse().ok()?;
                Some(ManifestPart { content, size: part["size"].as_u64()?, is_manifest })
            })
            .collect();
        let parts = parts.ok_or("the manifest names a part without a digest or a size")?;
        if parts.is_empty() {
            return Err("the manifest names no parts".to_owned());
        }
        Ok(Self {
            content: digest_of(&bytes),
            media_type: json["mediaType"].as_str().unwrap_or(DEFAULT_MEDIA_TYPE).to_owned(),
            config: config.and(parts.first()).map(|part| part.content),
            parts,
            bytes,
        })
    }

    /// Returns whether this is the manifest of the image with ID `image`. The classic store identifies an image by its
    /// configuration digest, the containerd store by its manifest digest.
    pub(super) fn describes(&self, image: ImageDigest) -> bool {
        self.content == image || self.config == Some(image)
    }

    /// Returns the total size in bytes of all parts except nested manifests.
    pub(super) fn size(&self) -> u64 {
        let parts = self.parts.iter().filter(|part| !part.is_manifest);
        parts.fold(0, |sum, part| sum.saturating_add(part.size))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn part(byte: u8, size: u64) -> Value {
        json!({ "digest": ImageDigest([byte; 32]).to_string(), "size": size })
    }

    fn read(json: &Value) -> Result<Manifest, String> {
        Manifest::read(Bytes::from(json.to_string()))
    }

    #[test]
    fn image_matches_config_digest_and_manifest_digest() {
        let json = json!({ "config": part(1, 10), "layers": [part(2, 20), part(3, 30)] });
        let manifest = read(&json).unwrap();
        assert_eq!((manifest.size(), manifest.parts.len()), (60, 3));
        assert_eq!(manifest.media_type, DEFAULT_MEDIA_TYPE);
        assert!(manifest.describes(ImageDigest([1; 32])));
        assert!(manifest.describes(manifest.content));
        assert!(!manifest.describes(ImageDigest([2; 32])));
        let index = read(&json!({ "mediaType": "x", "manifests": [part(4, 9)] })).unwrap();
        assert!(!index.describes(ImageDigest([4; 32])) && index.parts[0].is_manifest);
        assert_eq!(index.media_type, "x");
    }

    #[test]
    fn invalid_manifests_are_rejected_with_a_reason() {
        for bad in [json!([]), json!({ "layers": [{ "digest": "sha256:1", "size": 1 }] })] {
            assert!(read(&bad).is_err(), "{bad}");
        }
        let many: Vec<Value> = (0..10_000).map(|_| part(1, 1)).collect();
        let reason = read(&json!({ "config": part(1, 1), "layers": many })).unwrap_err();
        assert_eq!(reason, "the manifest names 10000 parts, more than 512");
        assert!(Manifest::read(Bytes::from_static(b"\x00")).is_err());
    }
}
