//! Fetches an image from members, in the order chosen by the core. The engine pulls from the loopback registry, which
//! streams each layer from a member as the engine reads it.
//!
//! The engine itself determines which layers are missing and verifies their digests. If a source crashes or becomes
//! unreachable in the middle of a layer, another source resumes at the same byte offset.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use gossip::CallReader;
use membership::id::NodeId;
use membership::paths::{Path, Route};
use membership::wire;
use shoal_core::images::search::{FetchFailure, ImageSearch, SearchStep};
use shoal_core::images::{ImageDigest, ImagePeer};
use shoal_handle::peer_request::PeerRequest;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::time::sleep;
use tracing::{debug, info};

use super::engine::is_in_registry;
use super::fetch_state::FetchState;
use super::layer_transfer::{Chunks, LayerSource, LayerTransfer};
use super::manifest::{MAX_MANIFEST_BYTES, Manifest};
use super::protocol::{Availability, BlobHeader, BlobRequest, ImageQuery};
use super::registry::REPOSITORY;
use super::slow_members::{OpenQueries, PROMPT_RESPONSE, wait_while_up};
use super::{Images, LOCAL_REGISTRY, base_name};

/// Timeout for an availability query to a member that is up. It may need three requests to its engine, and reports if one fails.
const QUERY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a source may send nothing before another source is tried: the first if it is down, the second if it is up. The engine's
/// pull must not time out before that.
const IDLE_TIMEOUTS: Range<Duration> = Duration::from_secs(10)..Duration::from_secs(30);
/// Number of frames buffered for the engine.
const BUFFERED_FRAMES: usize = 16;
/// Maximum number of fetch attempts when members send invalid data.
const MAX_ATTEMPTS: usize = 3;
/// Poll interval while another service's fetch of the same image is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Why an image could not be fetched from members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// No member has the image.
    NotFound,
    /// The fetch failed. The reason is shown in the task's message.
    Failed(String),
}

/// Orders the sources of a download, nearest first. Without NAT they are all equal.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    Direct,
    /// The source is behind another site's NAT, often on a slow uplink.
    Translated,
    Indirect,
}

impl Distance {
    fn of(path: Option<Path>) -> Self {
        match path {
            Some(Path { route: Route::Direct, translated: false, .. }) => Self::Direct,
            Some(Path { route: Route::Direct, translated: true, .. }) => Self::Translated,
            Some(Path { route: Route::Relayed(_), .. }) | None => Self::Indirect,
        }
    }
}

/// An open download from a member.
struct Download {
    source: ImagePeer,
    size: u64,
    /// The source asserts that this manifest describes the requested image, although its digest differs.
    vouched: bool,
    reader: CallReader,
}

impl Download {
    /// Returns the next chunk, or `None` on end of stream, error or timeout.
    async fn next(&mut self, images: &Images) -> Option<Bytes> {
        images.next_frame(self.source.id, &mut self.reader).await
    }

    /// Reads the complete body. Returns `None` if it exceeds `limit` or differs from the announced size.
    async fn read_to_end(mut self, images: &Images, limit: usize) -> Option<Bytes> {
        let mut body = Vec::new();
        while let Some(bytes) = self.next(images).await {
            body.extend_from_slice(&bytes);
            if body.len() > limit {
                return None;
            }
        }
        (body.len() as u64 == self.size).then(|| body.into())
    }
}

/// The members that a fetch has not excluded, as the source of one of its layers.
struct Members<'a> {
    images: &'a Images,
    fetch: &'a FetchState,
    part: ImageDigest,
}

impl LayerSource for Members<'_> {
    fn open(&self, offset: u64) -> BoxFuture<'_, Result<Chunks<'_>, String>> {
        let Self { images, fetch, part } = *self;
        Box::pin(async move {
            let blob_request = BlobRequest::Part { image: fetch.image, part, from: offset };
            let excluded = fetch.excluded();
            let download = images.open_download(&blob_request, &excluded, None).await;
            let download = download.map_err(|reason| match reason {
                FetchError::NotFound => {
                    "the hosts that had the image are no longer available".to_owned()
                }
                FetchError::Failed(reason) => reason,
            })?;
            let source = download.source.clone();
            let bytes = futures_util::stream::unfold(download, move |mut download| async move {
                let next = download.next(images).await?;
                Some((next, download))
            });
            Ok(Chunks { source, bytes: bytes.boxed() })
        })
    }
}

