//! The replication jobs that use a peer connection: requests, inventories, fills and rounds.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use gossip::{CallReader, CallWriter};
use membership::id::NodeId;
use membership::time::Millis;
use membership::wire;
use shoal_model::io::volumes::{Labels, Position};
use shoal_replication::{Failure, JobResult, Request, Response, Snapshot};
use shoal_system::rate::BandwidthLimiter;
use shoal_volume_sync::{
    Copy, Dirs, Error, FreezeError, GroupDifference, Source, Target, cgroup_of,
};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::disk::{disk_failure, has_files, stored};
use super::disk_space::{self, SpaceCheckedReader};
use super::{JobContext, SharedFreezer, blocking, failure, pipe};

const BROKEN: &str = "the connection broke";

/// One end of a call.
#[derive(Debug, Default)]
pub(super) struct Stream {
    reader: Mutex<Option<CallReader>>,
    writer: Mutex<Option<CallWriter>>,
    sending: Mutex<Option<SenderState>>,
    closed: CancellationToken,
}

/// The sender's view of the receiver's copy.
#[derive(Debug)]
struct SenderState {
    source: Source,
    group: Vec<Dirs>,
    /// The snapshot that is waiting to be sent.
    round: Option<(Vec<u8>, GroupDifference)>,
}

impl Stream {
    pub(super) fn for_response(writer: CallWriter) -> Self {
        Self { writer: Mutex::new(Some(writer)), ..Self::default() }
    }

    pub(super) fn close(&self) {
        self.closed.cancel();
    }

    pub(super) async fn unless_closed(&self, job: impl Future<Output = JobResult>) -> JobResult {
        self.closed
            .run_until_cancelled(job)
            .await
            .unwrap_or_else(|| Err("the stream was closed".into()))
    }

    pub(super) async fn receive(&self, limit: Millis) -> Result<Response, Failure> {
        let mut reader = self.reader.lock().await;
        let next = timeout(Duration::from_millis(limit.0), reader.as_mut().ok_or(BROKEN)?.next());
        let frame = next.await.map_err(|_| "the other host does not respond")?;
        wire::decode(&frame.ok_or("the connection ended")?.map_err(failure)?).map_err(failure)
    }

    pub(super) async fn send(&self, response: &Response) -> Result<(), Failure> {
        self.send_frame(&wire::encode(response).map_err(failure)?).await
    }

    async fn send_frame(&self, frame: &[u8]) -> Result<(), Failure> {
        self.writer.lock().await.as_mut().ok_or(BROKEN)?.send(frame).await.map_err(failure)
    }

    /// Sends the frames, followed by the terminating empty frame.
    async fn send_all(
        &self,
        mut frames: mpsc::Receiver<Bytes>,
        rate: &BandwidthLimiter,
    ) -> Result<(), Failure> {
        while let Some(frame) = frames.recv().await {
            rate.acquire(frame.len()).await;
            self.send_frame(&frame).await?;
        }
        self.send_frame(&[]).await
    }

    /// Runs blocking work on the sending state.
    async fn with_sending<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SenderState) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Failure> {
        let mut slot = self.sending.lock().await;
        let mut sending = slot.take().ok_or(BROKEN)?;
        let done = blocking(move || work(&mut sending).map(|result| (sending, result)));
        let (sending, result) = done.await?;
        *slot = Some(sending);
        Ok(result)
    }
}

impl JobContext {
    async fn call(&self, to: NodeId, request: &Request) -> Result<CallReader, Failure> {
        let request = wire::encode(request).map_err(failure)?;
        self.gossip.call_for_blob(to, &request).await.map_err(failure)
    }

    pub(super) async fn open(
        &self,
        stream: &Stream,
        to: NodeId,
        request: &Request,
    ) -> Result<(), Failure> {
        *stream.reader.lock().await = Some(self.call(to, request).await?);
        Ok(())
    }

    pub(super) async fn ask(
        &self,
        to: NodeId,
        request: &Request,
        limit: Millis,
    ) -> Result<Response, Failure> {
        let stream = Stream::default();
        let exchange = async {
            self.open(&stream, to, request).await?;
            stream.receive(limit).await
        };
        timeout(Duration::from_millis(limit.0), exchange).await.map_err(failure)?
    }

