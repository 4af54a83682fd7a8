//! The replication jobs that use a peer connection: requests, inventories, fills and rounds.

mod mixed;
mod reuse;
mod scan;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use gossip::{CallReader, CallWriter};
use membership::id::NodeId;
use membership::time::Millis;
use membership::wire;
use shoal_model::io::volumes::{Labels, Position};
use shoal_replication::{JobFailure, JobResult, Outcome, Request, Response, SnapshotOutcome};
use shoal_system::lock::locked;
use shoal_system::rate::BandwidthLimiter;
use shoal_volume_sync::{
    Bases, Copy, Dirs, Error, MixedSource, SnapshotSource, Source, Target, cgroup_of, damage,
};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use self::mixed::MixedSender;
use self::scan::ScanSender;
use super::disk::{disk_failure, has_files};
use super::disk_space::{self, SpaceCheckedReader};
use super::snapshots::{SnapshotSender, SpaceWatch};
use super::verification::{Verifier, open_caches, verified_at};
use super::writers::WriterListings;
use super::{JobContext, blocking, failure, millis, pipe, repair};
use crate::RoundMethod;

const BROKEN: &str = "the connection broke";
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One end of a call.
#[derive(Debug, Default)]
pub(super) struct Stream {
    reader: Mutex<Option<CallReader>>,
    writer: Mutex<Option<CallWriter>>,
    sending: Mutex<Option<SenderState>>,
    /// Set while the stream holds snapshots, and restarted with each round.
    space: std::sync::Mutex<Option<SpaceWatch>>,
    writers: WriterListings,
    pub(super) verifier: Verifier,
    closed: CancellationToken,
}

/// The sender's view of the receiver's copy.
#[derive(Debug)]
struct SenderState {
    bundle: Vec<Dirs>,
    /// The indexes of the volumes without snapshots.
    scanned: Vec<usize>,
    sender: Sender,
}

#[derive(Debug)]
enum Sender {
    Scan(ScanSender),
    Snapshots(SnapshotSender),
    Mixed(Box<MixedSender>),
}

/// Returns the items that belong to the volumes with these indexes.
fn select<T: Clone>(all: &[T], indexes: &[usize]) -> Vec<T> {
    indexes.iter().filter_map(|index| all.get(*index).cloned()).collect()
}

impl Stream {
    pub(super) fn for_response(writer: CallWriter) -> Self {
        Self { writer: Mutex::new(Some(writer)), ..Self::default() }
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    pub(super) async fn unless_closed(&self, job: impl Future<Output = JobResult>) -> JobResult {
        let watched = async {
            // Heartbeats are too short for the periodic check, and are the only jobs while a round is unconfirmed.
            self.check_space().await?;
            self.verifier.caches.check()?;
            let mut job = std::pin::pin!(job);
            loop {
                match timeout(SPACE_CHECK_INTERVAL, &mut job).await {
                    Ok(result) => return result,
                    Err(_) => self.check_space().await?,
                }
            }
        };
        self.closed
            .run_until_cancelled(watched)
            .await
            .unwrap_or_else(|| Err("the stream was closed".into()))
    }

    async fn check_space(&self) -> Result<(), JobFailure> {
        let Some(watch) = locked(&self.space).clone() else { return Ok(()) };
        watch.check().await
    }

    pub(super) async fn receive(&self, limit: Millis) -> Result<Response, JobFailure> {
        let mut reader = self.reader.lock().await;
        let next = timeout(Duration::from_millis(limit.0), reader.as_mut().ok_or(BROKEN)?.next());
        let frame = next.await.map_err(|_| JobFailure::Timeout)?;
        wire::decode(&frame.ok_or("the connection ended")?.map_err(failure)?).map_err(failure)
    }

    pub(super) async fn send(&self, response: &Response) -> Result<(), JobFailure> {
        self.send_frame(&wire::encode(response).map_err(failure)?).await
    }

    /// Waits until the caller has dropped the call. Nothing can be sent meanwhile.
    pub(super) async fn abandoned(&self) {
        if let Some(writer) = self.writer.lock().await.as_mut() {
            writer.abandoned().await;
        }
    }

    async fn send_frame(&self, frame: &[u8]) -> Result<(), JobFailure> {
        self.writer.lock().await.as_mut().ok_or(BROKEN)?.send(frame).await.map_err(failure)
    }

    /// Sends the frames, followed by the terminating empty frame.
    async fn send_all(
        &self,
        mut frames: mpsc::Receiver<Bytes>,
        rate: &BandwidthLimiter,
    ) -> Result<(), JobFailure> {
        while let Some(frame) = frames.recv().await {
            rate.acquire(frame.len()).await;
            self.send_frame(&frame).await?;
        }
        self.send_frame(&[]).await
    }

    /// Runs blocking work on the sending state.
    async fn with_sending<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SenderState) -> Result<T, JobFailure> + Send + 'static,
    ) -> Result<T, JobFailure> {
        let mut slot = self.sending.lock().await;
        let mut sending = slot.take().ok_or(BROKEN)?;
        let done = blocking(move || work(&mut sending).map(|result| (sending, result)));
        let (sending, result) = done.await?;
        *slot = Some(sending);
        Ok(result)
    }
}

