//! `replay`: runs a schedule from a file, optionally shrinking it first.

use std::path::{Path, PathBuf};

use clap::Args;

use super::run_flags::{PlayFlags, RunDescription};
use super::{CommandStatus, Program, fail};
use crate::models::node_factory;
use crate::workloads::schedule::shrink::shrink;
use crate::workloads::schedule::{FileError, Schedule};

/// Maximum number of runs spent on shrinking.
const SHRINK_RUNS: u32 = 1_000;

#[derive(Args, Clone, Debug)]
pub struct ReplayFlags {
    /// Schedule file written by `soak` or `random --schedules`.
    file: PathBuf,
    /// Shrink the schedule first, and write the result next to the file.
    #[arg(long)]
    shrink: bool,
    #[command(flatten)]
    play: PlayFlags,
}

pub(super) fn run(flags: &ReplayFlags, program: Program) -> CommandStatus {
    let read = || {
        let schedule = Schedule::load(&flags.file)?;
        if flags.shrink {
            shrink_and_save(schedule, &flags.file)
        } else {
            Ok((schedule, flags.file.clone()))
        }
    };
    let (schedule, file) = match read() {
        Ok(read) => read,
        Err(error) => return fail(error),
    };
    let description = RunDescription {
        command: "replay",
        about: "The cluster, faults and operator commands were read from a file.",
        replay: &format!("{} replay {}", program.replay_prefix(), file.display()),
    };
    let Some(finished) = flags.play.run_schedule(&schedule, description) else {
        return CommandStatus::Error;
    };
    flags.play.output.print(&finished.summary);
    for violation in &finished.outcome.violations {
        outln!("  {violation}");
    }
    outln!("{}", finished.outcome.line());
    flags.play.output.finish(&finished.summary, finished.saved)
}

/// Shrinks a failing schedule and returns it with the path of its new file. A passing schedule is returned unchanged.
fn shrink_and_save(schedule: Schedule, file: &Path) -> Result<(Schedule, PathBuf), FileError> {
    let factory = || node_factory::real(node_factory::settings());
    let outcome = schedule.run(false, factory());
    let Some(shrunk) = shrink(&schedule, outcome, SHRINK_RUNS, &factory) else {
        outln!("the schedule does not fail; nothing to shrink");
        return Ok((schedule, file.to_owned()));
    };
    let path = file.with_extension("small.toml");
    let (left, all) = (shrunk.schedule.steps.len(), schedule.steps.len());
    outln!("shrunk to {left} of {all} steps: {}", path.display());
    shrunk.schedule.save(&path)?;
    Ok((shrunk.schedule, path))
}
