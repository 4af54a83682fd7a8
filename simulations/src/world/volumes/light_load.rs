//! Recognises the streams whose rounds are cheap by construction, to which the product's bound for cheap rounds applies.
//!
//! One entry per second is a light load, so the rounds of a single sized volume are short. The bound holds once both hosts have
//! done only routine work for a while. Nothing here depends on the interval that the state machine has chosen.

use shoal_model::io::volumes::{VolumeAssignment, VolumeRole};
use shoal_replication::{Job, Response, max_loss_of_cheap_rounds};

use super::snapshots::SnapshotStream;
use super::{Driver, World};
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::observation::StandbyEvent;

/// After a disturbance, a host's budget has recovered within this time, and each stream has had a cheap round.
const SETTLING: Span = Span::secs(20);

/// Whether the job occurs while a running task is replicated on established streams.
pub(super) fn is_routine(job: &Job) -> bool {
    matches!(
        job,
        Job::Inspect
            | Job::FindConflicts
            | Job::Report(_)
            | Job::Receive { .. }
            | Job::Notify { .. }
            | Job::Send { .. }
            | Job::Snapshot { force: false, .. }
            | Job::SendRound { .. }
            | Job::Apply { position: Some(_), .. }
    )
}

fn count_streams(assignment: &VolumeAssignment) -> u64 {
    match &assignment.role {
        VolumeRole::Primary { copies, .. } => copies.len() as u64,
        _ => 1,
    }
}

impl World {
    /// Whether the job reads or sends a regular round of a single sized volume.
    pub(super) fn is_light_job(&mut self, ix: HostIx, job: &Job) -> bool {
        let stream = match job {
            Job::Snapshot { stream, force: false, .. } => *stream,
            Job::SendRound { stream, header: Response::DatedRound(round) } if !round.last => {
                *stream
            }
            _ => return false,
        };
        let state = self.endpoint(ix, stream).ok().and_then(|endpoint| endpoint.snapshots.as_ref());
        state.and_then(SnapshotStream::light_volume).is_some()
    }

    /// Records that the host's replication is hindered, or does more than routine work, from now on for `span`.
    pub(super) fn note_disturbance(&mut self, ix: HostIx, span: Span) {
        let until = self.now + span;
        if let Some(driver) = self.driver(ix) {
            driver.disturbed_until = driver.disturbed_until.max(until);
        }
    }

    fn settled_driver(&self, ix: HostIx) -> Option<&Driver> {
        let driver = &self.hosts[ix.i()].process.as_ref()?.volumes;
        (self.now.since(driver.disturbed_until) >= SETTLING).then_some(driver)
    }

    /// Reports the standbys that have to keep up with the writes on this host.
    pub(super) fn observe_light_load(&mut self, writer: HostIx) {
        let Some(driver) = self.settled_driver(writer) else { return };
        let streams = |driver: &Driver| driver.assignments.values().map(count_streams).sum::<u64>();
        let cases = Vec::from_iter(driver.streams.values().filter_map(|endpoint| {
            let (standby, volume) = (endpoint.peer.0, endpoint.snapshots.as_ref()?.light_volume()?);
            let role = &driver.assignments.get(volume)?.role;
            let VolumeRole::Primary { running: true, moving: false, copies, .. } = role else {
                return None;
            };
            let member = self.hosts[standby.i()].id;
            let most = streams(driver).max(streams(self.settled_driver(standby)?));
            let max_loss = Span::from(max_loss_of_cheap_rounds(most)?);
            copies.contains(&member).then(|| (standby, volume.to_owned(), max_loss))
        }));
        for (standby, volume, max_loss) in cases {
            self.observe_standby(
                standby,
                &volume,
                StandbyEvent::FollowsLightLoad { writer, max_loss },
            );
        }
    }
}
