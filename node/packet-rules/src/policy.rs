//! The packet rules that enforce [network policies](PolicyRules).
//!
//! The IPv4 rules run after destination translation, so they see the addresses of tasks, and only for packets that belong
//! to no established connection. A lookup in a map or in a set of ranges can miss during a [reload](super::reload).
//! Isolated addresses are therefore in plain sets, and any other miss drops the packet.
//!
//! An address stands for a task, so the bridge rules tie each address to the bridge port of its container.
//!
//! These address checks see every packet on the host's bridges, so a host whose networks have no selected task has
//! none. Between a container's start and the next reload, one with `NET_RAW` can use an address that belongs to no
//! task. ICMP errors for an allowed connection pass.
//!
//! With rules for 1,000 pods, one CPU-bound TCP stream between two network namespaces on a bridge lost about 8% of its
//! throughput (the median of 20 interleaved pairs of runs, on a busy virtual machine with two cores).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::Ipv4Addr;

use shoal_model::io::network::config::{DesiredNetworkConfig, Network};
use shoal_model::io::network::devices::{bridge_name, tunnel_name};
use shoal_model::io::network::policy::{Grant, PolicyRules};
use shoal_model::spec::network_policy::{AddressSet, PortRange};

use crate::desired::Host;
use crate::rules::{chain, protocol_name, regular_chain, set};

/// The parts that policies add to the script. All are empty on a host that no policy concerns.
#[derive(Default)]
pub(super) struct PolicyScript {
    /// Sets and chains for the IPv4 table.
    pub ipv4: String,
    /// Rules for the existing chains at these hooks.
    pub forward: String,
    pub input: &'static str,
    pub postrouting: &'static str,
    /// Sets and chains for the bridge table.
    pub bridge: String,
}

impl PolicyScript {
    pub(super) fn new(config: &DesiredNetworkConfig, host: &Host) -> Self {
        let Some(rules) = config.enforced_policies() else { return Self::default() };
        let mut forward = String::new();
        let mut guarded = BTreeMap::new();
        for (id, network) in config.networks.iter().filter(|(id, _)| rules.guarded.contains(id)) {
            let (subnet, bridge) = (network.subnet, bridge_name(*id));
            // A client of a published port must not pose as a task.
            let _ = writeln!(
                forward,
                "\t\tip saddr {subnet} oifname \"{bridge}\" iifname != \"{bridge}\" drop"
            );
            guarded.insert(bridge, network);
        }
        let tunnels = config.networks.keys().map(|id| format!("\"{}\"", tunnel_name(*id)));
        Self {
            ipv4: filters(rules),
            forward: forward + "\t\tjump policies\n",
            // A virtual address that is left at this point has no replica, and the client is told so.
            input: "\t\tct state new,invalid,untracked ip saddr @isolated_egress ip daddr != @ranges jump allowed_egress\n",
            // A new process replaces the hooked chains, and a packet can miss one hook at that moment, but not two.
            postrouting: "\t\tfib saddr type != local jump policies\n",
            bridge: set("tunnels", "ifname", tunnels) + &port_rules(rules, &guarded, host),
        }
    }
}

/// A task may always reach itself through a virtual address.
const DISPATCH: &str = "\
\t\tip saddr . ip daddr @itself return
\t\tip saddr @isolated_egress jump allowed_egress
\t\tip daddr @isolated_ingress jump allowed_ingress
";

fn filters(rules: &PolicyRules) -> String {
    let (mut sets, mut chains) = (RangeSets::default(), String::new());
    for (direction, filter) in [("egress", &rules.egress), ("ingress", &rules.ingress)] {
        let isolated = filter.isolated.iter().map(ToString::to_string);
        sets.text += &set(&format!("isolated_{direction}"), "ipv4_addr", isolated);
        let mut allowed = String::new();
        for Grant { sources, destinations, ports } in &filter.grants {
            let ports = ports.as_ref().map_or(String::new(), |PortRange { protocol, numbers }| {
                let numbers = range(numbers.start(), numbers.end());
                format!("meta l4proto {} th dport {numbers} ", protocol_name(*protocol))
            });
            let (to, from) = (sets.test("daddr", destinations), sets.test("saddr", sources));
            let _ = writeln!(allowed, "\t\t{ports}{to}{from}return");
        }
        chains += &regular_chain(&format!("allowed_{direction}"), &(allowed + "\t\tdrop\n"));
    }
    sets.text + &chains + &regular_chain("policies", DISPATCH)
}

