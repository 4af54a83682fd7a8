//! The shelf: layers by their digest, in a folder of the data directory, for the members that ask for them.
//!
//! It is filled by the own engine's push and by what passes through on its way to the own engine, so whoever has received
//! an image can give it on, with the very same bytes. Nothing depends on it: it is emptied at the start, what nobody has
//! asked for in an hour goes, and the engine can fill it again at any time.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use node::images::Content;
use ring::digest::{Context, SHA256};
use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::manifest::Manifest;

/// The most that is kept, in bytes; less where the disk has little room.
const MOST_BYTES: u64 = 10 * 1024 * 1024 * 1024;
/// The part of what is free on the disk that may be used.
const PART_OF_FREE: u64 = 10;
/// What nobody has wanted for so long goes.
const UNUSED: Duration = Duration::from_secs(3600);
/// Manifests that are remembered before the oldest go.
const MANIFESTS: usize = 256;

#[derive(Debug)]
struct Blob {
    size: u64,
    used: Instant,
}

#[derive(Debug, Default)]
struct Shelved {
    blobs: BTreeMap<Content, Blob>,
    manifests: BTreeMap<Content, (Arc<Manifest>, Instant)>,
    /// Which manifest stands for an image.
    images: BTreeMap<Content, Content>,
    /// Bytes of uploads that are under way.
    arriving: u64,
}

#[derive(Debug)]
pub(super) struct Shelf {
    folder: PathBuf,
    kept: Mutex<Shelved>,
    next: AtomicU64,
}

impl Shelf {
    /// An empty one.
    ///
    /// # Errors
    /// The folder cannot be made.
    pub(super) fn empty(folder: PathBuf) -> io::Result<Self> {
        match std::fs::remove_dir_all(&folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => std::fs::create_dir_all(&folder)?,
        }
        Ok(Self { folder, kept: Mutex::default(), next: AtomicU64::new(0) })
    }

