//! The files of image backups, in the data directory, where pruning the engine does not reach.
//!
//! `parts/DIGEST` is a manifest, a configuration or a compressed layer; images share them. `IMAGE.json` lists an image's parts, and is
//! written last. Layers move between here and the shelf as hard links. All functions block on the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use node::images::Content;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::engine::Known;
use super::manifest::Manifest;
use super::shelf::Shelf;

const VERSION: u16 = 1;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Index {
    v: u16,
    built: String,
    os: String,
    architecture: String,
    variant: String,
    /// Digests in hexadecimal. The first manifest stands for the image.
    manifests: Vec<String>,
    blobs: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Archive {
    folder: PathBuf,
    images: Mutex<BTreeMap<Content, Index>>,
    /// Held while files are added or deleted.
    changing: Mutex<()>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn damaged(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}

impl Archive {
    /// An index that cannot be read counts as a missing backup.
    pub(super) fn open(folder: PathBuf) -> Self {
        let read = |entry: fs::DirEntry| {
            let image = entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()?;
            let index: Index = serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?;
            (index.v == VERSION).then_some((image, index))
        };
        let images = fs::read_dir(&folder).into_iter().flatten().flatten().filter_map(read);
        Self { images: Mutex::new(images.collect()), folder, changing: Mutex::default() }
    }

    fn part(&self, content: Content) -> PathBuf {
        self.folder.join("parts").join(content.hex())
    }

    fn index(&self, image: Content) -> PathBuf {
        self.folder.join(format!("{}.json", image.hex()))
    }

    pub(super) fn images(&self) -> Vec<Content> {
        locked(&self.images).keys().copied().collect()
    }

    pub(super) fn find(&self, image: Content) -> Option<Known> {
        let Index { built, os, architecture, variant, .. } =
            locked(&self.images).get(&image)?.clone();
        Some(Known { built, os, architecture, variant, ..Known::only(image) })
    }

    /// Stores an image that is completely on the shelf.
    pub(super) fn store(&self, image: &Known, shelf: &Shelf) -> io::Result<()> {
        let _changing = locked(&self.changing);
        let stored = self.write(image, shelf);
        if stored.is_err() {
            self.delete_unlisted_parts();
        }
        stored
    }

    fn write(&self, image: &Known, shelf: &Shelf) -> io::Result<()> {
        let incomplete = || io::Error::other("not all layers have arrived");
        let Known { content, built, os, architecture, variant, .. } = image.clone();
        let mut index = Index { v: VERSION, built, os, architecture, variant, ..Index::default() };
        let mut manifests = vec![shelf.whole(content).ok_or_else(incomplete)?];
        fs::create_dir_all(self.folder.join("parts"))?;
        while let Some(manifest) = manifests.pop() {
            files::write_whole(&self.part(manifest.content), &manifest.bytes)?;
            index.manifests.push(manifest.content.hex());
            for part in &manifest.parts {
                if part.is_manifest {
                    manifests.push(shelf.manifest(part.content).ok_or_else(incomplete)?);
                    continue;
                }
                let path = self.part(part.content);
                if self.verify(part.content).is_err() {
                    fs::hard_link(shelf.path(part.content), &path)?;
                }
                File::open(&path)?.sync_all()?;
                index.blobs.push(part.content.hex());
            }
        }
        File::open(self.folder.join("parts"))?.sync_all()?;
        files::write_whole(&self.index(content), &serde_json::to_vec(&index)?)?;
        locked(&self.images).insert(content, index);
        Ok(())
    }

    /// Puts an image on the shelf and returns its manifest. A damaged backup is deleted, so that it is made again.
    pub(super) fn restore(&self, image: Content, shelf: &Shelf) -> io::Result<Arc<Manifest>> {
        let index = locked(&self.images).get(&image).cloned().ok_or(io::ErrorKind::NotFound)?;
        let verified = |digest: &String| -> io::Result<Content> {
            let content =
                digest.parse().map_err(|_| damaged(format!("{digest:?} is no digest")))?;
            self.verify(content).map(|()| content)
        };
        let restore = || {
            for blob in &index.blobs {
                let content = verified(blob)?;
                shelf.link(content, &self.part(content))?;
            }
            for (position, digest) in index.manifests.iter().enumerate() {
                let bytes = fs::read(self.part(verified(digest)?))?;
                let manifest = Manifest::read(bytes.into()).map_err(damaged)?;
                shelf.keep(Arc::new(manifest), (position == 0).then_some(image));
            }
            shelf.whole(image).ok_or_else(|| damaged("its index lacks a part".to_owned()))
        };
        restore().inspect_err(|error| {
            if matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::NotFound) {
                self.delete(image);
            }
        })
    }

    /// Checks a part against its digest, and deletes it if they differ.
    fn verify(&self, content: Content) -> io::Result<()> {
        let mut file = File::open(self.part(content))?;
        let (mut hash, mut buffer) = (Context::new(&SHA256), vec![0; 256 * 1024]);
        while let read @ 1.. = file.read(&mut buffer)? {
            hash.update(&buffer[..read]);
        }
        if hash.finish().as_ref() == content.0 {
            return Ok(());
        }
        fs::remove_file(self.part(content))?;
        Err(damaged(format!("its part {content} is damaged")))
    }

    pub(super) fn delete(&self, image: Content) {
        let _changing = locked(&self.changing);
        locked(&self.images).remove(&image);
        let _ = fs::remove_file(self.index(image));
        self.delete_unlisted_parts();
    }

    fn delete_unlisted_parts(&self) {
        let images = locked(&self.images).clone();
        let listed = images.values().flat_map(|index| index.manifests.iter().chain(&index.blobs));
        let listed: BTreeSet<&str> = listed.map(String::as_str).collect();
        for entry in fs::read_dir(self.folder.join("parts")).into_iter().flatten().flatten() {
            if !entry.file_name().to_str().is_some_and(|name| listed.contains(name)) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::manifest::content_of;
    use super::*;

    /// An image of its own configuration and a layer that all images share.
    async fn shelve(shelf: &Arc<Shelf>, config: &[u8]) -> Known {
        for blob in [config, b"layer"] {
            let mut arriving = shelf.begin().await.unwrap();
            arriving.write(blob).await.unwrap();
            arriving.finish(content_of(blob)).await.unwrap();
        }
        let part =
            |blob: &[u8]| json!({ "digest": content_of(blob).to_string(), "size": blob.len() });
        let manifest = json!({ "config": part(config), "layers": [part(b"layer")] });
        let manifest = Manifest::read(manifest.to_string().into()).unwrap();
        shelf.keep(Arc::new(manifest), Some(content_of(config)));
        Known { built: "today".to_owned(), ..Known::only(content_of(config)) }
    }

    #[tokio::test]
    async fn backups_survive_a_restart_share_layers_and_are_verified() {
        let dir = tempfile::tempdir().unwrap();
        let start = || {
            let shelf = Arc::new(Shelf::empty(dir.path().join("shelf")).unwrap());
            (Archive::open(dir.path().join("backups")), shelf)
        };
        let parts = || fs::read_dir(dir.path().join("backups/parts")).unwrap().count();
        let (archive, shelf) = start();
        let (old, new) = (shelve(&shelf, b"old").await, shelve(&shelf, b"new").await);
        archive.store(&old, &shelf).unwrap();
        archive.store(&new, &shelf).unwrap();
        assert_eq!(parts(), 5);
        archive.delete(old.content);
        assert_eq!(parts(), 3);

        let (archive, shelf) = start();
        assert_eq!(
            (archive.find(old.content), archive.find(new.content)),
            (None, Some(new.clone()))
        );
        assert!(archive.restore(new.content, &shelf).unwrap().stands_for(new.content));
        assert_eq!(shelf.size(content_of(b"layer")), Some(5));

        fs::write(archive.part(content_of(b"layer")), "loyer").unwrap();
        assert!(archive.restore(new.content, &shelf).is_err());
        assert_eq!((archive.images(), parts()), (Vec::new(), 0));
    }

    #[test]
    fn the_layout_of_an_index_never_changes() {
        let stored = r#"{"v":1,"built":"b","os":"o","architecture":"a","variant":"","manifests":["01"],"blobs":["02"]}"#;
        let index: Index = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&index).unwrap(), stored);
    }
}
