//! The hash cache of large plain volumes: an inventory from it hides corruption, and the reread ahead of a planned move finds it.
//!
//! A cache covers the whole copy from a stream's first difference on, which is earlier and more than a real one does. The background
//! pass is not modelled, because it rereads a file only after hours. A writer's data is never corrupt, so its reread only takes time.

use membership::id::NodeId;
use shoal_model::io::volumes::VolumeRole;
use shoal_replication::{JobFailure, Outcome, Request, Response, StreamId};

use super::transfer::{Frame, Progress};
use super::{VolumeBug, World};
use crate::models::links::HostIx;

const HEARTBEAT: Frame = Frame::Response(Response::Heartbeat(None));

impl World {
    /// Whether the host keeps a cache for the bundle.
    pub(super) fn has_hash_cache(&mut self, ix: HostIx, volumes: &[String]) -> bool {
        self.uses_hash_caches && !self.has_small_volumes && !self.is_sized(ix, volumes)
    }

    /// Runs [`shoal_replication::Job::Reread`], on its own `call`.
    pub(super) fn reread(
        &mut self,
        ix: HostIx,
        call: StreamId,
        volumes: &[String],
        to: NodeId,
    ) -> Progress {
        if self.endpoint(ix, call).is_err() {
            self.call(ix, call, to, &Request::Compare { volume: volumes[0].clone() })?;
            return Ok(None);
        }
        let is_cached_here = self.has_hash_cache(ix, volumes);
        let is_reading = is_cached_here && self.keep_reading(ix, call)?;
        let endpoint = self.endpoint(ix, call)?;
        if !endpoint.closed_by_peer {
            return self.peer_of(ix, call).map(|_| None);
        }
        let outcome = match endpoint.inbox.make_contiguous() {
            [] if !is_cached_here => Outcome::Done,
            [] | [_, Frame::Response(Response::Heartbeat(None))] => Outcome::UsesCache,
            _ => return Err("the standby has not finished reading its copy".into()),
        };
        Ok((!is_reading).then_some(outcome))
    }

    /// Runs [`shoal_replication::Job::RereadCopy`]. A mismatch marks the copy as damaged, and is no failure of the job.
    pub(super) fn reread_copy(
        &mut self,
        ix: HostIx,
        call: StreamId,
        volumes: &[String],
    ) -> Progress {
        if !self.has_hash_cache(ix, volumes) {
            return Ok(Some(Outcome::Done));
        }
        self.peer_of(ix, call)?;
        let has_begun = self.endpoint(ix, call)?.reread_until.is_some()
            || self.send_frames(ix, call, vec![HEARTBEAT])?.is_some();
        if !has_begun || self.keep_reading(ix, call)? {
            return Ok(None);
        }
        if self.volume_bug != Some(VolumeBug::RereadsNothing) {
            for name in volumes {
                let volume = self.volume(ix, name)?;
                volume.is_damaged |= volume.is_cached && volume.corrupt_since.is_some();
            }
        }
        self.send_frames(ix, call, vec![HEARTBEAT])
    }

    /// Begins this host's reread for a call, unless it has begun. Returns `false` once it is complete.
    fn keep_reading(&mut self, ix: HostIx, call: StreamId) -> Result<bool, JobFailure> {
        if self.endpoint(ix, call)?.reread_until.is_none() {
            let until = self.now + self.draw_reread_time(ix);
            self.endpoint(ix, call)?.reread_until = Some(until);
        }
        Ok(Some(self.now) < self.endpoint(ix, call)?.reread_until)
    }

    /// Records a round of a running task. If it stops without a planned move, as in a shutdown, the manual lets it start from cached
    /// hashes soon afterwards.
    pub(super) fn note_cached_round(&mut self, ix: HostIx, volumes: &[String]) {
        let assignment = self.driver(ix).and_then(|driver| driver.assignments.get(&volumes[0]));
        let role = assignment.map(|assignment| &assignment.role);
        if matches!(role, Some(VolumeRole::Primary { moving: false, .. }))
            && self.has_hash_cache(ix, volumes)
        {
            let live_at = &mut self.hosts[ix.i()].volumes.live_at;
            live_at.extend(volumes.iter().map(|name| (name.clone(), self.now)));
        }
    }

    /// The writer lets a planned move go ahead, so the exception for a short stop does not apply to it.
    pub(super) fn note_approved_move(&mut self, ix: HostIx, volumes: &[String]) {
        if self.has_hash_cache(ix, volumes) {
            for host in &mut self.hosts {
                host.volumes.live_at.retain(|name, _| !volumes.contains(name));
            }
        }
    }
}