impl JobContext {
    pub(super) async fn call(
        &self,
        to: NodeId,
        request: &Request,
    ) -> Result<CallReader, JobFailure> {
        let request = wire::encode(request).map_err(failure)?;
        self.gossip.call_for_blob(to, &request).await.map_err(failure)
    }

    pub(super) async fn open(
        &self,
        stream: &Stream,
        to: NodeId,
        request: &Request,
    ) -> Result<(), JobFailure> {
        *stream.reader.lock().await = Some(self.call(to, request).await?);
        Ok(())
    }

    pub(super) async fn ask(
        &self,
        to: NodeId,
        request: &Request,
        limit: Millis,
    ) -> Result<Response, JobFailure> {
        let stream = Stream::default();
        let exchange = async {
            self.open(&stream, to, request).await?;
            stream.receive(limit).await
        };
        timeout(Duration::from_millis(limit.0), exchange).await.map_err(|_| JobFailure::Timeout)?
    }

    pub(super) async fn send_inventory(
        &self,
        volumes: &[String],
        stream: &Stream,
        bases: Vec<u64>,
        cached: Vec<usize>,
    ) -> JobResult {
        let bundle = self.local.bundle_dirs(volumes, Some(&Labels::new())).await?;
        let (mut out, frames) = pipe::writer();
        let listing = self.local.on_disk(volumes, move |target| {
            let failed = |error| disk_failure(&bundle, error);
            let target = target.insert(Target::open(&bundle).map_err(failed)?);
            let mut caches = vec![None; bundle.len()];
            for (index, cache) in cached.iter().zip(open_caches(&select(&bundle, &cached))) {
                caches[*index] = cache;
            }
            target.resume_with(&bases, &caches, &mut out).map_err(failed)?;
            // An unmarked volume was empty when it was inspected, and has no seal that would protect files written since.
            for dirs in &bundle {
                if Copy::mark_of(&dirs.meta_dir).map_err(failure)?.is_none() && has_files(dirs)? {
                    return Err("files have appeared in the volume".into());
                }
            }
            out.flush().map_err(failure)?;
            Ok(verified_at(&caches))
        });
        let unlimited = BandwidthLimiter::new(None);
        let (listed, sent) = tokio::join!(listing, stream.send_all(frames, &unlimited));
        let oldest_read = listed?;
        self.local.status.record_verification(volumes, oldest_read);
        sent.map(|()| if oldest_read.is_some() { Outcome::UsesCache } else { Outcome::Done })
    }

    pub(super) async fn apply(
        &self,
        volumes: &[String],
        stream: &Stream,
        position: Option<Position>,
        reserve: bool,
        log_dir: Option<PathBuf>,
    ) -> JobResult {
        let (status, names) = (self.local.status.clone(), volumes.to_vec());
        let (core, runtime) = (self.core.clone(), tokio::runtime::Handle::current());
        self.receive_data(volumes, stream, move |target, mut from, disk| {
            let progress = &mut |arrived| status.record_progress(&names, arrived);
            let limit =
                |dir: &Path| if reserve { disk_space::available_for_growth(dir) } else { u64::MAX };
            match position {
                Some(position) => {
                    let applied = match &log_dir {
                        Some(dir) => target.log_round(dir, &limit, &mut from, position),
                        None => target.round_within_each(&limit, &mut from, position),
                    };
                    status.record_applied(&names, target, &applied);
                    applied?;
                    if target.take_repair() {
                        status.record_repair(&names);
                        runtime.spawn(repair::request_backups(core, names.clone()));
                    }
                    if let Some(ago) = target.verified_ago() {
                        return Ok(Outcome::Scrubbed { ago: millis(ago) });
                    }
                }
                None if reserve => {
                    target.fill(&mut SpaceCheckedReader::new(from, disk), progress)?
                }
                None => target.fill(&mut from, progress)?,
            }
            Ok(Outcome::Done)
        })
        .await
    }