    fn kept(&self) -> MutexGuard<'_, Shelved> {
        // Nothing panics while it is held.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn path(&self, content: Content) -> PathBuf {
        self.folder.join(content.hex())
    }

    pub(super) fn has(&self, content: Content) -> bool {
        self.size(content).is_some()
    }

    pub(super) fn size(&self, content: Content) -> Option<u64> {
        self.kept().blobs.get(&content).map(|blob| blob.size)
    }

    /// The file of a layer and its size.
    pub(super) async fn read(&self, content: Content) -> Option<(File, u64)> {
        let size = {
            let mut kept = self.kept();
            let blob = kept.blobs.get_mut(&content)?;
            blob.used = Instant::now();
            blob.size
        };
        match File::open(self.path(content)).await {
            Ok(file) => Some((file, size)),
            Err(_) => {
                self.kept().blobs.remove(&content);
                None
            }
        }
    }

    pub(super) fn manifest(&self, content: Content) -> Option<Arc<Manifest>> {
        let mut kept = self.kept();
        let (manifest, used) = kept.manifests.get_mut(&content)?;
        *used = Instant::now();
        Some(Arc::clone(manifest))
    }

    /// Keeps a manifest; `image`: it stands for that one.
    pub(super) fn keep(&self, manifest: Arc<Manifest>, image: Option<Content>) {
        let mut kept = self.kept();
        if kept.manifests.len() >= MANIFESTS {
            let oldest = kept.manifests.iter().min_by_key(|(_, (_, used))| *used);
            if let Some(oldest) = oldest.map(|(content, _)| *content) {
                kept.manifests.remove(&oldest);
            }
        }
        if let Some(image) = image {
            kept.images.insert(image, manifest.content);
        }
        kept.manifests.insert(manifest.content, (manifest, Instant::now()));
        let Shelved { manifests, images, .. } = &mut *kept;
        images.retain(|_, manifest| manifests.contains_key(manifest));
    }

    /// The manifest that stands for an image, whether or not all of the image is here.
    pub(super) fn root(&self, image: Content) -> Option<Arc<Manifest>> {
        let root = *self.kept().images.get(&image)?;
        self.manifest(root)
    }

    /// The same, if all that it names is here too.
    pub(super) fn whole(&self, image: Content) -> Option<Arc<Manifest>> {
        self.root(image).filter(|root| self.is_whole(root))
    }

    fn is_whole(&self, manifest: &Manifest) -> bool {
        manifest.parts.iter().all(|part| match part.is_manifest {
            true => self.manifest(part.content).is_some_and(|inner| self.is_whole(&inner)),
            false => self.has(part.content),
        })
    }

    /// Forgets which manifest stands for an image.
    pub(super) fn forget(&self, image: Content) {
        self.kept().images.remove(&image);
    }

    /// Adds a verified file of the same file system as a hard link, which takes no space.
    pub(super) fn link(&self, content: Content, file: &Path) -> io::Result<()> {
        let mut kept = self.kept();
        let _ = std::fs::remove_file(self.path(content));
        std::fs::hard_link(file, self.path(content))?;
        kept.blobs.insert(content, Blob { size: file.metadata()?.len(), used: Instant::now() });
        Ok(())
    }

    /// Fails if an image of this size could not be here completely.
    pub(super) fn check_fits(&self, bytes: u64) -> io::Result<()> {
        let (_, most) = self.usage(&self.kept());
        if bytes <= most { Ok(()) } else { Err(full(most)) }
    }

    /// The bytes in use, and their limit.
    fn usage(&self, kept: &Shelved) -> (u64, u64) {
        let used = kept.blobs.values().map(|blob| blob.size).sum::<u64>() + kept.arriving;
        (used, MOST_BYTES.min((free_bytes(&self.folder) + used) / PART_OF_FREE))
    }

    /// Something arrives that is to be kept.
    ///
    /// # Errors
    /// The file cannot be made.
    pub(super) async fn begin(self: &Arc<Self>) -> io::Result<Arriving> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.folder.join(format!("arriving-{number}"));
        let file = File::create(&path).await?;
        let hash = Context::new(&SHA256);
        Ok(Arriving { shelf: Arc::clone(self), path, file, hash, size: 0 })
    }

    /// Lets go of what nobody wants any more.
    pub(super) fn tidy(&self) {
        let unwanted: Vec<Content> = {
            let kept = self.kept();
            let old = kept.blobs.iter().filter(|(_, blob)| blob.used.elapsed() > UNUSED);
            old.map(|(content, _)| *content).collect()
        };
        for content in unwanted {
            self.remove(content);
        }
        let mut kept = self.kept();
        kept.manifests.retain(|_, (_, used)| used.elapsed() <= UNUSED);
        let Shelved { manifests, images, .. } = &mut *kept;
        images.retain(|_, manifest| manifests.contains_key(manifest));
    }

    pub(super) fn remove(&self, content: Content) {
        self.kept().blobs.remove(&content);
        // Whoever reads it goes on reading.
        let _ = std::fs::remove_file(self.path(content));
    }

    /// Makes room for so many more bytes, by letting go of what was not wanted for longest.
    fn make_room(&self, more: u64) -> io::Result<()> {
        loop {
            let oldest = {
                let mut kept = self.kept();
                let (used, most) = self.usage(&kept);
                if used + more <= most {
                    kept.arriving += more;
                    return Ok(());
                }
                let oldest = kept.blobs.iter().min_by_key(|(_, blob)| blob.used);
                oldest.map(|(content, _)| *content).ok_or_else(|| full(most))?
            };
            self.remove(oldest);
        }
    }
}

fn full(most: u64) -> io::Error {
    let text = format!(
        "images on their way to other hosts may take {} MB of this host's disk, and this needs more",
        most / 1_000_000
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}

/// What the file system has left for this process; where it does not say, nothing.
fn free_bytes(folder: &Path) -> u64 {
    match nix::sys::statvfs::statvfs(folder) {
        Ok(found) => found.blocks_available().saturating_mul(found.fragment_size()),
        Err(_) => 0,
    }
}

/// Bytes for which room is made at once.
const STEP: u64 = 4 * 1024 * 1024;

/// A layer of which more is to come. Dropped, it is forgotten.
pub(super) struct Arriving {
    shelf: Arc<Shelf>,
    path: PathBuf,
    file: File,
    hash: Context,
    size: u64,
}

impl std::fmt::Debug for Arriving {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Arriving({}, {} bytes)", self.path.display(), self.size)
    }
}

