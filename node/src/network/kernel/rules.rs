//! The packet rules that spread connections over replicas, as one text for `nft`.
//!
//! The text replaces shoal's own tables in one transaction, and established connections keep their replica. The rules:
//!
//! - A new connection to a virtual address, or to a published port of this host, goes to one of the service's ready
//!   replicas in turn ([`eligible`] says to which); and is refused if there is none.
//! - What plain containers ask the host's resolvers for goes to the name server here.
//! - What a program of the host listens on stays its own ([`kept`](super::withheld)).
//! - Addresses stay as they are, so that a replica sees who asks, unless the answer would then miss this host: a
//!   replica on another host reached by a published port, a container that is given itself, a client on the loopback; and
//!   UDP and SCTP from outside for a replica that is on other networks too, which may answer them from its address there.
//! - Each host answers for virtual addresses itself; questions for them do not cross to other hosts.
//! - A new connection that misses its translation during a [reload](super::reload) is dropped, so that the client
//!   retransmits, instead of being refused.
//!
//! The rules that keep packets out are in `isolation`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use crate::io::network::picture::{Backend, Ingress, Picture, Subnet};
use crate::network::eligible::eligible;
use crate::network::kernel::isolation;
use crate::network::kernel::wanted::{Host, Overlay, within};
use crate::network::kernel::withheld::WithheldPorts;
use crate::slot::Protocol;

/// All tables of shoal's have this name, one for each of [`FAMILIES`].
pub const TABLE: &str = "shoal";

/// What the tables are for, as nft calls it.
pub const FAMILIES: [&str; 3] = ["ip", "ip6", "bridge"];

const SCTP: &str = "132";

/// Whose connections a chain counts, as the id of a service.
pub fn service_of(chain: &str) -> Option<&str> {
    let (kind, rest) = chain.split_once('_')?;
    ["v", "p"].contains(&kind).then(|| rest.split('_').next())?
}

/// Takes all tables away, whether they are there or not.
pub fn no_rules() -> String {
    let mut text = String::new();
    forget(&mut text);
    text
}