    pub(super) async fn spool(
        &self,
        volumes: &[String],
        stream: &Stream,
        reserve: bool,
    ) -> Result<(), JobFailure> {
        self.receive_data(volumes, stream, move |target, mut from, disk| {
            if reserve {
                target.catch_up(&mut SpaceCheckedReader::for_growth(from, disk))
            } else {
                target.catch_up(&mut from)
            }
        })
        .await
    }

    /// Passes the frames up to the next empty one to `store`, along with the local copy and a directory on its disk.
    async fn receive_data<T: Send + 'static>(
        &self,
        volumes: &[String],
        stream: &Stream,
        store: impl FnOnce(&mut Target, pipe::FrameReader, &Path) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, JobFailure> {
        // The reserve protects the host's own disk, which an image cannot fill.
        let bundle = self.local.bundle_dirs(volumes, None).await?;
        let dirs = bundle.iter().map(|dirs| dirs.data.clone());
        let disk = dirs.min_by_key(|data| shoal_volume_sync::btrfs::is_subvolume(data));
        let (frames, from) = pipe::reader();
        let applying = self.local.on_disk(volumes, move |slot| {
            // After a failure the stream starts again with an inventory.
            let mut target = slot.take().ok_or("the local copy has changed since its inventory")?;
            let outcome = store(&mut target, from, &disk.unwrap_or_default())
                .map_err(|error| disk_failure(&bundle, error))?;
            *slot = Some(target);
            Ok(outcome)
        });
        let mut reader = stream.reader.lock().await;
        let (complete, applied) =
            tokio::join!(pipe::receive(reader.as_mut().ok_or(BROKEN)?, frames), applying);
        let outcome = applied?;
        if complete { Ok(outcome) } else { Err(BROKEN.into()) }
    }

    /// Fetches the receiver's inventory. While `is_running` reports that a task is writing, compression is reduced to
    /// leave it the CPU.
    pub(super) async fn fetch_inventory(
        &self,
        volumes: &[String],
        stream: &Stream,
        from: NodeId,
        verify: bool,
        is_running: impl Fn() -> bool + Send + Sync + 'static,
    ) -> JobResult {
        let bundle = self.local.bundle_dirs(volumes, None).await?;
        // This host may be a standby that a new writer fetches from.
        super::logs::apply_to_files(bundle.clone()).await?;
        let volume = volumes.first().cloned().unwrap_or_default();
        let dirs = bundle.clone();
        let bases = blocking(move || Ok::<_, JobFailure>(Bases::find(&dirs))).await?;
        let scanned = bases.as_ref().map_or_else(|| (0..bundle.len()).collect(), Bases::scanned);
        *locked(&stream.space) = SpaceWatch::start(&bundle, &scanned, volumes, &self.local.status);
        let (request, outcome) = match &bases {
            Some(bases) if scanned.is_empty() => {
                (Request::Resume { volume, bases: bases.ids() }, Outcome::UsesSnapshots)
            }
            Some(bases) => {
                (Request::resume(volume, bases.ids(), &scanned), Outcome::UsesBothMethods)
            }
            None => (Request::Inventory { volume }, Outcome::UsesCache),
        };
        let mut reader = self.call(from, &request).await?;
        let (frames, mut inventory) = pipe::reader();
        let probes = volumes.iter().map(|volume| stream.writers.probe(&self.local.engine, volume));
        let probes = select(&Vec::from_iter(probes), &scanned);
        let used_caches = stream.verifier.caches.clone();
        let reading = blocking(move || {
            let caches = open_caches(&bundle);
            used_caches.add(&caches);
            let configure = |source: Source| {
                let source = source.use_caches(&select(&caches, &scanned));
                source.watch_writers(|index| probes[index].clone()).throttle_while(is_running)
            };
            let sender = match bases {
                Some(bases) if scanned.is_empty() => {
                    let source = SnapshotSource::new(bases, from, &mut inventory, verify);
                    Sender::Snapshots(SnapshotSender::new(source.map_err(failure)?))
                }
                Some(bases) => {
                    let source =
                        MixedSource::new(&bundle, bases, from, &mut inventory, verify, configure);
                    let plain = select(&bundle, &scanned);
                    Sender::Mixed(Box::new(MixedSender::new(source.map_err(failure)?, plain)))
                }
                None => {
                    let source =
                        Source::from_inventory(&bundle, &mut inventory).map_err(failure)?;
                    Sender::Scan(ScanSender::new(configure(source), bundle.clone()))
                }
            };
            Ok::<_, JobFailure>(SenderState { bundle, scanned, sender })
        });
        let (complete, sending) = tokio::join!(pipe::receive(&mut reader, frames), reading);
        if !complete {
            return Err(BROKEN.into());
        }
        *stream.sending.lock().await = Some(sending?);
        Ok(outcome)
    }

