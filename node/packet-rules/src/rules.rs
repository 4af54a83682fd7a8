//! Generates the `nft` script that load-balances connections across replicas.
//!
//! The script replaces shoal's tables in one transaction, and established connections keep their replica. The rules:
//!
//! - A new connection to a virtual address, or to a published port of this host, goes round-robin to one of the
//!   service's ready replicas (see [`eligible`]). It is refused if there is none.
//! - A private port is translated only for its addresses, and only for packets from this host or from the interface that has the
//!   address. No process listens on it, so the port is closed whenever these rules are missing.
//! - DNS queries from standalone containers to the host's resolvers are redirected to this host's name server.
//! - A pod's connections to port 443 of its gateway are redirected to this host's listener for the Kubernetes API.
//! - Ports that a host process listens on are not redirected (see [`withheld`](super::withheld)).
//! - Source addresses are preserved so that a replica sees the client, unless the reply would then bypass this host.
//!   That applies to a replica on another host reached through a published port, to a container that is load-balanced
//!   to itself, to a loopback client, and to external UDP and SCTP traffic for a replica that is also on other networks
//!   and may reply from its address there.
//! - Each host answers ARP requests for virtual addresses itself; these requests are not forwarded to other hosts.
//! - A new connection that misses its translation during a [reload](super::reload) is dropped, so that the client
//!   retransmits, instead of being refused.
//!
//! The isolation rules are in `isolation`, `confinement`, `twins` and `policy`, those for IPv6 clients in `ipv6_ports`, those that
//! close the engine's ports in `host_mode`, and those that end connections in `resets`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use shoal_model::io::network::config::{
    AttachedEndpoint, Backend, DesiredNetworkConfig, Ingress, MappedPort, Subnet,
};
use shoal_model::io::network::devices::POD_API_PORT;
use shoal_model::io::network::eligible::eligible;
use shoal_model::slot::Protocol;
use shoal_model::spec::account::API_PORT;

use crate::desired::{Host, Overlay, within};
use crate::policy::PolicyScript;
use crate::withheld::WithheldPorts;
use crate::{confinement, host_mode, ipv6_ports, isolation, resets, twins};

/// The name of shoal's tables. There is one table for each of [`FAMILIES`].
pub const TABLE: &str = "shoal";

/// The nftables address families of shoal's tables.
pub const FAMILIES: [&str; 3] = ["ip", "ip6", "bridge"];

const SCTP: &str = "132";

/// The type of a set of addresses with protocols and ports.
pub(super) const SOCKET: &str = "ipv4_addr . inet_proto . inet_service";

/// The largest TCP segment on tunnels over QUIC, in bytes. It fits into one QUIC datagram, also through a relay and
/// over PPPoE. Larger packets arrive too, but as streams, which are slower.
const QUIC_MSS: u16 = 1200;

/// Up to this many replicas are balanced with one rule each, and more with an anonymous map. The kernel's time to load such maps
/// grows with the square of their number, so most services must do without one.
const MAX_CASCADE: usize = 4;

/// Returns the id of the service whose connections `chain` counts.
pub fn service_of(chain: &str) -> Option<&str> {
    let (kind, rest) = chain.split_once('_')?;
    ["v", "p"].contains(&kind).then(|| rest.split('_').next())?
}

/// Whether `chain` chooses a replica. Such a chain must refer to no named set and no other chain, because it may outlast
/// a [reload](super::reload).
pub(super) fn is_balancer(chain: &str) -> bool {
    matches!(chain.split_once('_'), Some(("v" | "p" | "e", _)))
}

/// Whether a set or map has elements for each service, which a [reload](super::reload) changes one by one.
pub(super) fn grows_with_services(set: &str) -> bool {
    [
        "virtual",
        "virtual_here",
        "published",
        "served",
        "served_ports",
        "targets",
        "bound",
        "served_bound",
        "bound_targets",
    ]
    .contains(&set)
}

/// Returns a script that deletes all of shoal's tables, whether or not they exist.
pub fn no_rules() -> String {
    let mut text = String::new();
    delete_tables(&mut text);
    text
}

