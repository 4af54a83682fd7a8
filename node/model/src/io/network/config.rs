//! The desired network config of one host.
//!
//! The config is always complete, never a delta. The driver compares it with the kernel's state and repairs any
//! difference, so a deleted bridge and a new network are handled alike. It contains only the networks on which this
//! host has, or is about to have, containers.

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};

use crate::io::network::confinement::Confinement;
use crate::io::network::policy::PolicyRules;
use crate::slot::Protocol;
use crate::spec::proxy_protocol::ProxyProtocol;
use crate::spec::routes::Route;
use crate::spec::routes::middleware::Middleware;

/// An IPv4 subnet, aligned to its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subnet {
    pub first: Ipv4Addr,
    /// Prefix length, 0 to 32.
    pub prefix: u8,
}

/// The complete input of this host's network driver and DNS server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredNetworkConfig {
    /// False in the empty placeholder that stands in until the node has synced with its engine and its peers.
    pub is_synced: bool,
    /// Whether the cluster has opened its HTTP ingress and its published TCP ports to IPv6 clients.
    pub accepts_ipv6: bool,
    pub networks: BTreeMap<NetworkId, Network>,
    /// The network that carries published ports and HTTP routes, if this host has it.
    pub ingress_network: Option<NetworkId>,
    /// Ports that are published on every node, whether it runs a replica or not.
    pub ingress: Vec<Ingress>,
    /// This host's tasks that have ports in host mode, each with those that other machines must not reach.
    pub host_mode_tasks: BTreeMap<TaskId, BTreeSet<(Protocol, u16)>>,
    /// HTTP routes, which every node serves.
    pub routes: Vec<ServiceRoute>,
    /// Standalone containers on this host's networks, with one entry per container and network.
    pub standalone: Vec<StandaloneEndpoint>,
    pub confinement: Arc<Confinement>,
    /// `None` if the cluster has no network policy.
    pub policies: Option<Arc<PolicyRules>>,
    /// The addresses on these networks whose host is down, or has not reported them since it was.
    pub absences: BTreeMap<Ipv4Addr, Absence>,
}

/// What becomes of the open connections with an address of an absent host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    /// They are kept, because the host may return with them.
    Awaited,
    /// They are reset.
    Lost,
}

impl DesiredNetworkConfig {
    /// Whether the host needs any packet rules.
    pub fn needs_rules(&self) -> bool {
        !self.networks.is_empty()
            || !self.confinement.namespaces.is_empty()
            || !self.closed_host_ports().is_empty()
    }

    /// The ports that the engine binds on all addresses, and that the packet rules close to other machines.
    pub fn closed_host_ports(&self) -> BTreeSet<(Protocol, u16)> {
        self.host_mode_tasks.values().flatten().copied().collect()
    }

    /// Whether the host needs the device of the QUIC tunnel.
    pub fn needs_encryption(&self) -> bool {
        self.networks.values().any(|network| network.encrypted || network.uses_quic())
    }

    /// The rules of the network policies, if these select a task on one of this host's networks.
    pub fn enforced_policies(&self) -> Option<&PolicyRules> {
        self.policies.as_deref().filter(|rules| {
            !rules.guarded.is_empty()
                || !rules.ingress.isolated.is_empty()
                || !rules.egress.isolated.is_empty()
        })
    }

    /// Whether shoal proxies the IPv6 connections to a port whose IPv4 connections the kernel forwards.
    pub fn proxies_ipv6(&self, port: &Ingress) -> bool {
        self.accepts_ipv6
            && port.protocol == Protocol::Tcp
            && port.proxy.is_none()
            && !port.is_private()
    }

    /// Whether the connections to a replica are kept although it is no longer among the backends.
    pub fn is_awaited(&self, address: Ipv4Addr) -> bool {
        self.absences.get(&address) == Some(&Absence::Awaited)
    }

    /// Finds a route that only middlewares use.
    pub fn internal_route(&self, name: &str) -> Option<&ServiceRoute> {
        self.routes.iter().rfind(|routed| routed.route.is_internal() && routed.route.name == name)
    }

    /// The endpoints for the primaries of services, on all networks.
    pub fn primary_endpoints(&self) -> impl Iterator<Item = &AttachedEndpoint> {
        let endpoints = self.networks.values().flat_map(|network| &network.endpoints);
        endpoints.filter(|endpoint| endpoint.primary_of.is_some())
    }

