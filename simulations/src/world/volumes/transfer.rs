//! The replication jobs that use a simulated call between two hosts.
//!
//! A frame arrives when the job that sends it ends, so the job's duration is its latency. A job waits while the hosts
//! cannot talk, and fails when their connection is gone.

use std::collections::VecDeque;

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::volumes::{Position, VolumeMark};
use shoal_replication::{
    Job, JobFailure, JobId, JobResult, Outcome, Request, Response, SnapshotOutcome, StreamId,
};

use super::snapshots::SnapshotStream;
use super::{Running, VolumeBug, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, NOTHING, Volume};
use crate::world::observation::{Observation, StandbyEvent, VolumeChange};

/// The ids of calls that belong to a single job begin here.
const FIRST_PRIVATE_STREAM: u64 = 1 << 62;
/// A connection that carries nothing for this long is closed.
const IDLE_TIMEOUT: Span = Span::secs(10);
const BROKEN: &str = "the connection broke";

/// One end of a call.
#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) peer: (HostIx, Boot, StreamId),
    pub(super) inbox: VecDeque<Frame>,
    pub(super) closed_by_peer: bool,
    /// On the sending side: the other side's inventory, until the first difference is sent.
    inventory: Option<Vec<Volume>>,
    /// On the sending side: the volumes as they were at the last snapshot, and when that was.
    pub(super) snapshot: Option<(Vec<Volume>, At)>,
    pub(super) snapshots: Option<SnapshotStream>,
    /// When this host has read its cached files, if the call is for a reread that has begun.
    pub(super) reread_until: Option<At>,
}

#[derive(Clone, Debug)]
pub(super) enum Frame {
    Response(Response),
    Inventory(Vec<Volume>),
    /// `base` is the inventory that it was computed from, or `None` if it follows another difference.
    Difference {
        entries: Vec<Entry>,
        base: Option<Vec<Volume>>,
        ends_scrub: bool,
    },
}

impl Endpoint {
    fn new(peer: (HostIx, Boot, StreamId)) -> Self {
        Self {
            peer,
            inbox: VecDeque::new(),
            closed_by_peer: false,
            inventory: None,
            snapshot: None,
            snapshots: None,
            reread_until: None,
        }
    }
}

/// `Ok(None)`: the job has to wait.
pub(super) type Progress = Result<Option<Outcome>, JobFailure>;

fn private_stream(job: JobId) -> StreamId {
    StreamId(FIRST_PRIVATE_STREAM + job.0)
}

impl World {
    /// Whether the hosts have a connection that both can use.
    pub(super) fn can_communicate(&self, a: HostIx, b: HostIx) -> bool {
        self.is_connected(a, b)
            && self.has_path(a, b)
            && self.hosts[a.i()].is_awake()
            && self.hosts[b.i()].is_awake()
    }

    /// Returns the host that `ix` reaches for this node ID.
    pub(in crate::world) fn resolve_host(&self, ix: HostIx, node: NodeId) -> Option<HostIx> {
        let host = self.reached(ix, self.host_of(node)?);
        (host != ix && self.hosts[host.i()].id == node).then_some(host)
    }

    pub(super) fn endpoint(
        &mut self,
        ix: HostIx,
        stream: StreamId,
    ) -> Result<&mut Endpoint, JobFailure> {
        self.driver(ix)
            .and_then(|driver| driver.streams.get_mut(&stream))
            .ok_or_else(|| BROKEN.into())
    }

    /// `None` while the job has to wait.
    pub(super) fn run_transfer(
        &mut self,
        ix: HostIx,
        id: JobId,
        running: &Running,
    ) -> Option<JobResult> {
        let timeout = match running.job {
            Job::Receive { timeout, .. } | Job::Ask { timeout, .. } => Span::from(timeout),
            // The wait for an inventory ends only with its stream.
            Job::FetchInventory { from, .. }
                if self
                    .resolve_host(ix, from)
                    .is_some_and(|peer| self.can_communicate(ix, peer)) =>
            {
                Span::secs(86_400)
            }
            Job::Reread { .. } | Job::RereadCopy { .. } => Span::secs(86_400),
            Job::FetchInventory { .. } | Job::Fill { .. } => IDLE_TIMEOUT + Span::secs(50),
            _ => IDLE_TIMEOUT,
        };
        let late = self.now.since(running.started) > timeout;
        let is_bulk = matches!(running.job, Job::Spool { .. } | Job::Apply { position: None, .. });
        let was_valid = is_bulk && self.has_valid_copy(ix, &running.volumes);
        let result = self.advance_transfer(ix, id, running).transpose();
        if was_valid {
            let is_still_valid = self.has_valid_copy(ix, &running.volumes);
            self.observe_standby(
                ix,
                &running.volumes[0],
                StandbyEvent::BulkReceived { is_still_valid },
            );
        }
        let result = result.or(late.then_some(Err(JobFailure::Timeout)));
        if result.is_some() {
            self.close_stream(ix, private_stream(id), None);
        }
        result
    }

