//! Maintains a point-in-time copy of a directory, and prints the cost of each round.
//!
//! ```text
//! follow FROM TO GROUP MILLISECONDS ROUNDS [CHECK]
//! ```
//!
//! GROUP is the directory of the cgroup that writes to FROM, or `-`. MILLISECONDS is the pause between rounds. CHECK
//! runs in a shell after each round, with TO as `$1`, and the example exits if it fails. The journal is stored in
//! `TO.beside`.
#![allow(clippy::print_stdout, reason = "a command-line example")]

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use shoal_volume_sync::{Copy, Freezer, Original, Position};

type BoxError = Box<dyn std::error::Error>;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let done = match *arguments.as_slice() {
        ["guard"] => return shoal_volume_sync::guard_main(),
        [from, to, group, pause, rounds] => follow(from, to, group, pause, rounds, None),
        [from, to, group, pause, rounds, check] => {
            follow(from, to, group, pause, rounds, Some(check))
        }
        _ => Err("follow FROM TO GROUP MILLISECONDS ROUNDS [CHECK]".into()),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn follow(
    from: &str,
    to: &str,
    group: &str,
    pause: &str,
    rounds: &str,
    check: Option<&str>,
) -> Result<(), BoxError> {
    let (pause, rounds) = (Duration::from_millis(pause.parse()?), rounds.parse()?);
    let mut guard = Command::new(std::env::current_exe()?);
    guard.arg("guard");
    let meta_dir = PathBuf::from(format!("{to}.beside"));
    let mut copy = Copy::open(Path::new(to), &meta_dir)?;
    let mut freezer = Freezer::start(guard, &meta_dir.join("frozen"))?;
    let mut original = Original::new(Path::new(from));

    // The initial fill needs no freeze.
    for _ in 0..2 {
        original.prescan()?;
        let mut stream = Vec::new();
        let difference = original.difference(&mut stream, None)?;
        copy.fill(&mut stream.as_slice(), &mut |_| {})?;
        original.accept(difference);
    }
    let mut freeze_times = Vec::new();
    for round in 0..rounds {
        let started = Instant::now();
        let differs = original.prescan()?;
        let prescan_time = started.elapsed();
        if !differs {
            println!("{round}: no changes, pre-scan took {prescan_time:.1?}");
            std::thread::sleep(pause);
            continue;
        }
        let mut stream = Vec::new();
        let difference = if group == "-" {
            original.difference(&mut stream, None)?
        } else {
            let frozen = freezer.freeze(&[group.into()], Duration::from_secs(2))?;
            original.frozen_difference(frozen, &mut stream, None)?
        };
        let written = started.elapsed();
        freeze_times.push(difference.frozen_for);
        let apply = Instant::now();
        copy.round(&mut stream.as_slice(), Position { epoch: 1, round })?;
        println!(
            "{round}: {} files, {:.1} MB read, {:.3} MB changed, {:.3} MB sent; pre-scan {prescan_time:.1?}, FROZEN {:.1?}, compressed after {written:.1?}, applied in {:.1?}",
            difference.files,
            difference.read as f64 / 1e6,
            difference.changed_bytes as f64 / 1e6,
            stream.len() as f64 / 1e6,
            difference.frozen_for,
            apply.elapsed(),
        );
        original.accept(difference);
        if let Some(check) = check {
            let checked = Command::new("sh").args(["-c", check, "check", to]).status()?;
            if !checked.success() {
                return Err(format!("round {round} failed the check").into());
            }
        }
        std::thread::sleep(pause);
    }
    freeze_times.sort();
    if let (Some(median), Some(max)) =
        (freeze_times.get(freeze_times.len() / 2), freeze_times.last())
    {
        println!(
            "{} rounds; freeze time: median {median:.1?}, maximum {max:.1?}",
            freeze_times.len()
        );
    }
    Ok(())
}
