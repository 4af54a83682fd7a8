//! On-disk storage for image backups. It lives in the data directory, so pruning the engine does not affect it.
//!
//! `parts/DIGEST` is a manifest, a configuration or a compressed layer, shared between images. `IMAGE.json` lists an
//! image's parts and is written last. Layers move between the archive and the layer cache as hard links. All functions
//! do blocking IO.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use aws_lc_rs::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use shoal_core::images::ImageDigest;
use shoal_core::images::backup::catalog_key;
use shoal_system::lock::locked;

use super::cache::LayerCache;
use super::engine::ImageInfo;
use super::manifest::Manifest;

const VERSION: u16 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Index {
    v: u16,
    /// The image's ID in the engine that it came from, if that is not the digest under which it is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    built: String,
    os: String,
    architecture: String,
    variant: String,
    /// Hex digests. The first entry is the image's root manifest.
    manifests: Vec<String>,
    blobs: Vec<String>,
    /// The names without a digest that stand for this image.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    names: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Archive {
    dir: PathBuf,
    images: Mutex<BTreeMap<ImageDigest, Index>>,
    /// Held while files are added or deleted.
    write_lock: Mutex<()>,
}

fn corrupt(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl Archive {
    /// Loads the indexes. An unreadable index counts as a missing backup.
    pub(super) fn open(dir: PathBuf) -> Self {
        let read = |entry: fs::DirEntry| {
            let image = entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()?;
            let index: Index = serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?;
            (index.v == VERSION).then_some((image, index))
        };
        let images = fs::read_dir(&dir).into_iter().flatten().flatten().filter_map(read);
        Self { images: Mutex::new(images.collect()), dir, write_lock: Mutex::default() }
    }

    fn part_path(&self, content: ImageDigest) -> PathBuf {
        self.dir.join("parts").join(content.hex())
    }

    fn index_path(&self, image: ImageDigest) -> PathBuf {
        self.dir.join(format!("{}.json", image.hex()))
    }

    /// The catalog keys for which backups are kept: those of an image's names, or its digest if it has none.
    pub(super) fn keys(&self) -> Vec<ImageDigest> {
        let mut keys = Vec::new();
        for (image, index) in locked(&self.images).iter() {
            keys.extend(index.names.iter().map(|name| catalog_key(name)));
            if index.names.is_empty() {
                keys.push(*image);
            }
        }
        keys
    }

    /// Compares whole names, because a name can be made to have the catalog key of another tenant's. A name without a digest
    /// yields the digest under which the image is stored, because only that one can be fetched.
    pub(super) fn find_by_name(&self, name: &str) -> Option<ImageInfo> {
        if let Some(digest) = ImageDigest::pinned(name) {
            return self.find(digest);
        }
        let content = *locked(&self.images).iter().find(|(_, index)| index.names.contains(name))?.0;
        Some(ImageInfo { content, ..self.find(content)? })
    }

    /// Makes a name stand for a stored image. It is added before it is removed elsewhere, so a crash cannot lose it.
    pub(super) fn set_name(&self, name: &str, image: ImageDigest) -> io::Result<()> {
        self.edit_names(|stored, names| {
            if stored == image {
                names.insert(name.to_owned());
            }
        })?;
        self.edit_names(|stored, names| {
            if stored != image {
                names.remove(name);
            }
        })
    }

    /// Gives up one of the [`Self::keys`]. An image that loses its last name is then kept under its digest.
    pub(super) fn release(&self, key: ImageDigest) -> io::Result<()> {
        if locked(&self.images).get(&key).is_some_and(|index| index.names.is_empty()) {
            self.delete(key);
        }
        self.edit_names(|_, names| names.retain(|name| catalog_key(name) != key))
    }

    fn edit_names(&self, edit: impl Fn(ImageDigest, &mut BTreeSet<String>)) -> io::Result<()> {
        let _guard = locked(&self.write_lock);
        let images = locked(&self.images).clone();
        for (image, mut index) in images {
            let before = index.names.clone();
            edit(image, &mut index.names);
            if index.names != before {
                self.write_index(image, index)?;
            }
        }
        Ok(())
    }

    fn write_index(&self, image: ImageDigest, index: Index) -> io::Result<()> {
        shoal_files::write_atomic(&self.index_path(image), &serde_json::to_vec(&index)?)?;
        locked(&self.images).insert(image, index);
        Ok(())
    }

    pub(super) fn find(&self, image: ImageDigest) -> Option<ImageInfo> {
        let Index { id, built, os, architecture, variant, .. } =
            locked(&self.images).get(&image)?.clone();
        let content = id.and_then(|id| id.parse().ok()).unwrap_or(image);
        Some(ImageInfo { built, os, architecture, variant, ..ImageInfo::from_digest(content) })
    }

    /// Stores an image whose parts are all in the layer cache. `info` is what an engine reports about it.
    pub(super) fn store(
        &self,
        image: ImageDigest,
        info: &ImageInfo,
        cache: &LayerCache,
    ) -> io::Result<()> {
        let _guard = locked(&self.write_lock);
        let stored = self.write(image, info, cache);
        if stored.is_err() {
            self.delete_unlisted_parts();
        }
        stored
    }

    fn write(&self, image: ImageDigest, info: &ImageInfo, cache: &LayerCache) -> io::Result<()> {
        let incomplete = || io::Error::other("not all layers have arrived");
        let ImageInfo { content, built, os, architecture, variant, .. } = info.clone();
        let id = (content != image).then(|| content.hex());
        let mut index =
            Index { v: VERSION, id, built, os, architecture, variant, ..Index::default() };
        let mut manifests = vec![cache.complete_root(image).ok_or_else(incomplete)?];
        fs::create_dir_all(self.dir.join("parts"))?;
        while let Some(manifest) = manifests.pop() {
            shoal_files::write_atomic(&self.part_path(manifest.content), &manifest.bytes)?;
            index.manifests.push(manifest.content.hex());
            for part in &manifest.parts {
                if part.is_manifest {
                    manifests.push(cache.manifest(part.content).ok_or_else(incomplete)?);
                    continue;
                }
                let path = self.part_path(part.content);
                if self.verify(part.content).is_err() {
                    fs::hard_link(cache.path(part.content), &path)?;
                }
                File::open(&path)?.sync_all()?;
                index.blobs.push(part.content.hex());
            }
        }
        File::open(self.dir.join("parts"))?.sync_all()?;
        self.write_index(image, index)
    }

    /// Copies an image into the layer cache and returns its manifest. A corrupt backup is deleted so that it gets
    /// recreated.
    pub(super) fn restore(
        &self,
        image: ImageDigest,
        cache: &LayerCache,
    ) -> io::Result<Arc<Manifest>> {
        let index = locked(&self.images).get(&image).cloned().ok_or(io::ErrorKind::NotFound)?;
        let verified = |digest: &String| -> io::Result<ImageDigest> {
            let content =
                digest.parse().map_err(|_| corrupt(format!("{digest:?} is not a digest")))?;
            self.verify(content).map(|()| content)
        };
        let restore = || {
            for blob in &index.blobs {
                let content = verified(blob)?;
                cache.link(content, &self.part_path(content))?;
            }
            for (position, digest) in index.manifests.iter().enumerate() {
                let bytes = fs::read(self.part_path(verified(digest)?))?;
                let manifest = Manifest::read(bytes.into()).map_err(corrupt)?;
                cache.insert_manifest(Arc::new(manifest), (position == 0).then_some(image));
            }
            cache.complete_root(image).ok_or_else(|| corrupt("its index lacks a part".to_owned()))
        };
        restore().inspect_err(|error| {
            if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) {
                self.delete(image);
            }
        })
    }

    /// Checks a part against its digest, and deletes it if they differ.
    fn verify(&self, content: ImageDigest) -> io::Result<()> {
        let mut file = File::open(self.part_path(content))?;
        let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; 256 * 1024]);
        while let read @ 1.. = file.read(&mut buffer)? {
            hash.update(&buffer[..read]);
        }
        if hash.finish().as_ref() == content.0 {
            return Ok(());
        }
        fs::remove_file(self.part_path(content))?;
        Err(corrupt(format!("its part {content} is corrupt")))
    }

    pub(super) fn delete(&self, image: ImageDigest) {
        let _guard = locked(&self.write_lock);
        locked(&self.images).remove(&image);
        let _ = fs::remove_file(self.index_path(image));
        self.delete_unlisted_parts();
    }

    fn delete_unlisted_parts(&self) {
        let images = locked(&self.images).clone();
        let listed = images.values().flat_map(|index| index.manifests.iter().chain(&index.blobs));
        let listed: BTreeSet<&str> = listed.map(String::as_str).collect();
        for entry in fs::read_dir(self.dir.join("parts")).into_iter().flatten().flatten() {
            if !entry.file_name().to_str().is_some_and(|name| listed.contains(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::manifest::digest_of;
    use super::*;

    /// Caches an image with its own configuration and a layer shared by all test images.
    async fn cache_image(cache: &Arc<LayerCache>, config: &[u8]) -> ImageInfo {
        for blob in [config, b"layer"] {
            let mut writer = cache.begin().await.unwrap();
            writer.write(blob).await.unwrap();
            writer.finish(digest_of(blob)).await.unwrap();
        }
        let part =
            |blob: &[u8]| json!({ "digest": digest_of(blob).to_string(), "size": blob.len() });
        let manifest = json!({ "config": part(config), "layers": [part(b"layer")] });
        let manifest = Manifest::read(manifest.to_string().into()).unwrap();
        cache.insert_manifest(Arc::new(manifest), Some(digest_of(config)));
        ImageInfo { built: "today".to_owned(), ..ImageInfo::from_digest(digest_of(config)) }
    }

    #[tokio::test]
    async fn a_pulled_image_is_stored_under_its_registry_digest_and_keeps_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(LayerCache::empty(dir.path().join("cache")).unwrap());
        let (info, pinned) = (cache_image(&cache, b"app").await, ImageDigest([9; 32]));
        cache.insert_manifest(cache.root(info.content).unwrap(), Some(pinned));
        Archive::open(dir.path().join("backups")).store(pinned, &info, &cache).unwrap();

        let archive = Archive::open(dir.path().join("backups"));
        assert_eq!(archive.keys(), [pinned]);
        assert_eq!(archive.find_by_name(&format!("app:1@{pinned}")), Some(info.clone()));
        assert!(archive.restore(pinned, &cache).unwrap().describes(info.content));

        archive.set_name("app:1", pinned).unwrap();
        assert_eq!(archive.find_by_name("app:1").unwrap().content, pinned);
    }

    #[tokio::test]
    async fn backups_survive_a_restart_share_layers_and_are_verified() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let cache = Arc::new(LayerCache::empty(dir.path().join("shelf")).unwrap());
            (Archive::open(dir.path().join("backups")), cache)
        };
        let parts = || fs::read_dir(dir.path().join("backups/parts")).unwrap().count();
        let (archive, cache) = start();
        let (old, new) = (cache_image(&cache, b"old").await, cache_image(&cache, b"new").await);
        archive.store(old.content, &old, &cache).unwrap();
        archive.store(new.content, &new, &cache).unwrap();
        assert_eq!(parts(), 5);
        archive.set_name("app:1", old.content).unwrap();
        archive.set_name("app:1", new.content).unwrap();
        archive.release(old.content).unwrap();
        archive.release(new.content).unwrap();
        assert_eq!(parts(), 3);

        let (archive, cache) = start();
        assert_eq!(
            (archive.find(old.content), archive.find_by_name("app:1")),
            (None, Some(new.clone()))
        );
        assert!(archive.restore(new.content, &cache).unwrap().describes(new.content));
        assert_eq!(cache.size(digest_of(b"layer")), Some(5));

        fs::write(archive.part_path(digest_of(b"layer")), "loyer").unwrap();
        assert!(archive.restore(new.content, &cache).is_err());
        assert_eq!((archive.keys(), parts()), (Vec::new(), 0));
    }

    #[test]
    fn index_format_is_stable() {
        let stored = r#"{"v":1,"built":"b","os":"o","architecture":"a","variant":"","manifests":["01"],"blobs":["02"]}"#;
        let index: Index = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&index).unwrap(), stored);
    }
}
