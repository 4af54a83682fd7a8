//! Derives the desired kernel state of this host from the desired network config.
//!
//! Each network gets a tunnel attached to the engine's bridge, flood entries for all other hosts, a local route for its
//! virtual addresses, and some sysctls. Shared by all networks are the packet [`rules`](crate::rules)
//! and the list of bridges for which the engine's firewall must allow published ports.
//!
//! If either host of a pair reaches the other across NAT or through a relay, both use the QUIC tunnel. So they do on an
//! unencrypted network if one has a public address. Such a network then has two VXLAN devices, which are isolated bridge
//! ports so that no frame loops between them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use membership::id::{NetworkId, NodeId};
use shoal_model::io::network::config::{DesiredNetworkConfig, Network, Subnet, Wireguard};
use shoal_model::io::network::devices::{
    ENCRYPTED, OVERHEAD_V6, WIREGUARD, bridge_name, mtu, quic_tunnel_name, tunnel_name,
};
use shoal_model::io::network::encryption;

use crate::withheld::{Listener, WithheldPorts};
use crate::{rules, wireguard};

/// Properties of the host that are needed in addition to the network config.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub me: NodeId,
    /// The address that other hosts send overlay traffic to.
    pub address: IpAddr,
    /// The MTU of the path between the hosts, in bytes.
    pub path_mtu: u32,
    /// The UDP port of all hosts' tunnels.
    pub port: u16,
    /// Whether bridged packets also pass through the IP rules (`br_netfilter`), so that replies to connections to a
    /// virtual address are translated back.
    pub br_netfilter: bool,
    /// Whether shoal can create its own device for encrypted traffic.
    pub can_encrypt: bool,
    /// The WireGuard key and port published to other hosts, or `None` if this kernel has no WireGuard.
    pub wireguard: Option<Wireguard>,
    /// Whether shoal listens on the port to which the IPv6 clients of published ports are redirected.
    pub has_ipv6_proxy: bool,
    /// Sockets of host processes that listen on published ports.
    pub listening: Vec<Listener>,
    /// By device name. Listed only while the host enforces network policies.
    pub container_ports: BTreeMap<String, ContainerPort>,
}

/// A bridge port that leads into a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerPort {
    pub bridge: String,
    /// The container's addresses on all its networks, because a reply may leave through another one than its request came by.
    pub addresses: BTreeSet<Ipv4Addr>,
}

/// The desired network state of the kernel.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredKernelState {
    /// The device for encrypted traffic that shoal carries itself. `None` if no network needs it.
    pub device: Option<Device>,
    /// The device for encrypted traffic that the kernel carries.
    pub wireguard: Option<wireguard::Device>,
    /// Keyed by bridge name.
    pub overlays: BTreeMap<String, Overlay>,
    /// The script for `nft`. `None` if the host needs no rules.
    pub rules: Option<String>,
    /// Bridges that packets from outside may be forwarded to if their destination was a published port.
    pub published: BTreeSet<String>,
    /// Desired sysctl values, keyed by their path below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Messages for operators: each describes a problem on this host and how to fix it.
    pub warnings: Vec<String>,
}

/// The device whose packets shoal encrypts. It exists only as long as the process that carries them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub name: String,
    pub address: IpAddr,
    pub prefix: u8,
    /// In bytes.
    pub mtu: u32,
}

/// One network on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Overlay {
    pub network: NetworkId,
    /// The user-visible name of the network.
    pub name: String,
    pub bridge: String,
    /// The bridge's address, which is the gateway of its containers.
    pub gateway: Ipv4Addr,
    pub subnet: Subnet,
    pub virtual_range: Subnet,
    /// In bytes.
    pub mtu: u32,
    /// `None` if packets must not leave the host, or all take `quic_tunnel`.
    pub tunnel: Option<Tunnel>,
    /// For an unencrypted network: the encrypted tunnel to the hosts across NAT or the internet.
    pub quic_tunnel: Option<Tunnel>,
    pub uses_quic: bool,
}

impl Overlay {
    pub fn tunnels(&self) -> impl Iterator<Item = &Tunnel> {
        self.tunnel.iter().chain(&self.quic_tunnel)
    }
}

