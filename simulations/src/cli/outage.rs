//! `run`: runs replicas on a cluster, then crashes a fraction of its hosts at once.

use std::time::Instant;

use clap::Args;
use clap::builder::RangedU64ValueParser;

use super::output::OutputFlags;
use super::watch_flags::WatchFlags;
use super::{
    CommandStatus, Program, fleet, format_span, parse_fidelity, parse_percent, print_violations,
    run_twice,
};
use crate::kernel::time::Span;
use crate::metrics::RunSummary;
use crate::models::engine::EngineBehavior;
use crate::models::node_factory;
use crate::report::{GossipMode, ReportInput};
use crate::workloads::fleet::FleetSpec;
use crate::workloads::outage::{OutageReport, OutageSpec};
use crate::world::Fidelity;

/// Largest product of hosts and replicas for which each host has its own view; such a run takes a few minutes on one
/// CPU. Every claim reaches every host, so run time grows faster than either factor.
const PER_HOST_VIEW_LIMIT: u64 = 150_000;

#[derive(Args, Clone, Debug)]
pub struct RunFlags {
    /// Number of hosts. If hosts times replicas exceeds 150,000, views are shared as in `fleet`.
    #[arg(long, default_value_t = 10, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    hosts: usize,
    /// Number of replicas.
    #[arg(long, default_value_t = 100)]
    replicas: u64,
    /// Percentage of hosts to crash, e.g. `30%`.
    #[arg(long, default_value = "30%", value_parser = parse_percent)]
    kill: u32,
    /// Restart the crashed hosts after this many seconds; by default they stay down.
    #[arg(long, value_name = "SECONDS")]
    restart_after: Option<u64>,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// Gossip implementation: `real` is chitchat, usable up to a few hundred hosts; `modelled` is a cheaper model of
    /// the same exchange.
    #[arg(long, default_value = "modelled", value_parser = ["real", "modelled"])]
    gossip: String,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    watch: WatchFlags,
    /// Run twice and compare the traces; with real gossip, each run gets its own process.
    #[arg(long, conflicts_with = "watch")]
    twice: bool,
    /// Log every step to stderr.
    #[arg(long)]
    verbose: bool,
}

pub(super) fn run(flags: &RunFlags, program: Program) -> CommandStatus {
    if flags.twice {
        return run_twice();
    }
    let gossip = parse_fidelity(&flags.gossip);
    if flags.hosts as u64 * flags.replicas > PER_HOST_VIEW_LIMIT && gossip != Fidelity::Real {
        return run_with_shared_views(flags, program);
    }
    let spec = OutageSpec {
        seed: flags.seed,
        hosts: flags.hosts,
        replicas: flags.replicas,
        kill_per_mille: flags.kill,
        back_after: flags.restart_after.map(Span::secs),
        gossip,
        verbose: flags.verbose,
    };
    let back =
        flags.restart_after.map(|secs| format!(" --restart-after {secs}")).unwrap_or_default();
    let gossip = if spec.gossip == Fidelity::Real { " --gossip real" } else { "" };
    let command_line = format!(
        "run --hosts {} --replicas {} --kill {}%{back}{gossip}",
        spec.hosts,
        spec.replicas,
        spec.kill_per_mille / 10
    );
    let Some((watcher, history)) = flags.watch.watchers(&title(&spec)) else {
        return CommandStatus::Error;
    };
    let started = Instant::now();
    let factory = node_factory::real(node_factory::settings());
    let report = crate::workloads::outage::run_watched(&spec, factory, Some(watcher));
    let summary = RunSummary::of(&command_line, &report.outcome, Some(started.elapsed()));
    let engine = EngineBehavior::default();
    let saved = flags.output.write_files(&ReportInput {
        title: &title(&spec),
        about: ABOUT,
        look_at: WHAT_TO_WATCH,
        summary: &summary,
        metrics: &report.outcome.metrics,
        violations: &report.outcome.violations,
        history: &history.borrow(),
        origin: report.origin,
        start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
        gossip_mode: GossipMode::from_fidelity(spec.gossip),
        replay: &format!("{} {command_line} --seed {}", program.replay_prefix(), spec.seed),
    });
    if !flags.output.is_json() {
        print(&spec, &report);
    }
    flags.output.print(&summary);
    print_violations(&report.outcome, program, &command_line);
    outln!("{}", report.outcome.line());
    flags.output.finish(&summary, saved)
}

fn run_with_shared_views(flags: &RunFlags, program: Program) -> CommandStatus {
    if flags.restart_after.is_some() {
        outln!(
            "a cluster of this size is simulated with shared views, where crashed hosts cannot restart: omit --restart-after or use fewer hosts; nothing was run"
        );
        return CommandStatus::Error;
    }
    let replicas = usize::try_from(flags.replicas).unwrap_or(usize::MAX);
    let spec = FleetSpec {
        verbose: flags.verbose,
        ..FleetSpec::of(flags.seed, flags.hosts, replicas, flags.kill)
    };
    fleet::simulate(&spec, &flags.output, &flags.watch, program)
}

const ABOUT: &str = "Hosts start, one service is deployed across them, and a fraction of the hosts loses power at once.";
const WHAT_TO_WATCH: &str = "How long slots are unavailable, and that only the lost replicas move.";

/// Returns the title of the run.
fn title(spec: &OutageSpec) -> String {
    let share = spec.kill_per_mille / 10;
    format!("{share}% of {} hosts are lost at once", spec.hosts)
}

fn print(spec: &OutageSpec, report: &OutageReport) {
    outln!(
        "{} hosts, {} replicas, {} hosts lost with {} replicas",
        spec.hosts,
        spec.replicas,
        report.killed,
        report.lost_replicas
    );
    outln!("  create to all ready      {}", format_span(report.filled_after));
    outln!("  replicas per host         {} to {}", report.spread.0, report.spread.1);
    if let Some((first, last)) = report.detected {
        outln!("  loss to verdict          {first} (first) {last} (last survivor, last host)");
    }
    outln!("  loss to first replaced   {}", format_span(report.first_recovered));
    outln!("  loss to all replaced     {}", format_span(report.recovered));
    outln!("  stopped on other hosts   {}", report.moved_needlessly);
    if let Some((messages, bytes)) = report.idle {
        outln!("  idle, per node           {messages} messages/s, {bytes} bytes/s");
    }
}