// Each table is declared first, because deleting a missing table is an error.
fn delete_tables(text: &mut String) {
    for family in FAMILIES {
        text.push_str(&format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n"));
    }
}

pub(crate) fn script(
    config: &DesiredNetworkConfig,
    overlays: &BTreeMap<String, Overlay>,
    host: &Host,
    withheld: &WithheldPorts,
) -> String {
    let mut script = Script::default();
    for overlay in overlays.values() {
        script.network(config, overlay, host);
    }
    for ingress in &config.ingress {
        if !withheld.has(ingress.protocol, ingress.published) {
            script.published(ingress);
        }
    }
    if host.has_ipv6_proxy {
        script.ipv6_ports = ipv6_ports::rules(config, withheld);
    }
    let closed = host_mode::rules(config, &host.listening);
    script.chains.push_str(&closed);
    script.ipv6_ports.push_str(&closed);
    script.ipv6_ports.push_str(&twins::ipv6(config, overlays));
    script.chains.push_str(&twins::ipv4(config, overlays));
    let per_address = withheld.per_address.iter().filter(|(address, ..)| address.is_ipv4());
    let per_address = per_address.map(|(address, protocol, port)| {
        format!("{address} . {} . {port}", protocol_name(*protocol))
    });
    script.sets.push_str(&map(
        "asks",
        "ipv4_addr . ipv4_addr : ipv4_addr",
        dns_redirects(config, overlays),
    ));
    script.sets.push_str(&set("kept", SOCKET, per_address));
    let policies = PolicyScript::new(config, host);
    script.chains.push_str(&policies.ipv4);
    script.snat_rules.insert_str(0, policies.postrouting);
    script.chains.push_str(&isolation::ipv4(config, overlays, host, &policies.forward));
    script.chains.push_str(&confinement::rules(config, withheld));
    script.chains.push_str(&resets::rules(config));
    script.finish(overlays, host, &policies)
}

#[derive(Default)]
struct Script {
    /// Elements of the maps from a destination to a chain.
    by_bridge: Vec<String>,
    by_address: Vec<String>,
    by_port: BTreeMap<String, String>,
    /// The private ports, by address and port.
    by_socket: BTreeMap<String, String>,
    /// Virtual addresses that have at least one eligible replica.
    served: BTreeSet<Ipv4Addr>,
    /// Containers that may be load-balanced to themselves (hairpin).
    hairpin: BTreeSet<Ipv4Addr>,
    /// Sets of this host's own replicas, by network.
    sets: String,
    chains: String,
    snat_rules: String,
    pod_api_rules: String,
    /// Sets and chains for the IPv6 table.
    ipv6_ports: String,
}

impl Script {
    fn network(&mut self, config: &DesiredNetworkConfig, overlay: &Overlay, host: &Host) {
        let Some(network) = config.networks.get(&overlay.network) else { return };
        let bridge = &overlay.bridge;
        let mut local = BTreeSet::new();
        for (service, attached) in &network.services {
            local.extend(attached.backends.iter().filter(|b| b.local).map(|b| b.address));
            let Some(address) = attached.address else { continue };
            let replicas = eligible(&attached.backends, attached.prefer_local);
            if replicas.is_empty() {
                continue;
            }
            let chain = format!("v_{service}_{bridge}");
            self.add_counted_chain(&chain, &round_robin("", &replicas, ""));
            self.serve(address, bridge, &chain);
        }
        if network.domain.is_some() {
            let gateway = overlay.gateway;
            let _ = writeln!(
                self.pod_api_rules,
                "\t\tip daddr {gateway} tcp dport {API_PORT} iifname \"{bridge}\" dnat to {gateway}:{POD_API_PORT}"
            );
        }
        for endpoint in &network.endpoints {
            self.endpoint(endpoint, bridge);
        }
        for ingress in &config.ingress {
            let is_local = |b: &&Backend| b.local && within(overlay.subnet, b.address);
            local.extend(ingress.backends.iter().filter(is_local).map(|b| b.address));
        }
        let multihomed = config.ingress.iter().filter(|ingress| ingress.on_other_networks);
        let multihomed = multihomed.filter(|ingress| ingress.protocol != Protocol::Tcp);
        let multihomed: BTreeSet<Ipv4Addr> = multihomed
            .flat_map(|ingress| &ingress.backends)
            .filter(|backend| local.contains(&backend.address))
            .map(|backend| backend.address)
            .collect();
        for (name, addresses) in [("here", &local), ("apart", &multihomed)] {
            let addresses = addresses.iter().map(ToString::to_string);
            self.sets.push_str(&set(&format!("{name}_{bridge}"), "ipv4_addr", addresses));
        }
        self.snat_rules.push_str(&snat_rules(overlay, host));
        self.hairpin.extend(local);
    }

    fn endpoint(&mut self, endpoint: &AttachedEndpoint, bridge: &str) {
        let Some(address) = endpoint.address else { return };
        let replicas = eligible(&endpoint.backends, false);
        if replicas.is_empty() {
            return;
        }
        let mut rules = String::new();
        for MappedPort { protocol, port, target, backends, .. } in &endpoint.ports {
            let matches = format!("meta l4proto {} th dport {port} ", protocol_name(*protocol));
            rules += &round_robin(&matches, &eligible(backends, false), &format!(":{target}"));
        }
        rules += &round_robin("", &replicas, "");
        let chain = format!("e_{}_{bridge}", address.to_bits());
        self.chains += &regular_chain(&chain, &rules);
        self.serve(address, bridge, &chain);
    }

    /// Adds a chain whose first rule also counts all connections.
    fn add_counted_chain(&mut self, name: &str, rules: &str) {
        self.chains += &regular_chain(name, &format!("\t\tcounter {}", rules.trim_start()));
    }

    /// Sends new connections to a virtual address through a chain.
    fn serve(&mut self, address: Ipv4Addr, bridge: &str, chain: &str) {
        self.by_bridge.push(format!("\"{bridge}\" . {address} : goto {chain}"));
        self.served.insert(address);
        self.by_address.push(format!("{address} : goto {chain}"));
    }

    fn published(&mut self, ingress: &Ingress) {
        let protocol = protocol_name(ingress.protocol);
        if ingress.proxy.is_some() {
            // shoal's proxy accepts these connections and adds a PROXY protocol header.
            return;
        }
        let replicas = eligible(&ingress.backends, ingress.prefer_local);
        if replicas.is_empty() {
            return;
        }
        let (published, port) = (ingress.published, ingress.target);
        let chain = format!("p_{}_{protocol}_{published}", ingress.service);
        let key = format!("{protocol} . {published}");
        if ingress.is_private() {
            let sockets = ingress.addresses.iter().map(|address| format!("{address} . {key}"));
            self.by_socket.extend(sockets.map(|socket| (socket, chain.clone())));
        } else if let Entry::Vacant(entry) = self.by_port.entry(key) {
            entry.insert(chain.clone());
        } else {
            // Two services should never share a port. If the config has a duplicate anyway, the first service keeps it.
            return;
        }
        let matches = format!("meta l4proto {protocol} ");
        self.add_counted_chain(&chain, &round_robin(&matches, &replicas, &format!(":{port}")));
    }

    fn finish(
        self,
        overlays: &BTreeMap<String, Overlay>,
        host: &Host,
        policies: &PolicyScript,
    ) -> String {
        let mut text = String::new();
        delete_tables(&mut text);
        let ports = self.by_port.iter().map(|(port, chain)| format!("{port} : goto {chain}"));
        let hairpin = self.hairpin.iter().map(|address| format!("{address} . {address}"));
        let ranges = overlays.values().map(|overlay| cidr(overlay.virtual_range));
        let _ = writeln!(text, "table ip {TABLE} {{");
        text.push_str(&map("virtual", "ifname . ipv4_addr : verdict", self.by_bridge.into_iter()));
        text.push_str(&map("virtual_here", "ipv4_addr : verdict", self.by_address.into_iter()));
        text.push_str(&map("published", "inet_proto . inet_service : verdict", ports));
        let sockets =
            self.by_socket.iter().map(|(socket, chain)| format!("{socket} : goto {chain}"));
        text.push_str(&map("bound", &format!("{SOCKET} : verdict"), sockets));
        text.push_str(&set("served_bound", SOCKET, self.by_socket.keys().cloned()));
        text.push_str(&set("itself", "ipv4_addr . ipv4_addr", hairpin));
        text.push_str(&set("ranges", "ipv4_addr; flags interval", ranges));
        text.push_str(&self.sets);
        text.push_str(&set("served", "ipv4_addr", self.served.iter().map(ToString::to_string)));
        text.push_str(&set(
            "served_ports",
            "inet_proto . inet_service",
            self.by_port.keys().cloned(),
        ));
        text.push_str(&self.chains);
        if !self.pod_api_rules.is_empty() {
            // Before a published port 443, and before the confinement of namespaces.
            text.push_str(&chain(
                "pod_api",
                "nat hook prerouting priority -106",
                &self.pod_api_rules,
            ));
        }
        text.push_str(TRANSLATE);
        let _ = writeln!(
            text,
            "\tchain answers {{\n\t\ttype nat hook postrouting priority 95\n{}\t}}",
            self.snat_rules
        );
        // After all destination translation (-100), and before the connection is tracked without any.
        text.push_str(&chain("missed", "filter hook prerouting priority -95", UNTRANSLATED));
        text.push_str(&chain("missed_here", "filter hook output priority -95", UNTRANSLATED));
        text.push_str(&guards(overlays, policies.input));
        text.push_str("}\n");
        text.push_str(&isolation::ipv6(overlays, host, &self.ipv6_ports));
        text.push_str(&bridge_table(overlays, &policies.bridge));
        text
    }
}

/// Runs before the engine's own translation (-100), so that shoal's published ports take precedence.
const TRANSLATE: &str = "\
\tchain arriving {
\t\ttype nat hook prerouting priority -105
\t\tmeta l4proto { tcp, udp } th dport 53 dnat to ip saddr . ip daddr map @asks
\t\tiifname . ip daddr vmap @virtual
\t\tip daddr @ranges return
\t\tip daddr . meta l4proto . th dport @kept return
\t\tfib daddr type local meta l4proto . th dport vmap @published
\t\tip daddr != 127.0.0.0/8 fib daddr . iif type local ip daddr . meta l4proto . th dport vmap @bound
\t}
\tchain leaving {
\t\ttype nat hook output priority -105
\t\tip daddr vmap @virtual_here
\t\tip daddr @ranges return
\t\tip daddr . meta l4proto . th dport @kept return
\t\tfib daddr type local meta l4proto . th dport vmap @published
\t\tfib daddr type local ip daddr . meta l4proto . th dport vmap @bound
\t}
";