/// A device that carries a bridge's packets to the other hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tunnel {
    pub name: String,
    pub vni: u32,
    pub port: u16,
    /// The source address of tunnel packets.
    pub local: IpAddr,
    /// The underlying device, if any. The kernel deletes the tunnel when that device is deleted.
    pub lower_device: Option<String>,
    /// The other hosts of the network.
    pub peers: BTreeSet<IpAddr>,
}

/// Computes the desired kernel state of this host from the network config.
pub fn desired_state(config: &DesiredNetworkConfig, host: &Host) -> DesiredKernelState {
    let mut warnings = Vec::new();
    let overlays: BTreeMap<String, Overlay> = config
        .networks
        .iter()
        .map(|(id, network)| overlay(*id, network, host, &mut warnings))
        .map(|overlay| (overlay.bridge.clone(), overlay))
        .collect();
    if !config.needs_rules() {
        return DesiredKernelState::default();
    }
    let backends = || config.ingress.iter().flat_map(|ingress| &ingress.backends);
    let published = overlays
        .values()
        .filter(|overlay| backends().any(|backend| within(overlay.subnet, backend.address)))
        .map(|overlay| overlay.bridge.clone())
        .collect();
    let own = overlays.values().map(|overlay| overlay.gateway).collect();
    let withheld = WithheldPorts::of(config, &host.listening, &own);
    let rules = Some(rules::script(config, &overlays, host, &withheld));
    warnings.extend(withheld.warnings);
    if !host.br_netfilter && config.enforced_policies().is_some() {
        warnings.push(
            "this host cannot enforce network policies: selected tasks do not start here, and those that already run \
             are unprotected. Load the module 'br_netfilter', and restart shoal"
                .to_owned(),
        );
    }
    let sysctls = sysctls(&overlays, host);
    // Running containers keep their MTU when a distant host joins, so the devices must fit their packets.
    let tunnelled = overlays.values().filter(|overlay| overlay.quic_tunnel.is_some());
    let device_mtu =
        tunnelled.map(|overlay| overlay.mtu + OVERHEAD_V6).fold(encryption::DEVICE_MTU, u32::max);
    let device = (host.can_encrypt && config.needs_encryption()).then(|| Device {
        name: ENCRYPTED.to_owned(),
        address: IpAddr::V6(encryption::address(host.me)),
        prefix: encryption::RANGE_BITS,
        mtu: device_mtu,
    });
    let wireguard = wireguard::device(config, host, device_mtu);
    DesiredKernelState { device, wireguard, overlays, rules, published, sysctls, warnings }
}

fn overlay(id: NetworkId, network: &Network, host: &Host, warnings: &mut Vec<String>) -> Overlay {
    let quic_tunnel = quic_tunnel(id, network, host, warnings);
    let (tunnel, mtu) = if network.encrypted {
        (
            encrypted_tunnel(id, network, host, warnings),
            mtu(encryption::DEVICE_MTU, true, network.mtu),
        )
    } else {
        let is_replaced = host.address.is_ipv6() && quic_tunnel.is_some();
        (
            (!is_replaced).then(|| plain_tunnel(id, network, host, warnings)),
            mtu(host.path_mtu, host.address.is_ipv6(), network.mtu),
        )
    };
    Overlay {
        network: id,
        name: network.name.clone(),
        bridge: bridge_name(id),
        gateway: network.gateway,
        subnet: network.subnet,
        virtual_range: network.virtual_range,
        mtu,
        tunnel,
        quic_tunnel,
        uses_quic: network.uses_quic(),
    }
}

fn quic_tunnel(
    id: NetworkId,
    network: &Network,
    host: &Host,
    warnings: &mut Vec<String>,
) -> Option<Tunnel> {
    if !network.uses_quic() {
        return None;
    }
    if !host.can_encrypt {
        warnings.push(format!(
            "network '{}' cannot reach the hosts across NAT or the internet: their packets need the TUN device \
             {ENCRYPTED}, which this host cannot create",
            network.name
        ));
        return None;
    }
    if network.encrypted {
        return None;
    }
    // The two tunnels would need the same VNI on the same IPv6 port.
    if host.address.is_ipv6() && network.peers.values().any(|peer| !peer.needs_quic) {
        warnings.push(format!(
            "network '{}' cannot reach the hosts across NAT, because it is unencrypted and this host advertises an IPv6 \
             address. Advertise an IPv4 address, or create all networks with --opt encrypted",
            network.name
        ));
        return None;
    }
    let peers = network.peers.iter().filter(|(_, peer)| peer.needs_quic);
    Some(Tunnel {
        name: quic_tunnel_name(id),
        vni: network.vni,
        port: host.port,
        local: IpAddr::V6(encryption::address(host.me)),
        lower_device: Some(ENCRYPTED.to_owned()),
        peers: peers.map(|(node, _)| IpAddr::V6(encryption::address(*node))).collect(),
    })
}

