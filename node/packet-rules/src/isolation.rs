//! The packet rules that isolate networks from each other and from machines outside the cluster.
//!
//! - Containers are reached from outside their network through published ports only.
//! - On the ingress network, only the target ports of published ports and HTTP routes are open. Those of private ports are
//!   open only to the hosts.
//! - The tunnel port accepts packets from members' kernels, but not from their containers.
//! - The packets of an encrypted tunnel leave only through an encrypting device.
//! - The name server can trust a query's source address, because forged ones are dropped.
//!
//! These chains see every packet. Each rule tests the rare condition first and device names last, which are slow to compare.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::IpAddr;

use shoal_model::io::network::config::{Backend, DesiredNetworkConfig, Ingress, ServiceRoute};
use shoal_model::io::network::confinement::namespace_bridge;
use shoal_model::io::network::devices::{DNS_PORT, ENCRYPTED, WIREGUARD};
use shoal_model::io::network::encryption::{FIRST, RANGE_BITS};
use shoal_model::slot::Protocol;

use crate::desired::{Host, Overlay};
use crate::rules::{SOCKET, TABLE, chain, protocol_name, set};

/// The bridge of the engine's default network.
const DEFAULT_BRIDGE: &str = "docker0";
/// The network identifier of a VXLAN packet: 24 bits after the UDP header and four bytes of flags (RFC 7348).
const VNI_FIELD: &str = "@th,96,24";

/// The sets and chains that belong in the IPv4 table. `policies` are rules for new forwarded connections.
pub(super) fn ipv4(
    config: &DesiredNetworkConfig,
    overlays: &BTreeMap<String, Overlay>,
    host: &Host,
    policies: &str,
) -> String {
    let of_namespaces =
        Vec::from_iter(config.confinement.namespaces.keys().map(|name| namespace_bridge(name)));
    let tunnel = TunnelRules::new(overlays, &of_namespaces, host, Family::V4);
    let gateways = overlays.values().map(|overlay| overlay.gateway.to_string());
    let mut prerouting = format!(
        "\t\tmeta l4proto {{ tcp, udp }} th dport {DNS_PORT} ip daddr @gateways fib saddr . iif oif missing drop\n{}",
        tunnel.prerouting
    );
    // The engine has similar rules, but they depend on its version and on the policy of its FORWARD chain.
    let mut forward =
        format!("\t\tct state established,related return\n{policies}\t\tct status dnat return\n");
    for (bridge, overlay) in overlays {
        // `route_localnet` is set on the bridge for published ports at 127.0.0.1.
        let _ = writeln!(prerouting, "\t\tip daddr 127.0.0.0/8 iifname \"{bridge}\" drop");
        let _ = writeln!(forward, "\t\toifname \"{bridge}\" iifname != \"{bridge}\" drop");
        if config.ingress_network == Some(overlay.network) {
            // Connections that another host has translated arrive here as bridged packets.
            let _ = writeln!(
                forward,
                "\t\toifname \"{bridge}\" ip daddr . meta l4proto . th dport @targets return\n\
                 \t\toifname \"{bridge}\" ip saddr @ingress_peers ip daddr . meta l4proto . th dport @bound_targets return\n\
                 \t\toifname \"{bridge}\" drop"
            );
        }
    }
    let ingress = config.ingress_network.and_then(|id| config.networks.get(&id));
    let peers = ingress.into_iter().flat_map(|network| network.peers.values());
    let peers = BTreeSet::from_iter(peers.filter_map(|peer| peer.gateway));
    let (private, public): (Vec<_>, Vec<_>) =
        config.ingress.iter().partition(|port| port.is_private_everywhere());
    [
        set("gateways", "ipv4_addr", gateways),
        set("targets", SOCKET, targets(&public, &config.routes).into_iter()),
        set("bound_targets", SOCKET, targets(&private, &[]).into_iter()),
        set("ingress_peers", "ipv4_addr", peers.iter().map(ToString::to_string)),
        tunnel.declarations,
        chain("foreign", "filter hook prerouting priority -300", &prerouting),
        chain("direct", "filter hook forward priority -5", &forward),
    ]
    .concat()
}

/// The complete IPv6 table. Containers have no IPv6 on overlay networks, so it only protects the tunnels, and holds the
/// sets and chains in `published_ports`.
pub(super) fn ipv6(
    overlays: &BTreeMap<String, Overlay>,
    host: &Host,
    published_ports: &str,
) -> String {
    let tunnel = TunnelRules::new(overlays, &[], host, Family::V6);
    // The receiver trusts every packet that comes out of an encrypted link.
    let forward = format!("\t\toifname {} drop\n", encrypted_devices());
    format!(
        "table ip6 {TABLE} {{\n{}{}{}{published_ports}}}\n",
        tunnel.declarations,
        chain("foreign", "filter hook prerouting priority -300", &tunnel.prerouting),
        chain("direct", "filter hook forward priority -5", &forward),
    )
}