/// Drops a first packet that [`TRANSLATE`] should have translated. That happens when the maps change while it is looked up.
const UNTRANSLATED: &str = "\
\t\tct state != new return
\t\tct status dnat return
\t\tip daddr @served drop
\t\tip daddr @ranges return
\t\tip daddr . meta l4proto . th dport @kept return
\t\tmeta l4proto . th dport @served_ports fib daddr type local drop
\t\tip daddr . meta l4proto . th dport @served_bound fib daddr type local drop
";

/// Containers that joined a network after they started, or without shoal, send DNS queries to their host's resolvers.
/// These map elements redirect the queries to this host's name server, which resolves the network's names and forwards
/// the rest.
fn dns_redirects(
    config: &DesiredNetworkConfig,
    overlays: &BTreeMap<String, Overlay>,
) -> impl Iterator<Item = String> {
    let mut all = BTreeMap::new();
    for plain in &config.standalone {
        let overlay = overlays.values().find(|overlay| overlay.network == plain.network);
        let Some(Overlay { gateway, .. }) = overlay else { continue };
        for (from, server) in plain
            .local_addresses
            .iter()
            .flat_map(|from| plain.dns_servers.iter().map(move |server| (from, server)))
        {
            all.entry(format!("{from} . {server}")).or_insert(gateway);
        }
    }
    all.into_iter().map(|(query, gateway)| format!("{query} : {gateway}"))
}

