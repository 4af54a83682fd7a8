//! The packet rules that [confine](shoal_model::io::network::confinement) the tasks of namespaces.
//!
//! They are in a NAT chain, so they see only the first packet of a connection, and only if shoal has not translated it
//! for a virtual address or a published port. They use sets instead of verdict maps, because a lookup in a map can miss
//! during a [reload](super::reload).

use std::collections::BTreeSet;
use std::fmt::Write;

use shoal_model::io::network::config::{Backend, DesiredNetworkConfig};
use shoal_model::io::network::confinement::namespace_bridge;
use shoal_model::io::network::devices::DNS_PORT;
use shoal_model::slot::Protocol;

use crate::rules::{chain, protocol_name, regular_chain, set};
use crate::withheld::WithheldPorts;

/// The link-local range, which most clouds use, and the addresses of Alibaba Cloud, Azure's WireServer and Oracle Cloud.
const METADATA: &str = "169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192";

/// For connections to any host. `kept` has the published ports that a host process holds on one address.
const TO_HOSTS: &str = "\
\t\tmeta l4proto icmp return
\t\tip daddr . meta l4proto . th dport @ports_by_host return
\t\tip daddr . meta l4proto . th dport @kept goto host_ports
\t\tmeta l4proto . th dport @open_ports return
\t\tgoto host_ports
";

/// The sets and chains for the IPv4 table. The chain `host_ports` always exists, for the input chain to call.
pub(super) fn rules(config: &DesiredNetworkConfig, withheld: &WithheldPorts) -> String {
    let [mut text, mut host_ports, mut metadata, mut proxied] = [const { String::new() }; 4];
    for (name, namespace) in &config.confinement.namespaces {
        let bridge = namespace_bridge(name);
        text += &set(&bridge, "ipv4_addr", namespace.addresses.iter().map(ToString::to_string));
        let mut allowed = String::new();
        for ports in &namespace.host_ports {
            let (first, last) = (ports.start(), ports.end());
            let _ = writeln!(allowed, "\t\tth dport >= {first} th dport <= {last} return");
        }
        text += &regular_chain(&bridge, &(allowed + "\t\tdrop\n"));
        for source in [format!("ip saddr @{bridge}"), format!("iifname \"{bridge}\"")] {
            let _ = writeln!(host_ports, "\t\t{source} jump {bridge}");
            if !namespace.allows_metadata {
                let _ = writeln!(metadata, "\t\t{source} drop");
            }
        }
        let _ = writeln!(proxied, "\t\tip saddr @{bridge} ip daddr != @{bridge} drop");
    }
    text += &regular_chain("host_ports", &host_ports);
    if config.confinement.namespaces.is_empty() {
        return text;
    }
    // A task's resolver can be on its host, or at the metadata address.
    let dispatch = format!(
        "\t\tip daddr @ranges return\n\
         \t\tip daddr . tcp dport @proxied goto to_proxied\n\
         \t\tmeta l4proto {{ tcp, udp }} th dport {DNS_PORT} return\n\
         \t\tmeta l4proto . th dport @own_ports fib daddr type local return\n\
         \t\tip daddr @hosts goto to_hosts\n\
         \t\tfib daddr type local goto to_hosts\n\
         \t\tip daddr {{ {METADATA} }} goto to_metadata\n"
    );
    [
        text,
        destination_sets(config, withheld),
        regular_chain("to_hosts", TO_HOSTS),
        regular_chain("to_metadata", &metadata),
        regular_chain("to_proxied", &proxied),
        // After shoal's translation (-105), and before the engine's (-100) for the ports of standalone containers.
        chain("confine", "nat hook prerouting priority -104", &dispatch),
    ]
    .concat()
}

fn destination_sets(config: &DesiredNetworkConfig, withheld: &WithheldPorts) -> String {
    let confinement = &config.confinement;
    let peers = config.networks.values().flat_map(|network| network.peers.values());
    let hosts = peers.filter_map(|peer| peer.gateway).chain(confinement.hosts.keys().copied());
    let element =
        |(protocol, port): (Protocol, u16)| format!("{} . {port}", protocol_name(protocol));
    let by_host = confinement.hosts.iter().flat_map(|(host, ports)| {
        ports.iter().map(move |port| format!("{host} . {}", element(*port)))
    });
    let public = config.ingress.iter().filter(|port| !port.is_private());
    let published = public.map(|port| (port.protocol, port.published));
    let open_ports = published.filter(|(protocol, port)| !withheld.has(*protocol, *port));
    [
        set("hosts", "ipv4_addr", hosts.map(|host| host.to_string())),
        set("ports_by_host", "ipv4_addr . inet_proto . inet_service", by_host),
        set(
            "own_ports",
            "inet_proto . inet_service",
            confinement.own_ports.iter().copied().map(element),
        ),
        set("open_ports", "inet_proto . inet_service", open_ports.map(element)),
        set("proxied", "ipv4_addr . inet_service", proxied_targets(config).into_iter()),
    ]
    .concat()
}

/// The ports on the ingress network that clients reach only through shoal's proxies. A direct connection would bypass a
/// route's middlewares, and could forge the client's address in a header.
fn proxied_targets(config: &DesiredNetworkConfig) -> BTreeSet<String> {
    let ingress = config.ingress_network.and_then(|id| config.networks.get(&id));
    let targets = |backends: &[Backend], port: u16| -> Vec<String> {
        let addresses = backends.iter().map(|backend| backend.address);
        addresses
            .filter(|address| ingress.is_some_and(|network| network.subnet.contains(*address)))
            .map(|address| format!("{address} . {port}"))
            .collect()
    };
    let routes =
        config.routes.iter().flat_map(|routed| targets(&routed.backends, routed.route.port));
    let (mut proxied, mut direct) = (BTreeSet::from_iter(routes), BTreeSet::new());
    for port in config.ingress.iter().filter(|port| port.protocol == Protocol::Tcp) {
        let kind = if port.proxy.is_some() || port.is_private_everywhere() {
            &mut proxied
        } else {
            &mut direct
        };
        kind.extend(targets(&port.backends, port.target));
    }
    &proxied - &direct
}
