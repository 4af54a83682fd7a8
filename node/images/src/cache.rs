//! The layer cache: layers stored by digest in the data directory and served to members.
//!
//! It is filled by pushes from the local engine and by layers streamed to it, so a host that has received an image can
//! serve the identical bytes. The cache is disposable: it is cleared at startup, entries unused for an hour are
//! evicted, and the engine can refill it at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use shoal_core::images::ImageDigest;
use shoal_system::lock::locked;
use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use super::manifest::Manifest;

/// Maximum cache size in bytes. The limit is lower if the disk has little free space.
const MAX_BYTES: u64 = 10 * 1024 * 1024 * 1024;
/// The cache may use the free disk space divided by this value.
const FREE_SPACE_DIVISOR: u64 = 10;
/// Entries unused for this long are evicted.
const UNUSED_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of cached manifests. The least recently used is evicted first.
const MAX_MANIFESTS: usize = 256;

#[derive(Debug)]
struct Blob {
    size: u64,
    used: Instant,
}

#[derive(Debug, Default)]
struct CacheIndex {
    blobs: BTreeMap<ImageDigest, Blob>,
    manifests: BTreeMap<ImageDigest, (Arc<Manifest>, Instant)>,
    /// The root manifest of each image.
    images: BTreeMap<ImageDigest, ImageDigest>,
    /// Bytes reserved for uploads in progress.
    reserved: u64,
}

impl CacheIndex {
    /// The blobs that these manifests refer to, directly or through other manifests.
    fn blobs_of(&self, mut manifests: Vec<ImageDigest>) -> BTreeSet<ImageDigest> {
        let mut blobs = BTreeSet::new();
        while let Some(content) = manifests.pop() {
            let Some((manifest, _)) = self.manifests.get(&content) else { continue };
            for part in &manifest.parts {
                if part.is_manifest {
                    manifests.push(part.content);
                } else {
                    blobs.insert(part.content);
                }
            }
        }
        blobs
    }
}

#[derive(Debug)]
pub(super) struct LayerCache {
    dir: PathBuf,
    index: Mutex<CacheIndex>,
    next: AtomicU64,
}

impl LayerCache {
    /// Creates an empty cache, deleting any previous contents of `dir`.
    ///
    /// # Errors
    /// Fails if the directory cannot be recreated.
    pub(super) fn empty(dir: PathBuf) -> io::Result<Self> {
        match std::fs::remove_dir_all(&dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => std::fs::create_dir_all(&dir)?,
        }
        Ok(Self { dir, index: Mutex::default(), next: AtomicU64::new(0) })
    }

