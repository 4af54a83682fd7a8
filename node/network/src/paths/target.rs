//! Derives the paths to check from the network config, and explains their failures. This module performs no IO.
//!
//! A peer is checked while it is healthy and has a ready replica on one of this host's networks. DNS is not queried
//! from privileged containers or those with `NET_ADMIN`, which may have their own firewall.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use membership::id::{NetworkId, NodeId};
use shoal_model::io::network::config::{DesiredNetworkConfig, Network};
use shoal_model::io::network::devices::{
    DNS_PORT, ENCRYPTED, TUNNEL_PORT, WIREGUARD, WIREGUARD_PORT,
};
use shoal_model::io::network::encryption;

use super::overlay::OverlayPath;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PathKind {
    Dns,
    Plain,
    Encrypted,
}

/// Identifies a path by the id of its network for DNS, and by that of the peer otherwise.
pub(super) type PathId = (PathKind, u128);

/// A path to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub(super) id: PathId,
    /// The name of the network for DNS, and that of the peer otherwise.
    pub name: String,
    pub(super) network: String,
    pub(super) endpoints: Endpoints,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Endpoints {
    Dns { server: Ipv4Addr },
    Overlay(OverlayPath),
}

/// The result of a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Answered,
    Lost,
    LargePacketsLost,
    /// The network has no suitable container on this host.
    Unused,
    /// The probe could not be sent, for this reason.
    Unknown(String),
}

/// Lists the paths of the networks in `mtus`. All plain networks take the same path to a peer, as do all encrypted
/// ones, so the network with the largest MTU stands for the others.
pub(super) fn list(
    config: &DesiredNetworkConfig,
    mtus: &BTreeMap<NetworkId, u32>,
    peers: &BTreeMap<NodeId, String>,
    me: NodeId,
    address: IpAddr,
) -> BTreeMap<PathId, Target> {
    if !peers.contains_key(&me) {
        return BTreeMap::new();
    }
    let mut by_mtu = Vec::from_iter(mtus);
    by_mtu.sort_by_key(|(_, mtu)| std::cmp::Reverse(**mtu));
    let mut targets = BTreeMap::new();
    for (&id, &mtu) in by_mtu {
        let Some(network) = config.networks.get(&id) else { continue };
        let mut add = |id: PathId, name: &String, endpoints| {
            targets.entry(id).or_insert_with(|| Target {
                id,
                name: name.clone(),
                network: network.name.clone(),
                endpoints,
            });
        };
        add((PathKind::Dns, id.0), &network.name, Endpoints::Dns { server: network.gateway });
        for node in hosts_with_replicas(config, network) {
            let Some((peer, name)) = network.peers.get(&node).zip(peers.get(&node)) else {
                continue;
            };
            let (kind, local, remote) = if network.encrypts_to(peer) {
                (
                    PathKind::Encrypted,
                    encryption::address(me).into(),
                    encryption::address(node).into(),
                )
            } else {
                (PathKind::Plain, address, peer.address)
            };
            // Nodes that share a host, or that use different IP versions, have warnings of their own.
            if let Some(gateway) = peer.gateway
                && (peer.address != address || peer.needs_quic)
                && local.is_ipv4() == remote.is_ipv4()
            {
                let path =
                    OverlayPath { network: id, vni: network.vni, mtu, local, remote, gateway };
                add((kind, node.0), name, Endpoints::Overlay(path));
            }
        }
    }
    targets
}

/// Only these hosts are certain to have the network's bridge. Others may be about to create or remove it.
fn hosts_with_replicas(config: &DesiredNetworkConfig, network: &Network) -> BTreeSet<NodeId> {
    let attached = network.services.values().flat_map(|service| &service.backends);
    let published = config.ingress.iter().flat_map(|port| &port.backends);
    let routed = config.routes.iter().flat_map(|route| &route.backends);
    let all = attached.chain(published).chain(routed);
    all.filter(|backend| backend.ready && network.subnet.contains(backend.address))
        .map(|backend| backend.node)
        .collect()
}

impl Target {
    pub fn kind(&self) -> PathKind {
        self.id.0
    }

    /// Describes a failure with its likely cause. The text does not name this host, so that `shoal status` can merge
    /// the reports of all hosts that fail to reach the same peer.
    pub fn problem(&self, outcome: &Outcome) -> Option<String> {
        let Self { name, network, .. } = self;
        let is_encrypted = self.kind() == PathKind::Encrypted;
        Some(match (outcome, self.endpoints) {
            (Outcome::Answered | Outcome::Unused, _) => return None,
            (Outcome::Unknown(reason), Endpoints::Dns { .. }) => {
                format!("cannot check DNS on network {name}: {reason}")
            }
            (Outcome::Unknown(reason), _) => {
                format!("cannot check the path to {name} on network {network}: {reason}")
            }
            (_, Endpoints::Dns { .. }) => format!(
                "containers on network {name} get no response from this host's DNS server. A firewall probably drops \
                 their queries: accept UDP and TCP port {DNS_PORT} from the interfaces sh*"
            ),
            (Outcome::LargePacketsLost, Endpoints::Overlay(OverlayPath { mtu, .. })) => format!(
                "packets of {mtu} bytes from this host to {name} are lost on network {network}, although small ones \
                 arrive. The path between the hosts probably has a lower MTU: correct it, or create the network with a \
                 lower com.docker.network.driver.mtu"
            ),
            (Outcome::Lost, _) if is_encrypted => format!(
                "the encrypted tunnel carries no packets between this host and {name}. Networks that are encrypted or \
                 cross NAT need it. A firewall probably drops the packets: on both hosts, accept UDP port {TUNNEL_PORT} \
                 over IPv6 on the interfaces {ENCRYPTED} and {WIREGUARD}, and UDP port {WIREGUARD_PORT} from the other host"
            ),
            (Outcome::Lost, _) => format!(
                "unencrypted networks carry no packets between this host and {name}. A firewall or NAT is the likely \
                 cause: open UDP port {TUNNEL_PORT} between their advertised addresses, in both directions"
            ),
        })
    }
}
