//! Lists the addresses at which other hosts may reach this one, without sending any packets.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr, UdpSocket};

use nix::ifaddrs::getifaddrs;
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::SockaddrStorage;
use shoal_model::io::network::devices;

/// An address in the documentation range (RFC 5737). Connecting a UDP socket to it sends nothing, but makes the kernel
/// look up the route and reveal the source address.
const PROBE_V4: &str = "192.0.2.1:9";
/// The same for IPv6 (RFC 3849).
const PROBE_V6: &str = "[2001:db8::1]:9";

/// Linux lists the flags of IPv6 addresses here. On other systems, no address has any.
const IPV6_FLAGS_FILE: &str = "/proc/thread-self/net/if_inet6";
/// `IFA_F_TEMPORARY` and `IFA_F_DEPRECATED`.
const SHORT_LIVED: u32 = 0x01 | 0x20;
/// `IFA_F_TENTATIVE`: duplicate address detection is in progress, or has failed.
const TENTATIVE: u32 = 0x40;

/// One address of an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostAddress {
    pub device: String,
    pub ip: IpAddr,
    /// It has a label such as `eth1:0`, was added to an IPv4 subnet that the device already had, or is a temporary or
    /// deprecated IPv6 address.
    pub is_secondary: bool,
    /// It is a /32 or a /128.
    pub has_no_subnet: bool,
}

impl HostAddress {
    /// Whether this is more likely than `other` to be the permanent address of their common device. keepalived,
    /// Pacemaker and cloud providers add a floating address as a secondary one, or without a subnet.
    pub(super) fn outranks(&self, other: &Self) -> bool {
        let rank = |address: &Self| (address.is_secondary, address.has_no_subnet);
        self.device == other.device && rank(self) < rank(other)
    }
}

/// A snapshot of this host's addresses.
#[derive(Debug)]
pub(super) struct HostAddresses {
    /// The addresses of the interfaces that are up. Excludes loopback, link-local, the engine's bridges and veth pairs,
    /// and shoal's own devices and floating addresses.
    pub all: Vec<HostAddress>,
    /// The source addresses of the default routes, IPv4 first.
    pub routed: Vec<IpAddr>,
}

impl HostAddresses {
    pub(super) fn read() -> Self {
        let entries = getifaddrs().into_iter().flatten().filter(|entry| {
            entry.flags.contains(InterfaceFlags::IFF_UP)
                && !entry.flags.contains(InterfaceFlags::IFF_LOOPBACK)
        });
        let entries = entries.filter_map(|entry| {
            Some((entry.interface_name, ip_of(entry.address?)?, entry.netmask.and_then(ip_of)))
        });
        let flags = std::fs::read_to_string(IPV6_FLAGS_FILE).unwrap_or_default();
        let sources = [source_towards("0.0.0.0:0", PROBE_V4), source_towards("[::]:0", PROBE_V6)];
        Self {
            all: classify(entries, &parse_ipv6_flags(&flags)),
            routed: sources.into_iter().flatten().collect(),
        }
    }
}

/// Returns `None` for an address of another family, such as a link's.
pub fn ip_of(address: SockaddrStorage) -> Option<IpAddr> {
    match address.as_sockaddr_in() {
        Some(v4) => Some(v4.ip().into()),
        None => Some(address.as_sockaddr_in6()?.ip().into()),
    }
}

fn source_towards(bind: &str, probe: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind(bind).ok()?;
    socket.connect(probe).ok()?;
    let source = socket.local_addr().ok()?.ip();
    // A router may announce an IPv6 default route to a host that has only a link-local address.
    let is_link_local = matches!(source, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!source.is_loopback() && !source.is_unspecified() && !is_link_local).then_some(source)
}

/// Each line has an address, a device index, a prefix length, a scope and the flags, all in hexadecimal.
fn parse_ipv6_flags(text: &str) -> BTreeMap<Ipv6Addr, u32> {
    let parse = |line: &str| {
        let mut fields = line.split_whitespace();
        let address = u128::from_str_radix(fields.next()?, 16).ok()?;
        Some((Ipv6Addr::from_bits(address), u32::from_str_radix(fields.nth(3)?, 16).ok()?))
    };
    text.lines().filter_map(parse).collect()
}

