//! Checks that the engine's NAT rules exist, without which tasks cannot reach anything outside the cluster.
//!
//! `nft flush ruleset` deletes them, and the engine creates them only when it starts.
//!
//! On a host with an overlay network, their loss is reported within 30 s, from the rules alone. An engine that runs
//! with `--iptables=false` passes the check if the host has any masquerading rule.

use crate::tool::run;

const MISSING: &str = "the engine's NAT rules are missing, so the tasks on this host cannot reach anything outside the cluster, \
    and new networks fail. A firewall that starts after the engine, a reload of nftables.service or `nft flush ruleset` \
    deletes them: drain this host and restart the engine";

/// Remembers whether the engine has had rules. One that runs with `--iptables=false` relies on those of the operator.
#[derive(Debug, Default)]
pub(crate) struct MasqueradeCheck {
    has_seen_engine_rules: bool,
}

impl MasqueradeCheck {
    /// Returns a warning if the rules are gone or cannot be read.
    pub(crate) async fn run(&mut self) -> Option<String> {
        let iptables = run("iptables", &["-w", "10", "-t", "nat", "-S"], None).await;
        let mut rules = iptables.unwrap_or_default();
        if !has_engine_rules(&rules) {
            // A node in a container may have other tools than the engine, and could not list its rules.
            let legacy = std::fs::read_to_string("/proc/net/ip_tables_names").unwrap_or_default();
            if legacy.lines().any(|table| table == "nat") && !self.has_seen_engine_rules {
                return None;
            }
            match run("nft", &["--terse", "list", "ruleset"], None).await {
                Ok(ruleset) => rules += &without_own_tables(&ruleset),
                Err(error) => return Some(format!("cannot check the engine's NAT rules: {error}")),
            }
        }
        self.is_missing(&rules).then(|| MISSING.to_owned())
    }

    fn is_missing(&mut self, rules: &str) -> bool {
        if has_engine_rules(rules) {
            self.has_seen_engine_rules = true;
            return false;
        }
        let rules = rules.to_ascii_lowercase();
        self.has_seen_engine_rules || !(rules.contains("masquerade") || rules.contains("snat"))
    }
}

/// Recognises the engine's chain in either format, and the table of its nftables backend.
fn has_engine_rules(rules: &str) -> bool {
    let marks = ["-N DOCKER", "chain DOCKER {", "table ip docker-bridges {"];
    rules.lines().any(|line| marks.contains(&line.trim()))
}

pub(super) fn without_own_tables(ruleset: &str) -> String {
    let is_own = |table: &&str| {
        table.lines().any(|line| line.starts_with("table ") && line.contains(" shoal"))
    };
    ruleset.split_inclusive("\n}\n").filter(|table| !is_own(table)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operators_rules_count_only_if_the_engine_has_never_had_any() {
        let own = "table ip shoal {\n\tchain out {\n\t\tmasquerade\n\t}\n}\n";
        let with_vpn = format!("{own}{}", own.replace("shoal", "vpn"));
        let mut check = MasqueradeCheck::default();
        assert!(check.is_missing(&without_own_tables(own)));
        assert!(!check.is_missing(&without_own_tables(&with_vpn)));
        for engine in ["-P INPUT ACCEPT\n-N DOCKER\n", "table ip docker-bridges {\n}\n"] {
            assert!(!check.is_missing(engine));
            assert!(check.is_missing(&without_own_tables(&with_vpn)));
        }
    }
}
