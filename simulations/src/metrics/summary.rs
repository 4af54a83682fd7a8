//! The metrics of a run in the form that is printed, saved as a baseline and compared.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Outcome, RunMetrics, StartCounts, VolumeMetrics, percentile};
use crate::kernel::time::Span;
use crate::world::Traffic;

/// Format version of a stored [`RunSummary`]. Incremented when a metric changes its meaning.
pub const SUMMARY_VERSION: u32 = 1;

/// Percentiles of a set of durations, in virtual milliseconds. All are `None` if there are no samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurationStats {
    pub count: u64,
    pub p50_ms: Option<u64>,
    pub p99_ms: Option<u64>,
    pub max_ms: Option<u64>,
}

impl DurationStats {
    pub fn of(spans: &[Span]) -> Self {
        let mut sorted = spans.to_vec();
        sorted.sort();
        let at = |percent| percentile(&sorted, percent).map(Span::as_ms);
        Self { count: sorted.len() as u64, p50_ms: at(50), p99_ms: at(99), max_ms: at(100) }
    }
}

/// The fraction of desired replicas that were ready, in per mille.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadyRatio {
    pub least_per_mille: u64,
    pub latest_per_mille: u64,
}

impl Default for ReadyRatio {
    fn default() -> Self {
        Self { least_per_mille: 1000, latest_per_mille: 1000 }
    }
}

impl ReadyRatio {
    pub(super) fn record(&mut self, desired: u64, ready: u64) {
        self.latest_per_mille =
            (ready * 1000).checked_div(desired).map_or(1000, |share| share.min(1000));
        self.least_per_mille = self.least_per_mille.min(self.latest_per_mille);
    }
}

/// Ready replicas per active host at the end of the run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    pub hosts: u64,
    #[serde(rename = "least")]
    pub min: u64,
    #[serde(rename = "most")]
    pub max: u64,
    pub replicas: u64,
}

impl Balance {
    pub fn of(counts: impl Iterator<Item = usize>) -> Self {
        let counts: Vec<u64> = counts.map(|count| count as u64).collect();
        Self {
            hosts: counts.len() as u64,
            min: counts.iter().min().copied().unwrap_or(0),
            max: counts.iter().max().copied().unwrap_or(0),
            replicas: counts.iter().sum(),
        }
    }
}

/// Traffic for one kind of message: in total, and per node per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficStats {
    pub messages: u64,
    pub bytes: u64,
    pub messages_per_node_second: f64,
    pub bytes_per_node_second: f64,
}

/// Simulation speed. It depends on the machine, so comparisons ignore it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SimSpeed {
    pub real_ms: u64,
    /// Virtual hours per real second.
    pub hours_per_second: f64,
}

impl SimSpeed {
    pub fn of(simulated: Span, real: std::time::Duration) -> Self {
        let hours = simulated.as_ms() as f64 / 3_600_000.0;
        let speed = hours / real.as_secs_f64().max(0.001);
        // Keep at least two significant digits, however slow the run was.
        let digits = 10f64.powi(2 - speed.max(1e-9).log10().ceil().min(0.0) as i32);
        Self {
            real_ms: u64::try_from(real.as_millis()).unwrap_or(u64::MAX),
            hours_per_second: (speed * digits).round() / digits,
        }
    }
}

/// The final metrics of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunSummary {
    pub version: u32,
    /// The scenario name or command that was run.
    #[serde(rename = "what")]
    pub name: String,
    pub seed: u64,
    pub trace: String,
    pub violations: u64,
    pub hosts: u64,
    /// Desired replicas at the end.
    #[serde(rename = "wanted")]
    pub desired: u64,
    pub simulated_ms: u64,
    /// Time from a failure to the first verdict (`first_detected`) and to each observer's verdict (`detected`).
    pub first_detected: DurationStats,
    pub detected: DurationStats,
    /// Time from the start of an outage until the first slot (`first_recovered`) and all slots (`recovered`) were
    /// served again.
    pub first_recovered: DurationStats,
    pub recovered: DurationStats,
    /// Downtime of each slot that was temporarily unavailable.
    pub gaps: DurationStats,
    /// Time after healing until every slot ran exactly once.
    pub settled_ms: Option<u64>,
    pub duplicate_seconds: u64,
    pub gap_seconds: u64,
    /// Availability over the timeline, excluding the initial deployment.
    pub running: ReadyRatio,
    pub starts: u64,
    pub stops: u64,
    pub moves: StartCounts,
    pub false_verdicts: u64,
    pub balance: Balance,
    pub acknowledged: u64,
    pub refused: u64,
    /// Present if the run has replicated volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<VolumeMetrics>,
    pub faults: BTreeMap<String, u64>,
    pub wire: BTreeMap<String, TrafficStats>,
    #[serde(rename = "pace")]
    pub speed: Option<SimSpeed>,
}

/// Returns traffic by message kind, plus the total under `all`.
pub fn traffic_by_kind(
    traffic: &Traffic,
    hosts: u64,
    duration: Span,
) -> BTreeMap<String, TrafficStats> {
    let node_seconds = hosts as f64 * duration.as_ms() as f64 / 1000.0;
    let per = |amount: u64| {
        if node_seconds > 0.0 {
            (amount as f64 / node_seconds * 100.0).round() / 100.0
        } else {
            0.0
        }
    };
    let wire = |messages, bytes| TrafficStats {
        messages,
        bytes,
        messages_per_node_second: per(messages),
        bytes_per_node_second: per(bytes),
    };
    let mut kinds: BTreeMap<String, TrafficStats> = traffic
        .kinds()
        .into_iter()
        .filter(|(_, sent)| sent.messages > 0)
        .map(|(kind, sent)| (kind.to_owned(), wire(sent.messages, sent.bytes)))
        .collect();
    let (messages, bytes) =
        (traffic.messages + traffic.gossip_messages, traffic.bytes + traffic.gossip_bytes);
    kinds.insert("all".to_owned(), wire(messages, bytes));
    kinds
}

impl RunSummary {
    /// Summarizes a finished run.
    pub fn of(name: &str, outcome: &Outcome, real: Option<std::time::Duration>) -> Self {
        let metrics: &RunMetrics = &outcome.metrics;
        let hosts = outcome.hosts as u64;
        Self {
            version: SUMMARY_VERSION,
            name: name.to_owned(),
            seed: outcome.seed,
            trace: outcome.trace.clone(),
            violations: outcome.count,
            hosts,
            desired: metrics.latest.0,
            simulated_ms: outcome.lasted.as_ms(),
            first_detected: DurationStats::of(&metrics.detection.first),
            detected: DurationStats::of(&metrics.detection.per_observer),
            first_recovered: DurationStats::of(&metrics.episodes.first),
            recovered: DurationStats::of(&metrics.episodes.full),
            gaps: DurationStats::of(&metrics.closed_gaps),
            settled_ms: metrics.settled_after.map(Span::as_ms),
            duplicate_seconds: metrics.duplicate_seconds,
            gap_seconds: metrics.gap_seconds,
            running: metrics.running,
            starts: metrics.starts,
            stops: metrics.stops,
            moves: metrics.moves(),
            false_verdicts: metrics.false_verdicts,
            balance: metrics.balance,
            acknowledged: metrics.acknowledged,
            refused: metrics.refused,
            volumes: Some(metrics.volumes()).filter(|volumes| volumes.entries > 0),
            faults: metrics.faults_by_kind.clone(),
            wire: traffic_by_kind(&outcome.traffic, hosts, outcome.lasted),
            speed: real.map(|real| SimSpeed::of(outcome.lasted, real)),
        }
    }
}