/// SNAT rules that replace the client's address with this host's, so that replies return through this host.
fn snat_rules(overlay: &Overlay, host: &Host) -> String {
    let Overlay { bridge, gateway, subnet, .. } = overlay;
    let subnet = cidr(*subnet);
    let mut text = format!(
        "\t\toifname \"{bridge}\" ct status dnat ip saddr . ip daddr @itself snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat ip saddr 127.0.0.0/8 snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat ip saddr != {subnet} ip daddr != @here_{bridge} snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat meta l4proto {{ udp, {SCTP} }} ip saddr != {subnet} ip daddr @apart_{bridge} snat to {gateway}\n"
    );
    if !host.br_netfilter {
        // Otherwise a replica would reply directly to a client on the same bridge, and the reply would not be
        // translated back.
        let _ = writeln!(
            text,
            "\t\toifname \"{bridge}\" ct status dnat ip saddr {subnet} snat to {gateway}"
        );
    }
    text
}

/// Refuses connections to virtual addresses without a replica, and suppresses ICMP redirects.
fn guards(overlays: &BTreeMap<String, Overlay>, policies: &str) -> String {
    let mut redirects = String::new();
    for bridge in overlays.keys() {
        // A host that forwards a packet out of its ingress interface sends an ICMP redirect, but there is no shorter
        // route.
        let _ = writeln!(redirects, "\t\ticmp type redirect oifname \"{bridge}\" drop");
    }
    // A packet that still has a virtual address after translation has no replica. Without these rules it would reach
    // whichever process listens on the host. Broadcasts and multicasts are confined here, where the host's copy has been
    // separated from those for containers.
    let unserved = "\t\tmeta pkttype != host jump host_ports\n\
                    \t\tip daddr != @ranges return\n\
                    \t\tmeta l4proto tcp reject with tcp reset\n\
                    \t\treject with icmp port-unreachable\n";
    chain("unserved", "filter hook input priority -5", &[policies, unserved].concat())
        + &chain("redirects", "filter hook output priority -5", &redirects)
}