    fn advance_transfer(&mut self, ix: HostIx, id: JobId, running: &Running) -> Progress {
        let volumes = &running.volumes;
        match &running.job {
            Job::Open { stream, to, request } => self.call(ix, *stream, *to, request),
            Job::Notify { to, request } => self.call(ix, private_stream(id), *to, request),
            Job::Receive { stream, .. } => self.receive(ix, *stream).map(as_response),
            Job::Ask { to, request, .. } => {
                let frame = self.exchange(ix, id, *to, request)?;
                if let Some(Frame::Response(Response::Copy { .. } | Response::UndatedCopy { .. })) =
                    frame
                    && let Some(host) = self.resolve_host(ix, *to)
                {
                    let change = VolumeChange::Described { to: ix };
                    self.observations.extend(volumes.iter().cloned().map(|volume| {
                        Observation::Volume { host, volume, change: change.clone() }
                    }));
                }
                Ok(as_response(frame))
            }
            Job::FetchInventory { stream, from, verify } => {
                let volume = volumes[0].clone();
                let request = match self.find_bases(ix, volumes) {
                    Some(bases) => Request::Resume { volume, bases },
                    None => Request::Inventory { volume },
                };
                if self.endpoint(ix, private_stream(id)).is_err() {
                    let state = SnapshotStream::new(volumes, verify.then_some(running.started));
                    self.endpoint(ix, *stream)?.snapshots =
                        matches!(request, Request::Resume { .. }).then_some(state);
                }
                let Some(Frame::Inventory(theirs)) = self.exchange(ix, id, *from, &request)? else {
                    return Ok(None);
                };
                let endpoint = self.endpoint(ix, *stream)?;
                endpoint.inventory = Some(theirs);
                Ok(Some(if endpoint.snapshots.is_some() {
                    Outcome::UsesSnapshots
                } else if self.uses_hash_caches {
                    Outcome::UsesCache
                } else {
                    Outcome::Done
                }))
            }
            Job::Reread { to, .. } => self.reread(ix, private_stream(id), volumes, *to),
            Job::RereadCopy { stream } => self.reread_copy(ix, *stream, volumes),
            Job::SendInventory { stream, bases, cached } => {
                self.endpoint(ix, *stream)?;
                let here = &mut self.hosts[ix.i()].volumes.local;
                let mut all: Vec<Volume> =
                    volumes.iter().map(|name| *here.entry(name.clone()).or_default()).collect();
                if all.iter().any(|volume| volume.mark.is_none() && volume.last != NOTHING) {
                    return Err("files have appeared in the volume".into());
                }
                let mut outcome = Outcome::Done;
                for (index, volume) in all.iter_mut().enumerate() {
                    let is_intact = volume.seal.is_some() && !volume.is_damaged;
                    if is_intact && bases.contains(&volume.last) {
                        volume.corrupt_since = None;
                    } else if is_intact && cached.contains(&index) && volume.is_cached {
                        (volume.corrupt_since, outcome) = (None, Outcome::UsesCache);
                    } else {
                        volume.compared_at = Some(self.now);
                    }
                }
                if self.volume_bug == Some(VolumeBug::SkipsVerification) {
                    all.iter_mut().for_each(|volume| volume.corrupt_since = None);
                }
                Ok(self.send_frames(ix, *stream, vec![Frame::Inventory(all)])?.and(Some(outcome)))
            }
            Job::Send { stream, response } => {
                self.send_frames(ix, *stream, vec![Frame::Response(response.clone())])
            }
            Job::Fill { stream } => {
                let snapshot = (self.read(ix, volumes)?, self.now);
                self.endpoint(ix, *stream)?.snapshot = Some(snapshot);
                Ok(self
                    .send_difference(ix, *stream, Response::Fill)?
                    .map(|_| Outcome::Filled { bytes: 0 }))
            }
            Job::CatchUp { stream } => {
                let sent =
                    self.send_frames(ix, *stream, vec![Frame::Response(Response::CatchUp)])?;
                Ok(sent.map(|_| Outcome::Filled { bytes: 0 }))
            }
            Job::Spool { stream, .. } => {
                self.endpoint(ix, *stream)?;
                self.require_space(ix)?;
                if self.volume_bug == Some(VolumeBug::CatchesUpInPlace) {
                    self.volume(ix, &volumes[0])?.set_mark(Some(VolumeMark::Filling));
                }
                Ok(Some(Outcome::Done))
            }
            Job::Snapshot { stream, force, fingerprints, max_freeze, max_age } => {
                let snapshot = self.snapshot(
                    ix,
                    *stream,
                    volumes,
                    *force,
                    fingerprints.as_deref(),
                    (*max_freeze, *max_age),
                )?;
                Ok(Some(Outcome::Snapshot(snapshot)))
            }
            Job::SendRound { stream, header } => {
                let is_overstated = self.volume_bug == Some(VolumeBug::OverstatesRounds);
                let bytes = if is_overstated { u64::MAX } else { 0 };
                let sent = self.send_difference(ix, *stream, header.clone())?;
                Ok(sent.map(|_| Outcome::Filled { bytes }))
            }
            Job::Apply { stream, position, .. } => {
                self.apply(ix, *stream, volumes, *position, false)
            }
            Job::KeepAndApply { stream, position } => {
                self.apply(ix, *stream, volumes, Some(*position), true)
            }
            _ => Err("this job needs no stream".into()),
        }
    }