/// Declares each distinct set once, since many rules have the same peers.
#[derive(Default)]
struct RangeSets<'a> {
    names: BTreeMap<&'a AddressSet, String>,
    text: String,
}

impl<'a> RangeSets<'a> {
    /// Returns the condition that a field of the IP header is one of the addresses.
    fn test(&mut self, field: &str, addresses: &'a AddressSet) -> String {
        if *addresses == AddressSet::all() {
            return String::new();
        }
        if let [(first, last)] = addresses.ranges() {
            return format!("ip {field} {} ", range(first, last));
        }
        let unused = format!("addresses_{}", self.names.len());
        let name = self.names.entry(addresses).or_insert_with(|| {
            let ranges = addresses.ranges().iter().map(|(first, last)| range(first, last));
            self.text += &set(&unused, "ipv4_addr; flags interval", ranges);
            unused
        });
        format!("ip {field} @{name} ")
    }
}

fn range<T: std::fmt::Display + PartialEq>(first: &T, last: &T) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

/// A port on a guarded network sends only IPv4 and ARP, from its container's addresses. Any other port, such as one that is
/// too new to be listed, may at least not use the address of another task or of a node. Its ARP packets pass, because
/// a restarted pod announces its address from a new port.
const FROM_PORTS: &str = "\
\t\tether type ip iifname . ip saddr @port_addresses accept
\t\tiifname @tunnels accept
\t\tether type arp iifname . arp saddr ip @port_addresses accept
\t\tiifname @guarded_ports drop
\t\tip saddr @reserved drop
";

/// The IPv4 rules do not recognise broadcasts, multicasts, IPv6 and frames with a VLAN tag as traffic to an isolated task.
const TO_PORTS: &str = "\
\t\tether type ip oifname . ip daddr @port_addresses accept
\t\tether type != arp oifname @isolated_ports drop
";

/// `guarded` has the guarded networks by the names of their bridges.
fn port_rules(rules: &PolicyRules, guarded: &BTreeMap<String, &Network>, host: &Host) -> String {
    let mut reserved: BTreeSet<Ipv4Addr> = rules.remote.clone();
    for network in guarded.values() {
        reserved.insert(network.gateway);
        reserved.extend(network.peers.values().filter_map(|peer| peer.gateway));
    }
    let [mut bindings, mut guarded_ports, mut isolated_ports] = [const { Vec::new() }; 3];
    for (name, port) in &host.container_ports {
        bindings.extend(port.addresses.iter().map(|address| format!("\"{name}\" . {address}")));
        let Some(network) = guarded.get(&port.bridge) else { continue };
        // The engine attaches a port before it gives the container its address.
        for address in port.addresses.iter().filter(|address| network.subnet.contains(**address)) {
            guarded_ports.push(format!("\"{name}\""));
            if rules.local.contains_key(address) {
                reserved.insert(*address);
            }
            if rules.ingress.isolated.contains(address) {
                isolated_ports.push(format!("\"{name}\""));
            }
        }
    }
    [
        set("port_addresses", "ifname . ipv4_addr", bindings.into_iter()),
        set("guarded_ports", "ifname", guarded_ports.into_iter()),
        set("isolated_ports", "ifname", isolated_ports.into_iter()),
        set("reserved", "ipv4_addr", reserved.iter().map(ToString::to_string)),
        chain("from_ports", "filter hook prerouting priority -200", FROM_PORTS),
        chain("to_ports", "filter hook forward priority -200", TO_PORTS),
    ]
    .concat()
}
