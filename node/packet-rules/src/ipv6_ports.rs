//! The packet rules that redirect IPv6 connections to published TCP ports to shoal's proxy.
//!
//! Replicas have only IPv4, and the kernel cannot translate between the families. The proxy has one port for all
//! services, so that a host process can still bind a published port, and then [keeps it](super::withheld) as over IPv4.

use std::collections::BTreeSet;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::IPV6_PROXY_PORT;
use shoal_model::io::network::eligible::eligible;
use shoal_model::slot::Protocol;

use crate::rules::{chain, set};
use crate::withheld::WithheldPorts;

/// The sets and chains for the IPv6 table.
pub(super) fn rules(config: &DesiredNetworkConfig, withheld: &WithheldPorts) -> String {
    // A port without a replica is left closed, so that its clients are refused.
    let served = config.ingress.iter().filter(|port| {
        config.proxies_ipv6(port)
            && !withheld.has(port.protocol, port.published)
            && !eligible(&port.backends, false).is_empty()
    });
    let served = BTreeSet::from_iter(served.map(|port| port.published));
    let kept = withheld
        .per_address
        .iter()
        .filter(|(address, protocol, _)| address.is_ipv6() && *protocol == Protocol::Tcp)
        .map(|(address, _, port)| format!("{address} . {port}"));
    let redirect = format!(
        "\t\tip6 daddr . tcp dport @kept return\n\
         \t\ttcp dport @served_ports fib daddr type local dnat to :{IPV6_PROXY_PORT}\n"
    );
    [
        set("served_ports", "inet_service", served.iter().map(ToString::to_string)),
        set("kept", "ipv6_addr . inet_service", kept),
        chain("arriving", "nat hook prerouting priority -105", &redirect),
        chain("leaving", "nat hook output priority -105", &redirect),
    ]
    .concat()
}
