//! Kernel WireGuard, the preferred of the two transports for encrypted networks.
//!
//! Each host with kernel WireGuard publishes its public key and port. It has one device for all networks, with the same
//! address as the device whose packets shoal carries ([`encryption`](shoal_model::io::network::encryption)). A per-host route
//! selects the transport: WireGuard while the two kernels have a recent handshake, otherwise shoal. WireGuard is thus
//! used wherever it works, with no need to know whether the peer's kernel or a firewall allows it. The device drops
//! packets that have no per-host route, so nothing leaves unencrypted while shoal is not running.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use membership::id::NetworkId;
use membership::time::Millis;
use shoal_model::io::network::config::{DesiredNetworkConfig, Network, Wireguard};
use shoal_model::io::network::devices::WIREGUARD;
use shoal_model::io::network::encryption::{self, OverlayTransport};

use crate::desired::Host;
use crate::repair::{Link, RepairStep, ensure_address_and_up};

/// The key that identifies a WireGuard peer.
pub type PublicKey = [u8; 32];

/// Lifetime of session keys (REJECT_AFTER_TIME in the WireGuard paper). Peers rekey after two thirds of it, and
/// keepalives ensure that they always do.
const SESSION_LIFETIME: Millis = Millis(180_000);
/// Keepalive interval in seconds, short enough to keep NAT and firewall state alive.
pub const KEEPALIVE: u16 = 25;
/// The catch-all route of the device, which covers the addresses of all hosts.
const CATCH_ALL_ROUTE: (Ipv6Addr, u8) = (encryption::FIRST, encryption::RANGE_BITS);
const HOST_PREFIX: u8 = 128;

/// The desired state of the WireGuard device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    pub address: Ipv6Addr,
    /// In bytes.
    pub mtu: u32,
    /// The published public key and port.
    pub identity: Wireguard,
    pub peers: BTreeMap<PublicKey, Remote>,
}

/// Another host whose kernel has WireGuard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Remote {
    /// The only source address that the peer may use.
    pub address: Ipv6Addr,
    /// The peer's initial endpoint. The kernel updates it if the peer roams.
    pub endpoint: SocketAddr,
}

/// The observed state of the WireGuard device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedDevice {
    pub identity: Option<Wireguard>,
    pub peers: BTreeMap<PublicKey, ObservedPeer>,
    /// Routes that shoal added on the device.
    pub routes: BTreeSet<(Ipv6Addr, u8)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObservedPeer {
    pub addresses: BTreeSet<(IpAddr, u8)>,
    /// The endpoint that this process configured. The kernel may have learned a newer one, which is not overwritten.
    pub configured_endpoint: Option<SocketAddr>,
    /// Time since the last handshake.
    pub handshake_age: Option<Millis>,
}

impl ObservedPeer {
    fn has_session(&self) -> bool {
        self.handshake_age.is_some_and(|ago| ago < SESSION_LIFETIME)
    }
}

/// A change to the WireGuard device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    Create {
        mtu: u32,
    },
    /// Sets this host's key and listen port.
    SetIdentity {
        port: u16,
    },
    SetPeer {
        key: PublicKey,
        remote: Remote,
    },
    RemovePeer {
        key: PublicKey,
    },
    AddRoute {
        to: Ipv6Addr,
        prefix: u8,
    },
    RemoveRoute {
        to: Ipv6Addr,
        prefix: u8,
    },
}

impl Change {
    pub(crate) fn is_routine(&self) -> bool {
        !matches!(self, Self::Create { .. } | Self::SetIdentity { .. })
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create { .. } => write!(f, "create WireGuard device {WIREGUARD}"),
            Self::SetIdentity { port } => {
                write!(f, "configure {WIREGUARD} with this host's key and UDP port {port}")
            }
            Self::SetPeer { remote, .. } => {
                write!(
                    f,
                    "configure {WIREGUARD} with peer {} at {}",
                    remote.address, remote.endpoint
                )
            }
            Self::RemovePeer { .. } => write!(f, "remove a peer from {WIREGUARD}"),
            Self::AddRoute { to, prefix } => write!(f, "route {to}/{prefix} through {WIREGUARD}"),
            Self::RemoveRoute { to, prefix } => {
                write!(f, "remove route {to}/{prefix} from {WIREGUARD}")
            }
        }
    }
}

