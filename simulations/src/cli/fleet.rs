//! `fleet`: simulates very large clusters using shared views.

use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::RangedU64ValueParser;

use super::output::OutputFlags;
use super::watch_flags::WatchFlags;
use super::{CommandStatus, Program, parse_fidelity, parse_percent, speed};
use crate::kernel::time::Span;
use crate::models::engine::EngineBehavior;
use crate::report::{GossipMode, ReportInput};
use crate::workloads::fleet::{self, FleetReport, FleetSpec, measure};

#[derive(Args, Clone, Debug)]
pub struct FleetFlags {
    /// Number of hosts.
    #[arg(long, default_value_t = 300, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    hosts: usize,
    /// Total number of replicas.
    #[arg(long, default_value_t = 30_000)]
    replicas: usize,
    /// Number of equally sized services; defaults to one per 100 replicas.
    #[arg(long)]
    services: Option<usize>,
    /// Number of zones.
    #[arg(long, default_value_t = 3)]
    zones: usize,
    /// Number of cohorts (groups of hosts that share one view of the cluster).
    #[arg(long, default_value_t = 3)]
    cohorts: usize,
    /// Percentage of hosts to crash, e.g. `33%`.
    #[arg(long, default_value = "33%", value_parser = parse_percent)]
    kill: u32,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Print progress to stderr.
    #[arg(long)]
    verbose: bool,
    /// Instead, measure propagation delays in the regular simulation with this many hosts.
    #[arg(long)]
    measure: bool,
    /// Gossip implementation to use with --measure.
    #[arg(long, default_value = "real", value_parser = ["real", "modelled"])]
    gossip: String,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    watch: WatchFlags,
}

pub(super) fn run(flags: &FleetFlags, program: Program) -> CommandStatus {
    if flags.measure {
        return measure(flags);
    }
    let mut spec = FleetSpec::of(flags.seed, flags.hosts, flags.replicas, flags.kill);
    (spec.zones, spec.cohorts, spec.verbose) = (flags.zones, flags.cohorts, flags.verbose);
    spec.services = flags.services.unwrap_or(spec.services);
    simulate(&spec, &flags.output, &flags.watch, program)
}

/// Runs the simulation and prints the results. `run` also calls this for clusters too large for per-host views.
pub(super) fn simulate(
    spec: &FleetSpec,
    output: &OutputFlags,
    watch: &WatchFlags,
    program: Program,
) -> CommandStatus {
    if spec.hosts < 2 || spec.services == 0 {
        outln!("at least two hosts and one service are required; nothing was run");
        return CommandStatus::Error;
    }
    let title = format!("{}% of {} hosts are lost at once", spec.kill_per_mille / 10, spec.hosts);
    let Some((watcher, history)) = watch.watchers(&title) else { return CommandStatus::Error };
    let command_line = format!(
        "fleet --hosts {} --replicas {} --services {} --zones {} --cohorts {} --kill {}%",
        spec.hosts,
        spec.replicas,
        spec.services,
        spec.zones,
        spec.cohorts,
        spec.kill_per_mille / 10,
    );
    let started = Instant::now();
    let report = fleet::run_watched(spec, Some(watcher));
    let elapsed = started.elapsed();
    let summary = report.summary(&command_line, spec, elapsed);
    let engine = EngineBehavior::default();
    let saved = output.write_files(&ReportInput {
        title: &title,
        about: ABOUT,
        look_at: WHAT_TO_WATCH,
        summary: &summary,
        metrics: &report.metrics,
        violations: &report.violations,
        history: &history.borrow(),
        origin: report.lost_at,
        start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
        gossip_mode: GossipMode::Cohorts,
        replay: &format!("{} {command_line} --seed {}", program.replay_prefix(), spec.seed),
    });
    if !output.is_json() {
        print(spec, &report, elapsed);
    }
    output.print(&summary);
    for violation in &report.violations {
        outln!("  {violation}");
    }
    if report.count > 0 {
        outln!("  replay: {} {command_line} --seed {}", program.replay_prefix(), spec.seed);
    }
    outln!("{}", report.line(spec.seed));
    output.finish(&summary, saved)
}

const ABOUT: &str = "A converged cluster running equally sized services loses a fraction of its hosts at once. Every host runs shoal's production code; hosts in the same cohort share one view of the cluster.";
const WHAT_TO_WATCH: &str = "How long slots are unavailable. Losing more than a fifth of a large cluster at once looks like a network partition that may heal, so failover is spread over half a minute.";

fn print(spec: &FleetSpec, report: &FleetReport, elapsed: Duration) {
    outln!(
        "{} hosts in {} zones, {} replicas of {} services, {} hosts lost with {} replicas",
        spec.hosts,
        spec.zones,
        spec.replicas,
        spec.services,
        report.killed,
        report.lost
    );
    if let Some((first, half, p99, last)) = report.detected {
        outln!("  loss to verdict          {first} (first) {half} (p50) {p99} (p99) {last} (last)");
    }
    if let Some((first, half, p99, last)) = report.recovered {
        outln!("  loss to running again    {first} (first) {half} (p50) {p99} (p99) {last} (last)");
    }
    outln!(
        "  started                  {} for {} lost; {} duplicates; {} stopped",
        report.starts,
        report.lost,
        report.duplicate_starts,
        report.stops
    );
    outln!("  services with worse zone balance than a central scheduler's  {}", report.uneven);
    outln!("  nodes that suspended failover  {}", report.suspended);
    for (when, direct, gossip) in
        [("idle", report.idle, report.idle_gossip), ("recovering", report.busy, report.busy_gossip)]
    {
        outln!(
            "  {when}, per node  {} messages/s, {} bytes/s (probes and pushes); {} messages/s, {} bytes/s (gossip and keep-alives, modelled)",
            direct.per_node_second.messages,
            direct.per_node_second.bytes,
            gossip.per_node_second.messages,
            gossip.per_node_second.bytes
        );
    }
    outln!("  {}; peak memory {}", speed(report.duration, elapsed), peak_memory());
}

/// Returns the peak resident set size of this process, as reported by the kernel.
fn peak_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.map_or_else(|| "unknown".to_owned(), |text| text.trim().to_owned())
}

fn measure(flags: &FleetFlags) -> CommandStatus {
    let gossip = parse_fidelity(&flags.gossip);
    let delays = measure::delays(flags.seed, flags.hosts, flags.replicas as u64, gossip);
    let at = |per_mille: usize| {
        let index = (delays.len() * per_mille / 1000).min(delays.len().saturating_sub(1));
        delays.get(index).copied().unwrap_or(Span::ZERO)
    };
    outln!("{} hosts: {} claim deliveries", flags.hosts, delays.len());
    for per_mille in [0, 250, 500, 900, 950, 960, 970, 980, 990, 999, 1000] {
        outln!("  {per_mille:>4} in 1000 within {}", at(per_mille));
    }
    CommandStatus::Success
}