    pub(super) async fn send_inventory(
        &self,
        volumes: &[String],
        stream: &Stream,
    ) -> Result<(), Failure> {
        let group = self.group_dirs(volumes, Some(&Labels::new())).await?;
        let (mut out, frames) = pipe::writer();
        let listing = self.on_disk(volumes, move |target| {
            let target = target.insert(Target::open(&group).map_err(disk_failure)?);
            target.inventory(&mut out).map_err(disk_failure)?;
            // An unmarked volume was empty when it was inspected, and has no seal that would protect files written since.
            for dirs in &group {
                if Copy::mark_of(&dirs.meta_dir).map_err(failure)?.is_none() && has_files(dirs)? {
                    return Err("files have appeared in the volume".into());
                }
            }
            out.flush().map_err(failure)
        });
        let unlimited = BandwidthLimiter::new(None);
        let (listed, sent) = tokio::join!(listing, stream.send_all(frames, &unlimited));
        listed.and(sent)
    }

    pub(super) async fn apply(
        &self,
        volumes: &[String],
        stream: &Stream,
        position: Option<Position>,
        reserve: bool,
    ) -> Result<(), Failure> {
        let (status, names) = (self.status.clone(), volumes.to_vec());
        self.receive_data(volumes, stream, move |target, mut from, disk| {
            let progress = &mut |arrived| status.record_progress(&names, arrived);
            let limit = if reserve { disk_space::available_for_growth(disk) } else { u64::MAX };
            match position {
                Some(position) => target.round_within(limit, &mut from, stored(position)),
                None if reserve => target.fill(&mut SpaceCheckedReader::new(from, disk), progress),
                None => target.fill(&mut from, progress),
            }
        })
        .await
    }

