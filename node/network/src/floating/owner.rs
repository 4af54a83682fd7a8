//! Finds the machine that an address already belongs to, before it becomes a floating address.

use std::net::Ipv4Addr;

use shoal_model::io::floating::AddressEvent;
use shoal_model::spec::floating::Address;

use super::interface::Interfaces;
use crate::arp::ArpSocket;
use crate::resolvers;

/// Describes the address's owner as this host knows it, such as "a gateway". Gateways and name servers count even while they are off.
pub async fn describe_owner(address: &Address) -> Option<String> {
    let ip = address.ip()?;
    // Without the file, the ARP probe still finds a gateway that is up.
    let routes = tokio::fs::read_to_string("/proc/net/route").await.unwrap_or_default();
    if is_gateway(&routes, ip) {
        return Some("a gateway".to_owned());
    }
    if resolvers::of_host().contains(&ip) {
        return Some("a name server".to_owned());
    }
    // A provider's network may itself reply for the addresses that it routes.
    if !matches!(address, Address::Arp(_)) {
        return None;
    }
    // A host that cannot probe the address cannot take it either, and reports why once it is added.
    let interfaces = tokio::task::spawn_blocking(Interfaces::list).await.ok()?.ok()?;
    let socket = ArpSocket::open(&interfaces.for_arp(ip).ok()?.link, ip).ok()?;
    match socket.probe().await {
        Ok(AddressEvent::Seen(mac) | AddressEvent::Announced(mac)) => {
            Some(format!("the machine with the MAC address {mac}, a neighbour"))
        }
        _ => None,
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