    /// Returns how many bytes differed.
    pub(super) async fn fill(&self, stream: &Stream) -> Result<u64, JobFailure> {
        self.send_bulk(stream, &Response::Fill, |sender, out| {
            let source = match sender {
                Sender::Scan(sender) => &mut sender.source,
                Sender::Snapshots(sender) => return sender.fill(out),
                Sender::Mixed(sender) => return sender.source.fill(out),
            };
            source.prescan()?;
            let difference = source.difference(out, None)?;
            let bytes = difference.changed_bytes;
            source.accept(difference);
            Ok(bytes)
        })
        .await
    }

    /// Returns how many bytes were sent.
    pub(super) async fn catch_up(&self, stream: &Stream) -> Result<u64, JobFailure> {
        self.send_bulk(stream, &Response::CatchUp, |sender, out| match sender {
            Sender::Scan(sender) => sender.source.catch_up(out),
            Sender::Mixed(sender) => sender.source.catch_up(out),
            Sender::Snapshots(_) => Err(Error::BasisMismatch),
        })
        .await
    }

    /// Sends `header`, and then the output of `write` while it is produced.
    async fn send_bulk<T: Send + 'static>(
        &self,
        stream: &Stream,
        header: &Response,
        write: impl FnOnce(&mut Sender, &mut dyn Write) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, JobFailure> {
        stream.send(header).await?;
        let (mut out, frames) = pipe::writer();
        let comparing = stream.with_sending(move |SenderState { sender, .. }| {
            let written = write(sender, &mut out).map_err(failure)?;
            out.flush().map_err(failure)?;
            Ok(written)
        });
        let (compared, sent) = tokio::join!(comparing, stream.send_all(frames, &self.rate));
        sent.and(compared)
    }

    pub(super) async fn snapshot(
        &self,
        volumes: &[String],
        stream: &Stream,
        force: bool,
        fingerprints: Option<Vec<u64>>,
        max_freeze: Millis,
        max_age: Millis,
    ) -> Result<SnapshotOutcome, JobFailure> {
        let is_final = fingerprints.is_some();
        let max_age = Duration::from_millis(max_age.0);
        let prescan = stream.with_sending(move |SenderState { bundle, sender, .. }| {
            let all = Vec::from_iter(0..bundle.len());
            Ok(match sender {
                Sender::Scan(sender) => (sender.prescan(is_final)? || force).then_some(all),
                // The snapshot of a single volume is atomic, whatever writes to it.
                Sender::Snapshots(_) => Some(if all.len() > 1 { all } else { Vec::new() }),
                Sender::Mixed(sender) => Some(sender.prepare(all, is_final, max_age)?),
            })
        });
        let Some(to_freeze) = prescan.await? else { return Ok(SnapshotOutcome::Unchanged) };
        let to_freeze = if is_final { volumes.to_vec() } else { select(volumes, &to_freeze) };
        let list_writers = || stream.writers.list(&self.local.engine, &to_freeze);
        let pids = list_writers().await?;
        // Containers that share the volume are frozen for a final round too.
        if is_final
            && !pids.is_empty()
            && !self.local.engine.has_only_declared_writers(volumes).await?
        {
            return Ok(SnapshotOutcome::Disturbed { frozen: Millis::ZERO });
        }
        let Some(cgroups) = pids.iter().copied().map(cgroup_of).collect::<Option<Vec<_>>>() else {
            return Ok(SnapshotOutcome::NoCgroup);
        };
        let freezer = self.freezer.clone();
        let taken = stream.with_sending(move |sending| {
            let limit = Duration::from_millis(max_freeze.0);
            let snapshot = match &mut sending.sender {
                Sender::Scan(sender) => sender.snapshot(&freezer, &cgroups, force, limit)?,
                Sender::Mixed(sender) => sender.snapshot(&freezer, &cgroups, force, limit)?,
                Sender::Snapshots(sender) => {
                    sender.capture(&freezer, &cgroups, force, limit, max_age)?
                }
            };
            if matches!(snapshot, SnapshotOutcome::Taken { .. } | SnapshotOutcome::Captured { .. })
            {
                require_undamaged(&sending.bundle)?;
            }
            Ok((snapshot, sending.bundle.clone(), sending.scanned.clone()))
        });
        let ((snapshot, bundle, scanned), status) = (taken.await?, &self.local.status);
        if matches!(snapshot, SnapshotOutcome::Captured { .. } | SnapshotOutcome::Unchanged) {
            *locked(&stream.space) = SpaceWatch::start(&bundle, &scanned, volumes, status);
        }
        for (index, volume) in volumes.chunks(1).enumerate() {
            let is_scanned = scanned.contains(&index);
            let method = if is_scanned { RoundMethod::Scan } else { RoundMethod::Snapshots };
            status.record_snapshot(volume, method, snapshot, max_freeze);
        }
        // A container that has started since the listing was not frozen.
        if let SnapshotOutcome::Taken { frozen } | SnapshotOutcome::Captured { frozen, .. } =
            snapshot
            && !is_final
            && !list_writers().await?.is_subset(&pids)
        {
            return Ok(SnapshotOutcome::Disturbed { frozen });
        }
        let Some(expected) = fingerprints else { return Ok(snapshot) };
        let found = self
            .local
            .on_disk(volumes, move |_| shoal_volume_sync::inspect(&bundle).map_err(failure))
            .await?;
        let unchanged = found.iter().map(|volume| volume.fingerprint).eq(expected);
        Ok(if unchanged { snapshot } else { SnapshotOutcome::Disturbed { frozen: Millis::ZERO } })
    }