/// The bridge table, whose own rules keep ARP traffic for virtual and lost addresses from crossing between hosts, and clamp
/// the size of TCP segments that may take the QUIC tunnel.
fn bridge_table(overlays: &BTreeMap<String, Overlay>, policies: &str) -> String {
    let (mut crossing, mut own) = (String::new(), String::new());
    let mut clamp = String::new();
    let tunnels = overlays
        .values()
        .flat_map(|overlay| overlay.tunnels().map(move |tunnel| (overlay, tunnel)));
    for (overlay, tunnel) in tunnels {
        let (name, range) = (&tunnel.name, cidr(overlay.virtual_range));
        if overlay.uses_quic && tunnel.lower_device.is_some() {
            let _ = writeln!(
                clamp,
                "\t\ttcp flags & syn == syn oifname \"{name}\" tcp option maxseg size set {QUIC_MSS}"
            );
        }
        for (side, field) in
            [("oifname", "daddr"), ("oifname", "saddr"), ("iifname", "daddr"), ("iifname", "saddr")]
        {
            let _ = writeln!(crossing, "\t\t{side} \"{name}\" arp {field} ip {range} drop");
        }
        // The host speaks for virtual and lost addresses, but only to its own containers.
        let (subnet, gateway) = (cidr(overlay.subnet), overlay.gateway);
        let _ = writeln!(
            own,
            "\t\toifname \"{name}\" arp daddr ip {range} drop\n\
             \t\toifname \"{name}\" arp saddr ip {subnet} arp saddr ip != {gateway} drop"
        );
    }
    if !clamp.is_empty() {
        clamp = chain("clamp", "filter hook postrouting priority 0", &clamp);
    }
    format!(
        "table bridge {TABLE} {{\n{policies}{clamp}\
         \tchain crossing {{\n\t\ttype filter hook forward priority 0\n\t\tether type != arp accept\n{crossing}\t}}\n\
         \tchain own {{\n\t\ttype filter hook output priority 0\n\t\tether type != arp accept\n{own}\t}}\n}}\n"
    )
}

/// Returns the rules that send new connections to the replicas in turn. Each begins with `matches` and ends with `port`.
fn round_robin(matches: &str, replicas: &[&Backend], port: &str) -> String {
    let count = replicas.len();
    let turns = replicas.iter().map(|replica| replica.address).enumerate();
    if count > MAX_CASCADE {
        let map = Vec::from_iter(turns.map(|(turn, address)| format!("{turn} : {address}")));
        let map = map.join(", ");
        return format!("\t\t{matches}dnat to numgen inc mod {count} map {{ {map} }}{port}\n");
    }
    // Of three rules, the first takes every third connection, and the second takes every other one of the rest.
    let rules = turns.map(|(turn, address)| match count - turn {
        1 => format!("\t\t{matches}dnat to {address}{port}\n"),
        left => format!("\t\t{matches}numgen inc mod {left} == 0 dnat to {address}{port}\n"),
    });
    rules.collect()
}

/// A protocol name that every `nft` accepts. Some need `/etc/protocols` for `sctp`, and one unknown word fails the
/// entire script.
pub(super) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => SCTP,
    }
}

pub(super) fn cidr(range: Subnet) -> String {
    format!("{}/{}", range.first, range.prefix)
}

/// A chain that is hooked into the kernel. `rules` are complete lines.
pub(super) fn chain(name: &str, hook: &str, rules: &str) -> String {
    format!("\tchain {name} {{\n\t\ttype {hook}\n{rules}\t}}\n")
}

pub(super) fn regular_chain(name: &str, rules: &str) -> String {
    format!("\tchain {name} {{\n{rules}\t}}\n")
}

pub(super) fn set(name: &str, kind: &str, elements: impl Iterator<Item = String>) -> String {
    declare("set", name, kind, elements)
}

fn map(name: &str, kind: &str, elements: impl Iterator<Item = String>) -> String {
    declare("map", name, kind, elements)
}

pub(super) fn declare(
    keyword: &str,
    name: &str,
    kind: &str,
    elements: impl Iterator<Item = String>,
) -> String {
    let elements: Vec<String> = elements.collect();
    // nft rejects an empty element list.
    let listed = if elements.is_empty() {
        String::new()
    } else {
        format!("\t\telements = {{ {} }}\n", elements.join(", "))
    };
    format!("\t{keyword} {name} {{\n\t\ttype {kind}\n{listed}\t}}\n")
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
