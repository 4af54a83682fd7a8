//! `random`: runs clusters, operator commands and faults generated from seeds.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;

use super::run_flags::{PlayFlags, RunDescription};
use super::{CommandStatus, Program, RunTotals, fail, print_violations};
use crate::workloads::schedule::Schedule;

#[derive(Args, Clone, Debug)]
pub struct RandomFlags {
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run.
    #[arg(long, default_value_t = 1)]
    count: u64,
    /// Write each seed's schedule to this directory, for `replay`.
    #[arg(long, value_name = "DIR")]
    schedules: Option<PathBuf>,
    #[command(flatten)]
    play: PlayFlags,
}

pub(super) fn run(flags: &RandomFlags, program: Program) -> CommandStatus {
    if let Some(flag) = flags.play.single_run_flag()
        && flags.count > 1
    {
        eprintln!(
            "{flag} applies to a single run, but --count is {}; nothing was run. \
             Omit either --count or {flag}",
            flags.count
        );
        return CommandStatus::Error;
    }
    let started = Instant::now();
    let mut status = CommandStatus::Success;
    let mut totals = RunTotals::default();
    for seed in flags.seed..flags.seed.saturating_add(flags.count) {
        status = status.max(run_seed(seed, flags, program, &mut totals));
        if status == CommandStatus::Error {
            return status;
        }
    }
    if !flags.play.output.is_json() && flags.count > 1 {
        outln!("{totals}");
        outln!("{}", totals.speed(started.elapsed()));
    }
    status
}

fn run_seed(
    seed: u64,
    flags: &RandomFlags,
    program: Program,
    totals: &mut RunTotals,
) -> CommandStatus {
    let schedule = Schedule::draw(seed);
    if let Some(dir) = &flags.schedules
        && let Err(error) = schedule.save(&dir.join(format!("seed-{seed}.toml")))
    {
        return fail(error);
    }
    let description = RunDescription {
        command: "random",
        about: "The cluster, faults and operator commands were generated from the seed.",
        replay: &format!("{} random --seed {seed}", program.replay_prefix()),
    };
    let Some(finished) = flags.play.run_schedule(&schedule, description) else {
        return CommandStatus::Error;
    };
    totals.add(&finished.outcome);
    // With several runs, print only the totals at the end; with a single run, print all metrics.
    if flags.count == 1 || flags.play.output.is_json() {
        flags.play.output.print(&finished.summary);
    }
    // A run's last line must be its seed, trace and violation count.
    if flags.count == 1 && !flags.play.output.is_json() {
        outln!("{totals}");
    }
    print_violations(&finished.outcome, program, "random");
    outln!("{}", finished.outcome.line());
    flags.play.output.finish(&finished.summary, finished.saved)
}
