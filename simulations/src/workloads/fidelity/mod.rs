//! Validates the gossip model by running the same cluster, updates and outage under real chitchat and under the model.
//!
//! Gossip determines how quickly updates missed by pushes propagate, and at what cost. The comparison covers the time
//! until a fact reaches 50%, 99% and all of the nodes (by gossip alone, and by pushes and gossip together), detection
//! and recovery times after an outage, and idle gossip traffic.

use serde::{Deserialize, Serialize};

use crate::kernel::time::{At, Span};
use crate::models::gossip::GossipTiming;
use crate::models::links::HostIx;
use crate::models::node_factory;
use crate::run::{Run, RunSpec};
use crate::workloads::outage::{OutageReport, OutageSpec, run as outage};
use crate::world::Fidelity;

/// Maximum difference between the two values, in percent of the larger one.
pub const MARGIN_PERCENT: u64 = 25;
/// Time differences up to this many milliseconds (one gossip round) always count as agreement. Metrics that are not
/// times have no such allowance.
pub const MARGIN_MS: u64 = 400;

/// One metric under real and modelled gossip.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricPair {
    #[serde(rename = "what")]
    pub metric: String,
    pub unit: String,
    /// `None` if the event did not occur.
    pub real: Option<u64>,
    pub modelled: Option<u64>,
    pub agree: bool,
}

impl MetricPair {
    fn of(metric: &str, unit: &str, [real, modelled]: [Option<u64>; 2]) -> Self {
        let agree = match (real, modelled) {
            (Some(real), Some(modelled)) => {
                let difference = real.abs_diff(modelled);
                let small = unit == "ms" && difference <= MARGIN_MS;
                small || difference * 100 <= real.max(modelled) * MARGIN_PERCENT
            }
            _ => false,
        };
        Self { metric: metric.to_owned(), unit: unit.to_owned(), real, modelled, agree }
    }
}

/// All metric pairs for one cluster size and seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    pub hosts: usize,
    pub seed: u64,
    pub pairs: Vec<MetricPair>,
}

impl Comparison {
    pub fn agrees(&self) -> bool {
        self.pairs.iter().all(|pair| pair.agree)
    }
}

/// The last recorded output of `fidelity`, included in run reports.
const RECORDED: &str = include_str!("recorded.json");

/// Returns the recorded comparisons embedded in the binary.
pub fn recorded() -> Vec<Comparison> {
    serde_json::from_str(RECORDED).unwrap_or_default()
}

/// Number of updates whose propagation is measured, one after another. The times spread over a whole round, so the median
/// of a dozen varies by over 100 ms.
const UPDATES: usize = 33;
/// Number of outages, each with its own seed, because the time until the last node learns of one is random.
const OUTAGES: u64 = 3;
/// Observation time per update: long enough for it to reach all nodes and for gossip to slow down again. Not a multiple
/// of the round interval, so that updates occur at varying phases.
const OBSERVATION_TIME: Span = Span::ms(20_137);
/// Datagram loss in per mille, so that gossip has gaps to repair.
const LOSS: u32 = 50;

/// Propagation times to 50%, 99% and all of the hosts, one sample per update.
#[derive(Debug, Default)]
struct PropagationTimes {
    gossip: [Vec<u64>; 3],
    any: [Vec<u64>; 3],
}

fn median(times: &[u64]) -> Option<u64> {
    let mut times = times.to_vec();
    times.sort_unstable();
    times.get(times.len() / 2).copied()
}

/// Returns the milliseconds until 50%, 99% and all of `hosts` had received the update.
fn quantile_times(mut times: Vec<At>, since: At, hosts: usize) -> [Option<u64>; 3] {
    times.sort_unstable();
    [hosts.div_ceil(2), (hosts * 99).div_ceil(100), hosts].map(|count| {
        count.checked_sub(1).and_then(|last| times.get(last)).map(|at| at.since(since).as_ms())
    })
}

