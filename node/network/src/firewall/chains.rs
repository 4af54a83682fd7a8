//! shoal's iptables chains, and the commands that bring a table in line with them. This module performs no IO.
//!
//! Rules are spelled exactly as `iptables -S` prints them, so that they can be compared as text.

use shoal_model::io::network::devices::{DNS_PORT, ENCRYPTED, POD_API_PORT, WIREGUARD};

use super::Openings;

const FORWARD_CHAIN: &str = "SHOAL";
const INPUT_CHAIN: &str = "SHOAL-INPUT";
const OUTPUT_CHAIN: &str = "SHOAL-OUTPUT";
/// The engine's chain for operator rules. It is missing if the engine uses nftables or has no firewall.
const DOCKER_USER: &str = "DOCKER-USER";
/// The chains that a listing must include.
pub(super) const RELEVANT: [&str; 7] =
    ["INPUT", "FORWARD", "OUTPUT", DOCKER_USER, FORWARD_CHAIN, INPUT_CHAIN, OUTPUT_CHAIN];
const TRANSLATED: &str = "-m conntrack --ctstate DNAT";

/// A chain that accepts packets. It is removed if it accepts none.
pub(super) struct Chain {
    hook: Hook,
    /// The matches of each rule.
    accepts: Vec<String>,
}

