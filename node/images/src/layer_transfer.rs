//! Delivers a layer to one caller, and downloads it only once for concurrent callers, such as a pull and an image backup.
//!
//! The first caller downloads the layer into the cache. The others read its file while it grows, because a pull that
//! waited for the whole layer would look stalled. If that download ends early or stalls, each continues from members at
//! the byte that it has reached.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use shoal_core::images::{ImageDigest, ImagePeer};
use shoal_system::lock::locked;
use shoal_system::task::spawn_blocking;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tracing::debug;

use super::cache::{BlobWriter, LayerCache};
use super::fetch_state::FetchState;

/// How long another caller's download may make no progress. Together with the idle timeout of a source, this must stay
/// below that of the engine's pull.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const READ_BYTES: u64 = 256 * 1024;

/// The members that can send one layer.
pub(super) trait LayerSource: Sync {
    /// Opens a download that starts at this byte.
    fn open(&self, offset: u64) -> BoxFuture<'_, Result<Chunks<'_>, String>>;
}

/// The stream from one member. It ends early after an error or a timeout.
pub(super) struct Chunks<'a> {
    pub(super) source: ImagePeer,
    pub(super) bytes: BoxStream<'a, Bytes>,
}

/// The part of a layer that a download has written to the cache.
#[derive(Clone, Debug, Default)]
struct PartialLayer {
    file: Option<Arc<File>>,
    /// Reaches the layer's size only after its digest has been checked.
    written: u64,
    /// The members that sent it, the latest last.
    sources: Vec<ImagePeer>,
    digest_error: Option<String>,
}

impl PartialLayer {
    /// Reads the first bytes of `range`.
    async fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        let file = self.file.clone().ok_or(io::ErrorKind::NotFound)?;
        let mut bytes = vec![0; READ_BYTES.min(range.end - range.start) as usize];
        let read = move || file.read_exact_at(&mut bytes, range.start).map(|()| Bytes::from(bytes));
        spawn_blocking(read).await?
    }
}

/// The downloads that other callers can follow, by layer.
#[derive(Debug, Default)]
pub(super) struct ActiveDownloads(Mutex<BTreeMap<ImageDigest, watch::Receiver<PartialLayer>>>);

impl ActiveDownloads {
    /// Fails with the progress of the caller that already downloads the layer.
    fn claim(&self, layer: ImageDigest) -> Result<Claim<'_>, watch::Receiver<PartialLayer>> {
        let mut all = locked(&self.0);
        if let Some(progress) = all.get(&layer) {
            return Err(progress.clone());
        }
        let (progress, receiver) = watch::channel(PartialLayer::default());
        all.insert(layer, receiver);
        Ok(Claim { downloads: self, layer, progress })
    }
}

/// Makes other callers follow this one's download until it is dropped.
struct Claim<'a> {
    downloads: &'a ActiveDownloads,
    layer: ImageDigest,
    progress: watch::Sender<PartialLayer>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        locked(&self.downloads.0).remove(&self.layer);
    }
}

/// The state of a caller's own download.
#[derive(Default)]
struct Download<'a> {
    offset: u64,
    /// A stream from `offset` that is already open.
    opened: Option<Chunks<'a>>,
    sources: Vec<ImagePeer>,
    /// Without it, the layer is only streamed through.
    writer: Option<BlobWriter>,
    claim: Option<Claim<'a>>,
}

impl Download<'_> {
    /// Appends to the cache. After a failure, other callers download the rest themselves.
    async fn store(&mut self, bytes: &[u8]) {
        let Some(writer) = &mut self.writer else { return };
        let stored = async {
            writer.write(bytes).await?;
            writer.flush().await
        };
        if let Err(error) = stored.await {
            debug!(%error, "cannot cache a layer for other hosts");
            (self.writer, self.claim) = (None, None);
        }
    }

    fn publish(&self) {
        if let Some(claim) = &self.claim {
            claim.progress.send_modify(|partial| {
                partial.written = self.offset;
                partial.sources.clone_from(&self.sources);
            });
        }
    }
}

/// One caller's request for a layer.
pub(super) struct LayerTransfer<'a> {
    pub(super) cache: &'a Arc<LayerCache>,
    pub(super) downloads: &'a ActiveDownloads,
    pub(super) source: &'a dyn LayerSource,
    pub(super) fetch: &'a FetchState,
    pub(super) layer: ImageDigest,
    pub(super) size: u64,
    pub(super) out: &'a mpsc::Sender<io::Result<Bytes>>,
}

