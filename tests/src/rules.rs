//! Network faults between hosts, and the nftables rules that implement them.
//!
//! Packets are dropped on the bridge, so neither end is notified: the carrier stays up and no error is returned. The
//! kernel has no netem, so packet loss uses a random number per packet.

use std::collections::BTreeSet;
use std::fmt::Write;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

/// Which packets between hosts are dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Faults {
    /// Blocked directions, as `(from, to)` host indices.
    cut: BTreeSet<(usize, usize)>,
    /// Probability that a packet between hosts is dropped, in percent (0 to 99).
    loss_percent: u8,
}

impl Faults {
    /// Blocks both directions between hosts in different groups. Hosts in no group can still reach all others.
    pub fn partition(&mut self, groups: &[&[usize]]) {
        for (nth, group) in groups.iter().enumerate() {
            for other in groups.iter().skip(nth + 1) {
                self.partition_one_way(group, other);
                self.partition_one_way(other, group);
            }
        }
    }

    /// Blocks packets from `from` to `to`. The reverse direction is unaffected.
    pub fn partition_one_way(&mut self, from: &[usize], to: &[usize]) {
        for &sender in from {
            self.cut.extend(to.iter().filter(|&&to| to != sender).map(|&to| (sender, to)));
        }
    }

    /// Sets the loss between all hosts.
    pub fn set_loss(&mut self, percent: u8) -> Result<()> {
        ensure!(
            percent < 100,
            "a loss of {percent}% is a partition: use `cut`, or a loss from 0 to 99"
        );
        self.loss_percent = percent;
        Ok(())
    }

    /// Whether nothing is dropped.
    pub fn is_none(&self) -> bool {
        *self == Faults::default()
    }

    /// Returns the complete ruleset. nft applies a file in one transaction, so a partition is never half applied.
    pub fn ruleset(&self) -> String {
        // Declaring the table first makes deleting it work the first time too.
        let mut text = String::from("table bridge shoal\ndelete table bridge shoal\n");
        text.push_str("table bridge shoal {\n chain forward {\n");
        text.push_str("  type filter hook forward priority 0; policy accept;\n");
        for (from, to) in &self.cut {
            for name in [port, private_port] {
                let (from, to) = (name(*from), name(*to));
                let _ = writeln!(text, "  iifname \"{from}\" oifname \"{to}\" counter drop");
            }
        }
        if self.loss_percent > 0 {
            let _ = writeln!(text, "  numgen random mod 100 < {} counter drop", self.loss_percent);
        }
        text.push_str(" }\n}\n");
        text
    }
}

impl std::fmt::Display for Faults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.is_none() {
            return f.write_str("none");
        }
        let blocked: Vec<String> =
            self.cut.iter().map(|(from, to)| format!("h{from} -x-> h{to}")).collect();
        let mut parts = Vec::new();
        if !blocked.is_empty() {
            parts.push(blocked.join(", "));
        }
        if self.loss_percent > 0 {
            parts.push(format!("{}% of all packets lost", self.loss_percent));
        }
        f.write_str(&parts.join("; "))
    }
}

/// The bridge's port that a host is plugged into.
pub fn port(host: usize) -> String {
    format!("p{host}")
}

/// A host's port on the bridge of the private network.
pub fn private_port(host: usize) -> String {
    format!("q{host}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dropped(faults: &Faults) -> Vec<(usize, usize)> {
        faults.cut.iter().copied().collect()
    }

    #[test]
    fn partition_blocks_both_directions_between_groups_only() {
        let mut faults = Faults::default();
        faults.partition(&[&[0, 1], &[2]]);
        assert_eq!(dropped(&faults), [(0, 2), (1, 2), (2, 0), (2, 1)]);
        assert_eq!(faults.ruleset().matches("drop").count(), 8, "four on each network");
    }

    #[test]
    fn one_way_partition_keeps_reverse_direction_open() {
        let mut faults = Faults::default();
        faults.partition_one_way(&[0], &[0, 1]);
        assert_eq!(dropped(&faults), [(0, 1)]);
        assert!(faults.ruleset().contains("iifname \"p0\" oifname \"p1\""));
    }

    #[test]
    fn packet_loss_adds_a_rule_and_is_range_checked() -> Result<()> {
        let mut faults = Faults::default();
        assert!(!faults.ruleset().contains("drop"));
        faults.set_loss(5)?;
        assert!(faults.ruleset().contains("numgen random mod 100 < 5 counter drop"));
        assert!(faults.set_loss(100).is_err());
        assert_eq!(faults.to_string(), "5% of all packets lost");
        Ok(())
    }
}
