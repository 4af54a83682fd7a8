//! Secondary indexes over the services, so that the cost of changing one service does not grow with their number.

use std::collections::BTreeSet;

use membership::clock::Stamp;
use membership::id::ServiceId;
use shoal_model::slot::Protocol;
use shoal_model::spec::network_policy::allow_from;

use crate::desired::derived::Derived;
use crate::desired::services::Service;
use crate::desired::volume_index::VolumeIndex;

/// Indexes of properties that change only when a service is reloaded. Shadowed services, whose name an older one owns,
/// are included.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceIndex {
    names: BTreeSet<(String, Stamp, ServiceId)>,
    /// Published ports, in ingress and in host mode.
    ports: BTreeSet<(Protocol, u16, ServiceId)>,
    pub autoscaled: BTreeSet<ServiceId>,
    pub on_host_network: BTreeSet<ServiceId>,
    pub scheduled: BTreeSet<ServiceId>,
    pub with_affinity: BTreeSet<ServiceId>,
    pub with_allow_from: BTreeSet<ServiceId>,
    pub with_pool: BTreeSet<ServiceId>,
    pub with_priority: BTreeSet<ServiceId>,
    pub scaling_to_zero: BTreeSet<ServiceId>,
    /// The services whose canary is running.
    pub with_canary: BTreeSet<ServiceId>,
    pub volumes: VolumeIndex,
}

impl ServiceIndex {
    /// Adds or removes the entries of a service.
    pub(super) fn set(&mut self, service: &Service, present: bool) {
        let id = service.id;
        // A derived service never takes its name from one that an operator created.
        let age = if service.origin.is_some() {
            Stamp { ms: u64::MAX, counter: 0 }
        } else {
            service.created
        };
        include(&mut self.names, (service.name().to_owned(), age, id), present);
        if let Some((origin, Derived::Canary)) = service.origin {
            include(&mut self.with_canary, origin, present);
        }
        self.volumes.set(service, present);
        let limits_clients = service.submitted.label(allow_from::LABEL).is_some();
        include(&mut self.with_allow_from, id, present && limits_clients);
        include(&mut self.on_host_network, id, present && service.submitted.is_on_host_network());
        include(&mut self.with_pool, id, present && service.pool().is_some());
        let Ok(spec) = &service.spec else { return };
        include(&mut self.autoscaled, id, present && spec.scale.is_some());
        include(&mut self.with_affinity, id, present && !spec.affinities.is_empty());
        include(&mut self.with_priority, id, present && spec.priority.is_some());
        include(&mut self.scaling_to_zero, id, present && service.scales_to_zero());
        include(&mut self.scheduled, id, present && service.schedule().is_some());
        for port in spec.ports() {
            include(&mut self.ports, (port.protocol, port.published, id), present);
        }
    }

    /// The services with this name, oldest first.
    pub(super) fn named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = ServiceId> + 'a {
        let from = self.names.range((name.to_owned(), Stamp::default(), ServiceId(0))..);
        from.take_while(move |(other, ..)| other == name).map(|(.., id)| *id)
    }

    pub(crate) fn with_name_prefix<'a>(
        &'a self,
        prefix: &'a str,
    ) -> impl Iterator<Item = ServiceId> + 'a {
        let from = self.names.range((prefix.to_owned(), Stamp::default(), ServiceId(0))..);
        from.take_while(move |(name, ..)| name.starts_with(prefix)).map(|(.., id)| *id)
    }

    /// The services that publish this port.
    pub(crate) fn publishing(
        &self,
        protocol: Protocol,
        port: u16,
    ) -> impl Iterator<Item = ServiceId> + '_ {
        let all = (protocol, port, ServiceId(0))..=(protocol, port, ServiceId(u128::MAX));
        self.ports.range(all).map(|(.., id)| *id)
    }
}

fn include<T: Ord>(set: &mut BTreeSet<T>, item: T, present: bool) {
    if present {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}
