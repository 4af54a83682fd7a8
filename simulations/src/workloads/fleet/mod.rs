//! Very large clusters: ten thousand real cores sharing a few views.
//!
//! Every host runs the production [`shoal_core::Node`], which probes, suspends failover, ranks candidates, claims slots,
//! starts tasks and publishes facts. Ten thousand nodes fit on one machine because nodes that have received the same
//! facts share one view ([`shoal_core::cohort`]). Hosts are divided among a few cohorts, and a fact reaches a cohort after a
//! delay sampled from measurements of the regular simulation ([`propagation`]). Each cohort runs on its own thread,
//! which does not affect the result. Every edge is probed, and live hosts reply within the link's round-trip time.
//! Engines have the same latencies as in the regular simulation ([`engine`]) and never fail.
//!
//! A run starts from a converged cluster ([`boot`]), crashes a fraction of its hosts at once, and ends shortly after
//! every slot is running again. [`checks`] verifies the whole run.
//!
//! Not modelled: links with more loss or delay than a switch, partitions, commands, updates, rebalancing, and whether
//! one gossip group could support this many members (it cannot; see the 969 limit in docs/internals/architecture.md).

pub mod boot;
pub mod checks;
pub mod cost;
mod effects;
pub mod engine;
pub mod measure;
mod outcome;
pub mod propagation;
mod shard;
mod summary;
mod world;

use membership::time::Wall;

use crate::checks::Violation;
use crate::kernel::time::{At, Span};
use crate::metrics::{Balance, RunMetrics};
use crate::run::snapshot::Watcher;

/// The wall-clock time at the start of a run: 2026-01-01T00:00:00Z.
pub const WALL_START: Wall = Wall(crate::world::host::WALL_ORIGIN_MS);

/// Parameters of a large cluster and its outage.
#[derive(Clone, Debug)]
pub struct FleetSpec {
    pub seed: u64,
    pub hosts: usize,
    pub replicas: usize,
    /// Number of equally sized services.
    pub services: usize,
    pub zones: usize,
    pub cohorts: usize,
    /// Hosts to crash, in per mille.
    pub kill_per_mille: u32,
    /// Whether to print progress to stderr.
    pub verbose: bool,
}

impl FleetSpec {
    /// Creates a spec with 100 replicas per service, three zones and three cohorts.
    pub fn of(seed: u64, hosts: usize, replicas: usize, kill_per_mille: u32) -> Self {
        let services = (replicas / 100).max(1);
        Self {
            seed,
            hosts,
            replicas,
            services,
            zones: 3,
            cohorts: 3,
            kill_per_mille,
            verbose: false,
        }
    }
}

/// The result of a fleet run. Detection and recovery times are measured from the outage.
#[derive(Clone, Debug)]
pub struct FleetReport {
    pub trace: String,
    pub violations: Vec<Violation>,
    pub count: u64,
    pub killed: usize,
    pub lost: u64,
    /// All slots, and those that are served at the end.
    pub desired: u64,
    pub ready: u64,
    /// Replicas per surviving host at the end.
    pub balance: Balance,
    /// Time until a cohort considered a lost host down: first, p50, p99, last.
    pub detected: Option<(Span, Span, Span, Span)>,
    /// Time until lost slots were running again: first, p50, p99, last.
    pub recovered: Option<(Span, Span, Span, Span)>,
    pub starts: u64,
    pub stops: u64,
    pub duplicate_starts: u64,
    /// Time that slots were unserved (`gap`) and served twice (`duplicate`), summed over slots.
    pub gap: Span,
    pub duplicate: Span,
    /// Services whose zone balance is worse than a central scheduler would achieve.
    pub uneven: u64,
    /// Nodes that suspended failover.
    pub suspended: u64,
    /// Probe and push traffic: while idle, and from the outage to the end (`busy`).
    pub idle: PeriodTraffic,
    pub busy: PeriodTraffic,
    /// Modelled gossip and keep-alive traffic over the same two periods.
    pub idle_gossip: PeriodTraffic,
    pub busy_gossip: PeriodTraffic,
    /// All traffic from the start of the idle period to the end.
    pub all: PeriodTraffic,
    pub duration: Span,
    /// When the hosts were lost.
    pub lost_at: At,
    /// The outage and the verdicts, for the timeline. All other metrics are in the fields above.
    pub metrics: RunMetrics,
}

/// The traffic of one period of a run.
#[derive(Clone, Copy, Debug)]
pub struct PeriodTraffic {
    pub total: Traffic,
    pub per_node_second: Traffic,
}

/// A number of messages and their size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    pub messages: u64,
    pub bytes: u64,
}

impl std::ops::Add for Traffic {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { messages: self.messages + other.messages, bytes: self.bytes + other.bytes }
    }
}

impl FleetReport {
    /// Returns the final output line of a run.
    pub fn line(&self, seed: u64) -> String {
        format!("seed {seed} trace {} violations {}", self.trace, self.count)
    }
}

/// Runs the simulation.
pub fn run(spec: &FleetSpec) -> FleetReport {
    run_watched(spec, None)
}

/// Runs the simulation with an optional watcher.
pub fn run_watched(spec: &FleetSpec, watcher: Option<Box<dyn Watcher>>) -> FleetReport {
    world::Fleet::new(spec, watcher).run(spec)
}
