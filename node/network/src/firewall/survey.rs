//! Finds out which firewall a host has, for `shoal doctor`.

use super::{firewalld, list};
use crate::NetworkError;
use crate::tool::run;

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
            (denies.then_some(FirewallKind::Nftables), rules)
        };
        Ok(Self { kind, drops_forwarded, rules })
    }

    /// Whether one of the operator's rules accepts this port by its number. A broader rule may accept it as well.
    pub fn has_rule_for(&self, protocol: &str, port: u16) -> bool {
        let (port, own) = (port.to_string(), firewalld::sources());
        self.rules.to_lowercase().lines().filter(|rule| !rule.contains(&own)).any(|rule| {
            [protocol, &port, "accept"]
                .iter()
                .all(|wanted| rule.split([' ', '\t', ',']).any(|word| word == *wanted))
        })
    }
}
