//! Models of other orchestrators under the same outage: when they would detect it and when replacements would run,
//! according to their published rules.
//!
//! These are models of documented settings, not measurements. Each file cites its sources, and its tests check it
//! against published or separately measured reference values. The models omit what the documentation does not cover
//! (image pulls, a busy control plane, a slow store), so they are optimistic.

mod kubernetes;
mod nomad;
mod swarm;

use serde::Serialize;

/// A simultaneous loss of hosts in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    pub hosts: u64,
    pub lost: u64,
    /// Replicas that ran on the lost hosts.
    pub replicas: u64,
    /// Minimum and maximum container start time, in milliseconds.
    pub start_ms: (u64, u64),
}

/// Concurrent calls per engine, the same for all orchestrators.
const MAX_CONCURRENT_CALLS: u64 = 8;

impl Outage {
    /// Returns the time from scheduling until the first and the last replica runs, with starts spread evenly over the
    /// survivors.
    fn starts_ms(&self) -> ((u64, u64), (u64, u64)) {
        let survivors = self.hosts.saturating_sub(self.lost).max(1);
        let rounds = self.replicas.div_ceil(survivors).div_ceil(MAX_CONCURRENT_CALLS).max(1);
        let (min, max) = self.start_ms;
        ((min, max), (min * rounds, max * rounds))
    }

    /// Returns the probability, in per mille, that a majority of `voters` placed on random hosts is lost.
    fn majority_lost_per_mille(&self, voters: u64) -> u64 {
        let voters = voters.min(self.hosts);
        let needed = voters / 2 + 1;
        let choose = |n: u64, k: u64| -> f64 {
            if k > n { 0.0 } else { (0..k).map(|i| (n - i) as f64 / (i + 1) as f64).product() }
        };
        let all = choose(self.hosts, voters);
        let surviving = self.hosts.saturating_sub(self.lost);
        let bad: f64 =
            (needed..=voters).map(|k| choose(self.lost, k) * choose(surviving, voters - k)).sum();
        (bad / all * 1000.0).round() as u64
    }
}

/// A time range, in milliseconds since the outage.
pub type Window = (u64, u64);

/// A model's prediction for an outage.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Forecast {
    pub name: &'static str,
    /// When the control plane detects the lost hosts.
    pub noticed_ms: Option<Window>,
    /// When the first and the last replacement run.
    pub first_ms: Option<Window>,
    pub all_ms: Option<Window>,
    /// Caveats for operators.
    pub remarks: Vec<String>,
    /// A one-sentence summary of the modelled rule.
    pub rule: &'static str,
    pub sources: &'static [&'static str],
}

/// Returns the predictions of all models.
pub fn forecasts(outage: &Outage) -> Vec<Forecast> {
    vec![swarm::forecast(outage), nomad::forecast(outage), kubernetes::forecast(outage)]
}

fn plus(a: Window, b: Window) -> Window {
    (a.0 + b.0, a.1 + b.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_loss_probability_is_hypergeometric() {
        let outage = |hosts, lost| Outage { hosts, lost, replicas: 1, start_ms: (200, 1500) };
        assert_eq!(outage(3, 2).majority_lost_per_mille(3), 1000);
        assert_eq!(outage(3, 1).majority_lost_per_mille(3), 0);
        // Two or three of three voters among 3 of 9 hosts: (3*6 + 1) / 84.
        assert_eq!(outage(9, 3).majority_lost_per_mille(3), 226);
        assert_eq!(outage(2, 1).majority_lost_per_mille(3), 0);
    }

    #[test]
    fn survivors_share_the_starts() {
        let outage = Outage { hosts: 4, lost: 1, replicas: 30, start_ms: (200, 1000) };
        assert_eq!(outage.starts_ms(), ((200, 1000), (400, 2000)));
    }

    #[test]
    fn every_model_names_its_sources() {
        for forecast in
            forecasts(&Outage { hosts: 10, lost: 3, replicas: 30, start_ms: (200, 1500) })
        {
            assert!(!forecast.sources.is_empty() && !forecast.rule.is_empty(), "{}", forecast.name);
        }
    }
}
