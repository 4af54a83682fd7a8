//! Recognises the addresses of the machines that this host depends on, whether or not they respond at the moment.

use std::net::Ipv4Addr;

use crate::resolvers;

/// Returns what the address is to this host, such as "a gateway".
pub fn describe_reserved(ip: Ipv4Addr) -> Option<&'static str> {
    // Without the file, the ARP probe still finds a gateway that is up.
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    if is_gateway(&routes, ip) {
        Some("a gateway")
    } else if resolvers::of_host().contains(&ip) {
        Some("a name server")
    } else {
        None
    }
}

/// The kernel prints addresses as numbers in native byte order.
fn is_gateway(routes: &str, ip: Ipv4Addr) -> bool {
    let number = format!("{:08X}", u32::from_ne_bytes(ip.octets()));
    routes.lines().any(|line| line.split_whitespace().nth(2) == Some(number.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gateway_of_any_route_counts_but_no_destination() {
        let routes = "eth0\t00000000\t0101A8C0\t0003\neth0\t0900000A\t0201A8C0\t0007\n";
        assert!(is_gateway(routes, Ipv4Addr::new(192, 168, 1, 1)));
        assert!(is_gateway(routes, Ipv4Addr::new(192, 168, 1, 2)));
        assert!(!is_gateway(routes, Ipv4Addr::new(10, 0, 0, 9)));
    }
}
