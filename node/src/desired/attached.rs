//! Network attachments, virtual IPs and published ports of services. They are derived from the records alone, so all
//! nodes with the same records agree on them.
//!
//! A virtual IP is chosen when a service is created and stored with it, so it is unaffected by other services. If two
//! services chose the same address on different sides of a partition, the older one keeps it and the other gets the
//! next free address, probing from a hash of its id. If two services publish the same port, the older one gets it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use membership::id::{NetworkId, ServiceId};
use membership::record::Digest;

use crate::desired::networks::{Network, Networks};
use crate::desired::services::{Service, Services};
use crate::slot::Protocol;
use crate::spec::networks::Attachment;

/// An index of the relations between services and networks.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttachmentIndex {
    /// The services attached to each network.
    pub by_network: BTreeMap<NetworkId, BTreeSet<ServiceId>>,
    pub virtual_ips: BTreeMap<NetworkId, BTreeMap<ServiceId, Ipv4Addr>>,
    /// The virtual IP reported on the ingress network for each service that publishes a port, because clients expect
    /// one. Nothing listens on it: published ports forward directly to the replicas.
    pub ingress_vips: BTreeMap<ServiceId, Ipv4Addr>,
    pub published: BTreeMap<(Protocol, u16), ServiceId>,
    /// Services that HTTP requests are routed to.
    pub routed: BTreeSet<ServiceId>,
    /// Services that define middlewares for such requests.
    pub with_middlewares: BTreeSet<ServiceId>,
}

impl AttachmentIndex {
    pub(crate) fn of(services: &Services, networks: &Networks) -> Self {
        let mut services: Vec<&Service> =
            services.iter().filter(|s| s.active().is_some()).collect();
        services.sort_by_key(|service| (service.created, service.id));
        let mut attached = Self::default();
        for service in &services {
            let Some(spec) = service.active() else { continue };
            for Attachment { network, .. } in &spec.networks {
                attached.by_network.entry(*network).or_default().insert(service.id);
            }
            for port in spec.ingress_ports.iter().filter(|port| port.published != 0) {
                let key = (port.protocol, port.published);
                attached.published.entry(key).or_insert(service.id);
            }
            if !spec.routes.is_empty() {
                attached.routed.insert(service.id);
            }
            if !spec.middlewares.is_empty() {
                attached.with_middlewares.insert(service.id);
            }
            if let (true, Some(ingress)) = (spec.uses_routing_mesh(), networks.ingress()) {
                attached.by_network.entry(ingress.id).or_default().insert(service.id);
            }
        }
        for (id, on) in &attached.by_network {
            let Some(network) = networks.get(*id).filter(|n| !n.flag("Ingress")) else { continue };
            let requests = services.iter().filter(|s| on.contains(&s.id));
            let requests = requests.filter(|s| s.active().is_some_and(|spec| !spec.dnsrr));
            let requests = requests.map(|s| (s.id, s.body.chosen.address(*id)));
            attached.virtual_ips.insert(*id, assign_virtual_ips(network, requests.collect()));
        }
        if let Some(ingress) = networks.ingress() {
            let publishes = |service: &&&Service| {
                service.active().is_some_and(|spec| !spec.ingress_ports.is_empty())
            };
            let publishing = services.iter().filter(publishes).map(|service| (service.id, None));
            attached.ingress_vips = assign_virtual_ips(ingress, publishing.collect());
        }
        attached
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_network.is_empty()
    }

    /// Whether any service uses the routing mesh, through a published port or an HTTP route.
    pub(crate) fn uses_routing_mesh(&self) -> bool {
        !self.published.is_empty() || !self.routed.is_empty()
    }

    pub(crate) fn address(&self, network: NetworkId, service: ServiceId) -> Option<Ipv4Addr> {
        self.virtual_ips.get(&network)?.get(&service).copied()
    }

    /// Returns a free virtual IP for a new service.
    pub(crate) fn free_address(&self, network: &Network, service: ServiceId) -> Option<Ipv4Addr> {
        let taken = self.virtual_ips.get(&network.id);
        let taken = taken.into_iter().flatten().map(|(_, address)| *address).collect();
        probe(network, service, &taken)
    }
}

/// Assigns virtual IPs. `requests` lists the services in creation order, each with its stored address.
fn assign_virtual_ips(
    network: &Network,
    requests: Vec<(ServiceId, Option<Ipv4Addr>)>,
) -> BTreeMap<ServiceId, Ipv4Addr> {
    let usable = |address: &Ipv4Addr| is_usable(network, *address);
    let mut taken = BTreeSet::new();
    let mut assigned = BTreeMap::new();
    for (service, chosen) in &requests {
        if let Some(address) = chosen.filter(usable).filter(|address| taken.insert(*address)) {
            assigned.insert(*service, address);
        }
    }
    for (service, _) in requests {
        if !assigned.contains_key(&service)
            && let Some(address) = probe(network, service, &taken)
        {
            taken.insert(address);
            assigned.insert(service, address);
        }
    }
    assigned
}

fn is_usable(network: &Network, address: Ipv4Addr) -> bool {
    // The first address of a subnet is the network address.
    network.layout.virtual_range().contains(address) && address != network.subnet.first
}

/// Returns the first free address, probing from a hash of the network and service ids. `None` if the range is full.
fn probe(network: &Network, service: ServiceId, taken: &BTreeSet<Ipv4Addr>) -> Option<Ipv4Addr> {
    let range = network.layout.virtual_range();
    let size = range.size();
    let hash = Digest::of_bytes(format!("address {} {service}", network.id).as_bytes()).0;
    // The remainder is less than the size of the range, so the casts cannot truncate.
    let first = (hash % u128::from(size)) as u64;
    let mut all = (0..size).filter_map(|n| range.nth(((first + n) % size) as u32));
    all.find(|address| is_usable(network, *address) && !taken.contains(address))
}