    pub(super) fn call(
        &mut self,
        ix: HostIx,
        stream: StreamId,
        to: NodeId,
        request: &Request,
    ) -> Progress {
        let peer =
            self.resolve_host(ix, to).filter(|peer| self.is_connected(ix, *peer)).ok_or(BROKEN)?;
        if !self.can_communicate(ix, peer) {
            return Ok(None);
        }
        let (me, boot, peer_boot) =
            (self.hosts[ix.i()].id, self.hosts[ix.i()].boots, self.hosts[peer.i()].boots);
        let theirs =
            self.replicate(peer, |replicator, now| replicator.accept(now, me, request.clone()));
        let theirs = theirs.ok_or(BROKEN)?;
        self.driver(peer).ok_or(BROKEN)?.streams.insert(theirs, Endpoint::new((ix, boot, stream)));
        self.driver(ix)
            .ok_or(BROKEN)?
            .streams
            .insert(stream, Endpoint::new((peer, peer_boot, theirs)));
        Ok(Some(Outcome::Done))
    }

    /// Sends a job's own request, and then waits for the first frame of the response.
    fn exchange(
        &mut self,
        ix: HostIx,
        id: JobId,
        to: NodeId,
        request: &Request,
    ) -> Result<Option<Frame>, JobFailure> {
        let stream = private_stream(id);
        if self.endpoint(ix, stream).is_err() {
            self.call(ix, stream, to, request)?;
            return Ok(None);
        }
        self.receive(ix, stream)
    }

    fn receive(&mut self, ix: HostIx, stream: StreamId) -> Result<Option<Frame>, JobFailure> {
        let endpoint = self.endpoint(ix, stream)?;
        if let Some(frame) = endpoint.inbox.pop_front() {
            return Ok(Some(frame));
        }
        self.peer_of(ix, stream).map(|_| None)
    }

    /// The other end of a stream that is still open.
    pub(super) fn peer_of(
        &mut self,
        ix: HostIx,
        stream: StreamId,
    ) -> Result<(HostIx, StreamId), JobFailure> {
        let endpoint = self.endpoint(ix, stream)?;
        let ((peer, boot, theirs), closed) = (endpoint.peer, endpoint.closed_by_peer);
        let open = !closed && self.hosts[peer.i()].runs(boot) && self.is_connected(ix, peer);
        open.then_some((peer, theirs)).ok_or_else(|| BROKEN.into())
    }

    pub(super) fn send_frames(
        &mut self,
        ix: HostIx,
        stream: StreamId,
        frames: Vec<Frame>,
    ) -> Progress {
        let (peer, theirs) = self.peer_of(ix, stream)?;
        if !self.can_communicate(ix, peer) {
            return Ok(None);
        }
        self.endpoint(peer, theirs)?.inbox.extend(frames);
        self.wake_jobs(peer, theirs);
        Ok(Some(Outcome::Done))
    }