// A table is declared before it is deleted, for deleting what is not there is an error.
fn forget(text: &mut String) {
    for family in FAMILIES {
        text.push_str(&format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n"));
    }
}

pub(crate) fn script(
    picture: &Picture,
    overlays: &BTreeMap<String, Overlay>,
    host: &Host,
    kept: &WithheldPorts,
) -> String {
    let mut script = Script::default();
    for overlay in overlays.values() {
        script.network(picture, overlay, host);
    }
    for ingress in &picture.ingress {
        if !kept.has(ingress.protocol, ingress.published) {
            script.published(ingress);
        }
    }
    let on_one = kept.on_one.iter().map(|(address, protocol, port)| {
        format!("{address} . {} . {port}", protocol_name(*protocol))
    });
    script.sets.push_str(&map(
        "asks",
        "ipv4_addr . ipv4_addr : ipv4_addr",
        asks(picture, overlays),
    ));
    script.sets.push_str(&set("kept", "ipv4_addr . inet_proto . inet_service", on_one));
    script.chains.push_str(&isolation::ipv4(picture, overlays, host));
    script.finish(overlays, host)
}

#[derive(Default)]
struct Script {
    /// Elements of the maps from a destination to a chain.
    by_bridge: Vec<String>,
    by_address: Vec<String>,
    by_port: BTreeMap<String, String>,
    /// Virtual addresses that have a replica to go to.
    served: BTreeSet<Ipv4Addr>,
    /// Containers that may be given themselves.
    itself: BTreeSet<Ipv4Addr>,
    /// Sets of this host's own replicas, by network.
    sets: String,
    chains: String,
    answers: String,
}

impl Script {
    fn network(&mut self, picture: &Picture, overlay: &Overlay, host: &Host) {
        let Some(network) = picture.networks.get(&overlay.network) else { return };
        let bridge = &overlay.bridge;
        let mut here = BTreeSet::new();
        for (service, attached) in &network.services {
            here.extend(attached.backends.iter().filter(|b| b.local).map(|b| b.address));
            let Some(address) = attached.address else { continue };
            let Some(target) = target(&attached.backends, attached.prefer_local) else { continue };
            let chain = format!("v_{service}_{bridge}");
            let _ = writeln!(self.chains, "\tchain {chain} {{\n\t\tcounter dnat to {target}\n\t}}");
            self.by_bridge.push(format!("\"{bridge}\" . {address} : goto {chain}"));
            self.served.insert(address);
            self.by_address.push(format!("{address} : goto {chain}"));
        }
        for ingress in &picture.ingress {
            let on_it = |b: &&Backend| b.local && within(overlay.subnet, b.address);
            here.extend(ingress.backends.iter().filter(on_it).map(|b| b.address));
        }
        let apart = picture.ingress.iter().filter(|ingress| ingress.on_others);
        let apart = apart.filter(|ingress| ingress.protocol != Protocol::Tcp);
        let apart: BTreeSet<Ipv4Addr> = apart
            .flat_map(|ingress| &ingress.backends)
            .filter(|backend| here.contains(&backend.address))
            .map(|backend| backend.address)
            .collect();
        for (name, addresses) in [("here", &here), ("apart", &apart)] {
            let addresses = addresses.iter().map(ToString::to_string);
            self.sets.push_str(&set(&format!("{name}_{bridge}"), "ipv4_addr", addresses));
        }
        self.answers.push_str(&answers(overlay, host));
        self.itself.extend(here);
    }

    fn published(&mut self, ingress: &Ingress) {
        let protocol = protocol_name(ingress.protocol);
        if ingress.proxy.is_some() {
            // Taken by shoal itself, which says who asked.
            return;
        }
        let Some(target) = target(&ingress.backends, ingress.prefer_local) else { return };
        let (published, port) = (ingress.published, ingress.target);
        let chain = format!("p_{}_{protocol}_{published}", ingress.service);
        // Two services never have one port; should the picture say so all the same, the first one keeps it.
        let key = format!("{protocol} . {published}");
        if self.by_port.contains_key(&key) {
            return;
        }
        self.by_port.insert(key, chain.clone());
        let _ = writeln!(
            self.chains,
            "\tchain {chain} {{\n\t\tmeta l4proto {protocol} counter dnat to {target}:{port}\n\t}}"
        );
    }

    fn finish(self, overlays: &BTreeMap<String, Overlay>, host: &Host) -> String {
        let mut text = String::new();
        forget(&mut text);
        let ports = self.by_port.iter().map(|(port, chain)| format!("{port} : goto {chain}"));
        let itself = self.itself.iter().map(|address| format!("{address} . {address}"));
        let ranges = overlays.values().map(|overlay| cidr(overlay.virtual_range));
        let _ = writeln!(text, "table ip {TABLE} {{");
        text.push_str(&map("virtual", "ifname . ipv4_addr : verdict", self.by_bridge.into_iter()));
        text.push_str(&map("virtual_here", "ipv4_addr : verdict", self.by_address.into_iter()));
        text.push_str(&map("published", "inet_proto . inet_service : verdict", ports));
        text.push_str(&set("itself", "ipv4_addr . ipv4_addr", itself));
        text.push_str(&set("ranges", "ipv4_addr; flags interval", ranges));
        text.push_str(&self.sets);
        text.push_str(&set("served", "ipv4_addr", self.served.iter().map(ToString::to_string)));
        text.push_str(&set(
            "served_ports",
            "inet_proto . inet_service",
            self.by_port.keys().cloned(),
        ));
        text.push_str(&self.chains);
        text.push_str(TRANSLATE);
        let _ = writeln!(
            text,
            "\tchain answers {{\n\t\ttype nat hook postrouting priority 95\n{}\t}}",
            self.answers
        );
        // After all destination translation (-100), and before the connection is tracked without any.
        text.push_str(&chain("missed", "filter hook prerouting priority -95", UNTRANSLATED));
        text.push_str(&chain("missed_here", "filter hook output priority -95", UNTRANSLATED));
        text.push_str(&guards(overlays));
        text.push_str("}\n");
        text.push_str(&isolation::ipv6(overlays, host));
        text.push_str(&questions(overlays));
        text
    }
}

/// Before the engine's own translation (-100), so that a port that shoal publishes is shoal's.
const TRANSLATE: &str = "\
\tchain arriving {
\t\ttype nat hook prerouting priority -105
\t\tmeta l4proto { tcp, udp } th dport 53 dnat to ip saddr . ip daddr map @asks
\t\tiifname . ip daddr vmap @virtual
\t\tip daddr @ranges return
\t\tip daddr . meta l4proto . th dport @kept return
\t\tfib daddr type local meta l4proto . th dport vmap @published
\t}
\tchain leaving {
\t\ttype nat hook output priority -105
\t\tip daddr vmap @virtual_here
\t\tip daddr @ranges return
\t\tip daddr . meta l4proto . th dport @kept return
\t\tfib daddr type local meta l4proto . th dport vmap @published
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
";

/// Containers that joined a network after their start, or without shoal, ask their host's resolvers for names. What they ask
/// those goes to this host's own name server, which knows the network and passes on what it does not know.
fn asks(picture: &Picture, overlays: &BTreeMap<String, Overlay>) -> impl Iterator<Item = String> {
    let mut all = BTreeMap::new();
    for plain in &picture.plain {
        let overlay = overlays.values().find(|overlay| overlay.network == plain.network);
        let Some(Overlay { gateway, .. }) = overlay else { continue };
        for (from, server) in
            plain.here.iter().flat_map(|from| plain.asks.iter().map(move |server| (from, server)))
        {
            all.entry(format!("{from} . {server}")).or_insert(gateway);
        }
    }
    all.into_iter().map(|(question, gateway)| format!("{question} : {gateway}"))
}

/// Which connections get this host's address instead of the client's, so that answers come back through it.
fn answers(overlay: &Overlay, host: &Host) -> String {
    let Overlay { bridge, gateway, subnet, .. } = overlay;
    let subnet = cidr(*subnet);
    let mut text = format!(
        "\t\toifname \"{bridge}\" ct status dnat ip saddr . ip daddr @itself snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat ip saddr 127.0.0.0/8 snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat ip saddr != {subnet} ip daddr != @here_{bridge} snat to {gateway}\n\
         \t\toifname \"{bridge}\" ct status dnat meta l4proto {{ udp, {SCTP} }} ip saddr != {subnet} ip daddr @apart_{bridge} snat to {gateway}\n"
    );
    if !host.sees_bridged {
        // Replicas answer a neighbour directly, and nobody would translate that answer back.
        let _ = writeln!(
            text,
            "\t\toifname \"{bridge}\" ct status dnat ip saddr {subnet} snat to {gateway}"
        );
    }
    text
}

/// Refuses connections to virtual addresses without a replica, and suppresses ICMP redirects.
fn guards(overlays: &BTreeMap<String, Overlay>) -> String {
    let mut redirects = String::new();
    for bridge in overlays.keys() {
        // A host that sends back where it came from tells the sender of a shorter way; there is none.
        let _ = writeln!(redirects, "\t\ticmp type redirect oifname \"{bridge}\" drop");
    }
    // What is left for a virtual address after translation has no replica to go to. Without this the host itself
    // would answer, with whatever listens on it.
    let unserved = "\t\tip daddr @ranges meta l4proto tcp reject with tcp reset\n\
                    \t\tip daddr @ranges reject with icmp port-unreachable\n";
    chain("unserved", "filter hook input priority -5", unserved)
        + &chain("redirects", "filter hook output priority -5", &redirects)
}

/// Which questions for addresses (ARP) do not cross between hosts.
fn questions(overlays: &BTreeMap<String, Overlay>) -> String {
    let (mut crossing, mut own) = (String::new(), String::new());
    for overlay in overlays.values() {
        let Some(tunnel) = &overlay.tunnel else { continue };
        let (name, range) = (&tunnel.name, cidr(overlay.virtual_range));
        for (side, about) in
            [("oifname", "daddr"), ("oifname", "saddr"), ("iifname", "daddr"), ("iifname", "saddr")]
        {
            let _ = writeln!(crossing, "\t\t{side} \"{name}\" arp {about} ip {range} drop");
        }
        for about in ["daddr", "saddr"] {
            let _ = writeln!(own, "\t\toifname \"{name}\" arp {about} ip {range} drop");
        }
    }
    format!(
        "table bridge {TABLE} {{\n\
         \tchain crossing {{\n\t\ttype filter hook forward priority 0\n\t\tether type != arp accept\n{crossing}\t}}\n\
         \tchain own {{\n\t\ttype filter hook output priority 0\n\t\tether type != arp accept\n{own}\t}}\n}}\n"
    )
}

/// Where new connections go, as nft writes it: to each of the replicas that share them, in turn.
fn target(backends: &[Backend], prefer_local: bool) -> Option<String> {
    let chosen = eligible(backends, prefer_local);
    match chosen.as_slice() {
        [] => None,
        [only] => Some(only.address.to_string()),
        all => {
            let turns: Vec<String> = all
                .iter()
                .enumerate()
                .map(|(turn, backend)| format!("{turn} : {}", backend.address))
                .collect();
            Some(format!("numgen inc mod {} map {{ {} }}", all.len(), turns.join(", ")))
        }
    }
}

/// As every `nft` reads it: for SCTP some need `/etc/protocols`, and one word that is not understood costs all rules.
pub(super) fn protocol_name(protocol: Protocol) -> &'static str {
    match protocol {
        Protocol::Tcp => "tcp",
        Protocol::Udp => "udp",
        Protocol::Sctp => SCTP,
    }
}

fn cidr(range: Subnet) -> String {
    format!("{}/{}", range.first, range.prefix)
}

/// A chain that is hooked into the kernel. `rules` are complete lines.
pub(super) fn chain(name: &str, hook: &str, rules: &str) -> String {
    format!("\tchain {name} {{\n\t\ttype {hook}\n{rules}\t}}\n")
}

pub(super) fn set(name: &str, kind: &str, elements: impl Iterator<Item = String>) -> String {
    named("set", name, kind, elements)
}

fn map(name: &str, kind: &str, elements: impl Iterator<Item = String>) -> String {
    named("map", name, kind, elements)
}

fn named(what: &str, name: &str, kind: &str, elements: impl Iterator<Item = String>) -> String {
    let elements: Vec<String> = elements.collect();
    // nft takes no empty list.
    let listed = if elements.is_empty() {
        String::new()
    } else {
        format!("\t\telements = {{ {} }}\n", elements.join(", "))
    };
    format!("\t{what} {name} {{\n\t\ttype {kind}\n{listed}\t}}\n")
}

#[cfg(test)]
#[path = "rules_tests.rs"]
mod tests;