    pub(super) async fn spool(
        &self,
        volumes: &[String],
        stream: &Stream,
        reserve: bool,
    ) -> Result<(), Failure> {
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
    async fn receive_data(
        &self,
        volumes: &[String],
        stream: &Stream,
        store: impl FnOnce(&mut Target, pipe::FrameReader, &Path) -> Result<(), Error> + Send + 'static,
    ) -> Result<(), Failure> {
        let disk = self.group_dirs(volumes, None).await?.first().map(|dirs| dirs.data.clone());
        let (frames, from) = pipe::reader();
        let applying = self.on_disk(volumes, move |slot| {
            // After a failure the stream starts again with an inventory.
            let mut target = slot.take().ok_or("the local copy has changed since its inventory")?;
            store(&mut target, from, &disk.unwrap_or_default()).map_err(disk_failure)?;
            *slot = Some(target);
            Ok(())
        });
        let mut reader = stream.reader.lock().await;
        let (complete, applied) =
            tokio::join!(pipe::receive(reader.as_mut().ok_or(BROKEN)?, frames), applying);
        applied?;
        if complete { Ok(()) } else { Err(BROKEN.into()) }
    }

    /// Fetches the receiver's inventory. While `is_running` reports that a task is writing, compression is reduced to
    /// leave it the CPU.
    pub(super) async fn fetch_inventory(
        &self,
        volumes: &[String],
        stream: &Stream,
        from: NodeId,
        keep_allocation: bool,
        is_running: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Result<(), Failure> {
        let group = self.group_dirs(volumes, None).await?;
        let volume = volumes.first().cloned().unwrap_or_default();
        let mut reader = self.call(from, &Request::Inventory { volume }).await?;
        let (frames, mut inventory) = pipe::reader();
        let reading = blocking(move || {
            let source = Source::from_inventory(&group, &mut inventory).map_err(failure)?;
            let source = if keep_allocation { source.keep_allocation() } else { source };
            Ok::<_, Failure>(SenderState {
                source: source.throttle_while(is_running),
                group,
                round: None,
            })
        });
        let (complete, sending) = tokio::join!(pipe::receive(&mut reader, frames), reading);
        if !complete {
            return Err(BROKEN.into());
        }
        *stream.sending.lock().await = Some(sending?);
        Ok(())
    }

    /// Returns how many bytes differed.
    pub(super) async fn fill(&self, stream: &Stream) -> Result<u64, Failure> {
        self.send_bulk(stream, &Response::Fill, |source, out| {
            source.prescan()?;
            let difference = source.difference(out, None)?;
            let bytes = difference.changed_bytes;
            source.accept(difference);
            Ok(bytes)
        })
        .await
    }

    /// Returns how many bytes were sent.
    pub(super) async fn catch_up(&self, stream: &Stream) -> Result<u64, Failure> {
        self.send_bulk(stream, &Response::CatchUp, Source::catch_up).await
    }

    /// Sends `header`, and then the output of `write` while it is produced.
    async fn send_bulk(
        &self,
        stream: &Stream,
        header: &Response,
        write: fn(&mut Source, &mut dyn Write) -> Result<u64, Error>,
    ) -> Result<u64, Failure> {
        stream.send(header).await?;
        let (mut out, frames) = pipe::writer();
        let comparing = stream.with_sending(move |SenderState { source, .. }| {
            let bytes = write(source, &mut out).map_err(failure)?;
            out.flush().map_err(failure)?;
            Ok(bytes)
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
    ) -> Result<Snapshot, Failure> {
        let is_final = fingerprints.is_some();
        let prescan = stream.with_sending(move |SenderState { source, .. }| {
            if is_final {
                source.distrust_recent();
            }
            source.prescan().map_err(failure)
        });
        if !prescan.await? && !force {
            return Ok(Snapshot::Unchanged);
        }
        let pids = self.writer_pids(volumes).await?;
        if is_final && !pids.is_empty() {
            return Ok(Snapshot::Disturbed { frozen: Millis::ZERO });
        }
        let Some(cgroups) = pids.iter().copied().map(cgroup_of).collect::<Option<Vec<_>>>() else {
            return Ok(Snapshot::NoCgroup);
        };
        let freezer = self.freezer.clone();
        let taken = stream.with_sending(move |sending| {
            let limit = Duration::from_millis(max_freeze.0);
            Ok((sending.snapshot(&freezer, &cgroups, force, limit)?, sending.group.clone()))
        });
        let (snapshot, group) = taken.await?;
        // A container that has started since the listing was not frozen.
        if let Snapshot::Taken { frozen } = snapshot
            && !is_final
            && !self.writer_pids(volumes).await?.is_subset(&pids)
        {
            return Ok(Snapshot::Disturbed { frozen });
        }
        let Some(expected) = fingerprints else { return Ok(snapshot) };
        let found = self
            .on_disk(volumes, move |_| shoal_volume_sync::inspect(&group).map_err(failure))
            .await?;
        let unchanged = found.iter().map(|volume| volume.fingerprint).eq(expected);
        Ok(if unchanged { snapshot } else { Snapshot::Disturbed { frozen: Millis::ZERO } })
    }

    async fn writer_pids(&self, volumes: &[String]) -> Result<BTreeSet<u32>, Failure> {
        let mut pids = BTreeSet::new();
        for volume in volumes {
            pids.extend(self.engine.writer_pids(volume).await?);
        }
        Ok(pids)
    }

    pub(super) async fn send_round(
        &self,
        stream: &Stream,
        header: &Response,
    ) -> Result<(), Failure> {
        let mut sending = stream.sending.lock().await;
        let SenderState { source, round, .. } = sending.as_mut().ok_or(BROKEN)?;
        let (bytes, difference) = round.take().ok_or("there is no snapshot to send")?;
        debug!(?header, bytes = bytes.len(), stood = ?difference.frozen_for, read = difference.read, "sending a replication round");
        source.accept(difference);
        stream.send(header).await?;
        let mut writer = stream.writer.lock().await;
        let writer = writer.as_mut().ok_or(BROKEN)?;
        pipe::send(writer, &bytes, &self.rate).await?;
        writer.send(&[]).await.map_err(failure)
    }
}

impl SenderState {
    /// Computes the difference while the cgroups are frozen.
    fn snapshot(
        &mut self,
        freezer: &SharedFreezer,
        cgroups: &[PathBuf],
        force: bool,
        limit: Duration,
    ) -> Result<Snapshot, Failure> {
        let mut bytes = Vec::new();
        let (compared, elapsed) = if cgroups.is_empty() {
            (self.source.difference(&mut bytes, None), Duration::ZERO)
        } else {
            freezer.with(|freezer| {
                let started = Instant::now();
                let compared = match freezer.freeze(cgroups, limit) {
                    Ok(frozen) => {
                        self.source.frozen_difference(frozen, &mut bytes, Some(started + limit))
                    }
                    Err(FreezeError::Gone(_) | FreezeError::Timeout(_)) => Err(Error::Thawed),
                    Err(error) => Err(Error::Freeze(error)),
                };
                (compared, started.elapsed())
            })?
        };
        let millis = |span: Duration| Millis(u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        match compared {
            Ok(difference) if difference.is_empty() && !force => {
                self.source.accept(difference);
                Ok(Snapshot::Unchanged)
            }
            Ok(difference) => {
                let frozen = millis(difference.frozen_for);
                self.round = Some((bytes, difference));
                Ok(Snapshot::Taken { frozen })
            }
            Err(Error::Thawed) if elapsed < limit => {
                Ok(Snapshot::Disturbed { frozen: millis(elapsed) })
            }
            Err(Error::Timeout | Error::Thawed) => Ok(Snapshot::TooLarge),
            Err(error) => Err(failure(error)),
        }
    }
}