    /// The replicas behind all virtual IPs and published ports. A replica may appear more than once.
    pub fn balanced_backends(&self) -> impl Iterator<Item = &Backend> {
        let services = self.networks.values().flat_map(|network| network.services.values());
        let endpoints = self.networks.values().flat_map(|network| &network.endpoints);
        services
            .flat_map(|service| &service.backends)
            .chain(endpoints.flat_map(|endpoint| &endpoint.backends))
            .chain(self.ingress.iter().flat_map(|port| &port.backends))
    }
}

/// One network, as this host sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub name: String,
    pub subnet: Subnet,
    /// The 24-bit VXLAN network identifier, the same on all hosts.
    pub vni: u32,
    /// Whether containers are denied access to anything outside the network.
    pub internal: bool,
    /// Whether all traffic between hosts is encrypted.
    pub encrypted: bool,
    /// The MTU that was requested, or chosen at creation. If `None`, it is derived from the path MTU between the hosts.
    pub mtu: Option<u32>,
    /// The part of the subnet reserved for virtual IPs. Every host treats it as local and forwards its traffic. No
    /// container has an address in it.
    pub virtual_range: Subnet,
    /// This host's address on the network, which is its containers' gateway.
    pub gateway: Ipv4Addr,
    /// The range from which this host's engine assigns addresses to standalone containers.
    pub standalone_range: Subnet,
    /// The other hosts that may have containers on the network. Hosts considered down are included, because a verdict
    /// may be wrong.
    pub peers: BTreeMap<NodeId, Peer>,
    pub services: BTreeMap<ServiceId, AttachedService>,
    pub endpoints: Vec<AttachedEndpoint>,
    /// Unknown names in this domain do not exist, and are not forwarded.
    pub domain: Option<String>,
}

impl Network {
    pub fn uses_quic(&self) -> bool {
        self.peers.values().any(|peer| peer.needs_quic)
    }

    /// Whether the packets to a peer pass through an encrypting device.
    pub fn encrypts_to(&self, peer: &Peer) -> bool {
        self.encrypted || peer.needs_quic
    }
}

/// Another host on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The tunnel destination for packets to its containers.
    pub address: IpAddr,
    /// Its address on the network, where its DNS server also listens.
    pub gateway: Option<Ipv4Addr>,
    /// Its WireGuard endpoint, if its kernel supports WireGuard.
    pub wireguard: Option<Wireguard>,
    /// Whether packets take the QUIC tunnel instead of going to `address`: NAT may lie between the two hosts, or the plain
    /// packets of an unencrypted network could cross the internet.
    pub needs_quic: bool,
}

/// A service on a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedService {
    pub name: String,
    /// The service's DNS aliases on this network.
    pub aliases: Vec<String>,
    /// The virtual IP. `None` if the service uses `dnsrr`.
    pub address: Option<Ipv4Addr>,
    /// Replicas on live nodes, ordered by slot and node.
    pub backends: Vec<Backend>,
    /// New connections go to replicas on this host, as long as one is ready.
    pub prefer_local: bool,
    /// Upstream DNS servers for its containers. If empty, the host's are used.
    pub resolvers: Vec<IpAddr>,
    /// Its containers are on at least one network that is not internal.
    pub has_egress: bool,
    pub namespace: Option<String>,
    /// The service's namespace, if the network is outside it. Its aliases then resolve only within that namespace.
    pub guest_of: Option<String>,
}

/// A selector endpoint, or the primary of a service, on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttachedEndpoint {
    pub name: String,
    /// The virtual IP. `None` in mode `dnsrr`.
    pub address: Option<Ipv4Addr>,
    /// Other ports are forwarded unchanged.
    pub ports: Vec<MappedPort>,
    /// The replicas of all selected services.
    pub backends: Vec<Backend>,
    /// The replicas that the DNS lists, each with its hostname if that is its canonical name below the endpoint's.
    pub members: BTreeMap<Ipv4Addr, Option<String>>,
    /// The name is an alias of this other name.
    pub alias_of: Option<String>,
    /// The backends are this service's primaries. Open connections to any other replica are reset.
    pub primary_of: Option<ServiceId>,
}

/// A port of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MappedPort {
    /// The name in SRV records. May be empty.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    /// In the containers.
    pub target: u16,
    /// The endpoint's replicas that have this port.
    pub backends: Vec<Backend>,
}