    fn index(&self) -> MutexGuard<'_, CacheIndex> {
        // No code panics while holding this lock.
        locked(&self.index)
    }

    pub(super) fn path(&self, content: ImageDigest) -> PathBuf {
        self.dir.join(content.hex())
    }

    pub(super) fn has(&self, content: ImageDigest) -> bool {
        self.size(content).is_some()
    }

    pub(super) fn size(&self, content: ImageDigest) -> Option<u64> {
        self.index().blobs.get(&content).map(|blob| blob.size)
    }

    /// Opens a layer and returns the file with its size.
    pub(super) async fn read(&self, content: ImageDigest) -> Option<(File, u64)> {
        let size = {
            let mut index = self.index();
            let blob = index.blobs.get_mut(&content)?;
            blob.used = Instant::now();
            blob.size
        };
        match File::open(self.path(content)).await {
            Ok(file) => Some((file, size)),
            Err(_) => {
                self.index().blobs.remove(&content);
                None
            }
        }
    }

    pub(super) fn manifest(&self, content: ImageDigest) -> Option<Arc<Manifest>> {
        let mut index = self.index();
        let (manifest, used) = index.manifests.get_mut(&content)?;
        *used = Instant::now();
        Some(Arc::clone(manifest))
    }

    /// Caches a manifest, and records it as the root manifest of `image` if given.
    pub(super) fn insert_manifest(&self, manifest: Arc<Manifest>, image: Option<ImageDigest>) {
        let mut index = self.index();
        if index.manifests.len() >= MAX_MANIFESTS {
            let oldest = index.manifests.iter().min_by_key(|(_, (_, used))| *used);
            if let Some(oldest) = oldest.map(|(content, _)| *content) {
                index.manifests.remove(&oldest);
            }
        }
        if let Some(image) = image {
            index.images.insert(image, manifest.content);
        }
        index.manifests.insert(manifest.content, (manifest, Instant::now()));
        let CacheIndex { manifests, images, .. } = &mut *index;
        images.retain(|_, manifest| manifests.contains_key(manifest));
    }

    /// Returns an image's root manifest, even if some of its parts are missing.
    pub(super) fn root(&self, image: ImageDigest) -> Option<Arc<Manifest>> {
        let root = *self.index().images.get(&image)?;
        self.manifest(root)
    }

    /// Returns an image's root manifest only if all its parts are cached.
    pub(super) fn complete_root(&self, image: ImageDigest) -> Option<Arc<Manifest>> {
        self.root(image).filter(|root| self.is_complete(root))
    }

    fn is_complete(&self, manifest: &Manifest) -> bool {
        manifest.parts.iter().all(|part| match part.is_manifest {
            true => self.manifest(part.content).is_some_and(|inner| self.is_complete(&inner)),
            false => self.has(part.content),
        })
    }

    /// Removes the mapping from an image to its root manifest.
    pub(super) fn forget(&self, image: ImageDigest) {
        self.index().images.remove(&image);
    }

    /// Removes an image, with the layers that no other image has.
    pub(super) fn remove_image(&self, image: ImageDigest) {
        let unshared = {
            let mut index = self.index();
            let Some(root) = index.images.remove(&image) else { return };
            &index.blobs_of(vec![root]) - &index.blobs_of(index.images.values().copied().collect())
        };
        for content in unshared {
            self.remove(content);
        }
    }

    /// Adds a verified file of the same file system as a hard link, which takes no space.
    pub(super) fn link(&self, content: ImageDigest, file: &Path) -> io::Result<()> {
        let mut index = self.index();
        let _ = std::fs::remove_file(self.path(content));
        std::fs::hard_link(file, self.path(content))?;
        index.blobs.insert(content, Blob { size: file.metadata()?.len(), used: Instant::now() });
        Ok(())
    }

    /// Fails if an image of this size exceeds the cache limit.
    pub(super) fn check_fits(&self, bytes: u64) -> io::Result<()> {
        let (_, limit) = self.usage(&self.index());
        if bytes <= limit { Ok(()) } else { Err(full(limit)) }
    }

    /// Returns the bytes in use and the current limit.
    fn usage(&self, index: &CacheIndex) -> (u64, u64) {
        let used = index.blobs.values().map(|blob| blob.size).sum::<u64>() + index.reserved;
        (used, MAX_BYTES.min((free_bytes(&self.dir) + used) / FREE_SPACE_DIVISOR))
    }

    /// Starts writing a new blob.
    ///
    /// # Errors
    /// Fails if the file cannot be created.
    pub(super) async fn begin(self: &Arc<Self>) -> io::Result<BlobWriter> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let path = self.dir.join(format!("arriving-{number}"));
        let file = File::create(&path).await?;
        let hash = Context::new(&SHA256);
        Ok(BlobWriter { cache: Arc::clone(self), path, file, hash, size: 0 })
    }

    /// Evicts entries that have been unused for [`UNUSED_TTL`].
    pub(super) fn evict_unused(&self) {
        let expired: Vec<ImageDigest> = {
            let index = self.index();
            let old = index.blobs.iter().filter(|(_, blob)| blob.used.elapsed() > UNUSED_TTL);
            old.map(|(content, _)| *content).collect()
        };
        for content in expired {
            self.remove(content);
        }
        let mut index = self.index();
        index.manifests.retain(|_, (_, used)| used.elapsed() <= UNUSED_TTL);
        let CacheIndex { manifests, images, .. } = &mut *index;
        images.retain(|_, manifest| manifests.contains_key(manifest));
    }

    pub(super) fn remove(&self, content: ImageDigest) {
        self.index().blobs.remove(&content);
        // Readers that have the file open are unaffected.
        let _ = std::fs::remove_file(self.path(content));
    }

    /// Reserves `more` bytes, evicting the least recently used blobs as needed.
    fn reserve(&self, more: u64) -> io::Result<()> {
        loop {
            let oldest = {
                let mut index = self.index();
                let (used, limit) = self.usage(&index);
                if used + more <= limit {
                    index.reserved += more;
                    return Ok(());
                }
                let oldest = index.blobs.iter().min_by_key(|(_, blob)| blob.used);
                oldest.map(|(content, _)| *content).ok_or_else(|| full(limit))?
            };
            self.remove(oldest);
        }
    }
}

fn full(limit: u64) -> io::Error {
    let text = format!(
        "the image does not fit in this host's layer cache, which is limited to {} MB",
        limit / 1_000_000
    );
    io::Error::new(io::ErrorKind::StorageFull, text)
}

/// Returns the disk space available to this process, or 0 if it is unknown.
fn free_bytes(dir: &Path) -> u64 {
    match nix::sys::statvfs::statvfs(dir) {
        Ok(found) => found.blocks_available().saturating_mul(found.fragment_size()),
        Err(_) => 0,
    }
}

/// Granularity of space reservations, in bytes.
const RESERVE_STEP: u64 = 4 * 1024 * 1024;

/// A partially written blob. Dropping it discards the data.
pub(super) struct BlobWriter {
    cache: Arc<LayerCache>,
    path: PathBuf,
    file: File,
    hash: Context,
    size: u64,
}

impl std::fmt::Debug for BlobWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BlobWriter({}, {} bytes)", self.path.display(), self.size)
    }
}

impl BlobWriter {
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    fn reserved(size: u64) -> u64 {
        size.div_ceil(RESERVE_STEP) * RESERVE_STEP
    }