    /// Lets the jobs that wait on a stream continue now.
    fn wake_jobs(&mut self, ix: HostIx, stream: StreamId) {
        let now = self.now;
        for (id, running) in self.driver(ix).into_iter().flat_map(|driver| &mut driver.jobs) {
            if private_stream(*id) == stream
                || matches!(running.job, Job::Receive { stream: it, .. } if it == stream)
            {
                running.due = now;
            }
        }
        self.plan_volume_poll(ix, now);
    }

    pub(super) fn close_stream(&mut self, ix: HostIx, stream: StreamId, last: Option<Response>) {
        if let Some(response) = last {
            // It is lost if the hosts cannot talk just now.
            let _ = self.send_frames(ix, stream, vec![Frame::Response(response)]);
        }
        if let Ok((peer, theirs)) = self.peer_of(ix, stream)
            && let Ok(endpoint) = self.endpoint(peer, theirs)
        {
            endpoint.closed_by_peer = true;
            self.wake_jobs(peer, theirs);
        }
        let Some(driver) = self.driver(ix) else { return };
        driver.streams.remove(&stream);
        let users = driver.jobs.iter().filter(|(_, running)| running.job.stream() == Some(stream));
        for id in users.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.close_stream(ix, private_stream(id), None);
            self.finish_job(ix, id, Err("the stream was closed".into()));
        }
    }

    fn read(&mut self, ix: HostIx, volumes: &[String]) -> Result<Vec<Volume>, JobFailure> {
        volumes.iter().map(|name| self.volume(ix, name).map(|volume| *volume)).collect()
    }

    fn snapshot(
        &mut self,
        ix: HostIx,
        stream: StreamId,
        volumes: &[String],
        force: bool,
        expected: Option<&[u64]>,
        (max_freeze, max_age): (Millis, Millis),
    ) -> Result<SnapshotOutcome, JobFailure> {
        let (now, bug) = (self.now, self.volume_bug);
        if bug == Some(VolumeBug::RestoresDuringWrites) && expected.is_none() {
            let volume = self.volume(ix, &volumes[0])?;
            volume.last = volume.last.saturating_sub(3);
        }
        let mut current = self.read(ix, volumes)?;
        if current.iter().any(|volume| volume.is_damaged) && bug != Some(VolumeBug::ForgetsDamage) {
            return Err("the volume is damaged".into());
        }
        if bug == Some(VolumeBug::SendsInconsistentBundles) && expected.is_none() {
            current
                .iter_mut()
                .skip(1)
                .for_each(|volume| volume.last = volume.last.saturating_sub(2));
        }
        let fingerprints = |volumes: &[Volume]| {
            volumes.iter().map(|volume| volume.fingerprint).collect::<Vec<_>>()
        };
        let in_use = volumes.iter().any(|name| self.is_used(ix, name));
        if expected.is_some_and(|expected| in_use || fingerprints(&current) != expected) {
            return Ok(SnapshotOutcome::Disturbed { frozen: Millis::ZERO });
        }
        if expected.is_none() {
            self.note_cached_round(ix, volumes);
        }
        let endpoint = self.endpoint(ix, stream)?;
        if endpoint.snapshots.is_some() {
            if expected.is_none() {
                let live_at = &mut self.hosts[ix.i()].volumes.live_at;
                live_at.extend(volumes.iter().map(|name| (name.clone(), now)));
            }
            return self.capture(ix, stream, volumes, current, force, (max_freeze, max_age));
        }
        let unchanged = endpoint.snapshot.as_ref().is_some_and(|(before, at)| match bug {
            Some(VolumeBug::DetectsSpuriousChanges) => false,
            Some(VolumeBug::DetectsChangesLate) => now.since(*at) < Span::secs(60),
            _ => fingerprints(before) == fingerprints(&current),
        });
        if unchanged && !force {
            return Ok(SnapshotOutcome::Unchanged);
        }
        let snapshot = if in_use {
            self.read_frozen(ix, &volumes[0], max_freeze)?
        } else {
            SnapshotOutcome::Taken { frozen: Millis::ZERO }
        };
        if snapshot != SnapshotOutcome::TooLarge {
            self.endpoint(ix, stream)?.snapshot = Some((current, now));
        }
        Ok(snapshot)
    }

    fn send_difference(&mut self, ix: HostIx, stream: StreamId, response: Response) -> Progress {
        let endpoint = self.endpoint(ix, stream)?;
        let entries =
            endpoint.snapshot.iter().flat_map(|(all, _)| all).map(|volume| volume.last).collect();
        let has_slice = matches!(response, Response::DatedRound(round) if !round.last);
        let ends_scrub =
            has_slice && endpoint.snapshots.as_ref().is_some_and(|state| state.slices_left == 1);
        let difference =
            Frame::Difference { entries, base: endpoint.inventory.clone(), ends_scrub };
        let sent = self.send_frames(ix, stream, vec![Frame::Response(response), difference])?;
        if sent.is_some() {
            let endpoint = self.endpoint(ix, stream)?;
            endpoint.inventory = None;
            if let Some(state) = &mut endpoint.snapshots
                && has_slice
            {
                state.slices_left = state.slices_left.saturating_sub(1);
            }
        }
        Ok(sent)
    }

    fn apply(
        &mut self,
        ix: HostIx,
        stream: StreamId,
        volumes: &[String],
        position: Option<Position>,
        keeps_overwritten: bool,
    ) -> Progress {
        let Some(Frame::Difference { entries, base, ends_scrub }) = self.receive(ix, stream)?
        else {
            return Err(BROKEN.into());
        };
        self.require_space(ix)?;
        let current = self.read(ix, volumes)?;
        let modified = |volume: &Volume| volume.seal.is_some_and(|seal| seal != volume.fingerprint);
        if current.iter().any(modified) && self.volume_bug != Some(VolumeBug::IgnoresSeals) {
            return Err("the copy was modified by another program".into());
        }
        let has_cache = self.has_hash_cache(ix, volumes);
        if has_cache && base.is_none() && current.iter().any(|volume| volume.is_damaged) {
            return Err("a file has failed its verification".into());
        }
        let follows = match &base {
            Some(base) => base
                .iter()
                .map(|volume| volume.fingerprint)
                .eq(current.iter().map(|volume| volume.fingerprint)),
            None => current
                .iter()
                .all(|volume| volume.seal.is_some() || volume.filled == Some(volume.fingerprint)),
        };
        if !follows || entries.len() != volumes.len() {
            return Err("the difference does not follow the local content".into());
        }
        if keeps_overwritten {
            self.keep_overwritten(ix, volumes)?;
        }
        let skips_repair = self.volume_bug == Some(VolumeBug::ForgetsDamage);
        for (index, (name, entry)) in volumes.iter().zip(entries).enumerate() {
            let fingerprint = self.writes.next_fingerprint();
            let volume = self.volume(ix, name)?;
            // Only a difference from an inventory repairs content that has changed without a trace.
            volume
                .corrupt_since
                .take_if(|_| base.as_ref().is_some_and(|base| base[index].corrupt_since.is_some()));
            if let Some(base) = &base {
                volume.compared_at = base[index].compared_at;
                // A reread may have found the damage after the inventory.
                volume.is_damaged &= skips_repair || !base[index].is_damaged;
                volume.is_cached = has_cache;
            }
            (volume.last, volume.fingerprint) = (entry, fingerprint);
            volume.set_mark(Some(position.map_or(VolumeMark::Filling, VolumeMark::Copy)));
            (volume.seal, volume.filled) = (position.map(|_| fingerprint), Some(fingerprint));
            self.retain_snapshot(ix, name, entry);
            self.report_replaced(ix, name, entry);
            let change = VolumeChange::Received;
            self.observations.push(Observation::Volume { host: ix, volume: name.clone(), change });
            self.trace.record(
                self.now,
                false,
                format_args!("{ix} has {name} up to {entry} at {position:?}"),
            );
        }
        if ends_scrub {
            self.scrub(ix, volumes)?;
        }
        let oldest = self.read(ix, volumes)?.iter().map(|volume| volume.compared_at).min();
        Ok(Some(match oldest.flatten() {
            Some(at) if !has_cache => Outcome::Scrubbed { ago: Millis(self.now.since(at).as_ms()) },
            _ => Outcome::Done,
        }))
    }
}

fn as_response(frame: Option<Frame>) -> Option<Outcome> {
    match frame? {
        Frame::Response(response) => Some(Outcome::Response(response)),
        Frame::Inventory(_) | Frame::Difference { .. } => None,
    }
}
