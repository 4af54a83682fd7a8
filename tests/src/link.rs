//! Rate limiting and traffic counters for a host's network link.

use anyhow::{Context, Result};

use crate::host::Host;

/// Byte counters of a link.
#[derive(Clone, Copy, Debug, Default)]
pub struct Traffic {
    pub received: f64,
    pub sent: f64,
}

impl Host {
    /// Limits the host's link to `megabits` Mbit/s.
    pub fn slow_down_link(&self, megabits: u32) -> Result<()> {
        let rate = format!("{megabits}mbit");
        let device = ["tc", "qdisc", "replace", "dev", "eth0", "root", "tbf"];
        self.tool(&[&device[..], &["rate", &rate, "burst", "256kb", "latency", "20ms"]].concat())?;
        Ok(())
    }

    /// Returns the link's byte counters.
    pub fn traffic(&self) -> Result<Traffic> {
        let output = self.tool(&["cat", "/proc/self/net/dev"])?;
        let link = output.lines().find_map(|line| line.trim().strip_prefix("eth0:"));
        // Eight receive columns precede the transmit columns.
        let columns: Vec<&str> = link.context("no eth0")?.split_whitespace().collect();
        let counter = |column: usize| {
            columns.get(column).context("missing column").and_then(|word| Ok(word.parse()?))
        };
        Ok(Traffic { received: counter(0)?, sent: counter(8)? })
    }
}
