//! Verifies the [hash caches](HashCache) of a stream's volumes: in the background, and at once before a planned move.
//!
//! A mismatch ends the stream, and the next one repairs the copy. The standby then counts it, and requests new backups.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use membership::id::NodeId;
use shoal_replication::{JobFailure, JobResult, Outcome, Request, Response};
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use shoal_volume_sync::{Dirs, Error, HashCache, Pace, Side, set_spill_directory};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::warn;

use super::transfer::Stream;
use super::{JobContext, SharedStatus, blocking, failure};

/// The pause between two background passes. Most of them only check the metadata.
const PASS_INTERVAL: Duration = Duration::from_secs(600);
/// A standby's first pass adds the files that the stream has begun with, as soon as their stamps can be confirmed.
const FIRST_STANDBY_PASS: Duration = Duration::from_secs(65);

/// The cache of each volume of a bundle, if it has one.
pub(super) type Caches = Vec<Option<Arc<HashCache>>>;

/// Blocks on the disk.
pub(super) fn open_caches(bundle: &[Dirs]) -> Caches {
    // The engine's directory of all volumes, which is outside of any image.
    if let Some(root) = bundle.first().and_then(|dirs| dirs.data.ancestors().nth(2)) {
        set_spill_directory(root);
    }
    bundle.iter().map(HashCache::open).collect()
}

/// When the least recently read content was read, as far as the caches stand in for it.
pub(super) fn verified_at(caches: &Caches) -> Option<Duration> {
    caches.iter().flatten().filter_map(|cache| cache.verified_at()).min()
}

/// Runs a pass over each cache. It is cancelled when the future is dropped.
async fn verify(caches: Caches, side: Side, pace: Pace) -> Result<(), JobFailure> {
    let token = CancellationToken::new();
    let _guard = token.clone().drop_guard();
    blocking(move || {
        let results = caches.iter().flatten().map(|cache| {
            match cache.verify(side, pace, &|| token.is_cancelled()) {
                // A mismatch has been logged and recorded. A pass that has given way continues next time.
                Ok(_) | Err(Error::Timeout) => Ok(()),
                Err(error) => Err(failure(error)),
            }
        });
        // A volume that fails must not keep the others from being verified.
        Vec::from_iter(results).into_iter().collect()
    })
    .await
}

/// A cache, and its number of mismatches when a stream began to use it.
type UsedCache = (Arc<HashCache>, u64);

/// The caches that a stream relies on.
#[derive(Clone, Debug, Default)]
pub(super) struct UsedCaches(Arc<Mutex<Vec<UsedCache>>>);

impl UsedCaches {
    pub(super) fn add(&self, caches: &Caches) {
        let mut used = locked(&self.0);
        for cache in caches.iter().flatten() {
            if !used.iter().any(|(known, _)| Arc::ptr_eq(known, cache)) {
                used.push((Arc::clone(cache), cache.mismatches()));
            }
        }
    }

    fn all(&self) -> Caches {
        locked(&self.0).iter().map(|(cache, _)| Some(Arc::clone(cache))).collect()
    }

    /// Fails if the stream has to end.
    pub(super) fn check(&self) -> Result<(), JobFailure> {
        if locked(&self.0).iter().any(|(cache, before)| cache.mismatches() != *before) {
            return Err("a file has failed its verification, so the copy is compared again".into());
        }
        Ok(())
    }
}

/// The verification that belongs to one stream. It ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct Verifier {
    pub(super) caches: UsedCaches,
    background: Mutex<Option<DropGuard>>,
}

async fn verify_periodically(
    volumes: Vec<String>,
    bundle: Vec<Dirs>,
    side: Side,
    used: UsedCaches,
    status: SharedStatus,
) {
    let open = async || {
        let bundle = bundle.clone();
        let caches = blocking(move || Ok::<_, JobFailure>(open_caches(&bundle))).await?;
        used.add(&caches);
        Ok::<_, JobFailure>(caches)
    };
    let mut pause = PASS_INTERVAL;
    if side == Side::Standby {
        // An urgent pass has to end this stream too. A failure is reported below.
        drop(open().await);
        pause = FIRST_STANDBY_PASS;
    }
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, PASS_INTERVAL)).await;
        let pass = async {
            // The volume may have become large enough for a cache.
            let caches = open().await?;
            verify(caches.clone(), side, Pace::Background).await?;
            status.record_verification(&volumes, verified_at(&caches));
            Ok::<_, JobFailure>(())
        };
        if let Err(error) = pass.await {
            warn!(?volumes, %error, "cannot verify a volume");
        }
    }
}

impl JobContext {
    /// Starts the stream's background verification, unless it runs. Call it after a round, so that it does not slow the first one.
    pub(super) async fn keep_verifying(&self, volumes: &[String], stream: &Stream, side: Side) {
        let Verifier { caches, background } = &stream.verifier;
        if locked(background).is_some() {
            return;
        }
        // The next round tries again.
        let Ok(bundle) = self.local.bundle_dirs(volumes, None).await else { return };
        let (token, status) = (CancellationToken::new(), self.local.status.clone());
        *locked(background) = Some(token.clone().drop_guard());
        let passes = verify_periodically(volumes.to_vec(), bundle, side, caches.clone(), status);
        spawn_task(token.run_until_cancelled_owned(passes));
    }

    /// Runs [`shoal_replication::Job::Reread`].
    pub(super) async fn reread(
        &self,
        volumes: &[String],
        stream: &Stream,
        to: NodeId,
    ) -> JobResult {
        let caches = stream.verifier.caches.all();
        let is_cached_here = !caches.is_empty();
        let there = async {
            let volume = volumes.first().cloned().unwrap_or_default();
            let mut call = self.call(to, &Request::Compare { volume }).await?;
            let mut responses = Vec::new();
            while let Some(frame) = call.next().await {
                responses
                    .push(membership::wire::decode(&frame.map_err(failure)?).map_err(failure)?);
                if responses.len() > 2 {
                    break;
                }
            }
            match &responses[..] {
                [] => Ok(false),
                [Response::Heartbeat(None), Response::Heartbeat(None)] => Ok(true),
                [.., Response::Refused(reason)] => Err(failure(reason)),
                _ => Err("the standby has not finished reading its copy".into()),
            }
        };
        let ((), is_cached_there) =
            tokio::try_join!(verify(caches, Side::Writer, Pace::Urgent), there)?;
        Ok(if is_cached_here || is_cached_there { Outcome::UsesCache } else { Outcome::Done })
    }

    /// Runs [`shoal_replication::Job::RereadCopy`].
    pub(super) async fn reread_copy(
        &self,
        volumes: &[String],
        call: &Stream,
    ) -> Result<(), JobFailure> {
        let bundle = self.local.bundle_dirs(volumes, None).await?;
        let caches = blocking(move || Ok::<_, JobFailure>(open_caches(&bundle))).await?;
        // A call that ends without a response means that there is nothing to wait for.
        if caches.iter().all(Option::is_none) {
            return Ok(());
        }
        call.send(&Response::Heartbeat(None)).await?;
        tokio::select! {
            verified = verify(caches.clone(), Side::Standby, Pace::Urgent) => verified?,
            () = call.abandoned() => return Err("the writer no longer waits".into()),
        }
        self.local.status.record_verification(volumes, verified_at(&caches));
        call.send(&Response::Heartbeat(None)).await
    }
}