    pub(super) async fn send_round(
        &self,
        volumes: &[String],
        stream: &Stream,
        header: &Response,
    ) -> JobResult {
        let mut sending = stream.sending.lock().await;
        let Sender::Scan(ScanSender { source, round, .. }) =
            &mut sending.as_mut().ok_or(BROKEN)?.sender
        else {
            drop(sending);
            return self.stream_round(volumes, stream, header).await;
        };
        let (bytes, difference) = round.take().ok_or("there is no snapshot to send")?;
        debug!(?header, bytes = bytes.len(), stood = ?difference.frozen_for, read = difference.read, "sending a replication round");
        let changed_bytes = difference.changed_bytes;
        source.accept(difference);
        stream.send(header).await?;
        let mut writer = stream.writer.lock().await;
        let writer = writer.as_mut().ok_or(BROKEN)?;
        pipe::send(writer, &bytes, &self.rate).await?;
        writer.send(&[]).await.map_err(failure)?;
        Ok(Outcome::Filled { bytes: changed_bytes })
    }

    /// Sends a round while it is read from its snapshots.
    async fn stream_round(
        &self,
        volumes: &[String],
        stream: &Stream,
        header: &Response,
    ) -> JobResult {
        let is_final = matches!(header, Response::DatedRound(round) if round.last);
        let (status, names) = (self.local.status.clone(), volumes.to_vec());
        let sending = self.send_bulk(stream, header, move |sender, out| {
            let (sent, scanned) = match sender {
                Sender::Scan(_) => return Err(Error::BasisMismatch),
                Sender::Snapshots(sender) => (sender.write_round(is_final, out)?, None),
                Sender::Mixed(sender) => {
                    let (sent, scanned) = sender.write_round(is_final, out)?;
                    (sent, Some(scanned))
                }
            };
            if let Some(result) = &sent.scrub {
                status.record_scrub(&names, result);
            }
            let bytes = sent.changed_bytes;
            Ok(match scanned {
                Some(scanned) => Outcome::SentMixedRound { scanned, from_snapshots: bytes },
                None => Outcome::Filled { bytes },
            })
        });
        sending.await
    }
}

/// Fails if a round may lack writes that did not reach the disk. Taking the round has itself written back pages, and only
/// a sync reports the errors of that.
fn require_undamaged(bundle: &[Dirs]) -> Result<(), JobFailure> {
    for Dirs { data, meta_dir } in bundle {
        damage::sync_image(data).map_err(failure)?;
        if damage::exists(data, meta_dir) {
            return Err("the volume is damaged".into());
        }
    }
    Ok(())
}
