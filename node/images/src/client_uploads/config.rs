//! The configuration of an uploaded image, and the manifest that this host writes for it.

use bytes::Bytes;
use serde_json::{Map, Value, json};
use shoal_core::images::ImageDigest;

use super::layer::CachedLayer;
use crate::manifest::{DEFAULT_MEDIA_TYPE, digest_of};

/// No engine runs an image with more.
const MAX_LAYERS: usize = 128;
const CONFIG_TYPE: &str = "application/vnd.docker.container.image.v1+json";
const LAYER_TYPE: &str = "application/vnd.docker.image.rootfs.diff.tar.gzip";

#[derive(Debug)]
pub(super) struct ImageConfig {
    /// The document that the engine gets.
    pub(super) text: String,
    pub(super) digest: ImageDigest,
    /// The digests of the uncompressed layers, from the bottom up.
    pub(super) diff_ids: Vec<ImageDigest>,
    /// A hash of the content, which leaves out the dates, the history and Compose's labels.
    pub(super) fingerprint: ImageDigest,
}

impl ImageConfig {
    /// # Errors
    /// Returns a description of why the configuration is invalid.
    pub(super) fn read(text: &str) -> Result<Self, String> {
        let mut fields: Map<String, Value> = serde_json::from_str(text)
            .map_err(|error| format!("its configuration is not a JSON object: {error}"))?;
        let listed = fields.get("rootfs").and_then(|rootfs| rootfs["diff_ids"].as_array());
        let mut diff_ids: Vec<ImageDigest> = Vec::new();
        for entry in listed.into_iter().flatten() {
            let diff_id = entry.as_str().and_then(|digest| digest.parse().ok());
            diff_ids
                .push(diff_id.ok_or("its configuration names a layer without a SHA-256 digest")?);
        }
        if !(1..=MAX_LAYERS).contains(&diff_ids.len()) {
            return Err(format!("it has {} layers, but needs 1 to {MAX_LAYERS}", diff_ids.len()));
        }
        // The engine matches keys with Unicode case folding, and merges duplicates. It must see only the layers that were read here.
        fields.retain(|key, _| key.is_ascii() && !key.eq_ignore_ascii_case("rootfs"));
        let names = Vec::from_iter(diff_ids.iter().map(ImageDigest::to_string));
        fields.insert("rootfs".to_owned(), json!({ "type": "layers", "diff_ids": names }));
        let document = Value::Object(fields);
        let text = document.to_string();
        let (digest, fingerprint) = (digest_of(text.as_bytes()), hash_content(&document));
        Ok(Self { text, digest, diff_ids, fingerprint })
    }

    pub(super) fn write_manifest(&self, layers: &[CachedLayer]) -> Bytes {
        let describe = |media_type: &str, content: ImageDigest, size: u64| {
            let digest = content.to_string();
            json!({ "mediaType": media_type, "size": size, "digest": digest })
        };
        let layers = Vec::from_iter(
            layers.iter().map(|cached| describe(LAYER_TYPE, cached.blob, cached.blob_bytes)),
        );
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": DEFAULT_MEDIA_TYPE,
            "config": describe(CONFIG_TYPE, self.digest, self.text.len() as u64),
            "layers": layers,
        });
        Bytes::from(manifest.to_string())
    }
}

fn hash_content(document: &Value) -> ImageDigest {
    let mut settings = document["config"].as_object().cloned().unwrap_or_default();
    // The classic builder records the parent image.
    settings.shift_remove("Image");
    if let Some(Value::Object(labels)) = settings.get_mut("Labels") {
        labels.retain(|name, _| !name.starts_with("com.docker.compose."));
    }
    let others = ["os", "architecture", "variant", "rootfs"].map(|key| &document[key]);
    digest_of(json!([others, settings]).to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::super::ledger::Layer;
    use super::*;
    use crate::manifest::Manifest;

    const OWN: ImageDigest = ImageDigest([1; 32]);
    const FOREIGN: ImageDigest = ImageDigest([2; 32]);

    fn read(config: &Value) -> ImageConfig {
        ImageConfig::read(&config.to_string()).unwrap()
    }

    #[test]
    fn the_engine_sees_no_other_layers_than_those_that_are_checked() {
        let [own, foreign] = [OWN, FOREIGN].map(|layer| format!(r#"["{layer}"]"#));
        for text in [
            format!(r#"{{"rootfs":{{"diff_ids":{own}}},"RootFS":{{"diff_ids":{foreign}}}}}"#),
            format!(r#"{{"rootfs":{{"diff_ids":{own}}},"rootf\u017f":{{"diff_ids":{foreign}}}}}"#),
            format!(r#"{{"rootfs":{{"diff_ids":{own},"Diff_IDs":{foreign}}}}}"#),
            format!(r#"{{"rootfs":{{"diff_ids":{foreign}}},"rootfs":{{"diff_ids":{own}}}}}"#),
        ] {
            let config = ImageConfig::read(&text).unwrap();
            assert_eq!(config.diff_ids, [OWN], "{text}");
            assert!(!config.text.contains(&FOREIGN.hex()), "{}", config.text);
        }
    }

    #[test]
    fn a_configuration_without_valid_layers_is_refused() {
        let with = |diff_ids: Value| json!({ "rootfs": { "diff_ids": diff_ids } });
        let too_many = json!(vec![OWN.to_string(); MAX_LAYERS + 1]);
        for bad in [json!([]), json!({}), with(json!([null])), with(json!(["a"])), with(too_many)] {
            assert!(ImageConfig::read(&bad.to_string()).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_rebuild_of_the_same_content_has_the_same_fingerprint() {
        let build = |date: &str, command: &str, layer: ImageDigest| {
            let labels = json!({ "com.docker.compose.version": date });
            let settings = json!({ "Cmd": [command], "Image": date, "Labels": labels });
            let rootfs = json!({ "diff_ids": [layer.to_string()] });
            read(&json!({ "created": date, "config": settings, "rootfs": rootfs }))
        };
        let (first, second) = (build("monday", "a", OWN), build("friday", "a", OWN));
        assert!(first.digest != second.digest && first.fingerprint == second.fingerprint);
        assert_ne!(first.fingerprint, build("monday", "b", OWN).fingerprint);
        assert_ne!(first.fingerprint, build("monday", "a", FOREIGN).fingerprint);
    }

    #[test]
    fn the_manifest_names_the_configuration_and_the_compressed_layers() {
        let config = read(&json!({ "rootfs": { "diff_ids": [OWN.to_string()] } }));
        let (layer, blob) = (Layer { diff_id: OWN, bytes: 90 }, ImageDigest([3; 32]));
        let written = config.write_manifest(&[CachedLayer { layer, blob, blob_bytes: 30 }]);
        let manifest = Manifest::read(written).unwrap();
        assert!(manifest.describes(digest_of(config.text.as_bytes())));
        assert_eq!(manifest.parts[1].content, blob);
        assert_eq!(manifest.size(), config.text.len() as u64 + 30);
    }
}
