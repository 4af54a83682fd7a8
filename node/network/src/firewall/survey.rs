//! Finds out which firewall a host has, for `shoal doctor`.

use nix::net::if_::if_nametoindex;

use super::masquerade::without_own_tables;
use super::{MasqueradeCheck, firewalld, list};
use crate::NetworkError;
use crate::tool::run;

const DEFAULT_BRIDGE: &str = "docker0";
const LATE_FIREWALLD: &str = "firewalld was started after the engine, so it blocks the containers' traffic and their DNS \
    queries: drain this host and run `systemctl restart docker`. If the engine runs with --iptables=false, add docker0 and \
    the interfaces sh+ and sn+ to the zone 'trusted'";

/// The program that manages the rules for incoming packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirewallKind {
    Ufw,
    Firewalld,
    Iptables,
    Nftables,
}

/// A summary of a host's packet filters.
#[derive(Clone, Debug)]
pub struct HostFirewall {
    /// `None` if incoming packets are accepted by default.
    pub kind: Option<FirewallKind>,
    /// Whether the policy of iptables' `FORWARD` chain is `DROP`.
    pub drops_forwarded: bool,
    /// The firewall's rules, in the format of its backend.
    pub rules: String,
}

impl HostFirewall {
    /// # Errors
    /// The rules cannot be listed.
    pub async fn read() -> Result<Self, NetworkError> {
        let iptables = list("iptables").await?;
        let drops_forwarded = iptables.contains("-P FORWARD DROP");
        let denials = ["-P INPUT DROP", "-A INPUT -j DROP", "-A INPUT -j REJECT"];
        let (kind, rules) = if let Some(rules) = firewalld::list().await {
            (Some(FirewallKind::Firewalld), rules)
        } else if denials.iter().any(|rule| iptables.contains(rule)) {
            let is_ufw = iptables.contains("ufw-user-input");
            (Some(if is_ufw { FirewallKind::Ufw } else { FirewallKind::Iptables }), iptables)
        } else {
            let rules = run("nft", &["--terse", "list", "ruleset"], None).await?;
            let denies = rules
                .lines()
                .any(|line| line.contains("hook input") && line.contains("policy drop"));
            (denies.then_some(FirewallKind::Nftables), without_own_tables(&rules))
        };
        Ok(Self { kind, drops_forwarded, rules })
    }

    /// Describes the damage that a firewall has done by starting after the engine, which must be running.
    pub async fn find_engine_conflict(&self) -> Option<String> {
        if self.lacks_engine_zone() && if_nametoindex(DEFAULT_BRIDGE).is_ok() {
            return Some(LATE_FIREWALLD.to_owned());
        }
        MasqueradeCheck::default().run().await
    }

    /// The engine puts its bridges into a zone of firewalld only if that was running when the engine started.
    fn lacks_engine_zone(&self) -> bool {
        // Interfaces are quoted, and may end in a wildcard.
        self.kind == Some(FirewallKind::Firewalld) && !self.rules.contains("\"docker")
    }

    /// Whether one of the operator's rules accepts this port by its number. A broader rule may accept it as well.
    pub fn has_rule_for(&self, protocol: &str, port: u16) -> bool {
        let (port, own) = (port.to_string(), firewalld::sources());
        // A rule with an output interface forwards to a container's port.
        let is_for_host =
            |rule: &&str| ![own.as_str(), " -o ", "oifname"].iter().any(|text| rule.contains(text));
        self.rules.to_lowercase().lines().filter(is_for_host).any(|rule| {
            [protocol, &port, "accept"]
                .iter()
                .all(|wanted| rule.split([' ', '\t', ',']).any(|word| word == *wanted))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_interface_shows_that_the_engine_knows_firewalld() {
        let lacks_zone = |kind, rules: &str| {
            HostFirewall { kind, drops_forwarded: false, rules: rules.into() }.lacks_engine_zone()
        };
        let firewalld = Some(FirewallKind::Firewalld);
        assert!(lacks_zone(firewalld, "chain filter_IN_docker {\n\taccept\n}"));
        assert!(!lacks_zone(firewalld, "iifname \"docker0\" goto filter_IN_docker"));
        assert!(!lacks_zone(Some(FirewallKind::Ufw), ""));
    }
}