impl Arriving {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    fn reserved(size: u64) -> u64 {
        size.div_ceil(STEP) * STEP
    }

    /// # Errors
    /// The disk does not take it, or the shelf has no room.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let size = self.size + bytes.len() as u64;
        let more = Self::reserved(size) - Self::reserved(self.size);
        if more > 0 {
            self.shelf.make_room(more)?;
        }
        self.size = size;
        self.hash.update(bytes);
        self.file.write_all(bytes).await
    }

    /// Puts it on the shelf, if it is what it is said to be.
    ///
    /// # Errors
    /// It is something else, or the disk does not take it.
    pub(super) async fn finish(mut self, said: Content) -> io::Result<u64> {
        self.file.flush().await?;
        let mut found = [0; 32];
        found.copy_from_slice(self.hash.clone().finish().as_ref());
        if Content(found) != said {
            let text = format!("its bytes are {}, not {said}", Content(found));
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        std::fs::rename(&self.path, self.shelf.path(said))?;
        let blob = Blob { size: self.size, used: Instant::now() };
        self.shelf.kept().blobs.insert(said, blob);
        Ok(self.size)
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.shelf.kept().arriving -= Self::reserved(self.size);
        // There is none any more where it was finished.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use tokio::io::AsyncReadExt;

    use super::super::manifest::content_of;
    use super::*;

    async fn put(shelf: &Arc<Shelf>, bytes: &[u8], said: Content) -> io::Result<u64> {
        let mut arriving = shelf.begin().await?;
        for part in bytes.chunks(3) {
            arriving.write(part).await?;
        }
        arriving.finish(said).await
    }

    fn files(folder: &Path) -> usize {
        std::fs::read_dir(folder).unwrap().count()
    }

    #[tokio::test]
    async fn only_what_it_is_said_to_be_is_kept_and_nothing_outlives_a_start() {
        let folder = tempfile::tempdir().unwrap();
        let shelf = Arc::new(Shelf::empty(folder.path().join("images")).unwrap());
        let (layer, config) = (b"a layer".as_slice(), b"a configuration".as_slice());
        put(&shelf, layer, content_of(layer)).await.unwrap();
        let error = put(&shelf, b"something else", content_of(config)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(files(&shelf.folder), 1);
        let (mut file, size) = shelf.read(content_of(layer)).await.unwrap();
        let mut read = Vec::new();
        file.read_to_end(&mut read).await.unwrap();
        assert_eq!((read.as_slice(), size), (layer, 7));

        let part = |bytes: &[u8]| json!({ "digest": content_of(bytes).to_string(), "size": 1 });
        let manifest = json!({ "config": part(config), "layers": [part(layer)] }).to_string();
        let manifest = Arc::new(Manifest::read(Bytes::from(manifest)).unwrap());
        let image = content_of(config);
        shelf.keep(manifest, Some(image));
        assert!(shelf.root(image).is_some() && shelf.whole(image).is_none());
        put(&shelf, config, image).await.unwrap();
        assert!(shelf.whole(image).is_some());
        assert_eq!(shelf.kept().arriving, 0);

        let shelf = Shelf::empty(shelf.folder.clone()).unwrap();
        assert!(!shelf.has(image) && files(&shelf.folder) == 0);
    }

    #[tokio::test(start_paused = true)]
    async fn what_nobody_wants_goes_and_what_is_wanted_stays() {
        let folder = tempfile::tempdir().unwrap();
        let shelf = Arc::new(Shelf::empty(folder.path().join("images")).unwrap());
        let (old, used) = (b"old".as_slice(), b"used".as_slice());
        put(&shelf, old, content_of(old)).await.unwrap();
        put(&shelf, used, content_of(used)).await.unwrap();
        tokio::time::advance(UNUSED / 2 + Duration::from_secs(1)).await;
        assert!(shelf.read(content_of(used)).await.is_some());
        tokio::time::advance(UNUSED / 2).await;
        shelf.tidy();
        assert!(!shelf.has(content_of(old)) && shelf.has(content_of(used)));
        assert_eq!(files(&shelf.folder), 1);
    }
}