impl<'a> LayerTransfer<'a> {
    /// Sends the layer to `out`, starting at byte `from`. Ends without an error if `out` is closed.
    ///
    /// # Errors
    /// No member can send the layer, or it does not match its digest.
    pub(super) async fn run(&self, from: u64) -> Result<(), String> {
        if from > 0 {
            return self.download(Download { offset: from, ..Download::default() }).await;
        }
        let progress = match self.downloads.claim(self.layer) {
            Err(progress) => progress,
            Ok(claim) => {
                // Another download may have finished since the caller looked into the cache.
                let Some((file, written)) = self.cache.read(self.layer).await else {
                    let download = self.lead(claim).await;
                    return self.download(download).await;
                };
                let file = Some(Arc::new(file.into_std().await));
                claim.progress.send_modify(|layer| (layer.file, layer.written) = (file, written));
                claim.progress.subscribe()
            }
        };
        let rest = tokio::select! {
            rest = Box::pin(self.follow(progress)) => rest?,
            () = self.out.closed() => None,
        };
        let Some(rest) = rest else { return Ok(()) };
        self.download(rest).await
    }

    /// Prepares the download that other callers follow.
    async fn lead(&self, claim: Claim<'a>) -> Download<'a> {
        let Ok(mut writer) = self.cache.begin().await else { return Download::default() };
        let claim = writer.reopen().await.ok().map(|file| {
            claim.progress.send_modify(|partial| partial.file = Some(Arc::new(file)));
            claim
        });
        Download { writer: Some(writer), claim, ..Download::default() }
    }

    /// Forwards what another caller downloads. Returns the download of the rest, if one is needed.
    async fn follow(
        &self,
        mut progress: watch::Receiver<PartialLayer>,
    ) -> Result<Option<Download<'a>>, String> {
        let mut offset = 0;
        loop {
            let partial = progress.borrow_and_update().clone();
            if let Some(error) = &partial.digest_error {
                self.fetch.exclude(partial.sources.iter().map(|source| source.id));
                return Err(error.clone());
            }
            let end = partial.written.min(self.size);
            while offset < end {
                let Ok(bytes) = partial.read(offset..end).await else {
                    return Ok(Some(self.take_over(&partial, offset, None).await));
                };
                offset += bytes.len() as u64;
                if let Some(source) = partial.sources.last() {
                    self.fetch.record_received(bytes.len(), source);
                }
                if self.out.send(Ok(bytes)).await.is_err() {
                    return Ok(None);
                }
            }
            if offset == self.size {
                return Ok(None);
            }
            // While all members are busy, both callers wait for one, and the other may still be the first to get it.
            let open_after_stall = async {
                sleep(STALL_TIMEOUT).await;
                self.source.open(offset).await
            };
            let opened = tokio::select! {
                biased;
                changed = progress.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => None,
                },
                opened = open_after_stall => Some(opened?),
            };
            return Ok(Some(self.take_over(&partial, offset, opened).await));
        }
    }

    /// Copies the first `offset` bytes of another download, so that the whole layer can still be verified and cached.
    async fn take_over(
        &self,
        partial: &PartialLayer,
        offset: u64,
        opened: Option<Chunks<'a>>,
    ) -> Download<'a> {
        debug!(layer = %self.layer, offset, "continuing a layer whose download has ended or stalled");
        let copy = async {
            let mut writer = self.cache.begin().await?;
            while writer.size() < offset {
                let bytes = partial.read(writer.size()..offset).await?;
                writer.write(&bytes).await?;
            }
            io::Result::Ok(writer)
        };
        let writer = copy.await.ok();
        Download { offset, opened, sources: partial.sources.clone(), writer, claim: None }
    }

    async fn download(&self, mut download: Download<'a>) -> Result<(), String> {
        while download.offset < self.size {
            let before = download.offset;
            let mut chunks = match download.opened.take() {
                Some(chunks) => chunks,
                None => tokio::select! {
                    chunks = self.source.open(before) => chunks?,
                    () = self.out.closed() => return Ok(()),
                },
            };
            download.sources.retain(|source| source.id != chunks.source.id);
            download.sources.push(chunks.source.clone());
            while let Some(bytes) = chunks.bytes.next().await {
                download.offset += bytes.len() as u64;
                if download.offset > self.size {
                    break;
                }
                self.fetch.record_received(bytes.len(), &chunks.source);
                download.store(&bytes).await;
                if download.offset < self.size {
                    download.publish();
                }
                if self.out.send(Ok(bytes)).await.is_err() {
                    return Ok(());
                }
            }
            if download.offset == before || download.offset > self.size {
                self.fetch.exclude([chunks.source.id]);
            }
        }
        self.finish(download).await
    }

    async fn finish(&self, mut download: Download<'a>) -> Result<(), String> {
        let Some(writer) = download.writer.take() else { return Ok(()) };
        match writer.finish(self.layer).await {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.fetch.exclude(download.sources.iter().map(|source| source.id));
                if let Some(claim) = &download.claim {
                    claim.progress.send_modify(|partial| {
                        partial.sources.clone_from(&download.sources);
                        partial.digest_error = Some(error.to_string());
                    });
                }
                return Err(error.to_string());
            }
            Err(error) => debug!(%error, "cannot cache a layer for other hosts"),
            Ok(_) => download.publish(),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