enum Hook {
    /// Last in `DOCKER-USER`, so that the operator's own rules take precedence.
    Forward,
    /// First in `INPUT`, for these protocols and ports, because many firewalls end by rejecting everything.
    Input(Vec<(&'static str, u16)>),
    /// Likewise in `OUTPUT`, whose IPv6 policy ufw sets to `DROP` if it has `IPV6=no`.
    Output(Vec<(&'static str, u16)>),
}

pub(super) fn ipv4(openings: &Openings) -> [Chain; 2] {
    let published = openings.published.iter().flat_map(|bridge| {
        [format!("-o {bridge} {TRANSLATED}"), format!("-i {bridge} {TRANSLATED} --ctdir REPLY")]
    });
    // The redirected queries of standalone containers may arrive from any of the engine's bridges.
    let queries = openings.name_servers.iter().flat_map(|(bridge, address)| {
        [format!("-d {address}/32 -i {bridge}"), format!("-d {address}/32 {TRANSLATED}")]
    });
    [
        Chain { hook: Hook::Forward, accepts: published.collect() },
        Chain {
            hook: Hook::Input(vec![("udp", DNS_PORT), ("tcp", DNS_PORT), ("tcp", POD_API_PORT)]),
            accepts: queries.collect(),
        },
    ]
}

pub(super) fn ipv6(openings: &Openings) -> [Chain; 2] {
    let (ports, devices) = match openings.encrypted_port {
        Some(port) => (vec![("udp", port)], vec![ENCRYPTED, WIREGUARD]),
        None => Default::default(),
    };
    let accepts = |flag: &str| -> Vec<String> {
        devices.iter().map(|device| format!("{flag} {device}")).collect()
    };
    [
        Chain { hook: Hook::Input(ports.clone()), accepts: accepts("-i") },
        Chain { hook: Hook::Output(ports), accepts: accepts("-o") },
    ]
}

/// Whether a built-in chain may drop packets.
fn has_filter(listing: &str, chain: &str) -> bool {
    listing.contains(&format!("-P {chain} DROP")) || listing.contains(&format!("-A {chain} "))
}

fn rules_of<'a>(listing: &'a str, chain: &str) -> Vec<&'a str> {
    let prefix = format!("-A {chain} ");
    listing.lines().filter_map(|line| line.strip_prefix(&prefix)).collect()
}

impl Chain {
    /// Returns the input for `iptables-restore --noflush`, which is empty if `listing` needs no change.
    pub(super) fn commands(&self, listing: &str) -> Vec<String> {
        let (name, is_filtered) = match self.hook {
            Hook::Forward => (FORWARD_CHAIN, true),
            // A host without a firewall is spared the cost of another hook for every packet.
            Hook::Input(_) => (INPUT_CHAIN, has_filter(listing, "INPUT")),
            Hook::Output(_) => (OUTPUT_CHAIN, has_filter(listing, "OUTPUT")),
        };
        let is_wanted = is_filtered && !self.accepts.is_empty();
        let exists = listing.lines().any(|line| line.strip_prefix("-N ") == Some(name));
        let (parent, position, jumps) = self.hook.jumps(listing);
        let mut commands = Vec::new();
        if is_wanted {
            let rules =
                Vec::from_iter(self.accepts.iter().map(|matches| format!("{matches} -j ACCEPT")));
            if rules_of(listing, name) != rules {
                commands.push(format!(":{name} - [0:0]"));
                commands.extend(rules.iter().map(|rule| format!("-A {name} {rule}")));
            }
            let present = rules_of(listing, parent);
            let missing = jumps.iter().filter(|jump| !present.contains(&jump.as_str()));
            commands.extend(missing.map(|jump| format!("-I {parent} {position} {jump}")));
        }
        let target = format!("-j {name}");
        for chain in RELEVANT.into_iter().filter(|chain| !is_wanted || *chain != parent) {
            let stale = rules_of(listing, chain).into_iter().filter(|rule| rule.ends_with(&target));
            commands.extend(stale.map(|rule| format!("-D {chain} {rule}")));
        }
        if exists && !is_wanted {
            commands.extend([format!("-F {name}"), format!("-X {name}")]);
        }
        commands
    }
}

impl Hook {
    /// Returns the calling chain, the position in it, and the rules that jump to shoal's chain.
    fn jumps(&self, listing: &str) -> (&'static str, usize, Vec<String>) {
        match self {
            Self::Forward => {
                let is_called = listing.contains(&format!("-j {DOCKER_USER}\n"));
                let parent = if is_called { DOCKER_USER } else { "FORWARD" };
                // Older engines end `DOCKER-USER` with a RETURN, and rules after that are never evaluated.
                let evaluated =
                    rules_of(listing, parent).into_iter().take_while(|rule| *rule != "-j RETURN");
                (parent, evaluated.count() + 1, vec![format!("-j {FORWARD_CHAIN}")])
            }
            Self::Input(ports) => ("INPUT", 1, port_jumps(ports, INPUT_CHAIN)),
            Self::Output(ports) => ("OUTPUT", 1, port_jumps(ports, OUTPUT_CHAIN)),
        }
    }
}

fn port_jumps(ports: &[(&str, u16)], chain: &str) -> Vec<String> {
    let jumps = ports
        .iter()
        .map(|(protocol, port)| format!("-p {protocol} -m {protocol} --dport {port} -j {chain}"));
    jumps.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_input_chain_exists_only_while_a_firewall_and_a_network_need_it() {
        let [chain, _] = ipv6(&Openings { encrypted_port: Some(4790), ..Openings::default() });
        assert!(chain.commands("-P INPUT ACCEPT\n").is_empty());
        let jump = "-p udp -m udp --dport 4790 -j SHOAL-INPUT";
        let rules = "-A SHOAL-INPUT -i shoal0 -j ACCEPT\n-A SHOAL-INPUT -i shoal1 -j ACCEPT";
        for firewall in ["-P INPUT DROP\n", "-P INPUT ACCEPT\n-A INPUT -j REJECT\n"] {
            assert_eq!(
                chain.commands(firewall).join("\n"),
                format!(":SHOAL-INPUT - [0:0]\n{rules}\n-I INPUT 1 {jump}")
            );
        }
        let complete = format!("-P INPUT DROP\n-N SHOAL-INPUT\n-A INPUT {jump}\n{rules}\n");
        assert!(chain.commands(&complete).is_empty());
        assert_eq!(
            ipv6(&Openings::default())[0].commands(&complete),
            [&format!("-D INPUT {jump}"), "-F SHOAL-INPUT", "-X SHOAL-INPUT"]
        );
    }

    #[test]
    fn encrypted_packets_may_leave_although_the_firewall_drops_all_of_ipv6() {
        let [_, chain] = ipv6(&Openings { encrypted_port: Some(4790), ..Openings::default() });
        assert!(chain.commands("-P INPUT DROP\n-P OUTPUT ACCEPT\n").is_empty());
        let ufw = "-P OUTPUT DROP\n-A OUTPUT -o lo -j ACCEPT\n";
        let jump = "-p udp -m udp --dport 4790 -j SHOAL-OUTPUT";
        let rules = "-A SHOAL-OUTPUT -o shoal0 -j ACCEPT\n-A SHOAL-OUTPUT -o shoal1 -j ACCEPT";
        assert_eq!(
            chain.commands(ufw).join("\n"),
            format!(":SHOAL-OUTPUT - [0:0]\n{rules}\n-I OUTPUT 1 {jump}")
        );
        let complete = format!("{ufw}-N SHOAL-OUTPUT\n-A OUTPUT {jump}\n{rules}\n");
        assert!(chain.commands(&complete).is_empty());
        assert_eq!(
            ipv6(&Openings::default())[1].commands(&complete),
            [&format!("-D OUTPUT {jump}"), "-F SHOAL-OUTPUT", "-X SHOAL-OUTPUT"]
        );
    }

    #[test]
    fn the_jump_moves_behind_the_operators_rules_once_the_engine_calls_them() {
        let chain = Chain { hook: Hook::Forward, accepts: vec!["-o sh1".to_owned()] };
        let uncalled = "-N DOCKER-USER\n-N SHOAL\n-A SHOAL -o sh1 -j ACCEPT\n\
                        -A DOCKER-USER -i eth1 -j DROP\n-A DOCKER-USER -j RETURN\n";
        assert_eq!(chain.commands(uncalled), ["-I FORWARD 1 -j SHOAL"]);
        let called = format!("{uncalled}-A FORWARD -j DOCKER-USER\n-A FORWARD -j SHOAL\n");
        assert_eq!(chain.commands(&called), ["-I DOCKER-USER 2 -j SHOAL", "-D FORWARD -j SHOAL"]);
    }
}