    /// # Errors
    /// Fails on a disk error or if the cache is full.
    pub(super) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let size = self.size + bytes.len() as u64;
        let more = Self::reserved(size) - Self::reserved(self.size);
        if more > 0 {
            self.cache.reserve(more)?;
        }
        self.size = size;
        self.hash.update(bytes);
        self.file.write_all(bytes).await
    }

    /// Waits until readers of the file can see all bytes that were written so far.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.file.flush().await
    }

    /// Returns the digest of the bytes that were written so far.
    pub(super) fn digest(&self) -> ImageDigest {
        let mut content = [0; 32];
        content.copy_from_slice(self.hash.clone().finish().as_ref());
        ImageDigest(content)
    }

    /// Opens the bytes that were written so far for reading.
    pub(super) async fn reopen(&mut self) -> io::Result<std::fs::File> {
        self.file.flush().await?;
        Ok(File::open(&self.path).await?.into_std().await)
    }

    /// Verifies the blob's digest and adds it to the cache.
    ///
    /// # Errors
    /// Fails on a digest mismatch or a disk error.
    pub(super) async fn finish(mut self, expected: ImageDigest) -> io::Result<u64> {
        self.file.flush().await?;
        let found = self.digest();
        if found != expected {
            let text = format!("digest mismatch: got {found}, expected {expected}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        std::fs::rename(&self.path, self.cache.path(expected))?;
        let blob = Blob { size: self.size, used: Instant::now() };
        self.cache.index().blobs.insert(expected, blob);
        Ok(self.size)
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        self.cache.index().reserved -= Self::reserved(self.size);
        // After `finish` the file has already been renamed.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use tokio::io::AsyncReadExt;

    use super::super::manifest::digest_of;
    use super::*;

    async fn put(cache: &Arc<LayerCache>, bytes: &[u8], expected: ImageDigest) -> io::Result<u64> {
        let mut writer = cache.begin().await?;
        for part in bytes.chunks(3) {
            writer.write(part).await?;
        }
        writer.finish(expected).await
    }

    fn files(dir: &Path) -> usize {
        std::fs::read_dir(dir).unwrap().count()
    }

    #[tokio::test]
    async fn digests_are_verified_and_cache_is_cleared_at_startup() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(LayerCache::empty(dir.path().join("images")).unwrap());
        let (layer, config) = (b"a layer".as_slice(), b"a configuration".as_slice());
        put(&cache, layer, digest_of(layer)).await.unwrap();
        let error = put(&cache, b"something else", digest_of(config)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        assert_eq!(files(&cache.dir), 1);
        let (mut file, size) = cache.read(digest_of(layer)).await.unwrap();
        let mut read = Vec::new();
        file.read_to_end(&mut read).await.unwrap();
        assert_eq!((read.as_slice(), size), (layer, 7));

        let part = |bytes: &[u8]| json!({ "digest": digest_of(bytes).to_string(), "size": 1 });
        let manifest = json!({ "config": part(config), "layers": [part(layer)] }).to_string();
        let manifest = Arc::new(Manifest::read(Bytes::from(manifest)).unwrap());
        let image = digest_of(config);
        cache.insert_manifest(manifest, Some(image));
        assert!(cache.root(image).is_some() && cache.complete_root(image).is_none());
        put(&cache, config, image).await.unwrap();
        assert!(cache.complete_root(image).is_some());
        assert_eq!(cache.index().reserved, 0);

        let cache = LayerCache::empty(cache.dir.clone()).unwrap();
        assert!(!cache.has(image) && files(&cache.dir) == 0);
    }

    #[tokio::test]
    async fn removing_an_image_keeps_the_layers_that_it_shares() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(LayerCache::empty(dir.path().join("images")).unwrap());
        let (base, old, new) = (b"base".as_slice(), b"old".as_slice(), b"new".as_slice());
        let part = |bytes: &[u8]| json!({ "digest": digest_of(bytes).to_string(), "size": 1 });
        put(&cache, base, digest_of(base)).await.unwrap();
        for config in [old, new] {
            put(&cache, config, digest_of(config)).await.unwrap();
            let manifest = json!({ "config": part(config), "layers": [part(base)] }).to_string();
            let manifest = Arc::new(Manifest::read(Bytes::from(manifest)).unwrap());
            cache.insert_manifest(manifest, Some(digest_of(config)));
        }
        cache.remove_image(digest_of(old));
        assert!(cache.complete_root(digest_of(new)).is_some());
        assert_eq!(files(&cache.dir), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn only_unused_blobs_are_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let cache = Arc::new(LayerCache::empty(dir.path().join("images")).unwrap());
        let (old, used) = (b"old".as_slice(), b"used".as_slice());
        put(&cache, old, digest_of(old)).await.unwrap();
        put(&cache, used, digest_of(used)).await.unwrap();
        tokio::time::advance(UNUSED_TTL / 2 + Duration::from_secs(1)).await;
        assert!(cache.read(digest_of(used)).await.is_some());
        tokio::time::advance(UNUSED_TTL / 2).await;
        cache.evict_unused();
        assert!(!cache.has(digest_of(old)) && cache.has(digest_of(used)));
        assert_eq!(files(&cache.dir), 1);
    }
}