/// Measures one gossip implementation. Returns the metrics in table order.
fn measure(
    hosts: usize,
    seed: u64,
    gossip: Fidelity,
) -> Vec<(&'static str, &'static str, Option<u64>)> {
    let mut metrics = Vec::new();
    let mut spec = RunSpec { gossip, ..RunSpec::plain(seed, hosts) };
    spec.quality.loss = LOSS;
    let mut run = Run::new(&spec, node_factory::real(node_factory::settings()));
    run.until(At(30_000_000));
    let before = run.world.traffic;
    run.pass(Span::secs(60));
    let node_seconds = hosts as u64 * 60;
    let idle = (
        (run.world.traffic.gossip_messages - before.gossip_messages) * 100 / node_seconds,
        (run.world.traffic.gossip_bytes - before.gossip_bytes) / node_seconds,
    );
    let mut spread = PropagationTimes::default();
    for n in 0..UPDATES {
        let owner = HostIx((n * hosts / UPDATES) as u32);
        run.world.publish_watched(owner, n);
        let since = run.world.now;
        run.pass(OBSERVATION_TIME);
        let Some(watched) = run.world.watched.take() else { continue };
        let by_gossip =
            quantile_times(watched.gossip.values().copied().collect(), since, hosts - 1);
        let by_any =
            quantile_times(watched.first_receipts().into_values().collect(), since, hosts - 1);
        for n in 0..3 {
            spread.gossip[n].extend(by_gossip[n]);
            spread.any[n].extend(by_any[n]);
        }
    }
    let [half, p99, all] = &spread.gossip;
    metrics.push(("gossip alone: known to 50%", "ms", median(half)));
    metrics.push(("gossip alone: known to 99%", "ms", median(p99)));
    metrics.push(("gossip alone: known to all", "ms", median(all)));
    let [half, p99, all] = &spread.any;
    metrics.push(("pushes and gossip: known to 50%", "ms", median(half)));
    metrics.push(("pushes and gossip: known to 99%", "ms", median(p99)));
    metrics.push(("pushes and gossip: known to all", "ms", median(all)));
    metrics.push(("gossip of an idle node, messages per 100 s", "", Some(idle.0)));
    metrics.push(("gossip of an idle node, bytes per s", "", Some(idle.1)));
    let outages: Vec<OutageReport> = (seed..seed + OUTAGES)
        .map(|seed| {
            let spec = OutageSpec {
                seed,
                hosts,
                replicas: hosts as u64 * 4,
                kill_per_mille: 100,
                back_after: None,
                gossip,
                verbose: false,
            };
            outage(&spec, node_factory::real(node_factory::settings()))
        })
        .collect();
    let median_of = |of: fn(&OutageReport) -> Option<Span>| {
        let times: Vec<u64> = outages.iter().filter_map(of).map(Span::as_ms).collect();
        // If the event never occurred in one of the runs, report no time rather than ignoring that run.
        (times.len() == outages.len()).then(|| median(&times)).flatten()
    };
    let violations = outages.iter().map(|report| report.outcome.count).sum();
    metrics.push((
        "outage: first verdict",
        "ms",
        median_of(|r| r.detected.map(|(first, _)| first)),
    ));
    metrics.push(("outage: last verdict", "ms", median_of(|r| r.detected.map(|(_, last)| last))));
    metrics.push(("outage: first replica replaced", "ms", median_of(|r| r.first_recovered)));
    metrics.push(("outage: all replaced", "ms", median_of(|r| r.recovered)));
    metrics.push(("outage: violations", "", Some(violations)));
    metrics
}

/// Runs both implementations. Results with real gossip are reproducible only if its randomness is seeded, as in the
/// `shoal-simulate` binary.
pub fn compare(hosts: usize, seed: u64) -> Comparison {
    let real = measure(hosts, seed, Fidelity::Real);
    let modelled = measure(hosts, seed, Fidelity::Modelled(GossipTiming::default()));
    let pairs = real.into_iter().zip(modelled).map(|((metric, unit, real), (.., modelled))| {
        MetricPair::of(metric, unit, [real, modelled])
    });
    Comparison { hosts, seed, pairs: pairs.collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_differ_only_beyond_both_margins() {
        let agree = |unit, real, modelled| MetricPair::of("x", unit, [real, modelled]).agree;
        assert!(agree("ms", Some(100), Some(490)), "within one gossip round");
        assert!(!agree("ms", Some(1_000), Some(1_500)));
        assert!(agree("", Some(80), Some(100)) && !agree("", Some(70), Some(100)));
        assert!(!agree("ms", None, Some(5)) && !agree("ms", None, None));
    }

    #[test]
    fn recorded_comparisons_parse_and_agree() {
        let recorded = recorded();
        assert!(!recorded.is_empty());
        for comparison in recorded {
            assert!(comparison.pairs.len() > 10, "{comparison:?}");
            for pair in &comparison.pairs {
                let again = MetricPair::of(&pair.metric, &pair.unit, [pair.real, pair.modelled]);
                assert!(again == *pair && pair.agree, "{pair:?}");
            }
        }
    }

    #[test]
    fn quantile_times_count_the_hosts_reached() {
        let times = (1..=4).map(|n| At(n * 1_000_000)).collect();
        assert_eq!(quantile_times(times, At(500_000), 5), [Some(2_500), None, None]);
    }
}
