//! `run`: so many hosts, so many replicas, a share of the hosts lost at once.

use std::time::Instant;

use clap::Args;

use super::keep::KeepFlags;
use super::onlook::WatchFlags;
use super::{
    Ended, Program, fidelity_of, fleet, percent, print_violations, show, twice, warn_of_real_gossip,
};
use crate::cores;
use crate::engine::EngineManner;
use crate::figures::Sheet;
use crate::fleet::FleetSpec;
use crate::outage::{OutageReport, OutageSpec};
use crate::report::{Material, Spreading};
use crate::time::Span;
use crate::world::Fidelity;

/// Hosts times replicas up to which every host has a view of its own: some minutes on one core. Every claim comes to
/// every host, so what a run takes grows faster than either.
const OWN_VIEWS: u64 = 150_000;

#[derive(Args, Clone, Debug)]
pub struct RunFlags {
    /// Clusters with more than 150,000 hosts times replicas are played over shared views, as by `fleet`.
    #[arg(long, default_value_t = 10)]
    hosts: usize,
    #[arg(long, default_value_t = 100)]
    replicas: u64,
    /// Share of the hosts that is lost, as `30%`.
    #[arg(long, default_value = "30%", value_parser = percent)]
    kill: u32,
    /// Seconds after which the lost hosts come back; without it they stay away.
    #[arg(long)]
    back: Option<u64>,
    #[arg(long, default_value_t = 1)]
    pub(super) seed: u64,
    /// What carries facts beside the pushes: `real` is chitchat itself, up to a few hundred hosts;
    /// `modelled` is the same exchange in a few lines, and cheaper.
    #[arg(long, default_value = "modelled", value_parser = ["real", "modelled"])]
    gossip: String,
    #[command(flatten)]
    keep: KeepFlags,
    #[command(flatten)]
    watch: WatchFlags,
    /// Run it twice and compare the traces; with real gossip in a process of its own each time.
    #[arg(long, conflicts_with = "watch")]
    twice: bool,
    /// Tell what happens, line by line, on the standard error stream.
    #[arg(long)]
    tell: bool,
}

pub(super) fn run(flags: &RunFlags, program: Program) -> Ended {
    if flags.twice {
        return twice(program);
    }
    let gossip = fidelity_of(&flags.gossip);
    if flags.hosts as u64 * flags.replicas > OWN_VIEWS && gossip != Fidelity::Real {
        return over_shared_views(flags, program);
    }
    warn_of_real_gossip(gossip, program);
    let spec = OutageSpec {
        seed: flags.seed,
        hosts: flags.hosts,
        replicas: flags.replicas,
        kill_per_mille: flags.kill,
        back_after: flags.back.map(Span::secs),
        gossip,
        tell: flags.tell,
    };
    let back = flags.back.map(|secs| format!(" --back {secs}")).unwrap_or_default();
    let gossip = if spec.gossip == Fidelity::Real { " --gossip real" } else { "" };
    let how = format!(
        "run --hosts {} --replicas {} --kill {}%{back}{gossip}",
        spec.hosts,
        spec.replicas,
        spec.kill_per_mille / 10
    );
    let Some((watcher, history)) = flags.watch.onlookers(&title(&spec)) else {
        return Ended::Refused;
    };
    let began = Instant::now();
    let maker = cores::real(cores::settings());
    let report = crate::outage::watched(&spec, maker, Some(watcher));
    let sheet = Sheet::of(&how, &report.outcome, Some(began.elapsed()));
    let engine = EngineManner::default();
    let kept = flags.keep.keep(&Material {
        title: &title(&spec),
        about: ABOUT,
        look_at: LOOK_AT,
        sheet: &sheet,
        figures: &report.outcome.figures,
        violations: &report.outcome.violations,
        history: &history.borrow(),
        origin: report.origin,
        start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
        spreading: Spreading::by(spec.gossip),
        replay: &format!("{} {how} --seed {}", program.replay(), spec.seed),
    });
    if !flags.keep.json {
        print(&spec, &report);
    }
    flags.keep.print(&sheet);
    print_violations(&report.outcome, program, &how);
    say!("{}", report.outcome.line());
    flags.keep.end(&sheet, kept)
}

fn over_shared_views(flags: &RunFlags, program: Program) -> Ended {
    if flags.back.is_some() {
        say!(
            "a cluster of this size is played over shared views, in which lost hosts stay away: leave out --back, or take fewer hosts; nothing was run"
        );
        return Ended::Refused;
    }
    let replicas = usize::try_from(flags.replicas).unwrap_or(usize::MAX);
    let spec = FleetSpec {
        tell: flags.tell,
        ..FleetSpec::of(flags.seed, flags.hosts, replicas, flags.kill)
    };
    fleet::play(&spec, &flags.keep, &flags.watch, program)
}

const ABOUT: &str =
    "Hosts come up, one service fills them, and a share of the hosts loses power at one moment.";
const LOOK_AT: &str =
    "How long slots are without anybody, and that nothing moves but what was lost.";

/// What was asked for, in words.
fn title(spec: &OutageSpec) -> String {
    let share = spec.kill_per_mille / 10;
    format!("{share}% of {} hosts are lost at once", spec.hosts)
}

fn print(spec: &OutageSpec, report: &OutageReport) {
    say!(
        "{} hosts, {} replicas, {} hosts lost with {} replicas",
        spec.hosts,
        spec.replicas,
        report.killed,
        report.lost_replicas
    );
    say!("  create to all ready      {}", show(report.filled_after));
    say!("  replicas on a host       {} to {}", report.spread.0, report.spread.1);
    if let Some((first, last)) = report.detected {
        say!("  loss to verdict          {first} (first) {last} (last survivor, last host)");
    }
    say!("  loss to first replaced   {}", show(report.first_recovered));
    say!("  loss to all replaced     {}", show(report.recovered));
    say!("  stopped on other hosts   {}", report.moved_needlessly);
    if let Some((messages, bytes)) = report.idle {
        say!("  idle, per node           {messages} messages/s, {bytes} bytes/s");
    }
}