impl Images {
    /// Makes the engine pull an image from members. Returns the image's ID in the local engine. A caller that `may_pull` from
    /// the image's registry does not wait for slow members if the image is public.
    ///
    /// # Errors
    /// [`FetchError`]. The engine has freed any disk space that it used.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        image: ImageDigest,
        name: &str,
        may_pull: bool,
    ) -> Result<String, FetchError> {
        let pullable = may_pull.then_some(name);
        let mut excluded = BTreeSet::new();
        let mut backup = self.restore(image).await;
        for _ in 0..MAX_ATTEMPTS {
            let root = match backup.take() {
                Some(root) => Ok((root, "this host's backup".to_owned())),
                None => self.fetch_root_manifest(image, &mut excluded, pullable).await,
            };
            let root = match root {
                // A source detects a corrupt copy after sending it and regenerates it, so retry.
                Err(FetchError::NotFound) if !excluded.is_empty() => {
                    excluded.clear();
                    self.fetch_root_manifest(image, &mut excluded, pullable).await?
                }
                found => found?,
            };
            let fetch = FetchState::new(image, name, &root.0, &root.1);
            fetch.exclude(excluded.iter().copied());
            let pulled = self.pull(&fetch, name).await;
            let distrusted = fetch.excluded();
            match pulled {
                Ok(image_id) => {
                    info!(%image, name, "fetched an image from {}", fetch.progress());
                    return Ok(image_id);
                }
                // Other members may send valid data.
                Err(_) if distrusted.len() > excluded.len() => excluded = distrusted,
                Err(reason) => return Err(FetchError::Failed(reason)),
            }
        }
        Err(FetchError::Failed(
            "members sent data that does not match the requested digest".to_owned(),
        ))
    }

    /// Fetches the image's root manifest. Also returns the name of the host that sent it.
    pub(super) async fn fetch_root_manifest(
        &self,
        image: ImageDigest,
        excluded: &mut BTreeSet<NodeId>,
        pullable: Option<&str>,
    ) -> Result<(Arc<Manifest>, String), FetchError> {
        loop {
            let download =
                self.open_download(&BlobRequest::Image { image }, excluded, pullable).await?;
            let (source, vouched) = (download.source.clone(), download.vouched);
            let bytes = download.read_to_end(self, MAX_MANIFEST_BYTES).await;
            let manifest = bytes.and_then(|bytes| Manifest::read(bytes).ok());
            match manifest.filter(|manifest| vouched || manifest.describes(image)) {
                Some(manifest) => {
                    let manifest = Arc::new(manifest);
                    self.cache.insert_manifest(Arc::clone(&manifest), Some(image));
                    return Ok((manifest, source.name));
                }
                None => {
                    debug!(%image, giver = %source.name, "member sent no valid manifest for the image");
                    excluded.insert(source.id);
                }
            }
        }
    }

    /// Makes the engine pull an image whose root manifest is in the layer cache. Returns the image's ID in the engine.
    pub(super) async fn pull(
        self: &Arc<Self>,
        fetch: &Arc<FetchState>,
        name: &str,
    ) -> Result<String, String> {
        let _guard = loop {
            match self.registry_state.register(fetch) {
                Some(guard) => break guard,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        let registry = self.start_registry().await?;
        let repository = format!("127.0.0.1:{}/{REPOSITORY}", registry.port);
        let (tag, auth) = (fetch.image.hex(), self.loopback.auth());
        tokio::select! {
            pulled = self.engine.pull(&repository, &tag, auth.as_ref()) => pulled?,
            reason = fetch.aborted() => return Err(reason),
        }
        let temporary_tag = format!("{repository}:{tag}");
        let info = self.engine.inspect(&temporary_tag).await?;
        let info = info.ok_or("the image is missing from the engine after the pull")?;
        // The source's engine may not have reported the image's platform.
        let is_vouched =
            self.cache.root(fetch.image).is_some_and(|root| !root.describes(fetch.image));
        if is_vouched && self.engine.is_foreign_platform(&info.os, &info.architecture).await {
            self.cache.forget(fetch.image);
            self.engine.remove(&temporary_tag).await?;
            return Err(format!("a member sent the image for {}/{}", info.os, info.architecture));
        }
        // This tag identifies the image across restarts, regardless of its local ID.
        let local_name = format!("{LOCAL_REGISTRY}/{}", base_name(name));
        self.engine.tag(info.content, &local_name, &tag).await?;
        self.engine.untag(&temporary_tag).await?;
        // The containerd store identifies an image by its manifest, the classic store by its configuration.
        if let Some(root) = self.cache.root(fetch.image).filter(|root| root.content == info.content)
        {
            spawn_task(Arc::clone(self).cache_missing_layers(Arc::clone(fetch), root));
        }
        Ok(info.content.to_string())
    }

    /// Fetches the layers that are missing from the layer cache, so that this host can serve the image. An engine with
    /// the containerd store skips layers that it has already unpacked, and then cannot push them either.
    pub(super) async fn cache_missing_layers(
        self: Arc<Self>,
        fetch: Arc<FetchState>,
        root: Arc<Manifest>,
    ) {
        let mut manifests = vec![root];
        while let Some(manifest) = manifests.pop() {
            for part in &manifest.parts {
                if part.is_manifest {
                    let inner = match self.cache.manifest(part.content) {
                        Some(known) => Some(known),
                        None => self.fetch_inner_manifest(&fetch, part.content).await,
                    };
                    manifests.extend(inner);
                } else if !self.cache.has(part.content) {
                    let mut layer =
                        pin!(self.stream_layer(Arc::clone(&fetch), part.content, part.size, 0));
                    while layer.next().await.is_some_and(|bytes| bytes.is_ok()) {}
                }
            }
        }
    }

    /// Fetches a manifest referenced by the image's root manifest.
    pub(super) async fn fetch_inner_manifest(
        &self,
        fetch: &FetchState,
        part: ImageDigest,
    ) -> Option<Arc<Manifest>> {
        let blob_request = BlobRequest::Part { image: fetch.image, part, from: 0 };
        let download = self.open_download(&blob_request, &fetch.excluded(), None).await.ok()?;
        let source = download.source.id;
        let bytes = download.read_to_end(self, MAX_MANIFEST_BYTES).await;
        let manifest = bytes.and_then(|bytes| Manifest::read(bytes).ok());
        let Some(manifest) = manifest.filter(|manifest| manifest.content == part) else {
            fetch.exclude([source]);
            return None;
        };
        fetch.add_parts(&manifest);
        let manifest = Arc::new(manifest);
        self.cache.insert_manifest(Arc::clone(&manifest), None);
        Some(manifest)
    }

    /// Streams a layer from members, starting at byte offset `from`.
    pub(super) fn stream_layer(
        self: &Arc<Self>,
        fetch: Arc<FetchState>,
        part: ImageDigest,
        size: u64,
        from: u64,
    ) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let (out, reader) = mpsc::channel(BUFFERED_FRAMES);
        let images = Arc::clone(self);
        spawn_task(async move {
            images.turns().0.on_downloading(part);
            let source = Members { images: &images, fetch: &fetch, part };
            let transfer = LayerTransfer {
                cache: &images.cache,
                downloads: &images.downloads,
                source: &source,
                fetch: &fetch,
                layer: part,
                size,
                out: &out,
            };
            if let Err(reason) = Box::pin(transfer.run(from)).await {
                // Abort before the engine sees the error, because it would retry for a minute.
                fetch.abort(reason.clone());
                let _ = out.send(Err(io::Error::other(reason))).await;
            }
        });
        futures_util::stream::unfold(reader, |mut reader| async move {
            let next = reader.recv().await?;
            Some((next, reader))
        })
    }

    /// Finds a member that can serve the request now, and opens the download. Slow members are not waited for if a
    /// registry serves the name `pullable`.
    async fn open_download(
        &self,
        blob_request: &BlobRequest,
        excluded: &BTreeSet<NodeId>,
        mut pullable: Option<&str>,
    ) -> Result<Download, FetchError> {
        let query = blob_request.query();
        let (ImageQuery::Image(content) | ImageQuery::Part { part: content, .. }) = query else {
            return Err(FetchError::NotFound);
        };
        let mut search = ImageSearch::new(self.me, content);
        let mut reasons = BTreeMap::new();
        let mut queries: OpenQueries<'_, Option<Availability>> = OpenQueries::new();
        for source in excluded {
            search.on_answer(*source, FetchFailure::WrongContent);
        }
        loop {
            let sources = self.sources().await;
            let mut ids: Vec<NodeId> = sources.iter().map(|source| source.id).collect();
            ids.retain(|member| !queries.contains(*member));
            let answers = match search.next(&ids) {
                SearchStep::Query(mut batch) => {
                    batch.sort_by_cached_key(|member| Distance::of(self.gossip.path(*member)));
                    for member in &batch {
                        queries.push(*member, Box::pin(self.query_runnable(*member, &query)));
                    }
                    queries.receive_prompt(&batch).await
                }
                SearchStep::Wait(span) => {
                    sleep(Duration::from_millis(span.0)).await;
                    continue;
                }
                SearchStep::NotFound if !queries.is_empty() => {
                    // A cached response would keep the slow members from being used after the registry has failed.
                    if let Some(name) = pullable.take()
                        && Box::pin(is_in_registry(&self.engine.client, name)).await
                    {
                        return Err(FetchError::Failed("a host is slow to respond".to_owned()));
                    }
                    Vec::from_iter(queries.receive().await)
                }
                SearchStep::NotFound if reasons.is_empty() => return Err(FetchError::NotFound),
                SearchStep::NotFound => {
                    let reasons: Vec<String> = reasons.into_values().collect();
                    return Err(FetchError::Failed(reasons.join("; ")));
                }
            };
            for (member, answer) in answers {
                let Some(source) = sources.iter().find(|source| source.id == member) else {
                    continue;
                };
                let nothing = String::new;
                let (outcome, reason) = match answer {
                    Some(Availability::Has { os, architecture, .. }) => {
                        let is_foreign = self.engine.is_foreign_platform(&os, &architecture).await;
                        match self.request(source, blob_request).await {
                            // The containerd store has a registry's index under its digest, but only one platform of it.
                            Ok(download) if download.vouched && is_foreign => {
                                (FetchFailure::Missing, nothing())
                            }
                            Ok(download) => return Ok(download),
                            Err(refused) => refused,
                        }
                    }
                    Some(Availability::Busy) => (FetchFailure::Busy, nothing()),
                    Some(Availability::Lacks) => (FetchFailure::Missing, nothing()),
                    Some(Availability::Failed(reason)) => (FetchFailure::Missing, reason),
                    None => (FetchFailure::Unresponsive, "not responding".to_owned()),
                };
                reasons.remove(&member);
                if !reason.is_empty() {
                    reasons.insert(member, format!("{}: {reason}", source.name));
                }
                search.on_answer(member, outcome);
            }
        }
    }

    /// Like [`Images::query`], but treats an image for another platform as missing. A registry digest can refer to one
    /// image per platform, and a member has only the image for its own.
    pub(super) async fn query_runnable(
        &self,
        member: NodeId,
        query: &ImageQuery,
    ) -> Option<Availability> {
        let availability = self.query(member, query).await?;
        if let (
            ImageQuery::Image(requested) | ImageQuery::Part { image: requested, .. },
            Availability::Has { image, os, architecture, .. },
        ) = (query, &availability)
            && image != requested
            && self.engine.is_foreign_platform(os, architecture).await
        {
            return Some(Availability::Lacks);
        }
        Some(availability)
    }

    /// Queries a member for an image or part. Returns `None` if it does not respond.
    pub(super) async fn query(&self, member: NodeId, query: &ImageQuery) -> Option<Availability> {
        let request = wire::encode(&PeerRequest::Image(query.clone())).ok()?;
        let call = async {
            let mut reader = self.gossip.call(member, &request).await.ok()?;
            match reader.next().await {
                Some(Ok(answer)) => wire::decode(&answer).ok(),
                Some(Err(_)) => None,
                // A member that closes the stream without a response has nothing to serve.
                None => Some(Availability::Lacks),
            }
        };
        wait_while_up(PROMPT_RESPONSE..QUERY_TIMEOUT, || self.is_source(member), call).await?
    }

    async fn next_frame(&self, source: NodeId, reader: &mut CallReader) -> Option<Bytes> {
        wait_while_up(IDLE_TIMEOUTS, || self.is_source(source), reader.next()).await??.ok()
    }

    async fn request(
        &self,
        source: &ImagePeer,
        request: &BlobRequest,
    ) -> Result<Download, (FetchFailure, String)> {
        let silent = |reason: &str| (FetchFailure::Unresponsive, reason.to_owned());
        let request = wire::encode(request).map_err(|error| silent(&error.to_string()))?;
        let call = self.gossip.call_for_blob(source.id, &request).await;
        let mut reader = call.map_err(|error| silent(&error.to_string()))?;
        let mut vouched = false;
        loop {
            let head = self.next_frame(source.id, &mut reader).await;
            let Some(head) = head else { return Err(silent("stopped responding")) };
            match wire::decode(&head) {
                Ok(BlobHeader::Wait) => {}
                Ok(BlobHeader::Vouched) => vouched = true,
                Ok(BlobHeader::Busy) => return Err((FetchFailure::Busy, String::new())),
                Ok(BlobHeader::Lacks(reason)) => return Err((FetchFailure::Missing, reason)),
                Ok(BlobHeader::Bytes(size)) => {
                    return Ok(Download { source: source.clone(), size, vouched, reader });
                }
                Err(error) => return Err((FetchFailure::WrongContent, error.to_string())),
            }
        }
    }
}