/// Returns the desired device, or `None` if there is no encrypted network or the kernel has no WireGuard.
///
/// It needs the `mtu` of the QUIC tunnel's device, because the route to a peer with a session also takes the packets that an
/// unencrypted network encrypts for that peer.
pub(crate) fn device(config: &DesiredNetworkConfig, host: &Host, mtu: u32) -> Option<Device> {
    let identity = host.wireguard?;
    let mut encrypted = config.networks.values().filter(|network| network.encrypted).peekable();
    encrypted.peek()?;
    let mut peers = BTreeMap::new();
    for (node, peer) in encrypted.flat_map(|network| &network.peers) {
        // WireGuard has no relays, and would keep sending to a NAT mapping that has expired.
        if let Some(wireguard) = peer.wireguard
            && !peer.needs_quic
        {
            let endpoint = SocketAddr::new(peer.address, wireguard.port);
            let remote = Remote { address: encryption::address(*node), endpoint };
            // If two nodes publish the same key, the first keeps it, so the second can only harm itself by lying.
            peers.entry(wireguard.public_key).or_insert(remote);
        }
    }
    peers.remove(&identity.public_key);
    let address = encryption::address(host.me);
    Some(Device { address, mtu, identity, peers })
}

/// Appends the steps that bring the device to the desired state, in order.
pub(crate) fn reconcile(
    device: &Device,
    link: Option<&Link>,
    observed: &ObservedDevice,
    steps: &mut Vec<RepairStep>,
) {
    let Some(link) = link else {
        steps.push(RepairStep::Wireguard(Change::Create { mtu: device.mtu }));
        return;
    };
    let mut change = |change| steps.push(RepairStep::Wireguard(change));
    if observed.identity != Some(device.identity) {
        change(Change::SetIdentity { port: device.identity.port });
    }
    for key in observed.peers.keys().filter(|key| !device.peers.contains_key(*key)) {
        change(Change::RemovePeer { key: *key });
    }
    for (key, remote) in &device.peers {
        let allowed_ip = (IpAddr::V6(remote.address), HOST_PREFIX);
        let known = observed.peers.get(key).is_some_and(|peer| {
            peer.configured_endpoint == Some(remote.endpoint)
                && peer.addresses.iter().eq([&allowed_ip])
        });
        if !known {
            change(Change::SetPeer { key: *key, remote: *remote });
        }
    }
    if link.mtu != device.mtu {
        steps.push(RepairStep::Mtu { link: WIREGUARD.to_owned(), mtu: device.mtu });
    }
    ensure_address_and_up(WIREGUARD, link, device.address.into(), HOST_PREFIX, steps);
    let with_session = device
        .peers
        .iter()
        .filter(|(key, _)| observed.peers.get(*key).is_some_and(ObservedPeer::has_session))
        .map(|(_, remote)| (remote.address, HOST_PREFIX));
    let routes: BTreeSet<(Ipv6Addr, u8)> = with_session.chain([CATCH_ALL_ROUTE]).collect();
    for (to, prefix) in observed.routes.difference(&routes) {
        steps.push(RepairStep::Wireguard(Change::RemoveRoute { to: *to, prefix: *prefix }));
    }
    // Routes cannot be added while the device is down.
    for (to, prefix) in routes.difference(&observed.routes).filter(|_| link.up) {
        steps.push(RepairStep::Wireguard(Change::AddRoute { to: *to, prefix: *prefix }));
    }
}

/// Returns the transport of each network according to the current kernel state.
pub fn transports(
    config: &DesiredNetworkConfig,
    host: &Host,
    observed: &ObservedDevice,
) -> BTreeMap<NetworkId, OverlayTransport> {
    let transport = |network: &Network| {
        let by_kernel = |node| observed.routes.contains(&(encryption::address(node), HOST_PREFIX));
        let count = network.peers.keys().filter(|node| by_kernel(**node)).count();
        match count {
            _ if !network.encrypted && network.uses_quic() => OverlayTransport::PlainAndQuic,
            _ if !network.encrypted || network.peers.is_empty() => {
                OverlayTransport::expected(network.encrypted, host.wireguard.is_some())
            }
            0 => OverlayTransport::Quic,
            count if count == network.peers.len() => OverlayTransport::Wireguard,
            _ => OverlayTransport::Both,
        }
    };
    config.networks.iter().map(|(id, network)| (*id, transport(network))).collect()
}
