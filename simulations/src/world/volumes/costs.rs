//! What replication jobs cost on a host: time, the length of a freeze, and disk space.

use membership::time::Millis;
use shoal_model::io::volumes::VolumeRole;
use shoal_replication::{Job, JobFailure, SnapshotOutcome};

use super::World;
use super::light_load::is_routine;
use crate::kernel::time::Span;
use crate::models::disk::DiskBehavior;
use crate::models::links::HostIx;
use crate::models::volumes::ReadCost;

/// The freeze of a small volume.
const SHORT_FREEZE: Span = Span::ms(10);
/// By the manual, a freeze is followed by a pause of this many times its length for each standby.
const PAUSE_FACTOR: u64 = 20;

impl World {
    /// The cost that a script has set, or else one that follows from the state of the disk.
    fn read_cost(&mut self, ix: HostIx) -> ReadCost {
        let host = &self.hosts[ix.i()];
        if host.disk.behavior().write <= DiskBehavior::default().write {
            return host.volumes.read_cost;
        }
        let rng = &mut self.rngs.volumes;
        ReadCost {
            freeze: rng.long_tailed(Span::ms(300), Span::secs(4)),
            scan: rng.long_tailed(Span::ms(100), Span::secs(30)),
            fails: false,
        }
    }

    pub(super) fn duration_of(&mut self, ix: HostIx, job: &Job) -> Span {
        let is_light = self.is_light_job(ix, job);
        let rng = &mut self.rngs.volumes;
        let usual = match job {
            Job::Snapshot { .. } if is_light => rng.long_tailed(Span::ms(1), Span::ms(20)),
            Job::SendRound { .. } if is_light => rng.long_tailed(Span::ms(5), Span::ms(100)),
            Job::Receive { .. } | Job::Report(_) | Job::Send { .. } => Span::ZERO,
            Job::Fill { .. } => rng.long_tailed(Span::ms(200), Span::secs(12)),
            Job::SendInventory { .. } | Job::SendRound { .. } => {
                rng.long_tailed(Span::ms(5), Span::ms(800))
            }
            _ => rng.long_tailed(Span::ms(1), Span::ms(100)),
        };
        let scan = match job {
            Job::SendInventory { .. }
            | Job::Snapshot { .. }
            | Job::Apply { .. }
            | Job::KeepAndApply { .. } => self.read_cost(ix).scan,
            _ => Span::ZERO,
        };
        if scan > Span::ZERO || !is_routine(job) {
            self.note_disturbance(ix, usual + scan);
        }
        usual + scan
    }

    /// Draws the time that it takes to read all cached files. It can exceed the timeouts of a planned move.
    pub(super) fn draw_reread_time(&mut self, ix: HostIx) -> Span {
        self.rngs.volumes.long_tailed(Span::secs(2), Span::secs(30)) + self.read_cost(ix).scan
    }

    /// The result of reading the changes of running containers, in a freeze of at most `limit`.
    pub(super) fn read_frozen(
        &mut self,
        ix: HostIx,
        volume: &str,
        limit: Millis,
    ) -> Result<SnapshotOutcome, JobFailure> {
        let cost = self.read_cost(ix);
        if cost.fails {
            return Err("the volume cannot be read".into());
        }
        let frozen = Millis(cost.freeze.max(SHORT_FREEZE).as_ms());
        let assignment = self.driver(ix).and_then(|driver| driver.assignments.get(volume));
        if cost.freeze > SHORT_FREEZE
            && let Some(VolumeRole::Primary { copies, .. }) =
                assignment.map(|assignment| &assignment.role)
        {
            let pause = Span::from(frozen.min(limit) * (PAUSE_FACTOR * copies.len() as u64));
            let volumes = &mut self.hosts[ix.i()].volumes;
            volumes.paused_until = volumes.paused_until.max(self.now + pause);
        }
        Ok(if frozen > limit {
            SnapshotOutcome::TooLarge
        } else {
            SnapshotOutcome::Taken { frozen }
        })
    }

    pub(super) fn free_space(&self, ix: HostIx) -> u64 {
        if self.hosts[ix.i()].disk.behavior().full { 0 } else { u64::MAX / 2 }
    }

    /// Fails a job that stores data on a full disk.
    pub(super) fn require_space(&self, ix: HostIx) -> Result<(), JobFailure> {
        if self.free_space(ix) == 0 { Err(JobFailure::NoSpace) } else { Ok(()) }
    }
}
