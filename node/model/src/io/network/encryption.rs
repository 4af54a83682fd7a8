//! Decides which networks are encrypted, and defines the host addresses used for encrypted traffic.
//!
//! Operators can choose when they create a network. Otherwise the choice is made at creation from the members' current
//! addresses, and stored with the network. Deciding later or repeatedly would change the MTU under running containers,
//! and would flap as members join and leave. If a host of an unencrypted network has a public address later, only
//! the traffic that could cross the internet is encrypted. The MTU of an encrypted network is chosen in the same way, from the members' links.
//!
//! Each host has one tunnel address, derived from its id, so no allocation or lookup is needed. The addresses exist
//! only on the hosts, on two devices that encrypt their traffic: the daemons carry one device's packets over QUIC, and
//! the kernel carries the other's where both hosts support it with WireGuard. An
//! encrypted network runs its tunnel between these addresses instead of the hosts' own.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use membership::id::NodeId;

use crate::io::network::devices;
use crate::spec::objects::NetworkSpec;

/// The 48-bit prefix of all tunnel addresses: a unique local range (RFC 4193) whose global id spells `shoal`.
const RANGE: u128 = 0xfd73_686f_616c << 80;
pub const FIRST: Ipv6Addr = Ipv6Addr::from_bits(RANGE);
/// Prefix length of the tunnel address range.
pub const RANGE_BITS: u8 = 48;
/// MTU of both devices, in bytes: the largest packet that fits, encrypted, into one UDP datagram on a path with an MTU
/// of 1,500. It is the same for both, so that containers are independent of the transport.
pub const DEVICE_MTU: u32 = 1400;
/// The most that either transport adds to a packet over either IP version, including WireGuard's padding.
const TRANSPORT_OVERHEAD: u32 = devices::DEFAULT_MTU - DEVICE_MTU;

/// Returns the container MTU with which encrypted packets fit a link, or `None` if they do with the default.
pub fn reduced_mtu(link_mtu: u32) -> Option<u32> {
    let fits = link_mtu.saturating_sub(TRANSPORT_OVERHEAD);
    (fits < DEVICE_MTU).then(|| devices::mtu(fits, true, None))
}

/// Returns a host's tunnel address for encrypted networks. It holds 80 bits of the id, so a collision becomes likely
/// only at about 10^12 hosts.
#[must_use]
pub fn address(node: NodeId) -> Ipv6Addr {
    Ipv6Addr::from_bits(RANGE | (node.0 >> 48))
}

/// Docker's network option. Any value other than `false`, `0` or `no` enables encryption.
const OPTION: &str = "encrypted";

/// Returns the operator's explicit choice in a network spec, if there is one.
pub fn requested(spec: &NetworkSpec) -> Option<bool> {
    let value = spec.options.get(OPTION)?;
    Some(!matches!(value.as_str(), "false" | "0" | "no"))
}

/// Whether an address is not publicly routable. This includes the shared address space of RFC 6598, which providers and
/// VPNs use.
pub fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(v4) => {
            let [first, second, ..] = v4.octets();
            v4.is_private()
                || v4.is_loopback()
                || v4.is_link_local()
                || v4 == Ipv4Addr::UNSPECIFIED
                || (first == 100 && (64..128).contains(&second))
        }
        IpAddr::V6(v6) => {
            v6.is_unique_local()
                || v6.is_loopback()
                || v6.is_unicast_link_local()
                || v6 == Ipv6Addr::UNSPECIFIED
        }
    }
}

/// Whether to encrypt a new network automatically: the operator made no choice, and a member has a public address.
pub fn auto_enable(choice: Option<bool>, mut members: impl Iterator<Item = IpAddr>) -> bool {
    choice.is_none() && members.any(|address| !is_private(address))
}

/// The transport that carries a network's packets from this host to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OverlayTransport {
    /// Unencrypted.
    Plain,
    /// Unencrypted, except to the hosts across NAT or the internet, which are reached over QUIC.
    PlainAndQuic,
    /// Encrypted and carried by shoal.
    Quic,
    /// Encrypted by the kernel.
    Wireguard,
    /// WireGuard to some hosts, QUIC to the others.
    Both,
}

impl OverlayTransport {
    /// The transport to expect while the network has no other hosts.
    pub fn expected(encrypted: bool, wireguard: bool) -> Self {
        match (encrypted, wireguard) {
            (false, _) => Self::Plain,
            (true, false) => Self::Quic,
            (true, true) => Self::Wireguard,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn one_public_address_enables_encryption() {
        let private = ["10.1.2.3", "172.31.0.1", "192.168.7.7", "100.64.0.9", "fd00::1", "fe80::1"];
        assert!(!auto_enable(None, private.iter().map(|text| ip(text))));
        for public in ["203.0.113.9", "172.32.0.1", "100.128.0.1", "2001:db8::1", "::ffff:1.1.1.1"]
        {
            let members = || [ip("10.1.2.3"), ip(public)].into_iter();
            assert!(auto_enable(None, members()), "{public}");
            // An explicit choice disables the automatic one, either way.
            assert!(!auto_enable(Some(false), members()) && !auto_enable(Some(true), members()));
        }
        assert!(!auto_enable(None, std::iter::empty()));
    }

    #[test]
    fn empty_option_value_enables_encryption() {
        let parse = |options: Value| requested(&NetworkSpec::from(&json!({ "Options": options })));
        assert_eq!(parse(json!({ "encrypted": "" })), Some(true));
        assert_eq!(parse(json!({ "encrypted": "true" })), Some(true));
        assert_eq!(parse(json!({ "encrypted": "false" })), Some(false));
        assert_eq!(parse(json!({})), None);
        assert_eq!(requested(&NetworkSpec::default()), None);
        assert_eq!(parse(json!({ "encrypted": true })), Some(true), "stored by an older version");
    }

    #[test]
    fn encrypted_packets_fit_every_link() {
        let expected = [None, None, Some(1280), Some(1110), Some(576)];
        assert_eq!([9000, 1500, 1450, 1280, 0].map(reduced_mtu), expected);
        for link_mtu in 746..=1600 {
            let inner =
                devices::mtu(DEVICE_MTU, true, reduced_mtu(link_mtu)) + devices::OVERHEAD_V6;
            // WireGuard pads within its device's MTU, and adds 32 bytes to the headers of UDP and IPv6.
            let outer = inner.next_multiple_of(16).min(DEVICE_MTU) + 32 + 8 + 40;
            assert!(outer <= link_mtu, "{link_mtu}");
        }
    }

    #[test]
    fn hosts_have_different_addresses_in_one_range() {
        let (one, other) = (address(NodeId(1 << 127)), address(NodeId(u128::MAX)));
        assert_eq!(one.to_string(), "fd73:686f:616c:8000::");
        assert_eq!(other.to_string(), "fd73:686f:616c:ffff:ffff:ffff:ffff:ffff");
        assert_eq!(address(NodeId(7 << 48)).to_string(), "fd73:686f:616c::7");
        assert!(one.is_unique_local() && other.is_unique_local());
    }
}
