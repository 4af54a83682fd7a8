//! `fleet`: very large clusters over shared views.

use std::time::{Duration, Instant};

use clap::Args;

use super::keep::KeepFlags;
use super::onlook::WatchFlags;
use super::{Ended, Program, fidelity_of, percent, speed, warn_of_real_gossip};
use crate::engine::EngineManner;
use crate::fleet::{self, FleetReport, FleetSpec, measure};
use crate::report::{Material, Spreading};
use crate::time::Span;

#[derive(Args, Clone, Debug)]
pub struct FleetFlags {
    #[arg(long, default_value_t = 300)]
    hosts: usize,
    #[arg(long, default_value_t = 30_000)]
    replicas: usize,
    /// How many services of equal size share the replicas; a hundredth of them where nothing is said.
    #[arg(long)]
    services: Option<usize>,
    #[arg(long, default_value_t = 3)]
    zones: usize,
    /// Into how many groups that hear the same the hosts are dealt out.
    #[arg(long, default_value_t = 3)]
    cohorts: usize,
    /// Share of the hosts that is lost, as `33%`.
    #[arg(long, default_value = "33%", value_parser = percent)]
    kill: u32,
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Tell how far it is, on the standard error stream.
    #[arg(long)]
    tell: bool,
    /// Print instead how long news travels in the ordinary simulation of so many hosts.
    #[arg(long)]
    measure: bool,
    /// With --measure: what carries facts beside the pushes.
    #[arg(long, default_value = "real", value_parser = ["real", "modelled"])]
    gossip: String,
    #[command(flatten)]
    keep: KeepFlags,
    #[command(flatten)]
    watch: WatchFlags,
}

pub(super) fn run(flags: &FleetFlags, program: Program) -> Ended {
    if flags.measure {
        return measure(flags, program);
    }
    let mut spec = FleetSpec::of(flags.seed, flags.hosts, flags.replicas, flags.kill);
    (spec.zones, spec.cohorts, spec.tell) = (flags.zones, flags.cohorts, flags.tell);
    spec.services = flags.services.unwrap_or(spec.services);
    if spec.hosts < 2 || spec.services == 0 {
        say!("at least two hosts and one service are wanted: nothing was run");
        return Ended::Refused;
    }
    play(&spec, &flags.keep, &flags.watch, program)
}

/// Plays it and shows what came of it; `run` does so too where a cluster is too large for views of their own.
pub(super) fn play(
    spec: &FleetSpec,
    keep: &KeepFlags,
    watch: &WatchFlags,
    program: Program,
) -> Ended {
    let title = format!("{}% of {} hosts are lost at once", spec.kill_per_mille / 10, spec.hosts);
    let Some((watcher, history)) = watch.onlookers(&title) else { return Ended::Refused };
    let how = format!(
        "fleet --hosts {} --replicas {} --services {} --zones {} --cohorts {} --kill {}%",
        spec.hosts,
        spec.replicas,
        spec.services,
        spec.zones,
        spec.cohorts,
        spec.kill_per_mille / 10,
    );
    let began = Instant::now();
    let report = fleet::watched(spec, Some(watcher));
    let took = began.elapsed();
    let sheet = report.sheet(&how, spec, took);
    let engine = EngineManner::default();
    let kept = keep.keep(&Material {
        title: &title,
        about: ABOUT,
        look_at: LOOK_AT,
        sheet: &sheet,
        figures: &report.figures,
        violations: &report.violations,
        history: &history.borrow(),
        origin: report.lost_at,
        start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
        spreading: Spreading::InGroups,
        replay: &format!("{} {how} --seed {}", program.replay(), spec.seed),
    });
    if !keep.json {
        print(spec, &report, took);
    }
    keep.print(&sheet);
    for violation in &report.violations {
        say!("  {violation}");
    }
    if report.count > 0 {
        say!("  replay: {} {how} --seed {}", program.replay(), spec.seed);
    }
    say!("{}", report.line(spec.seed));
    keep.end(&sheet, kept)
}

const ABOUT: &str = "A settled cluster, full of services of equal size, loses a share of its hosts at one moment. Every host runs the product's own code; hosts that hear the same share what they know.";
const LOOK_AT: &str = "How long slots are without anybody. More than a fifth of a large cluster lost at once looks like a partition that may heal, so what was lost is taken over within half a minute, and not at once.";

fn print(spec: &FleetSpec, report: &FleetReport, took: Duration) {
    say!(
        "{} hosts in {} zones, {} replicas of {} services, {} hosts lost with {} replicas",
        spec.hosts,
        spec.zones,
        spec.replicas,
        spec.services,
        report.killed,
        report.lost
    );
    if let Some((first, half, most, last)) = report.detected {
        say!("  loss to verdict          {first} (first) {half} (p50) {most} (p99) {last} (last)");
    }
    if let Some((first, half, most, last)) = report.recovered {
        say!("  loss to running again    {first} (first) {half} (p50) {most} (p99) {last} (last)");
    }
    say!(
        "  started                  {} for {} lost; {} twice at once; {} stopped",
        report.starts,
        report.lost,
        report.twins,
        report.stops
    );
    say!("  services with zones less even than one decider leaves them  {}", report.uneven);
    say!("  nodes that doubted themselves  {}", report.doubted);
    for (when, direct, gossip) in
        [("idle", report.idle, report.idle_gossip), ("recovering", report.busy, report.busy_gossip)]
    {
        say!(
            "  {when}, per node  {} messages/s, {} bytes/s (probes and pushes); {} messages/s, {} bytes/s (gossip, by its model)",
            direct.messages,
            direct.bytes,
            gossip.messages,
            gossip.bytes
        );
    }
    say!("  {}; peak memory {}", speed(report.lasted, took), peak_memory());
}

/// The largest resident size of this process, as the kernel tells it.
fn peak_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    line.map_or_else(|| "unknown".to_owned(), |text| text.trim().to_owned())
}

fn measure(flags: &FleetFlags, program: Program) -> Ended {
    let gossip = fidelity_of(&flags.gossip);
    warn_of_real_gossip(gossip, program);
    let delays = measure::delays(flags.seed, flags.hosts, flags.replicas as u64, gossip);
    let at = |per_mille: usize| {
        let place = (delays.len() * per_mille / 1000).min(delays.len().saturating_sub(1));
        delays.get(place).copied().unwrap_or(Span::ZERO)
    };
    say!("{} hosts: {} claims heard", flags.hosts, delays.len());
    for per_mille in [0, 250, 500, 900, 950, 960, 970, 980, 990, 999, 1000] {
        say!("  {per_mille:>4} in 1000 within {}", at(per_mille));
    }
    Ended::Clean
}
