//! Reports to the checks what standbys do and claim. Each event concerns the first volume of a bundle.

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::backups::{catch_up_timeout, has_caught_up};
use shoal_model::io::volumes::{VolumeMark, VolumeRole};

use super::{VolumeBug, World};
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::observation::{Observation, StandbyEvent, VolumeChange};

impl World {
    pub(super) fn observe_standby(&mut self, host: HostIx, volume: &str, event: StandbyEvent) {
        let change = VolumeChange::Standby(event);
        self.observations.push(Observation::Volume { host, volume: volume.to_owned(), change });
    }

    /// Whether the host's volumes are intact copies at one position.
    pub(super) fn has_valid_copy(&self, ix: HostIx, volumes: &[String]) -> bool {
        let position = |name: &String| {
            let volume = self.hosts[ix.i()].volumes.local.get(name)?;
            let Some(VolumeMark::Copy(position)) = volume.mark else { return None };
            (volume.seal == Some(volume.fingerprint)).then_some(position)
        };
        let first = volumes.first().and_then(position);
        first.is_some() && volumes.iter().all(|name| position(name) == first)
    }

    /// The host of a member, unless a clone makes that ambiguous.
    fn only_host_of(&self, node: NodeId) -> Option<HostIx> {
        self.host_of(node).filter(|host| self.clone_of(*host).is_none())
    }

    /// Samples the lag that the host shows to operators.
    pub(super) fn observe_lag(&mut self, ix: HostIx, volume: &str) {
        let host = &self.hosts[ix.i()];
        let sample = || {
            let driver = &host.process.as_ref()?.volumes;
            let writer = self.only_host_of(driver.assignments.get(volume)?.writer()?)?;
            let lag =
                driver.replicator.as_ref()?.status(host.now(self.now).at).get(volume)?.behind?;
            Some(StandbyEvent::ReportsLag { writer, lag: lag.into() })
        };
        if let Some(event) = sample() {
            self.observe_standby(ix, volume, event);
        }
    }

    /// Takes the snapshot of a standby copy for a backup. Returns `None` if the copy has not caught up yet.
    pub(in crate::world) fn snapshot_standby(
        &mut self,
        ix: HostIx,
        volumes: &[String],
        job_age: Span,
    ) -> Option<()> {
        let (host, volume) = (&self.hosts[ix.i()], volumes.first()?);
        let driver = &host.process.as_ref()?.volumes;
        let VolumeRole::Secondary { writer } = driver.assignments.get(volume)?.role else {
            return None;
        };
        let lag = driver.replicator.as_ref()?.status(host.now(self.now).at).get(volume)?.behind;
        let is_current = has_caught_up(lag, Millis(job_age.as_ms()))
            || self.volume_bug == Some(VolumeBug::BacksUpStaleCopy);
        if !is_current || !self.has_valid_copy(ix, volumes) {
            return None;
        }
        if let Some(writer) = self.only_host_of(writer) {
            self.observe_standby(ix, volume, StandbyEvent::BacksUp { writer, job_age });
        }
        Some(())
    }

    /// How long a backup waits for the host's standby copy.
    pub(in crate::world) fn catch_up_timeout(&self, ix: HostIx, volumes: &[String]) -> Millis {
        let host = &self.hosts[ix.i()];
        let state = host.process.as_ref().zip(volumes.first()).and_then(|(process, volume)| {
            let status = process
                .volumes
                .replicator
                .as_ref()?
                .status(host.now(self.now).at)
                .remove(volume)?;
            Some((process.volumes.assignments.get(volume)?.policy, status))
        });
        let (policy, status) = state.unwrap_or_default();
        catch_up_timeout(policy.max_lag(), status.behind.is_some() && status.problem.is_none())
    }

    /// Reports a new term of a volume that waits for its host, unless an operator has ended the wait.
    pub(super) fn observe_waiting_term(&mut self, ix: HostIx, volume: &str) {
        let process = self.hosts[ix.i()].process.as_ref();
        if let Some(assignment) =
            process.and_then(|process| process.volumes.assignments.get(volume))
            && let VolumeRole::Promoting(promotion) = &assignment.role
            && assignment.policy.waits_for_host
            && promotion.takeover.is_none()
            && !promotion.writer_left
            && let Some(writer) = promotion.last.and_then(|last| self.only_host_of(last))
        {
            self.observe_standby(ix, volume, StandbyEvent::BeginsWaitingTerm { writer });
        }
    }
}
