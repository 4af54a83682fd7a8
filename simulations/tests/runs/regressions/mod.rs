//! Stored schedules for the situations in which random runs have found bugs. Each must pass all checks and hit its
//! coverage [`mark`], so a case that no longer reaches its situation fails instead of passing unnoticed.

mod events;
mod mark;

use std::collections::BTreeMap;

use simulations::workloads::schedule::Schedule;

use self::events::Recorder;
use crate::harness::{is_long_run, real};

/// Each case runs with its steps delayed by each of these times. That gives a race several chances, and an unrelated
/// change of timing is unlikely to make all the runs miss the mark. Except in a long run, the first run that hits it is the last.
const DELAYS_MS: [u64; 3] = [0, 370, 1_130];

fn delayed(schedule: &Schedule, delay_ms: u64) -> Schedule {
    let mut schedule = schedule.clone();
    schedule.steps.iter_mut().for_each(|step| step.at_ms += delay_ms);
    schedule.heal_ms += delay_ms;
    schedule
}

/// Runs the cases of a file. Each is a table with the keys of a schedule file, and a `mark`.
fn run_cases(file: &str) {
    let cases: BTreeMap<String, toml::Table> = toml::from_str(file).expect("valid TOML");
    let mut failures = Vec::new();
    for (name, mut case) in cases {
        let mark = case.remove("mark").expect("every case has a mark");
        let mark = mark.as_str().expect("a mark is a string");
        let stored: Schedule = case.try_into().expect("a valid schedule");
        let mut is_hit = false;
        for schedule in DELAYS_MS.map(|delay_ms| delayed(&stored, delay_ms)) {
            let recorder = Recorder::default();
            let events = recorder.events.clone();
            let outcome =
                schedule.run_with(false, real(), |run| run.checks.add(Box::new(recorder)));
            is_hit = is_hit || mark::find(mark, &events.borrow()).is_some();
            if let Some(violation) = outcome.violations.first() {
                let path = format!("{}/{name}.toml", env!("CARGO_TARGET_TMPDIR"));
                schedule.save(path.as_ref()).expect("a writable directory");
                failures.push(format!(
                    "{name}: {violation}\n  tests/run --simulator replay {path} --verbose"
                ));
            }
            if is_hit && !is_long_run() {
                break;
            }
        }
        if !is_hit {
            failures.push(format!("{name} no longer reaches `{mark}`"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn cases_with_bundles_pass_and_hit_their_marks() {
    run_cases(include_str!("bundles.toml"));
}

#[test]
fn cases_with_members_pass_and_hit_their_marks() {
    run_cases(include_str!("members.toml"));
}

#[test]
fn cases_with_tampering_pass_and_hit_their_marks() {
    run_cases(include_str!("tampering.toml"));
}

#[test]
fn cases_with_tasks_pass_and_hit_their_marks() {
    run_cases(include_str!("tasks.toml"));
}

#[test]
fn cases_with_volumes_pass_and_hit_their_marks() {
    run_cases(include_str!("volumes.toml"));
}