fn plain_tunnel(
    id: NetworkId,
    network: &Network,
    host: &Host,
    warnings: &mut Vec<String>,
) -> Tunnel {
    let same_version = |peer: &IpAddr| peer.is_ipv4() == host.address.is_ipv4();
    let routable = network.peers.values().filter(|peer| !peer.needs_quic);
    let (peers, other): (BTreeSet<IpAddr>, BTreeSet<IpAddr>) =
        routable.map(|peer| peer.address).partition(same_version);
    if !other.is_empty() {
        let list: Vec<String> = other.iter().map(ToString::to_string).collect();
        warnings.push(format!(
            "network '{}' cannot reach the hosts at {}: this host's address, {}, uses the other IP version. \
             Use the same IP version on all hosts (--advertise); containers on the remaining hosts are reachable",
            network.name,
            list.join(", "),
            host.address
        ));
    }
    Tunnel {
        name: tunnel_name(id),
        vni: network.vni,
        port: host.port,
        local: host.address,
        lower_device: None,
        peers: peers.into_iter().filter(|peer| *peer != host.address).collect(),
    }
}

/// Like [`plain_tunnel`], but between the addresses of the encrypting devices. The tunnel is bound to one of these
/// devices, so that it disappears with it and with its routes. The kernel's WireGuard device is preferred, since it
/// outlives shoal.
fn encrypted_tunnel(
    id: NetworkId,
    network: &Network,
    host: &Host,
    warnings: &mut Vec<String>,
) -> Option<Tunnel> {
    if !host.can_encrypt && host.wireguard.is_none() {
        warnings.push(format!(
            "network '{}' requires encryption, which this host does not support: its packets do not leave the host. \
             Containers on the same host can still reach each other",
            network.name
        ));
        return None;
    }
    let peers = network.peers.keys().map(|peer| IpAddr::V6(encryption::address(*peer)));
    let lower_device = if host.wireguard.is_some() { WIREGUARD } else { ENCRYPTED };
    Some(Tunnel {
        name: tunnel_name(id),
        vni: network.vni,
        port: host.port,
        local: IpAddr::V6(encryption::address(host.me)),
        lower_device: Some(lower_device.to_owned()),
        peers: peers.collect(),
    })
}

fn sysctls(overlays: &BTreeMap<String, Overlay>, host: &Host) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    let mut set = |path: String, value: &str| {
        all.insert(path, value.to_owned());
    };
    set("net/ipv4/ip_forward".to_owned(), "1");
    if host.br_netfilter {
        set("net/bridge/bridge-nf-call-iptables".to_owned(), "1");
    }
    // Encrypted tunnels use IPv6 addresses, also on a host that has switched IPv6 off for all its devices.
    for device in [ENCRYPTED, WIREGUARD] {
        set(format!("net/ipv6/conf/{device}/disable_ipv6"), "0");
    }
    for bridge in overlays.keys() {
        // Published ports are also reachable at 127.0.0.1. The rules drop such addresses if they arrive from the
        // bridge.
        set(format!("net/ipv4/conf/{bridge}/route_localnet"), "1");
        // A reply may return through a different network of the container than the request used.
        set(format!("net/ipv4/conf/{bridge}/rp_filter"), "2");
    }
    all
}

/// Whether `range` contains `address`.
pub(crate) fn within(range: Subnet, address: Ipv4Addr) -> bool {
    let shift = 32 - u32::from(range.prefix.min(32));
    let (first, address) = (u32::from(range.first), u32::from(address));
    first.checked_shr(shift).unwrap_or(0) == address.checked_shr(shift).unwrap_or(0)
}
