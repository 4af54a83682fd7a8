//! Converts the metrics of a large cluster to the common summary, so that they are printed, saved and compared like any
//! other run's.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{FleetReport, FleetSpec, PeriodTraffic};
use crate::kernel::time::Span;
use crate::metrics::{
    DurationStats, ReadyRatio, RunSummary, SUMMARY_VERSION, SimSpeed, StartCounts, TrafficStats,
};

impl FleetReport {
    /// Builds the summary. Metrics that a fleet run does not measure (commands, healing) are left empty.
    pub fn summary(&self, name: &str, spec: &FleetSpec, real: Duration) -> RunSummary {
        let count = |count: u64, (p50, p99, max): (Span, Span, Span)| DurationStats {
            count,
            p50_ms: Some(p50.as_ms()),
            p99_ms: Some(p99.as_ms()),
            max_ms: Some(max.as_ms()),
        };
        let one = |span: Span| DurationStats::of(&[span]);
        let wire = |sent: PeriodTraffic| TrafficStats {
            messages: sent.total.messages,
            bytes: sent.total.bytes,
            messages_per_node_second: sent.per_node_second.messages as f64,
            bytes_per_node_second: sent.per_node_second.bytes as f64,
        };
        RunSummary {
            version: SUMMARY_VERSION,
            name: name.to_owned(),
            seed: spec.seed,
            trace: self.trace.clone(),
            violations: self.count,
            hosts: spec.hosts as u64,
            desired: spec.replicas as u64,
            simulated_ms: self.duration.as_ms(),
            first_detected: self.detected.map(|(first, ..)| one(first)).unwrap_or_default(),
            detected: self
                .detected
                .map(|(_, half, p99, last)| count(self.killed as u64, (half, p99, last)))
                .unwrap_or_default(),
            first_recovered: self.recovered.map(|(first, ..)| one(first)).unwrap_or_default(),
            recovered: self.recovered.map(|(.., last)| one(last)).unwrap_or_default(),
            gaps: self
                .recovered
                .map(|(_, half, p99, last)| count(self.lost, (half, p99, last)))
                .unwrap_or_default(),
            gap_seconds: self.gap.as_ms() / 1000,
            duplicate_seconds: self.duplicate.as_ms() / 1000,
            running: ReadyRatio {
                least_per_mille: 1000 - (1000 * self.lost).div_ceil(spec.replicas.max(1) as u64),
                latest_per_mille: (1000 * self.ready).checked_div(self.desired).unwrap_or(1000),
            },
            starts: self.starts,
            stops: self.stops,
            moves: StartCounts {
                lost: self.lost,
                elsewhere: self.starts.saturating_sub(self.lost),
                ..StartCounts::default()
            },
            balance: self.balance,
            faults: BTreeMap::from([("host-loss".to_owned(), self.killed as u64)]),
            wire: BTreeMap::from([
                ("all".to_owned(), wire(self.all)),
                ("idle, probes and pushes".to_owned(), wire(self.idle)),
                ("idle, gossip".to_owned(), wire(self.idle_gossip)),
                ("recovering, probes and pushes".to_owned(), wire(self.busy)),
                ("recovering, gossip".to_owned(), wire(self.busy_gossip)),
            ]),
            speed: Some(SimSpeed::of(self.duration, real)),
            ..RunSummary::default()
        }
    }
}
