//! Streams of sized volumes: they resume from retained snapshots, share them between standbys, and scrub before a move.
//!
//! A snapshot's id is its last entry. The background scrub is not modelled, because its pause is longer than a run.

use membership::time::Millis;
use shoal_replication::{JobFailure, SnapshotOutcome, StreamId};

use super::{VolumeBug, World};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, Volume};
use crate::world::observation::StandbyEvent;

/// A host retains at least this many snapshots of each volume, and all that are at most `RETAINED_SPAN` older than the newest.
const RETAINED: usize = 4;
const RETAINED_SPAN: Span = Span::secs(11);
/// The number of rounds of a scrub. Damage is always in the last slice.
const SLICES: u32 = 8;

/// The sending side of a stream that uses snapshots.
#[derive(Clone, Debug)]
pub(super) struct SnapshotStream {
    volumes: Vec<String>,
    /// When the verification for a planned move began.
    verifies_since: Option<At>,
    pub(super) slices_left: u32,
}

impl SnapshotStream {
    pub(super) fn new(volumes: &[String], verifies_since: Option<At>) -> Self {
        let slices_left = if verifies_since.is_some() { SLICES } else { 0 };
        Self { volumes: volumes.to_vec(), verifies_since, slices_left }
    }

    /// The stream's volume, if its rounds need neither a freeze nor a slice of the scrub.
    pub(super) fn light_volume(&self) -> Option<&str> {
        match &self.volumes[..] {
            [volume] if self.slices_left == 0 => Some(volume.as_str()),
            _ => None,
        }
    }
}

impl World {
    /// Whether every volume of a bundle has a size.
    pub(super) fn is_sized(&mut self, ix: HostIx, volumes: &[String]) -> bool {
        let assignment = self.driver(ix).and_then(|driver| driver.assignments.get(&volumes[0]));
        assignment
            .is_some_and(|assignment| assignment.volumes.iter().all(|volume| volume.size.is_some()))
    }

    /// Returns the host's snapshots of a bundle, or `None` if it has to scan the volumes.
    pub(super) fn find_bases(&mut self, ix: HostIx, volumes: &[String]) -> Option<Vec<Entry>> {
        if !self.is_sized(ix, volumes) || self.free_space(ix) == 0 {
            return None;
        }
        let retained = &self.hosts[ix.i()].volumes.snapshots;
        let all = volumes.iter().filter_map(|name| retained.get(name)).flatten();
        Some(all.map(|(last, _)| *last).collect())
    }

    pub(super) fn retain_snapshot(&mut self, ix: HostIx, volume: &str, last: Entry) {
        let now = self.now;
        let retained = self.hosts[ix.i()].volumes.snapshots.entry(volume.to_owned()).or_default();
        retained.insert(0, (last, now));
        retained.dedup_by_key(|(last, _)| *last);
        let recent = retained.iter().take_while(|(_, at)| now.since(*at) <= RETAINED_SPAN).count();
        retained.truncate(recent.max(RETAINED));
    }

    /// Captures a round, given the `current` state of the volumes.
    pub(super) fn capture(
        &mut self,
        ix: HostIx,
        stream: StreamId,
        volumes: &[String],
        current: Vec<Volume>,
        force: bool,
        (max_freeze, max_age): (Millis, Millis),
    ) -> Result<SnapshotOutcome, JobFailure> {
        self.require_space(ix)?;
        let (now, bug) = (self.now, self.volume_bug);
        let endpoint = self.endpoint(ix, stream)?;
        let is_verifying = endpoint.snapshots.as_ref().is_some_and(|state| state.slices_left > 0)
            && bug != Some(VolumeBug::MovesDuringScrub);
        let (base, base_at) = endpoint.snapshot.clone().unwrap_or_default();
        if !force
            && base.iter().map(|volume| volume.last).eq(current.iter().map(|volume| volume.last))
        {
            return Ok(SnapshotOutcome::Unchanged);
        }
        let mut frozen = Millis::ZERO;
        if volumes.len() > 1 && volumes.iter().any(|name| self.is_used(ix, name)) {
            match self.read_frozen(ix, &volumes[0], max_freeze)? {
                SnapshotOutcome::Taken { frozen: span } => frozen = span,
                failed => return Ok(failed),
            }
        }
        let latest_rounds = &mut self.hosts[ix.i()].volumes.latest_rounds;
        let latest = latest_rounds.entry(volumes[0].clone()).or_default();
        if force
            || volumes.len() > 1
            || latest.1 <= base_at
            || now.since(latest.1) >= Span::from(max_age)
        {
            *latest = (current, now);
        }
        let (captured, at) = latest.clone();
        for (name, volume) in volumes.iter().zip(&captured) {
            self.retain_snapshot(ix, name, volume.last);
        }
        self.endpoint(ix, stream)?.snapshot = Some((captured, at));
        let age = if bug == Some(VolumeBug::HidesSnapshotAge) { 0 } else { now.since(at).as_ms() };
        Ok(SnapshotOutcome::Captured { frozen, age: Millis(age), is_verifying })
    }

    /// Compares the last slice of a scrub on a standby.
    pub(super) fn scrub(&mut self, ix: HostIx, volumes: &[String]) -> Result<(), JobFailure> {
        let now = self.now;
        for name in volumes {
            let volume = self.volume(ix, name)?;
            volume.compared_at = Some(now);
            volume.is_damaged = volume.corrupt_since.is_some();
            if volume.is_damaged {
                return Err("the copy differs from the writer's data".into());
            }
        }
        Ok(())
    }

    /// Reports the state of the connected standbys when the writer lets a planned move go ahead.
    pub(super) fn observe_scrubs(&mut self, ix: HostIx, volume: &str) {
        let streams = self.driver(ix).into_iter().flat_map(|driver| driver.streams.values());
        let scrubs = Vec::from_iter(
            streams.filter_map(|endpoint| Some((endpoint.peer.0, endpoint.snapshots.clone()?))),
        );
        for (standby, state) in scrubs.into_iter().filter(|(_, state)| state.volumes[0] == volume) {
            let Some(since) = state.verifies_since else { continue };
            let copies = &self.hosts[standby.i()].volumes.local;
            let mut damage =
                state.volumes.iter().filter_map(|name| copies.get(name)?.corrupt_since);
            let is_verified = state.slices_left == 0 && damage.all(|at| at >= since);
            self.observe_standby(standby, volume, StandbyEvent::MoveApproved { is_verified });
        }
    }
}