/// Takes the label, address and netmask of each entry, in the kernel's order.
fn classify(
    entries: impl Iterator<Item = (String, IpAddr, Option<IpAddr>)>,
    ipv6_flags: &BTreeMap<Ipv6Addr, u32>,
) -> Vec<HostAddress> {
    let (mut addresses, mut subnets) = (Vec::new(), BTreeSet::new());
    for (label, ip, netmask) in entries {
        let device = label.split_once(':').map_or(label.as_str(), |(device, _)| device).to_owned();
        let (is_usable, is_secondary) = match ip {
            IpAddr::V4(ip) => {
                let mask = match netmask {
                    Some(IpAddr::V4(mask)) => mask.to_bits(),
                    _ => u32::MAX,
                };
                let is_first = subnets.insert((device.clone(), ip.to_bits() & mask, mask));
                (!ip.is_link_local(), !is_first || label != device)
            }
            IpAddr::V6(ip) => {
                let flags = ipv6_flags.get(&ip).copied().unwrap_or(0);
                // Link-local addresses are unusable without a zone index.
                (!ip.is_unicast_link_local() && flags & TENTATIVE == 0, flags & SHORT_LIVED != 0)
            }
        };
        let has_no_subnet = netmask.is_none_or(|netmask| match netmask {
            IpAddr::V4(mask) => mask.to_bits() == u32::MAX,
            IpAddr::V6(mask) => mask.to_bits() == u128::MAX,
        });
        if is_usable && !ip.is_unspecified() && !is_container_interface(&label) {
            addresses.push(HostAddress { device, ip, is_secondary, has_no_subnet });
        }
    }
    addresses
}

/// Whether an interface or an address label belongs to the engine or to shoal.
pub fn is_container_interface(name: &str) -> bool {
    devices::is_ours(name)
        || name.starts_with("docker")
        || name.starts_with("veth")
        || (name.starts_with("br-") && name.len() == 15)
}

#[cfg(test)]
pub(crate) mod tests {
    use std::net::Ipv4Addr;

    use membership::id::NetworkId;

    use super::*;

    /// Builds a host from entries such as `eth0 10.0.0.5/24`, and the source addresses of its default routes.
    pub(crate) fn host(entries: &[&str], routed: &[&str]) -> HostAddresses {
        let all = classify(entries.iter().copied().map(parse_entry), &BTreeMap::new());
        HostAddresses { all, routed: routed.iter().map(|ip| ip.parse().unwrap()).collect() }
    }

    fn parse_entry(text: &str) -> (String, IpAddr, Option<IpAddr>) {
        let (label, cidr) = text.split_once(' ').unwrap();
        let (ip, prefix) = cidr.split_once('/').unwrap();
        let (ip, prefix): (IpAddr, u32) = (ip.parse().unwrap(), prefix.parse().unwrap());
        let netmask = match ip {
            IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from_bits(u32::MAX << (32 - prefix))),
            IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from_bits(u128::MAX << (128 - prefix))),
        };
        (label.to_owned(), ip, Some(netmask))
    }

    #[test]
    fn tentative_ipv6_addresses_are_left_out_and_temporary_ones_are_secondary() {
        let flags = parse_ipv6_flags(
            "20010db8000000000000000000000001 02 40 00 01     eth0\n\
             20010db8000000000000000000000002 02 40 00 c0     eth0\n\
             20010db8000000000000000000000003 02 40 00 80     eth0\n",
        );
        let entries = ["1", "2", "3"].map(|last| parse_entry(&format!("eth0 2001:db8::{last}/64")));
        let found = classify(entries.into_iter().chain([parse_entry("eth0 fe80::1/64")]), &flags);
        let found = Vec::from_iter(found.iter().map(|one| (one.ip.to_string(), one.is_secondary)));
        assert_eq!(found, [("2001:db8::1".to_owned(), true), ("2001:db8::3".to_owned(), false)]);
    }

    #[test]
    fn address_detection_works_on_any_host() {
        assert!(HostAddresses::read().all.iter().all(|address| !address.ip.is_loopback()));
    }

    #[test]
    fn container_bridges_are_not_candidates() {
        assert!(is_container_interface("docker0"));
        assert!(is_container_interface("br-0123456789ab"));
        // A bridge left from an earlier run, which has an overlay network's address.
        assert!(is_container_interface(&devices::bridge_name(NetworkId(7))));
        assert!(!is_container_interface("br-lan"));
        assert!(!is_container_interface("eth0"));
    }
}
