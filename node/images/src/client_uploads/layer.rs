//! Receives one compressed layer into the layer cache, and verifies its uncompressed content.

use std::fs::File;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use axum::body::Body;
use flate2::read::MultiGzDecoder;
use futures_util::StreamExt;
use shoal_core::images::ImageDigest;
use shoal_system::task::spawn_blocking;
use tokio::time::timeout;

use super::ledger::Layer;
use super::{UploadError, UploadResult};
use crate::cache::LayerCache;

/// How long a client may send nothing. The other uploads of its namespace wait meanwhile.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const READ_BYTES: usize = 256 * 1024;

/// A layer, and its compressed form in the layer cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CachedLayer {
    pub(super) layer: Layer,
    pub(super) blob: ImageDigest,
    pub(super) blob_bytes: u64,
}

/// The layer enters the cache only if its content has the digest `diff_id`, and it takes at most `room` bytes.
pub(super) async fn receive(
    cache: &Arc<LayerCache>,
    diff_id: ImageDigest,
    body: Body,
    room: u64,
) -> UploadResult<CachedLayer> {
    let (mut writer, mut chunks) = (cache.begin().await?, body.into_data_stream());
    loop {
        let chunk = match timeout(IDLE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(None) => break,
            Ok(Some(Err(_))) | Err(_) => {
                return Err(UploadError::Invalid("a layer has stopped arriving".to_owned()));
            }
        };
        if writer.size() + chunk.len() as u64 > room {
            return Err(UploadError::OverLimit);
        }
        writer.write(&chunk).await?;
    }
    let file = writer.reopen().await?;
    let verified = spawn_blocking(move || verify(file, diff_id, room)).await;
    let content_bytes = verified.map_err(|error| UploadError::Failed(error.to_string()))??;
    let layer = Layer { diff_id, bytes: content_bytes.max(writer.size()) };
    if layer.charge() > room {
        return Err(UploadError::OverLimit);
    }
    let blob = writer.digest();
    Ok(CachedLayer { layer, blob, blob_bytes: writer.finish(blob).await? })
}

/// Returns the uncompressed size.
fn verify(file: File, diff_id: ImageDigest, room: u64) -> UploadResult<u64> {
    let mut content = MultiGzDecoder::new(file);
    let (mut hash, mut buffer, mut size) = (Context::new(&SHA256), vec![0; READ_BYTES], 0);
    loop {
        let read = content
            .read(&mut buffer)
            .map_err(|error| UploadError::Invalid(format!("cannot decompress a layer: {error}")))?;
        if read == 0 {
            break;
        }
        size += read as u64;
        if size > room {
            return Err(UploadError::OverLimit);
        }
        hash.update(&buffer[..read]);
    }
    if hash.finish().as_ref() != diff_id.0 {
        return Err(UploadError::Invalid(format!("a layer does not have the digest {diff_id}")));
    }
    Ok(size)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;

    use super::*;
    use crate::manifest::digest_of;

    const MIB: u64 = 1 << 20;

    fn compress(content: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    /// Also returns the number of files that are left in the cache.
    async fn send(
        blob: &[u8],
        diff_id: ImageDigest,
        room: u64,
    ) -> (UploadResult<CachedLayer>, usize) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("images");
        let cache = Arc::new(LayerCache::empty(path.clone()).unwrap());
        let received = receive(&cache, diff_id, Body::from(blob.to_vec()), room).await;
        (received, std::fs::read_dir(path).unwrap().count())
    }

    #[tokio::test]
    async fn a_layer_is_accepted_only_under_the_digest_of_its_content() {
        let (blob, diff_id) = (compress(b"mine"), digest_of(b"mine"));
        let (received, files) = send(&blob, diff_id, MIB).await;
        let received = received.unwrap();
        assert_eq!((received.layer.diff_id, received.blob, files), (diff_id, digest_of(&blob), 1));

        for (bytes, claimed) in [
            (&blob[..], digest_of(b"theirs")),
            (&blob[..blob.len() - 1], diff_id),
            (&b"mine"[..], diff_id),
        ] {
            let refused = send(bytes, claimed, MIB).await;
            assert!(matches!(refused, (Err(UploadError::Invalid(_)), 0)), "{refused:?}");
        }
    }

    #[tokio::test]
    async fn a_layer_counts_with_its_uncompressed_size() {
        let content = vec![0_u8; 2 << 20];
        let (blob, diff_id) = (compress(&content), digest_of(&content));
        assert_eq!(send(&blob, diff_id, 2 * MIB).await.0.unwrap().layer.bytes, 2 * MIB);
        for room in [2 * MIB - 1, 10] {
            assert_eq!(send(&blob, diff_id, room).await, (Err(UploadError::OverLimit), 0));
        }
    }
}
