//! Device names, ports and MTUs of overlay networks.
//!
//! ```text
//! container --- bridge (sh...) --- tunnel (sv...) ~~~ underlay network ~~~ the other hosts' tunnels
//! ```
//!
//! The bridge belongs to the host's engine, which attaches containers to it. The tunnel belongs to shoal. Both are
//! named after the network id, so that a restarted daemon can find them without any state.

use membership::id::NetworkId;

/// The kernel's limit on the length of a device name, in bytes.
pub const MAX_NAME: usize = 15;
/// Number of characters of the network id in a device name: about 60 bits.
const SHORT_ID_LEN: usize = 12;

/// Name prefix of bridges.
pub const BRIDGE: &str = "sh";
/// Name prefix of tunnels.
pub const TUNNEL: &str = "sv";
/// Name prefix of the second tunnel of an unencrypted network, which leads to the hosts across NAT or the internet.
pub const NAT_TUNNEL: &str = "svn";
/// Name prefix of the bridges of namespaces.
pub const NAMESPACE_BRIDGE: &str = "sn";
/// Suffix of the label of floating addresses. `getifaddrs` reports a label in place of the device's name.
const FLOATING: &str = ":sh";

/// The device whose packets the daemon encrypts and forwards to other hosts.
pub const ENCRYPTED: &str = "shoal0";
/// The device whose packets the kernel encrypts and sends to other hosts.
pub const WIREGUARD: &str = "shoal1";

/// The DNS port, over UDP and TCP, on the host's own address in each network.
pub const DNS_PORT: u16 = 53;
/// The TCP port of the Kubernetes API on that address. Pods use port 443, which is translated because the HTTP ingress may
/// listen on it.
pub const POD_API_PORT: u16 = 4793;
/// The TCP port to which the packet rules redirect IPv6 connections to published ports, and on which shoal proxies them.
pub const IPV6_PROXY_PORT: u16 = 4794;
/// The UDP port of the VXLAN tunnels. Not the standard 4789, which Swarm or other software on the same host may occupy.
pub const TUNNEL_PORT: u16 = 4790;
/// The UDP port of WireGuard. Not the usual 51820, which operators use for their own tunnels.
pub const WIREGUARD_PORT: u16 = 4792;

/// Encapsulation overhead in bytes: Ethernet 14, VXLAN 8, UDP 8, and IPv4 20 or IPv6 40.
const OVERHEAD_V4: u32 = 50;
pub const OVERHEAD_V6: u32 = 70;
/// The Ethernet MTU, assumed when the real one is unknown.
pub const DEFAULT_MTU: u32 = 1500;
/// The datagram size that every IPv4 host must accept (RFC 791). No path between hosts has a smaller MTU.
const MIN_MTU: u32 = 576;

/// The engine's bridge of a network.
pub fn bridge_name(network: NetworkId) -> String {
    device_name(BRIDGE, network)
}

/// shoal's tunnel to the other hosts of a network.
pub fn tunnel_name(network: NetworkId) -> String {
    device_name(TUNNEL, network)
}

pub fn quic_tunnel_name(network: NetworkId) -> String {
    device_name(NAT_TUNNEL, network)
}

// Shortens the id as Docker does, so that a device can be matched to the output of `docker network ls`.
pub(super) fn device_name(prefix: &str, network: NetworkId) -> String {
    let id = network.to_string();
    format!("{prefix}{}", id.get(..SHORT_ID_LEN).unwrap_or(&id))
}

/// The label of a floating address on `device`.
pub fn floating_label(device: &str) -> String {
    format!("{}{FLOATING}", device.get(..MAX_NAME - FLOATING.len()).unwrap_or(device))
}

/// Whether shoal created a device or an address label, directly or through the engine. Its addresses cannot be used to
/// reach this host.
pub fn is_ours(device: &str) -> bool {
    let short =
        |id: &str| id.len() == SHORT_ID_LEN && id.bytes().all(|b| b.is_ascii_alphanumeric());
    let prefixes = [BRIDGE, TUNNEL, NAT_TUNNEL, NAMESPACE_BRIDGE];
    let mut ids = prefixes.iter().filter_map(|prefix| device.strip_prefix(prefix));
    device == ENCRYPTED || device == WIREGUARD || device.ends_with(FLOATING) || ids.any(short)
}

/// Returns the container MTU of a network: the requested value, capped at what fits into `path_mtu` after
/// encapsulation. `v6` is set if the hosts' addresses are IPv6.
pub fn mtu(path_mtu: u32, v6: bool, requested: Option<u32>) -> u32 {
    let overhead = if v6 { OVERHEAD_V6 } else { OVERHEAD_V4 };
    let fits = path_mtu.saturating_sub(overhead).max(MIN_MTU);
    requested.map_or(fits, |requested| requested.clamp(MIN_MTU, fits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_the_kernel_and_differ() {
        let (one, other) = (NetworkId(1 << 100), NetworkId(u128::MAX));
        assert_eq!(bridge_name(other), "shf5lxx1zz5pno");
        assert_eq!(tunnel_name(other), "svf5lxx1zz5pno");
        assert_ne!(bridge_name(one), bridge_name(other));
        assert!(bridge_name(other).len() <= MAX_NAME && tunnel_name(one).len() <= MAX_NAME);
        let all =
            [bridge_name(one), tunnel_name(other), ENCRYPTED.to_owned(), WIREGUARD.to_owned()];
        assert!(all.iter().all(|name| is_ours(name)));
        assert!(is_ours(&quic_tunnel_name(one)) && quic_tunnel_name(one).len() <= MAX_NAME);
        assert!(!["shop0", "eth0", "sh-office-lan0", "svlan"].into_iter().any(is_ours));
    }

    #[test]
    fn mtu_is_limited_by_the_path_mtu() {
        assert_eq!(mtu(1500, false, None), 1450);
        assert_eq!(mtu(1500, true, None), 1430);
        assert_eq!(mtu(9000, false, None), 8950);
        assert_eq!(mtu(9000, false, Some(1400)), 1400);
        // Larger packets would be dropped silently in transit.
        assert_eq!(mtu(1500, false, Some(9000)), 1450);
        assert_eq!(mtu(0, false, Some(0)), 576);
    }
}
