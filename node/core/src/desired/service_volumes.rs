//! The replicated volumes and bundles of a service's slots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;

use crate::desired::bundles::Bundle;
use crate::desired::services::{Service, Services};
use crate::desired::writer_terms::WriterTerm;

/// A group does not record the members that were scaled away, so a volume is compared with the names of at least this many.
const MIN_SEARCHED_SLOTS: u32 = 64;

impl Service {
    /// The slots that wait for the host that last wrote their volume (its writer) instead of failing over, with that
    /// host.
    pub(crate) fn awaited_writers(&self) -> impl Iterator<Item = (u32, NodeId)> {
        let waiting = self.slots_with_bundles().filter(|(slot, bundle)| {
            bundle.policy.waits_for_host && !self.is_companion_slot(Slot::Index(*slot))
        });
        waiting.filter_map(|(slot, bundle)| Some((slot, bundle.writer()?)))
    }

    /// Whether an operator has moved the slot's unfenced volumes. A task on any other host than their writer then has outdated data.
    pub(crate) fn has_operator_writer(&self, slot: Slot) -> bool {
        self.bundle_of(slot).is_some_and(|bundle| {
            bundle.policy.is_unfenced && bundle.term().is_some_and(|term| term.generation > 0)
        })
    }

    /// The recorded writer of each desired slot that owns a replicated volume.
    pub(crate) fn slot_writers(&self) -> impl Iterator<Item = (u32, NodeId)> {
        let owners = self
            .slots_with_bundles()
            .filter(|(slot, _)| !self.is_companion_slot(Slot::Index(*slot)));
        owners.filter_map(|(slot, bundle)| Some((slot, bundle.writer()?)))
    }

    /// The slots whose volumes are on a host that has those of as many lower slots as it may run, in ascending order.
    pub(crate) fn crowded_slots(&self) -> Vec<u32> {
        let Some(limit) = self.active().and_then(ServiceSpec::replicas_per_host) else {
            return Vec::new();
        };
        let mut counts: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut crowded = Vec::new();
        for (slot, writer) in self.slot_writers() {
            let count = counts.entry(writer).or_default();
            *count += 1;
            if *count > limit {
                crowded.push(slot);
            }
        }
        crowded
    }

    /// The desired slots that mount a replicated volume, with their bundles.
    pub(crate) fn slots_with_bundles(&self) -> impl Iterator<Item = (u32, &Arc<Bundle>)> {
        let replicas = self.active().filter(|_| !self.bundles.is_empty()).map_or(0, |s| s.replicas);
        let slots: Vec<u32> = match &self.job {
            Some(job) if replicas > 0 => job.due.iter().copied().collect(),
            _ => self.active().iter().flat_map(|spec| spec.gaps.slots(replicas)).collect(),
        };
        slots.into_iter().filter_map(|index| Some((index, self.bundle_of(Slot::Index(index))?)))
    }

    /// The replicated volumes that a slot mounts itself.
    fn mounted_by(&self, slot: Slot) -> Vec<String> {
        let Slot::Index(index) = slot else { return Vec::new() };
        let follows = self.active().and_then(|spec| spec.replication.as_ref());
        follows.and_then(|follows| follows.volumes(index).ok()).unwrap_or_default()
    }

    /// The bundle of a slot.
    pub(crate) fn bundle_of(&self, slot: Slot) -> Option<&Arc<Bundle>> {
        self.mounted_by(slot).iter().find_map(|volume| self.bundles.get(volume))
    }

    /// The sorted names of all volumes in the bundle of a slot. A slot that was scaled away still has its own.
    pub(crate) fn volumes_of(&self, slot: Slot) -> Vec<String> {
        let mut volumes = BTreeSet::new();
        for name in self.mounted_by(slot) {
            volumes
                .extend(self.bundles.get(&name).iter().flat_map(|bundle| bundle.volumes.clone()));
            volumes.insert(name);
        }
        volumes.into_iter().collect()
    }

    /// The volumes of each member of a group, including the members that a scale-up would add.
    pub(crate) fn volumes_by_member(&self) -> Vec<Vec<String>> {
        let replicas = self.active().map_or(0, |spec| spec.replicas);
        let indexes = 1..=replicas.max(MIN_SEARCHED_SLOTS);
        indexes.map(|index| self.volumes_of(Slot::Index(index))).collect()
    }

    /// Whether a slot mounts a replicated volume without being the owner of its bundle, the one slot that decides on
    /// which host the volumes are. A job is never an owner.
    pub(crate) fn is_companion_slot(&self, slot: Slot) -> bool {
        let slot_id = SlotId { service: self.id, slot };
        self.bundle_of(slot).is_some_and(|bundle| bundle.is_shared && bundle.owner != Some(slot_id))
            || self.job.is_some() && !self.bundles.is_empty()
    }

    /// Whether the service mounts replicated volumes and none of its slots owns them.
    pub(crate) fn is_companion(&self) -> bool {
        let owns =
            |bundle: &Arc<Bundle>| bundle.owner.is_some_and(|slot_id| slot_id.service == self.id);
        let is_guest =
            |bundle: &Arc<Bundle>| !owns(bundle) && (bundle.is_shared || self.job.is_some());
        !self.bundles.is_empty() && self.bundles.values().all(is_guest)
    }
}

impl Services {
    /// The bundle of a volume, if a service mounts it.
    pub(crate) fn mounted_bundle(&self, volume: &str) -> Option<&Arc<Bundle>> {
        let mut users = self.index().volumes.possible_users(WriterTerm::key(volume).id);
        users.find_map(|id| self.get(id)?.bundles.get(volume))
    }

    /// The group to whose member the volume belongs, even if that member is scaled away.
    pub(crate) fn member_group_with(&self, volume: &str) -> Option<&Service> {
        self.volume_users().find(|service| {
            service.is_member_group()
                && service.volumes_by_member().iter().flatten().any(|name| name == volume)
        })
    }

    /// The global services that mount a replicated volume, as pairs of service name and volume name.
    pub(crate) fn global_mounts(&self) -> Vec<(&str, &str)> {
        let is_replicated = |name: &&String| {
            let mut bundles = self.volume_users().filter_map(|service| service.bundles.get(*name));
            bundles.any(|bundle| bundle.copies > 0)
        };
        let specs = self.volume_users().filter_map(Service::active);
        let global = specs.filter(|spec| spec.mode.is_global());
        let mounts = global.flat_map(|spec| {
            let volumes = spec.local_volumes.iter().filter(is_replicated);
            volumes.map(|volume| (spec.name.as_str(), volume.as_str()))
        });
        mounts.collect()
    }
}
