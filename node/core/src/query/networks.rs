//! Read-only queries about networks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{Incarnation, NetworkId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use shoal_model::io::network::config::Subnet;
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_model::spec::json::LazySpec;
use shoal_model::spec::objects::NetworkSpec;

use crate::desired::ipv6_ingress;
use crate::desired::local_networks::LocalNetwork;
use crate::desired::networks::Network;
use crate::network::build::endpoints_of;
use crate::node::Node;

/// A cluster network.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkInfo {
    pub id: NetworkId,
    pub version: u64,
    pub created: Wall,
    pub updated: Wall,
    pub name: String,
    /// The spec that the client sent at creation.
    pub spec: Arc<LazySpec<NetworkSpec>>,
    pub subnet: Subnet,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// Whether traffic between hosts is encrypted, by request or automatically.
    pub encrypted: bool,
    /// The transport that this node uses, or would use, to reach other nodes.
    pub transport: OverlayTransport,
    /// This node's address on the network, if it has one.
    pub gateway: Option<Ipv4Addr>,
    /// The reason why nothing can be attached to the network.
    pub unusable: Option<String>,
    /// The network that has the same name and takes precedence over this one.
    pub shadowed_by: Option<NetworkId>,
    /// The virtual IP of each service.
    pub services: BTreeMap<ServiceId, Ipv4Addr>,
    /// The node and address of each task.
    pub tasks: BTreeMap<TaskId, (NodeId, Ipv4Addr)>,
}

/// Describes an engine-local network. The address and transport fields are placeholders.
fn engine_local_view(local: &LocalNetwork) -> NetworkInfo {
    NetworkInfo {
        id: local.id,
        version: local.stamp.index().max(1),
        created: Wall(local.created.ms),
        updated: Wall(local.stamp.ms),
        name: local.name.clone(),
        spec: Arc::clone(&local.spec),
        subnet: Subnet { first: Ipv4Addr::UNSPECIFIED, prefix: 0 },
        vni: 0,
        encrypted: false,
        transport: OverlayTransport::Plain,
        gateway: None,
        unusable: None,
        shadowed_by: None,
        services: BTreeMap::new(),
        tasks: BTreeMap::new(),
    }
}

impl NetworkInfo {
    /// Whether each engine creates the network itself, in which case it has no cluster subnet.
    pub fn is_engine_local(&self) -> bool {
        self.spec.fields().is_engine_local()
    }
}

impl Node {
    /// The latest incarnation of a member that this node has learned of.
    pub fn incarnation_of(&self, member: NodeId) -> Incarnation {
        self.env.view.incarnation_of(member)
    }

    /// Whether the HTTP ingress and the published TCP ports are open to IPv6 clients.
    pub fn accepts_ipv6(&self) -> bool {
        ipv6_ingress::is_enabled(self.env.view.registers(), self.env.cluster_id)
    }

    /// All networks of the cluster.
    pub fn networks(&self) -> Vec<NetworkInfo> {
        let view = &self.env.view;
        let ours = view.networks().iter().map(|network| {
            let on = view.attached().by_network.get(&network.id).into_iter().flatten();
            NetworkInfo {
                services: view.attached().addresses_on(network, view.services()),
                tasks: self.task_addresses(network, on.copied()),
                ..self.network_view(network)
            }
        });
        ours.chain(self.env.view.networks().engine_local().values().map(engine_local_view))
            .collect()
    }

    /// The networks of these services, with their virtual IPs and no other addresses.
    pub fn service_networks(&self, services: &BTreeSet<ServiceId>) -> Vec<NetworkInfo> {
        let view = &self.env.view;
        let mut networks = Vec::new();
        for (network, on) in self.attachments_of(services) {
            let address = |id: ServiceId| {
                if network.is_ingress() {
                    view.attached()
                        .ingress_addresses(view.services(), view.networks())
                        .get(&id)
                        .copied()
                } else {
                    view.attached().address(network.id, id)
                }
            };
            let services = on.into_iter().filter_map(|id| Some((id, address(id)?))).collect();
            networks.push(NetworkInfo { services, ..self.network_view(network) });
        }
        networks
    }

