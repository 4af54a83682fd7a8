//! Serves images to members from the layer cache. On the first request, the local engine fills the cache with a push.

use std::io::SeekFrom;
use std::sync::{Arc, LazyLock, MutexGuard};
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use futures_util::future::{BoxFuture, join_all};
use gossip::{BlobCall, CallWriter};
use membership::id::NodeId;
use membership::time::Instant;
use membership::wire;
use shoal_core::images::ImageDigest;
use shoal_core::images::backup::catalog_key;
use shoal_core::images::fanout::{UploadDecision, UploadTracker};
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use super::engine::ImageInfo;
use super::manifest::Manifest;
use super::protocol::{Availability, BlobHeader, BlobRequest, ImageQuery};
use super::registry::REPOSITORY;
use super::{Images, LOCAL_REGISTRY, UNNAMED};

/// Maximum number of concurrent layer uploads. Many hosts get an image faster from hosts that just received it than
/// from one host that splits its bandwidth among them all.
pub(super) const MAX_CONCURRENT_UPLOADS: usize = 2;
/// Interval between keepalives to a member that is waiting for a push.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
const FRAME_BYTES: usize = 128 * 1024;
/// Maximum length of an error reason sent to a member, in characters.
const MAX_REASON_CHARS: usize = 300;
/// Interval for evicting unused cache entries.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

