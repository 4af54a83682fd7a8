//! An index of the services that mount each local volume.
//!
//! Services and volumes form a bipartite graph. A [bundle](super::bundles) never reaches beyond one of its
//! connected components, so a change needs only its own component to be resolved again. The name of a
//! [bundle](super::bundles) connects its services in the same way, so it is indexed like a volume.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::ServiceId;

use crate::desired::bundles::mounted_volumes;
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;

/// The id of the register that has, or would have, a volume's writer term.
pub(super) type VolumeId = u128;

/// Stands for the volumes of a service that has too many to index.
const ANY_VOLUME: VolumeId = 0;

#[derive(Clone, Debug, Default)]
pub(crate) struct VolumeIndex {
    volumes: BTreeMap<ServiceId, Vec<VolumeId>>,
    users: BTreeSet<(VolumeId, ServiceId)>,
    /// The volumes that have lost a user since the last call of [`Self::take_affected`].
    released: Vec<VolumeId>,
}

/// One or more connected components.
pub(super) struct Component {
    pub services: BTreeSet<ServiceId>,
    /// `None` if it may include any volume.
    pub volumes: Option<BTreeSet<VolumeId>>,
}

pub(super) fn volume_ids(service: &Service) -> Vec<VolumeId> {
    match mounted_volumes(service) {
        Some(names) => {
            let names = names.into_iter().chain(service.bundle_name());
            names.map(|name| WriterTerm::key(&name).id).collect()
        }
        None => vec![ANY_VOLUME],
    }
}

impl VolumeIndex {
    /// Adds or removes the entries of a service.
    pub(super) fn set(&mut self, service: &Service, present: bool) {
        for volume in self.volumes.remove(&service.id).unwrap_or_default() {
            self.users.remove(&(volume, service.id));
            self.released.push(volume);
        }
        if present && service.declared.is_some() {
            let volumes = volume_ids(service);
            self.users.extend(volumes.iter().map(|volume| (*volume, service.id)));
            self.volumes.insert(service.id, volumes);
        }
    }

    /// The services that mount named local volumes. Only these can be part of a bundle.
    pub(super) fn services(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.volumes.keys().copied()
    }

    /// The services that may mount a volume.
    pub(crate) fn possible_users(&self, volume: VolumeId) -> impl Iterator<Item = ServiceId> + '_ {
        self.users_of(volume).chain(self.users_of(ANY_VOLUME))
    }

    fn users_of(&self, volume: VolumeId) -> impl Iterator<Item = ServiceId> + '_ {
        let all = (volume, ServiceId(0))..=(volume, ServiceId(u128::MAX));
        self.users.range(all).map(|(_, id)| *id)
    }

    /// The components of the changed services, and those that a service has left.
    pub(super) fn take_affected(&mut self, changed: &BTreeSet<ServiceId>) -> Component {
        let mut volumes = std::mem::take(&mut self.released);
        volumes.extend(changed.iter().filter_map(|id| self.volumes.get(id)).flatten());
        self.component_of(volumes)
    }

    /// Finds the components of these volumes by depth-first search.
    pub(super) fn component_of(&self, mut pending: Vec<VolumeId>) -> Component {
        let is_incomplete = self.users_of(ANY_VOLUME).next().is_some();
        let (mut services, mut volumes) = (BTreeSet::new(), BTreeSet::new());
        while let Some(volume) = pending.pop() {
            if is_incomplete || volume == ANY_VOLUME {
                return Component { services: self.services().collect(), volumes: None };
            }
            if !volumes.insert(volume) {
                continue;
            }
            for id in self.users_of(volume) {
                if services.insert(id) {
                    pending.extend(self.volumes.get(&id).into_iter().flatten());
                }
            }
        }
        Component { services, volumes: Some(volumes) }
    }
}
