//! `shoal deploy --adopt` and `shoal down --to-compose` get a signal, a broken connection or a power cut at their requests, or are
//! suspended there, superseded and resumed.
//!
//! After each fault, repeating the command must complete it. No acknowledged write may be lost, Compose and a task must never run
//! together, and neither may start on empty or stale data.
//!
//! Each round interrupts an adoption and a way back. Most faults leave a lease that has to expire, so a test takes the steps in a
//! random order, and begins no round after `SHOAL_MINUTES` (8). With enough minutes it covers all steps. `SHOAL_SEED` sets the order.

#![expect(clippy::print_stdout, reason = "the output shows which steps were covered")]

mod obstacles;
mod project;
mod proxy;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use tests::{secs, wait_for};

use self::project::{Command, Project};
use self::proxy::{Fault, Step};

/// The reads before the first change all leave the same state, so only one in this many gets a fault.
const EARLY_READ_STRIDE: usize = 5;

#[test]
fn both_commands_survive_a_signal() -> Result<()> {
    sweep(Fault::Signal)
}

#[test]
fn both_commands_survive_a_broken_connection() -> Result<()> {
    sweep(Fault::BrokenConnection)
}

#[test]
fn both_commands_survive_a_power_cut() -> Result<()> {
    sweep(Fault::PowerCut)
}

#[test]
fn both_commands_change_nothing_more_once_they_are_superseded() -> Result<()> {
    sweep(Fault::Takeover)
}

fn sweep(fault: Fault) -> Result<()> {
    let deadline = Instant::now() + secs(60 * read_setting("SHOAL_MINUTES", 8)?);
    let mut random = ChaCha8Rng::seed_from_u64(read_setting("SHOAL_SEED", 1)?);
    let mut project = Project::start()?;
    let (local, remote) = (Command::WayBack { writer: 0 }, Command::WayBack { writer: 1 });

    let mut list = |command| list_cases(&mut project, command, fault);
    let (mut adoptions, mut ways_back) = (list(Command::Adoption)?, list(local)?);
    list(Command::Adoption)?;
    ways_back.extend(list(remote)?);
    adoptions.shuffle(&mut random);
    ways_back.shuffle(&mut random);
    // An export and a deletion on another host come first, so that every run has them.
    for (position, is_wanted) in [Step::is_export, Step::deletes_data_volume].iter().enumerate() {
        let found =
            ways_back.iter().position(|(command, step)| *command == remote && is_wanted(step));
        ways_back.swap(position, found.context("the way back has no export or no deletion")?);
    }

    let rounds = adoptions.len().max(ways_back.len());
    println!("{} steps of the adoption, and {} of the way back", adoptions.len(), ways_back.len());
    for round in (0..rounds).take_while(|round| *round < 2 || Instant::now() < deadline) {
        println!("round {} of {rounds}", round + 1);
        for (cases, default) in [(&adoptions, Command::Adoption), (&ways_back, local)] {
            match cases.get(round) {
                Some((command, step)) => {
                    perform(&mut project, *command, Some((fault, step.clone())))?
                }
                None => perform(&mut project, default, None)?,
            };
        }
    }
    project.bed.done()
}

fn read_setting(name: &'static str, default: u64) -> Result<u64> {
    std::env::var(name).map_or(Ok(default), |value| value.parse().context(name))
}

/// Performs the command without a fault, and returns the steps that are to get one.
fn list_cases(
    project: &mut Project,
    command: Command,
    fault: Fault,
) -> Result<Vec<(Command, Step)>> {
    let steps = perform(project, command, None)?.into_iter().enumerate();
    let steps = steps.filter(|(index, step)| {
        step.is_change()
            || step.is_export()
            || matches!(fault, Fault::Signal | Fault::BrokenConnection)
                && (step.earlier_changes > 0 || index % EARLY_READ_STRIDE == 0)
    });
    Ok(steps.map(|(_, step)| (command, step)).collect())
}

/// Takes the project from Compose to the stack or back, and returns the steps of the first attempt.
fn perform(
    project: &mut Project,
    command: Command,
    target: Option<(Fault, Step)>,
) -> Result<Vec<Step>> {
    if let Command::WayBack { writer } = command {
        project.move_to(writer)?;
    }
    let (started, fault) = (Instant::now(), target.as_ref().map(|(fault, _)| *fault));
    let (output, trace) = project.attempt(command, target)?;
    let title = match fault.zip(trace.interrupted.as_ref()) {
        Some((fault, step)) => format!("{command:?} with {fault:?} at {step}"),
        None => format!("{command:?} without a fault"),
    };
    let mut transcript = format!("{title} ({}):\n{}", output.status, output.stdout);
    let mut finish = || {
        // After a takeover, the status is that of the second command.
        let needs_repeat = trace.interrupted.is_some() && fault != Some(Fault::Takeover);
        if !needs_repeat {
            ensure!(output.status.success(), "the command has failed");
        } else if fault == Some(Fault::PowerCut) {
            project.cut_power(command)?;
        }
        project.check_compose_is_safe()?;
        if needs_repeat {
            // Its exit code does not count, because it may find nothing left to do.
            let (repeat, _) = project.attempt(command, None)?;
            transcript = format!("{transcript}The repeat ({}):\n{}", repeat.status, repeat.stdout);
            project.check_compose_is_safe()?;
        }
        wait_for("the command to be complete", secs(30), || project.check_complete(command))?;
        if command != Command::Adoption {
            project.start_compose()?;
        }
        project.check_rows()
    };
    finish().context(transcript)?;
    println!("    {title}: {} s", started.elapsed().as_secs());
    Ok(trace.steps)
}
