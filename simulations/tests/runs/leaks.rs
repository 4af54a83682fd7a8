//! A node that is never restarted goes through days of churn, and none of its tables keeps growing.
//!
//! The tables are the collections in the node's `Debug` output, so a new one is covered without being listed here. Every hour has
//! the same round of work, and the sizes are compared at the ends of rounds.

use std::collections::BTreeMap;
use std::fmt::Debug;

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::command::Command;
use simulations::kernel::time::{At, Span};
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::{is_long_run, set_env};
use crate::tombstones::slow_cluster;

const HOUR: u64 = 3_600;
/// Tombstones stay for a little more than a day, so the tables grow for that long.
const WARM_UP_ROUNDS: u64 = 28;
/// A removed host leaves its record and its last facts for good, so a host is replaced only once.
const ROUND_OF_REPLACEMENT: u64 = 2;
const TIMEOUT: u64 = 600;

/// The number of entries by the path of a field. The collections within a collection's entries are added up.
type TableSizes = BTreeMap<String, usize>;

fn measure_tables(value: &impl Debug) -> TableSizes {
    let (text, mut sizes) = (format!("{value:#?}"), TableSizes::new());
    // The path of each open bracket, and whether it is that of a collection.
    let mut open: Vec<(String, bool)> = Vec::new();
    for line in text.lines().map(str::trim_start) {
        let is_closing = line.starts_with([')', ']', '}']);
        if is_closing {
            open.pop();
        }
        let (mut path, is_in_collection) = open.last().cloned().unwrap_or_default();
        // The bytes of a record or a fact are not entries.
        let is_byte = line.trim_end_matches(',').parse::<u8>().is_ok();
        if is_in_collection && !is_closing && !is_byte {
            *sizes.entry(path.clone()).or_default() += 1;
        }
        if line.ends_with(['(', '[', '{']) {
            if is_in_collection {
                path += "[]";
            } else if let Some((field, _)) = line.split_once(": ") {
                path = format!("{path}.{field}");
            }
            open.push((path, line.ends_with('[') || line == "{" || line.ends_with(": {")));
        }
    }
    sizes
}

/// Measures the first node's tables three times, `rounds` apart. Returns those that have twice gained an entry for every other round.
fn find_growing_tables(
    script: &mut Script,
    rounds: u64,
    mut play_round: impl FnMut(&mut Script, u64),
) -> BTreeMap<String, [usize; 3]> {
    let mut samples = vec![measure_tables(script.run.core(h(0)).node())];
    for interval in 0..2 {
        (interval * rounds..(interval + 1) * rounds).for_each(|round| play_round(script, round));
        samples.push(measure_tables(script.run.core(h(0)).node()));
    }
    let sizes = |path: &String| [0, 1, 2].map(|n| samples[n].get(path).copied().unwrap_or(0));
    let mut tables = BTreeMap::from_iter(samples[2].keys().map(|path| (path.clone(), sizes(path))));
    // A record's ancestors and a member's flaps have fixed limits, but need days to reach them.
    tables.retain(|path, _| !path.ends_with(".ancestors") && !path.ends_with(".flaps[]"));
    let growth = rounds as usize / 2;
    tables.retain(|_, sizes| sizes[1] >= sizes[0] + growth && sizes[2] >= sizes[1] + growth);
    tables
}

/// Deploys, a job, a drain with a replicated volume, a crash, and once a new host in place of the crashed one.
fn churn(script: &mut Script, web: ServiceId, db: ServiceId, round: u64) {
    let victim = h(1 + (round % 3) as u32);
    let preview = script.create(h(0), service(&format!("preview-{round}"), "sim/web", 4));
    let mut job = service(&format!("job-{round}"), "sim/job", 0);
    job["Mode"] = json!({ "ReplicatedJob": { "TotalCompletions": 4, "MaxConcurrent": 4 } });
    let job = script.create(h(0), job);
    script.update(h(0), web, set_env(&format!("ROUND={round}"))).expect("updated");
    script.scale(h(0), db, 1).expect("scaled");
    script.pass(60);
    script.wait_converged(TIMEOUT);

    script.availability(h(0), victim, "drain");
    script.pass(60);
    script.availability(h(0), victim, "active");
    // A crash of the volume's writer would leave a conflict copy, which is meant to stay.
    script.scale(h(0), db, 0).expect("scaled");
    script.pass(60);

    script.crash(victim);
    script.pass(180);
    if round == ROUND_OF_REPLACEMENT {
        let id = script.id(victim);
        let remove = Command::RemoveNode { id, force: true, allow_partition: false };
        script.command(h(0), remove).expect("removed");
        script.run.world.replace_disk(victim);
    }
    script.boot(victim);
    script.pass(120);
    script.wait_converged(TIMEOUT);
    for id in [preview, job] {
        script.remove(h(0), id).expect("removed");
    }
    let end = At::ZERO + Span::secs((round + 1) * HOUR);
    assert!(script.now() < end, "round {round} has taken more than an hour");
    script.run.until(end);
}

#[test]
fn tables_level_off_in_days_of_churn() {
    let mut script = slow_cluster(72, 4);
    let web = script.create_web(4);
    let mut spec = service("db", "sim/web", 0);
    let options = json!({ "Labels": { "shoal.copies": "1" } });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = json!([
        { "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options }
    ]);
    let db = script.create(h(0), spec);
    (0..WARM_UP_ROUNDS).for_each(|round| churn(&mut script, web, db, round));
    let rounds = if is_long_run() { 48 } else { 12 };
    let growing = find_growing_tables(&mut script, rounds, |script, round| {
        churn(script, web, db, WARM_UP_ROUNDS + round);
    });
    assert!(growing.is_empty(), "sizes at intervals of {rounds} hours: {growing:?}");
}

#[test]
fn the_records_of_services_that_stay_are_found_as_growth() {
    let growing = find_growing_tables(&mut Script::of(73, 3), 4, |script, round| {
        script.create(h(0), service(&format!("kept-{round}"), "sim/web", 1));
    });
    assert!(growing.contains_key(".env.view.registers.entries"), "{growing:?}");
}

#[test]
fn nested_collections_are_counted_without_their_bytes() {
    let table = BTreeMap::from([((1, 2), vec![vec![7_u8; 9]]), ((3, 4), vec![vec![], vec![]])]);
    let expected = TableSizes::from([(String::new(), 2), ("[]".to_owned(), 3)]);
    assert_eq!(measure_tables(&table), expected);
}
