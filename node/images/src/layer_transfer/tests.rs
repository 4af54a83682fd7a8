use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::stream;
use membership::id::NodeId;
use serde_json::json;
use tempfile::TempDir;

use super::*;
use crate::manifest::{Manifest, digest_of};

const LAYER: &[u8] = b"a layer that takes longer than the stall timeout";
/// The number of bytes that a faulty member sends.
const PREFIX: usize = 5;
const BYTE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// The stream ends, and no member can resume it.
    Fails,
    Stalls,
    Corrupts,
}

/// Sends the layer byte by byte.
#[derive(Default)]
struct Member {
    id: u128,
    fault: Option<Fault>,
    /// How long it is busy before it accepts a download.
    delay: Duration,
    sent: AtomicUsize,
}

impl Member {
    fn sent(&self) -> usize {
        self.sent.load(Ordering::Relaxed)
    }

    async fn send(&self, index: usize) -> Option<(Bytes, usize)> {
        let mut byte = *LAYER.get(index)?;
        sleep(BYTE_INTERVAL).await;
        match self.fault {
            Some(Fault::Fails) if index == PREFIX => return None,
            Some(Fault::Stalls) if index == PREFIX => std::future::pending::<()>().await,
            Some(Fault::Corrupts) => byte ^= 1,
            _ => {}
        }
        self.sent.fetch_add(1, Ordering::Relaxed);
        Some((Bytes::from(vec![byte]), index + 1))
    }
}

impl LayerSource for Member {
    fn open(&self, offset: u64) -> BoxFuture<'_, Result<Chunks<'_>, String>> {
        Box::pin(async move {
            sleep(self.delay).await;
            if offset > 0 && self.fault == Some(Fault::Fails) {
                return Err("the member is gone".to_owned());
            }
            let bytes = stream::unfold(offset as usize, move |index| self.send(index)).boxed();
            Ok(Chunks { source: ImagePeer { id: NodeId(self.id), name: "h1".into() }, bytes })
        })
    }
}

/// The result for one caller.
struct Outcome {
    result: Result<(), String>,
    bytes: Vec<u8>,
    /// How much the member had sent when the first byte arrived.
    sent_at_first_byte: usize,
    excluded: BTreeSet<NodeId>,
}

struct Host {
    directory: TempDir,
    cache: Arc<LayerCache>,
    downloads: ActiveDownloads,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let cache = Arc::new(LayerCache::empty(directory.path().join("images")).unwrap());
        Self { directory, cache, downloads: ActiveDownloads::default() }
    }

    async fn read(&self, member: &Member) -> Outcome {
        Box::pin(self.read_up_to(member, usize::MAX)).await
    }

    /// The caller goes away after `limit` bytes.
    async fn read_up_to(&self, member: &Member, limit: usize) -> Outcome {
        let (layer, size) = (digest_of(LAYER), LAYER.len() as u64);
        let part = json!({ "digest": layer.to_string(), "size": size });
        let root = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": part,
            "layers": [part],
        });
        let root = Manifest::read(root.to_string().into()).unwrap();
        let fetch = FetchState::new(root.content, "app", &root, "h1");
        let (out, mut received) = mpsc::channel::<io::Result<Bytes>>(1);
        let send = async {
            let out = out;
            let transfer = LayerTransfer {
                cache: &self.cache,
                downloads: &self.downloads,
                source: member,
                fetch: &fetch,
                layer,
                size,
                out: &out,
            };
            Box::pin(transfer.run(0)).await
        };
        let receive = async move {
            let (mut bytes, mut sent_at_first_byte) = (Vec::new(), None);
            while bytes.len() < limit
                && let Some(chunk) = received.recv().await
            {
                sent_at_first_byte.get_or_insert(member.sent());
                bytes.extend_from_slice(&chunk.unwrap());
            }
            (bytes, sent_at_first_byte.unwrap_or_default())
        };
        let (result, (bytes, sent_at_first_byte)) = tokio::join!(send, receive);
        Outcome { result, bytes, sent_at_first_byte, excluded: fetch.excluded() }
    }

    fn assert_cached(&self, outcome: &Outcome) {
        assert_eq!((&outcome.result, &outcome.bytes[..]), (&Ok(()), LAYER));
        assert_eq!(std::fs::read(self.cache.path(digest_of(LAYER))).unwrap(), LAYER);
        assert!(locked(&self.downloads.0).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_one_download_and_get_its_bytes_as_they_arrive() {
    for delay in [Duration::ZERO, STALL_TIMEOUT * 3] {
        let (host, member) = (Host::new(), Member { delay, ..Member::default() });
        let (first, second) = tokio::join!(host.read(&member), host.read(&member));
        let late = host.read(&member).await;
        assert_eq!(member.sent(), LAYER.len());
        assert_eq!((first.sent_at_first_byte, second.sent_at_first_byte), (1, 1));
        for outcome in [first, second, late] {
            host.assert_cached(&outcome);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_second_caller_downloads_the_rest_if_the_first_fails() {
    let (host, healthy) = (Host::new(), Member::default());
    let failing = Member { fault: Some(Fault::Fails), ..Member::default() };
    let (first, second) = tokio::join!(host.read(&failing), host.read(&healthy));
    assert_eq!(first.result, Err("the member is gone".to_owned()));
    host.assert_cached(&second);
    assert_eq!((failing.sent(), healthy.sent()), (PREFIX, LAYER.len() - PREFIX));
}

#[tokio::test(start_paused = true)]
async fn the_second_caller_downloads_the_rest_if_the_first_is_cancelled() {
    let (host, one, other) = (Host::new(), Member::default(), Member::default());
    let (first, second) = tokio::join!(Box::pin(host.read_up_to(&one, PREFIX)), host.read(&other));
    assert_eq!(first.bytes, LAYER[..PREFIX]);
    host.assert_cached(&second);
    assert!(other.sent() > 0);
    assert_eq!(one.sent() + other.sent(), LAYER.len());
}

#[tokio::test(start_paused = true)]
async fn the_second_caller_downloads_the_rest_if_the_first_stalls() {
    let (host, healthy) = (Host::new(), Member::default());
    let stalling = Member { fault: Some(Fault::Stalls), ..Member::default() };
    let second = tokio::select! {
        biased;
        _ = host.read(&stalling) => panic!("the stalled download has ended"),
        second = host.read(&healthy) => second,
    };
    host.assert_cached(&second);
    assert_eq!(healthy.sent(), LAYER.len() - PREFIX);
}

#[tokio::test(start_paused = true)]
async fn both_callers_download_a_layer_that_cannot_be_cached() {
    let (host, member) = (Host::new(), Member::default());
    std::fs::remove_dir(host.directory.path().join("images")).unwrap();
    let (first, second) = tokio::join!(host.read(&member), host.read(&member));
    assert_eq!((&first.bytes[..], &second.bytes[..]), (LAYER, LAYER));
    assert_eq!(member.sent(), 2 * LAYER.len());
}

#[tokio::test(start_paused = true)]
async fn both_callers_exclude_only_the_source_of_a_corrupt_layer() {
    let (host, healthy) = (Host::new(), Member::default());
    let corrupt = Member { id: 7, fault: Some(Fault::Corrupts), ..Member::default() };
    let (first, second) = tokio::join!(host.read(&corrupt), host.read(&healthy));
    for outcome in [first, second] {
        assert!(outcome.result.unwrap_err().contains("digest mismatch"));
        assert_eq!(outcome.excluded, BTreeSet::from([NodeId(7)]));
    }
    assert!(!host.cache.has(digest_of(LAYER)));
}
