//! Networks as readers see them.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use serde_json::Value;

use crate::desired::apart::{Apart, is_apart};
use crate::desired::networks::Network;
use crate::io::network::picture::Subnet;
use crate::network::kernel::wireguard::Way;
use crate::node::Node;

/// A network of the whole cluster.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkInfo {
    pub id: NetworkId,
    pub version: u64,
    pub created: Wall,
    pub updated: Wall,
    pub name: String,
    /// As the client sent it when it was created.
    pub spec: Arc<Value>,
    pub subnet: Subnet,
    /// Names it in packets between hosts.
    pub vni: u32,
    /// What leaves a host is encrypted, whether it was asked for or decided.
    pub encrypted: bool,
    /// How packets travel from this node to the others; where it has no packets to send, how they would.
    pub way: Way,
    /// The node's own address on it, where the node is on it.
    pub gateway: Option<Ipv4Addr>,
    /// Why nothing can be attached to it.
    pub unusable: Option<String>,
    pub shadowed_by: Option<NetworkId>,
    /// The virtual addresses of services.
    pub services: BTreeMap<ServiceId, Ipv4Addr>,
    /// The addresses of tasks, with where they run.
    pub tasks: BTreeMap<TaskId, (NodeId, Ipv4Addr)>,
}

/// One that engines make for themselves: of addresses and packets there is nothing to say.
fn apart_view(apart: &Apart) -> NetworkInfo {
    NetworkInfo {
        id: apart.id,
        version: apart.stamp.index().max(1),
        created: Wall(apart.created.ms),
        updated: Wall(apart.stamp.ms),
        name: apart.name.clone(),
        spec: Arc::clone(&apart.spec),
        subnet: Subnet { first: Ipv4Addr::UNSPECIFIED, prefix: 0 },
        vni: 0,
        encrypted: false,
        way: Way::Plain,
        gateway: None,
        unusable: None,
        shadowed_by: None,
        services: BTreeMap::new(),
        tasks: BTreeMap::new(),
    }
}

impl NetworkInfo {
    /// Every engine makes it for itself: it has no range of the cluster's.
    pub fn is_apart(&self) -> bool {
        is_apart(&self.spec)
    }
}

impl Node {
    /// All networks of the cluster.
    pub fn networks(&self) -> Vec<NetworkInfo> {
        let ours = self.view.networks().iter().map(|network| self.network_view(network));
        ours.chain(self.view.networks().apart().values().map(apart_view)).collect()
    }

    /// What networks of stacks have in place of what they asked for. `docker stack deploy` prints no warning of a network.
    pub fn network_remarks(&self) -> Vec<String> {
        let of = |network: &Network| {
            let said = |remark| format!("network {}: {remark}", network.name);
            network.remarks.iter().map(said).collect::<Vec<_>>()
        };
        self.view.networks().iter().flat_map(of).collect()
    }

    fn network_view(&self, network: &Network) -> NetworkInfo {
        // Replicas that HTTP requests are routed to are on the ingress network too, which is shoal's own business: whoever
        // looks for their addresses (a Traefik, mostly) would take any one of them.
        let is_shown = |service: &&ServiceId| {
            let spec = self.view.services().get(**service).and_then(|service| service.active());
            !network.flag("Ingress") || spec.is_some_and(|spec| !spec.ingress_ports.is_empty())
        };
        let on = self.view.attached().on.get(&network.id).into_iter().flatten().filter(is_shown);
        let endpoints = on.flat_map(|service| self.endpoints_of(*service));
        let tasks = endpoints.filter_map(|(node, endpoint)| {
            let on = endpoint.addresses.iter().find(|(id, _)| *id == network.id)?;
            Some((endpoint.task, (node, on.1)))
        });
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
            way: Way::expected(network.encrypted, self.peers.wireguard().is_some()),
            gateway: self.engine_network(network.id).map(|network| network.gateway),
            unusable: network.unusable.clone(),
            shadowed_by: network.shadowed_by,
            services: if network.flag("Ingress") {
                self.view.attached().shown_on_ingress.clone()
            } else {
                self.view.attached().virtuals.get(&network.id).cloned().unwrap_or_default()
            },
            tasks: tasks.collect(),
        }
    }
}