impl Images {
    /// Serves members' requests until the node stops.
    pub fn serve_members(
        self: Arc<Self>,
        mut calls: mpsc::Receiver<BlobCall>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut cleanup = tokio::time::interval(CLEANUP_INTERVAL);
            loop {
                tokio::select! {
                    call = calls.recv() => {
                        let Some(call) = call else { return };
                        spawn_task(Arc::clone(&self).handle_call(call));
                    }
                    _ = cleanup.tick() => self.cache.evict_unused(),
                }
            }
        })
    }

    /// Responds to a member's availability query.
    pub fn availability<'a>(
        self: &'a Arc<Self>,
        query: &'a ImageQuery,
        requester: NodeId,
    ) -> BoxFuture<'a, Availability> {
        Box::pin(self.find_availability(query, requester))
    }

    async fn find_availability(
        self: &Arc<Self>,
        query: &ImageQuery,
        requester: NodeId,
    ) -> Availability {
        if let ImageQuery::Image(image) = query
            && self.pulls.is_active(*image)
        {
            return Availability::Busy;
        }
        let info = match query {
            ImageQuery::Name(name) => self.engine.inspect(name).await,
            ImageQuery::Pulled(name) => self.engine.inspect_pulled(name).await,
            ImageQuery::Backup(image) => Ok(self.archive.find(*image)),
            ImageQuery::BackupOf(name) => {
                let key = catalog_key(name);
                match (self.archive.find_by_name(name), locked(&self.backup_errors).get(&key)) {
                    (None, Some(reason)) => {
                        return Availability::Failed(
                            reason.chars().take(MAX_REASON_CHARS).collect(),
                        );
                    }
                    (found, _) => Ok(found),
                }
            }
            ImageQuery::Part { image, part }
                if self.cache.has(*part) || self.cache.manifest(*part).is_some() =>
            {
                Ok(Some(ImageInfo::from_digest(*image)))
            }
            ImageQuery::Image(image) | ImageQuery::Part { image, .. } => self.find(*image).await,
        };
        let busy = match query {
            ImageQuery::Part { image, part } if self.needs_permit(*part) => {
                !self.may_serve((*image, *part), requester, false)
                    || self.upload_permits.available_permits() == 0
            }
            _ => false,
        };
        match info {
            Ok(Some(_)) if busy => Availability::Busy,
            Ok(Some(info)) => Availability::Has {
                image: info.content,
                built: info.built,
                os: info.os,
                architecture: info.architecture,
                variant: info.variant,
            },
            Ok(None) => Availability::Lacks,
            Err(_) if self.engine.client.is_stopped().await => Availability::Lacks,
            Err(error) => Availability::Failed(error.chars().take(MAX_REASON_CHARS).collect()),
        }
    }

    /// Locks the per-layer upload history and returns it with the current time on its clock.
    pub(super) fn turns(&self) -> (MutexGuard<'_, UploadTracker>, Instant) {
        static START: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
        let ms = u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
        // No code panics while holding this lock.
        (locked(&self.turns), Instant(ms))
    }

    /// Returns whether this host serves a layer to a member, instead of leaving that to earlier recipients. With
    /// `begin`, also records the start of the upload.
    fn may_serve(
        self: &Arc<Self>,
        (image, part): (ImageDigest, ImageDigest),
        to: NodeId,
        begin: bool,
    ) -> bool {
        let turn = {
            let (mut turns, at) = self.turns();
            let turn = turns.decide(part, to, at);
            if begin && turn == UploadDecision::Serve {
                turns.on_started(part, to, at);
            }
            turn
        };
        let recipients = match turn {
            UploadDecision::Serve => return true,
            UploadDecision::Decline => return false,
            UploadDecision::DeclineAndCheck(recipients) => recipients,
        };
        let images = Arc::clone(self);
        spawn_task(async move {
            let query = ImageQuery::Part { image, part };
            let answers =
                join_all(recipients.iter().map(|member| images.query(*member, &query))).await;
            let have = recipients.iter().copied().zip(answers);
            let have = have.filter(|(_, response)| {
                response.as_ref().is_some_and(Availability::is_forthcoming)
            });
            let have = have.map(|(member, _)| member).collect();
            images.turns().0.on_checked(part, &recipients, &have);
        });
        false
    }

    /// Returns whether uploading the part needs an upload permit. Parts of at most one frame do not.
    fn needs_permit(&self, part: ImageDigest) -> bool {
        self.cache.size(part).is_none_or(|size| size > FRAME_BYTES as u64)
    }

    async fn handle_call(self: Arc<Self>, call: BlobCall) {
        let mut writer = call.response;
        // Fails only if the requester has disconnected.
        let _ = match wire::decode(&call.request) {
            Ok(BlobRequest::Image { image }) => self.send_root_manifest(&mut writer, image).await,
            Ok(BlobRequest::Part { image, part, from }) => {
                self.send_part(&mut writer, call.from, (image, part), from).await
            }
            Err(error) => {
                debug!(from = %call.from, %error, "cannot decode an image request");
                None
            }
        };
    }

    async fn send_root_manifest(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        image: ImageDigest,
    ) -> Option<()> {
        match self.prepare_image(writer, image).await? {
            Ok(root) => {
                if !root.describes(image) {
                    send_header(writer, &BlobHeader::Vouched).await?;
                }
                self.send_bytes(writer, &root.bytes).await
            }
            Err(reason) => send_header(writer, &BlobHeader::Lacks(reason)).await,
        }
    }

    async fn send_bytes(&self, writer: &mut CallWriter, bytes: &[u8]) -> Option<()> {
        send_header(writer, &BlobHeader::Bytes(bytes.len() as u64)).await?;
        for frame in bytes.chunks(FRAME_BYTES) {
            self.rate.acquire(frame.len()).await;
            writer.send(frame).await.ok()?;
        }
        Some(())
    }

    async fn send_part(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        to: NodeId,
        (image, part): (ImageDigest, ImageDigest),
        from: u64,
    ) -> Option<()> {
        let permit = self.needs_permit(part).then(|| self.upload_permits.try_acquire());
        if matches!(permit, Some(Err(_))) {
            return send_header(writer, &BlobHeader::Busy).await;
        }
        // Do not redirect a member that is resuming a layer.
        let has_turn = permit.is_some() && from == 0;
        if has_turn && !self.may_serve((image, part), to, true) {
            return send_header(writer, &BlobHeader::Busy).await;
        }
        let sent = self.send_from_cache(writer, (image, part), from).await;
        debug!(layer = %part, %to, from, whole = sent == Some(true), "sent a layer");
        if has_turn {
            let (mut turns, at) = self.turns();
            turns.on_finished(part, to, sent == Some(true), at);
        }
        sent.map(|_| ())
    }

    /// Sends a part from the layer cache. Returns whether it was sent completely.
    async fn send_from_cache(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        (image, part): (ImageDigest, ImageDigest),
        from: u64,
    ) -> Option<bool> {
        if !self.cache.has(part)
            && self.cache.manifest(part).is_none()
            && let Err(reason) = self.prepare_image(writer, image).await?
        {
            return send_header(writer, &BlobHeader::Lacks(reason)).await.map(|()| false);
        }
        if let Some(manifest) = self.cache.manifest(part) {
            return self.send_bytes(writer, &manifest.bytes).await.map(|()| true);
        }
        let Some((mut file, size)) = self.cache.read(part).await else {
            return send_header(writer, &BlobHeader::Lacks(String::new())).await.map(|()| false);
        };
        let mut left = size.checked_sub(from)?;
        file.seek(SeekFrom::Start(from)).await.ok()?;
        send_header(writer, &BlobHeader::Bytes(left)).await?;
        let mut frame = vec![0; FRAME_BYTES];
        let mut hash = Context::new(&SHA256);
        while left > 0 {
            let read = file.read(&mut frame).await.ok().filter(|read| *read > 0)?;
            self.rate.acquire(read).await;
            hash.update(&frame[..read]);
            writer.send(&frame[..read]).await.ok()?;
            left = left.saturating_sub(read as u64);
        }
        if from == 0 && hash.finish().as_ref() != part.0 {
            warn!(layer = %part, "a cached layer is corrupt; the engine will regenerate it");
            self.cache.remove(part);
            return Some(false);
        }
        Some(true)
    }

    /// Ensures that an image is in the layer cache, sending keepalives meanwhile. Returns `None` if the requester has
    /// disconnected.
    async fn prepare_image(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        image: ImageDigest,
    ) -> Option<Result<Arc<Manifest>, String>> {
        let images = Arc::clone(self);
        // Spawned because other members may still need the push after this requester disconnects.
        let mut pushing = spawn_task(async move { images.ensure_cached(image).await });
        loop {
            tokio::select! {
                pushed = &mut pushing => {
                    return Some(pushed.unwrap_or_else(|error| Err(error.to_string())));
                }
                () = tokio::time::sleep(KEEPALIVE_INTERVAL) => send_header(writer, &BlobHeader::Wait).await?,
            }
        }
    }

    pub(super) async fn ensure_cached(
        self: &Arc<Self>,
        image: ImageDigest,
    ) -> Result<Arc<Manifest>, String> {
        // One push at a time, because compression uses all CPUs. Waiters then find the image cached.
        let _guard = self.push_lock.lock().await;
        if let Some(root) = self.cache.complete_root(image) {
            return Ok(root);
        }
        if let Some(root) = self.restore(image).await {
            return Ok(root);
        }
        let Some(info) = self.engine.find(image).await? else { return Err(String::new()) };
        let registry = self.start_registry().await?;
        let repository = format!("127.0.0.1:{}/{REPOSITORY}", registry.port);
        let (tag, auth) = (image.hex(), self.loopback.auth());
        // An image pulled by digest has no tag, so the temporary push tag could never be removed.
        if info.names.iter().all(|name| name.starts_with(&repository)) {
            self.engine.tag(info.content, &format!("{LOCAL_REGISTRY}/{UNNAMED}"), &tag).await?;
        }
        self.engine.tag(info.content, &repository, &tag).await?;
        let mut write_error = self.registry_state.write_error.subscribe();
        let pushed = tokio::select! {
            biased;
            // An engine that is still sending a layer sees the refusal as a broken connection, and retries for a minute.
            _ = write_error.changed() => Err(write_error.borrow().clone()),
            pushed = self.engine.push(&repository, &tag, auth.as_ref()) => pushed,
        };
        let untagged = self.engine.untag(&format!("{repository}:{tag}")).await;
        self.registry_state.clear_uploads();
        pushed?;
        if let Err(error) = untagged {
            debug!(%error, "cannot remove a temporary push tag");
        }
        info!(%image, "an image is ready for other hosts");
        self.cache
            .complete_root(image)
            .ok_or_else(|| "its engine did not push the complete image".to_owned())
    }
}

async fn send_header(writer: &mut CallWriter, head: &BlobHeader) -> Option<()> {
    let head = match head {
        BlobHeader::Lacks(reason) => {
            &BlobHeader::Lacks(reason.chars().take(MAX_REASON_CHARS).collect())
        }
        other => other,
    };
    writer.send(&wire::encode(head).ok()?).await.ok()
}
