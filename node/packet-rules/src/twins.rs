//! The packet rules that keep the containers of a [twin](shoal_model::spec::twin) inside their networks.
//!
//! The engine forwards nothing from an internal network, but its containers still reach every host through that host's address on the
//! network, and with it all published ports. These rules come before the translation of those ports. The hosts may still connect to the
//! containers, for probes and `shoal port-forward`.

use std::collections::BTreeMap;
use std::fmt::Write;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::DNS_PORT;

use crate::desired::Overlay;
use crate::rules::{chain, cidr};

/// After connection tracking (-200), and before any translation.
const HOOK: &str = "filter hook prerouting priority -150";

fn list_isolated<'a>(
    config: &DesiredNetworkConfig,
    overlays: &'a BTreeMap<String, Overlay>,
) -> impl Iterator<Item = &'a Overlay> {
    overlays
        .values()
        .filter(|overlay| config.confinement.isolated_networks.contains(&overlay.network))
}

pub(super) fn ipv4(config: &DesiredNetworkConfig, overlays: &BTreeMap<String, Overlay>) -> String {
    let mut rules = String::new();
    for Overlay { bridge, subnet, virtual_range, gateway, .. } in list_isolated(config, overlays) {
        let from = format!("\t\tiifname \"{bridge}\"");
        let (subnet, virtual_range) = (cidr(*subnet), cidr(*virtual_range));
        let _ = writeln!(
            rules,
            "{from} ip daddr != {subnet} drop\n\
             {from} ip daddr {virtual_range} fib daddr type != broadcast return\n\
             {from} ip daddr {gateway} meta l4proto {{ tcp, udp }} th dport {DNS_PORT} return\n\
             {from} fib daddr type {{ local, broadcast }} drop"
        );
    }
    if rules.is_empty() {
        return rules;
    }
    chain("twins", HOOK, &format!("\t\tct direction reply return\n{rules}"))
}

/// The networks have no IPv6, but a host's bridge may have a link-local address.
pub(super) fn ipv6(config: &DesiredNetworkConfig, overlays: &BTreeMap<String, Overlay>) -> String {
    let mut rules = String::new();
    for Overlay { bridge, .. } in list_isolated(config, overlays) {
        let _ = writeln!(rules, "\t\tiifname \"{bridge}\" drop");
    }
    if rules.is_empty() { rules } else { chain("twins", HOOK, &rules) }
}