    /// The networks of these services, with the addresses of their tasks and no others.
    pub fn task_networks(&self, services: &BTreeSet<ServiceId>) -> Vec<NetworkInfo> {
        let networks = self.attachments_of(services).into_iter().map(|(network, on)| NetworkInfo {
            tasks: self.task_addresses(network, on.into_iter()),
            ..self.network_view(network)
        });
        networks.collect()
    }

    /// Groups services by their networks.
    fn attachments_of(&self, services: &BTreeSet<ServiceId>) -> Vec<(&Network, Vec<ServiceId>)> {
        let mut attachments = Vec::new();
        for network in self.env.view.networks().iter() {
            let Some(all) = self.env.view.attached().by_network.get(&network.id) else { continue };
            let on = Vec::from_iter(all.intersection(services).copied());
            if !on.is_empty() {
                attachments.push((network, on));
            }
        }
        attachments
    }

    /// The overlay network with this id or name, unless the reference is ambiguous or names an ingress network.
    pub fn find_network(&self, reference: &str) -> Option<NetworkId> {
        let networks = self.env.view.networks();
        let by_id = reference.parse().ok().and_then(|id| networks.get(id));
        let by_id = by_id.filter(|network| network.id.to_string() == reference);
        let is_ambiguous = networks.engine_local().values().any(|local| local.name == reference);
        let network = by_id.or_else(|| networks.named(reference))?;
        (!is_ambiguous && !network.is_ingress()).then_some(network.id)
    }

    /// Describes how stack networks deviate from their specs. `docker stack deploy` does not print network warnings.
    pub fn network_remarks(&self) -> Vec<String> {
        let of = |network: &Network| {
            let describe = |remark| format!("network {}: {remark}", network.name);
            network.remarks.iter().map(describe).collect::<Vec<_>>()
        };
        self.env.view.networks().iter().flat_map(of).collect()
    }

    fn task_addresses(
        &self,
        network: &Network,
        services: impl Iterator<Item = ServiceId>,
    ) -> BTreeMap<TaskId, (NodeId, Ipv4Addr)> {
        // Replicas with HTTP routes are on the ingress network too, but that is an implementation detail. Hide these
        // addresses, because clients such as Traefik would pick an arbitrary one of a task's addresses.
        let is_shown = |service: &ServiceId| {
            let spec = self.env.view.services().active_spec(*service);
            !network.is_ingress() || spec.is_some_and(|spec| !spec.ingress_ports.is_empty())
        };
        let endpoints =
            services.filter(is_shown).flat_map(|service| endpoints_of(&self.env.view, service));
        let tasks = endpoints.filter_map(|(node, endpoint)| {
            let on = endpoint.addresses.iter().find(|(id, _)| *id == network.id)?;
            Some((endpoint.task, (node, on.1)))
        });
        tasks.collect()
    }

    /// Describes a network without its addresses.
    fn network_view(&self, network: &Network) -> NetworkInfo {
        NetworkInfo {
            id: network.id,
            version: network.stamp.index().max(1),
            created: Wall(network.created.ms),
            updated: Wall(network.stamp.ms),
            name: network.name.clone(),
            spec: Arc::clone(&network.spec),
            subnet: network.subnet,
            vni: network.vni,
            encrypted: network.encrypted,
            transport: OverlayTransport::expected(
                network.encrypted,
                self.peers.wireguard().is_some(),
            ),
            gateway: self
                .networking
                .engine_network(&self.env.view, network.id)
                .map(|network| network.gateway),
            unusable: network.unusable.clone(),
            shadowed_by: network.shadowed_by,
            services: BTreeMap::new(),
            tasks: BTreeMap::new(),
        }
    }
}
