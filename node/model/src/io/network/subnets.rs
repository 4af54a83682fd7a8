//! The address ranges that a host already uses, and the MTU of its link to the other members.
//!
//! An overlay network hides every address in its range from the hosts, so new ranges avoid these. Only private IPv4
//! ranges count. That leaves out the default route, the two /1 routes with which a VPN overrides it, and a router's table
//! of the internet.

use std::collections::BTreeSet;

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

use crate::io::network::config::Subnet;
use crate::io::network::encryption::is_private;

/// The number of ranges that a host reports. Further ones are merged into wider ranges.
const MAX_SUBNETS: usize = 256;
/// The prefix length of the widest range that counts, which is 10.0.0.0/8.
pub const WIDEST_PREFIX: u8 = 8;

/// The value of a [`membership::fact::FactKey::Subnets`] fact.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSubnets {
    /// The host's addresses and the destinations of its routes, without those of shoal's own networks.
    pub subnets: BTreeSet<Subnet>,
    /// The MTU in bytes of the interface with the advertised address, or `None` if no interface has it.
    pub mtu: Option<u32>,
}

impl Versioned for HostSubnets {
    const TAG: u8 = b'S';
    const VERSION: u8 = 1;
    const LIMIT: usize = 2 * 1024;
}

impl HostSubnets {
    /// Keeps the [relevant](is_relevant) routes, and widens the narrowest until they fit into a fact.
    pub fn new(routes: impl IntoIterator<Item = Subnet>, mtu: Option<u32>) -> Self {
        let mut subnets: BTreeSet<Subnet> =
            routes.into_iter().filter(|route| is_relevant(*route)).collect();
        for longest in (WIDEST_PREFIX..32).rev() {
            if subnets.len() <= MAX_SUBNETS {
                break;
            }
            let widen =
                |subnet: &Subnet| Subnet::containing(subnet.first, subnet.prefix.min(longest));
            subnets = subnets.iter().map(widen).collect();
        }
        Self { subnets, mtu }
    }
}

/// Whether overlay networks should avoid a route's destination.
pub fn is_relevant(route: Subnet) -> bool {
    route.prefix >= WIDEST_PREFIX && is_private(route.first.into()) && !route.first.is_loopback()
}

/// Returns those of `subnets` that contain `range` or lie within it.
pub fn overlapping(subnets: &BTreeSet<Subnet>, range: Subnet) -> impl Iterator<Item = Subnet> {
    let wider = (0..range.prefix).map(move |prefix| Subnet::containing(range.first, prefix));
    let within = subnets.range(range..).take_while(move |subnet| range.contains(subnet.first));
    wider.filter(move |subnet| subnets.contains(subnet)).chain(within.copied())
}

/// Rates the risk that `range` hides addresses in use, by the longest prefix among the subnets that it overlaps. `None`
/// is best. A wide route, such as a VPN's for all private addresses, is mostly empty, whereas a narrow one is not.
pub fn overlap_risk(subnets: &BTreeSet<Subnet>, range: Subnet) -> Option<u8> {
    overlapping(subnets, range).map(|subnet| subnet.prefix).max()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use membership::wire;

    use super::*;

    fn set(texts: &[&str]) -> BTreeSet<Subnet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn the_wire_layout_is_stable() {
        let report = HostSubnets::new(set(&["10.5.0.0/16"]), Some(1450));
        let bytes = wire::encode(&report).unwrap();
        assert_eq!(bytes, [b'S', 1, 1, 10, 5, 0, 0, 16, 1, 0xfb, 0xaa, 0x05]);
        assert_eq!(wire::decode::<HostSubnets>(&bytes).unwrap(), report);
    }

    #[test]
    fn default_routes_and_public_ranges_are_left_out() {
        let kept = set(&["10.0.0.0/8", "10.5.0.0/24", "100.64.0.7/32", "172.17.0.0/16"]);
        let others = set(&["0.0.0.0/0", "0.0.0.0/1", "128.0.0.0/1", "127.0.0.0/8", "8.8.8.0/24"]);
        assert_eq!(HostSubnets::new(kept.union(&others).copied(), None).subnets, kept);
    }

    #[test]
    fn many_routes_are_widened_until_they_fit() {
        let route = |n: u32| Subnet::containing(Ipv4Addr::from_bits(0x0a00_0000 + (n << 9)), 24);
        let report = HostSubnets::new((0..20_000).map(route), Some(u32::MAX));
        assert!(wire::encode(&report).is_ok(), "{} ranges", report.subnets.len());
        assert!((0..20_000).all(|n| overlap_risk(&report.subnets, route(n)).is_some()));
        assert_eq!(overlap_risk(&report.subnets, "10.200.0.0/16".parse().unwrap()), None);
    }

    #[test]
    fn overlaps_are_found_in_both_directions() {
        let all =
            set(&["10.0.0.0/8", "10.4.0.0/16", "10.5.0.0/16", "10.5.255.9/32", "10.6.0.0/24"]);
        let found = BTreeSet::from_iter(overlapping(&all, "10.5.0.0/16".parse().unwrap()));
        assert_eq!(found, set(&["10.0.0.0/8", "10.5.0.0/16", "10.5.255.9/32"]));
        let risk = |range: &str| overlap_risk(&all, range.parse().unwrap());
        assert_eq!(
            ["10.6.0.0/16", "10.7.0.0/16", "172.20.0.0/16"].map(risk),
            [Some(24), Some(8), None]
        );
    }
}
