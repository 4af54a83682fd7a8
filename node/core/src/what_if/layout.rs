//! Translates a snapshot into placement's input: the desired slots of each service and the rules for moving them.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;
use placement::{Cluster, Refusal, ReplicaClaims, ServiceLayout};
use shoal_model::slot::{Phase, Slot};
use shoal_model::spec::Mode;

use crate::view::affinity::{avoid_dedicated_hosts, is_anchor, is_dedicated};
use crate::view::ranks::Ranks;
use crate::what_if::{ClaimSnapshot, DesiredService, JobSnapshot, ServiceSnapshot, Snapshot};

impl DesiredService {
    /// Returns the local volumes that are not replicated.
    pub(super) fn unreplicated_volumes(&self) -> Vec<String> {
        let volumes = self.local_volumes.iter();
        volumes.filter(|volume| !self.replicated_volumes.contains(volume)).cloned().collect()
    }

    /// Whether replicas may be moved just to balance load.
    pub(super) fn may_rebalance(&self) -> bool {
        self.rebalancing.allows(self.replicas)
            && !self.rolling
            && !self.volume_roles.is_pinned
            && !is_anchor(&self.request)
    }

    /// Whether the slot is desired.
    pub(super) fn includes(&self, slot: Slot) -> bool {
        if let Some(job) = &self.job {
            return job.due.contains(&slot);
        }
        if self.finished.contains(&slot) {
            return false;
        }
        match slot {
            Slot::Index(index) => {
                self.mode == Mode::Replicated && self.gaps.has_slot(self.replicas, index)
            }
            Slot::Node(_) => self.mode == Mode::Global,
        }
    }

    /// Returns the desired numbered slots.
    pub(super) fn numbered(&self) -> BTreeSet<u32> {
        match &self.job {
            Some(job) => job.numbered().collect(),
            None if self.mode.is_global() => BTreeSet::new(),
            None => {
                let finished = |index: &u32| self.finished.contains(&Slot::Index(*index));
                self.gaps.slots(self.replicas).filter(|index| !finished(index)).collect()
            }
        }
    }

    /// Whether a task that must leave its host for this reason is stopped even if no other host can take it.
    pub(super) fn stops_anyway(&self, refusal: &Refusal) -> bool {
        // A closed host, such as a drained one, could still run the task. Any other refusal means that it must not.
        self.stops_in_drain() || !matches!(refusal, Refusal::Closed(_)) && !self.is_member_group
    }

    /// Whether a drain stops a task that no other host can take.
    fn stops_in_drain(&self) -> bool {
        let waits_for_copy = !self.replicated_volumes.is_empty() && self.job.is_none();
        self.stop_first && !waits_for_copy && !self.has_unique_replicas
    }

    /// Whether the claim is live and stands for a running task rather than a finished one.
    pub(super) fn runs(&self, claim: &ClaimSnapshot) -> bool {
        let ends = self.job.is_some() || !self.finished.is_empty();
        claim.live && !(ends && claim.phase == Phase::Complete)
    }
}

impl Snapshot {
    /// Converts the snapshot into placement's input.
    pub(super) fn placement_input(
        &self,
        cluster: &Cluster,
        ranks: &Ranks,
    ) -> BTreeMap<ServiceId, ServiceLayout> {
        let has_dedicated_hosts = cluster.hosts().any(is_dedicated);
        let work = |service: &ServiceSnapshot| {
            let desired = service.desired.as_ref()?;
            let seats = if desired.mode.is_global() {
                let live = service.claims.values().flatten().filter(|claim| desired.runs(claim));
                // This limits the hosts to those on which the job is due and the quota suffices. `None` allows all
                // hosts.
                let mut only = desired.job.as_ref().map(JobSnapshot::nodes);
                for node in ranks.excess_hosts(desired.request.service) {
                    only.get_or_insert_with(|| cluster.hosts().map(|host| host.id).collect())
                        .remove(&node);
                }
                ReplicaClaims::EachHost { on: live.map(|claim| claim.node).collect(), only }
            } else {
                let mut wanted = desired.numbered();
                // This drops the slots beyond the namespace's quota.
                wanted.split_off(&ranks.first_excess(desired.request.service));
                ReplicaClaims::Slots { wanted, held: service.claimants() }
            };
            let mut request = desired.request.clone();
            if has_dedicated_hosts && !desired.mode.is_global() {
                avoid_dedicated_hosts(&mut request);
            }
            self.prefer_companions(cluster, desired, &mut request);
            Some(ServiceLayout {
                request,
                seats,
                may_start: self.has_majority_for(desired),
                may_pull: desired.may_rebalance(),
                breaks_first: desired.stops_in_drain(),
            })
        };
        let layouts = self.services.iter();
        layouts.filter_map(|(id, service)| Some((*id, work(service)?))).collect()
    }
}