/// The address, protocol and port of each replica that a published port or an HTTP route leads to.
fn targets(ports: &[&Ingress], routes: &[ServiceRoute]) -> BTreeSet<String> {
    let ports = ports.iter().map(|port| (&port.backends, port.protocol, port.target));
    let routes = routes.iter().map(|routed| (&routed.backends, Protocol::Tcp, routed.route.port));
    let target = |backend: &Backend, protocol, port| {
        format!("{} . {} . {port}", backend.address, protocol_name(protocol))
    };
    ports
        .chain(routes)
        .flat_map(|(all, protocol, port)| {
            all.iter().map(move |backend| target(backend, protocol, port))
        })
        .collect()
}

fn encrypted_devices() -> String {
    format!("{{ \"{ENCRYPTED}\", \"{WIREGUARD}\" }}")
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Family {
    V4,
    V6,
}

impl Family {
    fn has(self, address: IpAddr) -> bool {
        address.is_ipv4() == (self == Self::V4)
    }
}

/// The rules for the tunnel port in one address family. VXLAN has no authentication: a packet that reaches the port can put
/// a frame into any unencrypted network.
struct TunnelRules {
    /// Sets and complete chains.
    declarations: String,
    /// Rules for the prerouting chain.
    prerouting: String,
}

impl TunnelRules {
    fn new(
        overlays: &BTreeMap<String, Overlay>,
        other_bridges: &[String],
        host: &Host,
        family: Family,
    ) -> Self {
        let (ip, kind) =
            if family == Family::V4 { ("ip", "ipv4_addr") } else { ("ip6", "ipv6_addr") };
        let tunnels = || overlays.values().flat_map(Overlay::tunnels);
        let peers = tunnels()
            .filter(|tunnel| tunnel.lower_device.is_none())
            .flat_map(|tunnel| &tunnel.peers);
        let peers: BTreeSet<&IpAddr> = peers.filter(|peer| family.has(**peer)).collect();
        let (port, own) = (format!("\t\tudp dport {}", host.port), host.address);
        let [mut prerouting, mut input, mut postrouting] = [const { String::new() }; 3];
        if tunnels().next().is_some() {
            if family == Family::V6 {
                let _ = writeln!(input, "{port} iifname {} return", encrypted_devices());
            }
            if family == Family::V6 || family.has(own) {
                let _ = writeln!(input, "{port} {ip} saddr != @senders drop");
            }
            if family.has(own) {
                // Packets from a member's containers are dropped on that member's host, which knows only this address
                // of ours.
                let _ = writeln!(input, "{port} {ip} daddr != {own} drop");
                // A container can forge a member's address, or get its host's by masquerading. Packets that this host
                // merely routes between two other members pass.
                let bridges = overlays
                    .keys()
                    .chain(other_bridges)
                    .map(String::as_str)
                    .chain([DEFAULT_BRIDGE]);
                let bridges: Vec<String> = bridges.map(|name| format!("\"{name}\"")).collect();
                for destination in ["@senders".to_owned(), own.to_string()] {
                    let from = bridges.join(", ");
                    let _ = writeln!(
                        prerouting,
                        "{port} {ip} daddr {destination} iifname {{ {from} }} drop"
                    );
                }
                let _ = writeln!(
                    postrouting,
                    "{port} {ip} daddr @senders {ip} saddr {own} ct original {ip} saddr != {own} drop"
                );
            }
        }
        if family == Family::V6 && tunnels().any(|tunnel| tunnel.lower_device.is_some()) {
            // Switching IPv6 off for a device deletes its routes. Until they are restored, the default route applies.
            let devices = encrypted_devices();
            let _ = writeln!(
                postrouting,
                "{port} ip6 daddr {FIRST}/{RANGE_BITS} oifname != {devices} drop"
            );
            if family.has(own) {
                // Both kinds of tunnel share a socket here, so a forged packet could name an encrypted network.
                for tunnel in tunnels().filter(|tunnel| tunnel.lower_device.is_none()) {
                    let _ = writeln!(input, "{port} {VNI_FIELD} {} return", tunnel.vni);
                }
                let _ = writeln!(input, "{port} drop");
            }
        }
        let declarations = [
            set("senders", kind, peers.iter().map(ToString::to_string)),
            chain("tunnel_in", "filter hook input priority -10", &input),
            // After source translation (100).
            chain("tunnel_out", "filter hook postrouting priority 105", &postrouting),
        ];
        Self { declarations: declarations.concat(), prerouting }
    }
}