/// A standalone container on one of its networks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandaloneEndpoint {
    pub network: NetworkId,
    pub address: Ipv4Addr,
    /// Its DNS names, starting with the container name.
    pub names: Vec<String>,
    /// For a container on this host: its addresses on all networks.
    pub local_addresses: Vec<Ipv4Addr>,
    /// For a container on this host: the upstream DNS servers that it queries directly, although this host could
    /// answer.
    pub dns_servers: Vec<Ipv4Addr>,
}

/// One running replica of a service on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    pub address: Ipv4Addr,
    pub node: NodeId,
    /// On this host.
    pub local: bool,
    pub task: TaskId,
    /// As containers are named: `web.1`, or `web.<node id>` for a global service.
    pub slot_name: String,
    /// The container's hostname, if the service sets one.
    pub hostname: Option<String>,
    /// Healthy, or without a health check: new connections may go there.
    pub ready: bool,
    /// Whether it is about to stop. Existing connections continue, but it gets no new ones.
    pub draining: bool,
    /// It belongs to the canary of the service that lists it.
    pub is_canary: bool,
    /// It runs in this host's zone, and the service or endpoint that lists it prefers such replicas.
    pub in_preferred_zone: bool,
    /// Its host is silent, but has not been declared down yet.
    pub is_suspected: bool,
}

impl Backend {
    /// Whether it accepts new connections.
    pub fn is_serving(&self) -> bool {
        self.ready && !self.draining
    }
}

/// A port that is published on every node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ingress {
    pub service: ServiceId,
    pub protocol: Protocol,
    /// On the hosts.
    pub published: u16,
    /// The only addresses on which a private port is open. Empty for any other port.
    pub addresses: BTreeSet<Ipv4Addr>,
    /// The port is private only on this host, because nobody has confirmed it for the host. Other hosts still forward their
    /// clients to its replicas here.
    pub is_unconfirmed: bool,
    /// In the containers.
    pub target: u16,
    /// New connections go to replicas on this host, as long as one is ready.
    pub prefer_local: bool,
    /// If set, connections start with a PROXY protocol header. shoal then proxies them itself instead of using a kernel
    /// rule.
    pub proxy: Option<ProxyProtocol>,
    /// Whether the service's replicas are also on other networks.
    pub on_other_networks: bool,
    /// The replicas, with their addresses on the ingress network or on the network of an endpoint.
    pub backends: Vec<Backend>,
}

impl Ingress {
    pub fn is_private(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether only the hosts may connect to its replicas on the ingress network.
    pub fn is_private_everywhere(&self) -> bool {
        self.is_private() && !self.is_unconfirmed
    }
}

/// An HTTP route to a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceRoute {
    pub service: ServiceId,
    /// The service's name.
    pub name: String,
    /// The namespace that owns the route, and is charged for its use of the ingress.
    pub namespace: Option<String>,
    pub route: Route,
    /// The middleware chain, in order. If it cannot be resolved, this is the reason and all requests are rejected.
    pub middlewares: Result<Vec<Middleware>, String>,
    /// The replicas, addressed as in [`Ingress`].
    pub backends: Vec<Backend>,
    /// Set while a canary and the stable version share the requests.
    pub canary: Option<CanarySplit>,
    /// The service scales to zero, so a request waits if no replica is ready.
    pub holds_requests: bool,
    /// The message of the stack's maintenance page, while that is shown.
    pub maintenance: Option<String>,
}

/// The division of HTTP requests between a canary and the stable version. It precedes the choice of a replica, because a
/// version that fails quickly has the fewest requests in flight and would attract more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CanarySplit {
    /// Identifies the release in [`RouteCounters`](crate::io::RouteCounters).
    pub release: u64,
    /// The canary's share, in thousandths.
    pub share: u32,
}

impl CanarySplit {
    /// Whether the request with this sequence number goes to the canary. Multiples of the golden ratio are evenly spread,
    /// even if other services take some of the numbers.
    pub fn selects_canary(&self, sequence: u64) -> bool {
        let fraction = sequence.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        (fraction * 1_000) >> 32 < u64::from(self.share)
    }
}

/// The value of a [`membership::fact::FactKey::Wireguard`] fact: the node's WireGuard endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Wireguard {
    /// A Curve25519 key, derived from the node key.
    pub public_key: [u8; 32],
    /// UDP.
    pub port: u16,
}

impl Versioned for Wireguard {
    const TAG: u8 = b'w';
    const VERSION: u8 = 1;
    const LIMIT: usize = 64;
}
