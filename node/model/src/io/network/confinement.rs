//! Confinement keeps the tasks of a namespace away from the hosts' own ports, from a cloud's metadata service, and from
//! other namespaces' tasks on the networks that shoal adds.
//!
//! The packet rules recognise a task by its overlay addresses. A task without a network would get an unknown address on
//! the engine's default bridge, so it is attached to a bridge of its namespace instead, and recognised by that.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use membership::id::NetworkId;
use membership::record::Digest;
use serde_json::json;

use crate::io::network::devices::{NAMESPACE_BRIDGE, device_name};
use crate::io::network::engine::{EngineLocalNetwork, TaskNetwork};
use crate::slot::Protocol;

/// The input of one host's packet rules. Empty if no namespace is confined and there is no twin.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confinement {
    pub namespaces: BTreeMap<String, ConfinedNamespace>,
    /// The advertised addresses of all hosts, each with the ports of its HTTP ingress and the host-mode ports of its tasks.
    pub hosts: BTreeMap<Ipv4Addr, BTreeSet<(Protocol, u16)>>,
    /// Those ports of this host, which are open on all its addresses.
    pub own_ports: BTreeSet<(Protocol, u16)>,
    /// The names of the services whose tasks belong on the bridge of their namespace.
    pub bridged_services: BTreeSet<String>,
    /// The networks of twins, whose containers may reach only each other and the name servers.
    pub isolated_networks: BTreeSet<NetworkId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfinedNamespace {
    /// The addresses of its tasks on this host's networks. Tasks on other hosts are included, because they reach this host
    /// through the tunnels.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// The ports of the hosts that its tasks may connect to.
    pub host_ports: Vec<RangeInclusive<u16>>,
    pub allows_metadata: bool,
}

impl Confinement {
    /// Whether the rules recognise a task of the namespace that has these overlay networks.
    pub fn covers(&self, namespace: &str, networks: &[TaskNetwork]) -> bool {
        self.namespaces.get(namespace).is_some_and(|confined| {
            networks.iter().all(|network| confined.addresses.contains(&network.address))
        })
    }
}

/// The engine network for a namespace's tasks that have no other network.
pub fn namespace_network(namespace: &str) -> EngineLocalNetwork {
    let name = format!("shoal-namespace-{namespace}");
    let spec = json!({
        "Name": name,
        "Driver": "bridge",
        "EnableIPv6": false,
        "Options": { "com.docker.network.bridge.name": namespace_bridge(namespace) },
    });
    EngineLocalNetwork { id: namespace_network_id(namespace), name, spec: Arc::new(spec.into()) }
}

pub fn namespace_network_id(namespace: &str) -> NetworkId {
    NetworkId(Digest::of_bytes(namespace.as_bytes()).0)
}

/// The device of [`namespace_network`].
pub fn namespace_bridge(namespace: &str) -> String {
    device_name(NAMESPACE_BRIDGE, namespace_network_id(namespace))
}
