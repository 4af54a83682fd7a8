//! Scheduled backups on a single node: when they run, how they are retried and reported, and which labels are admitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::record::{Digest, Kind};
use membership::time::ClockState;
use serde_json::{Value, json};
use shoal_core::Input;
use shoal_core::what_if::PlanChange;
use shoal_model::access::AccessChange;
use shoal_model::io::backups::{
    BackupJob, SeriesState, SettingsUpdate, StoredBackup, TargetChange, TargetSettings,
};
use shoal_model::io::command::{Command, Maintenance};
use shoal_model::spec::files::RedactedBytes;

use crate::harness::{id, now, record};
use crate::host::Host;

pub(crate) const HOUR: u64 = 3_600_000;

pub(crate) fn database(name: &str, labels: &Value) -> Value {
    let mounts = ["data", "wal"].map(|volume| {
        let options = json!({ "Labels": { "shoal.copies": "1" } });
        json!({ "Type": "volume", "Source": format!("{name}_{volume}"), "Target": format!("/{volume}"), "VolumeOptions": options })
    });
    let task = json!({ "ContainerSpec": { "Image": "db", "Mounts": mounts } });
    json!({ "Name": name, "Labels": labels, "TaskTemplate": task })
}

pub(crate) fn add_target() -> Command {
    add_named_target("s3")
}

fn add_named_target(name: &str) -> Command {
    let settings = TargetSettings {
        name: name.into(),
        schedule: "@hourly".into(),
        zone: "UTC".into(),
        keep: 7,
        opt_in: false,
    };
    let credentials = RedactedBytes::new(vec![1]);
    Command::BackupTarget(TargetChange::Add { settings, location: "/b".into(), credentials })
}

fn host_with_target(labels: &Value) -> Host {
    let mut host = Host::new(&database("db", labels));
    host.command(add_target());
    host
}

fn fail(host: &mut Host) {
    let id = host.backups.first().expect("a backup is running").id;
    host.command(Command::BackupResult { id, result: Err("the bucket is full".into()) });
}

/// Completes jobs until none is due, and returns the last one of each series.
pub(crate) fn complete_all(host: &mut Host) -> BTreeMap<String, Arc<BackupJob>> {
    let mut jobs = BTreeMap::new();
    host.advance(20_000);
    for _ in 0..10 {
        let Some(job) = host.backups.first().cloned() else { return jobs };
        host.command(Command::BackupResult { id: job.id, result: Ok(StoredBackup::default()) });
        jobs.insert(job.series.clone(), job);
    }
    panic!("the backups do not end: {jobs:?}");
}

fn counts(job: &BackupJob) -> Vec<u32> {
    let mut counts = Vec::from_iter(job.rules.iter().flatten().map(|rule| rule.keep));
    counts.sort_unstable();
    counts
}

fn update(settings: SettingsUpdate) -> Command {
    Command::BackupTarget(TargetChange::Update { name: "s3".into(), settings, credentials: None })
}

fn complete_series(host: &mut Host) -> Vec<String> {
    complete_all(host).into_keys().collect()
}

pub(crate) fn problems(host: &Host) -> String {
    let outages = host.node.outages(now(host.at).wall).into_iter().map(|outage| outage.to_string());
    Vec::from_iter(outages.filter(|text| text.starts_with("backup"))).join("\n")
}

#[test]
fn a_target_covers_everything_at_once_and_makes_up_for_missed_ticks_with_one_backup() {
    let mut host = host_with_target(&json!({}));
    assert_eq!(complete_series(&mut host), ["cluster", "volume/db_data,db_wal"]);
    let mut host = host.restart();
    assert_eq!((complete_all(&mut host).len(), problems(&host)), (0, String::new()));
    host.at += 5 * HOUR;
    assert!(problems(&host).contains("and has not begun"), "{}", problems(&host));
    let ticks = Vec::from_iter(complete_all(&mut host).values().map(|job| job.tick));
    assert_eq!(ticks, [now(5 * HOUR).wall; 2]);
    assert_eq!(problems(&host), "");
}

#[test]
fn an_unsynchronised_clock_that_is_ahead_at_the_start_begins_no_new_tick() {
    let mut host = host_with_target(&json!({}));
    let mut last = complete_all(&mut host)["cluster"].tick;
    for (hours, clock, is_shared) in [
        (5, ClockState::Unsynchronised, true),
        // A host that is always off at the scheduled time still gets a history.
        (10, ClockState::Unsynchronised, false),
        (15, ClockState::Synchronised, false),
    ] {
        // The pause lets the core learn the state of its clock before a backup begins.
        let set_paused = |is_paused| {
            Command::BackupTarget(TargetChange::SetPaused { name: "s3".into(), is_paused })
        };
        host.command(set_paused(true));
        host.at = hours * HOUR;
        host = host.restart();
        host.feed(Input::Clock(clock));
        host.command(set_paused(false));
        let tick = complete_all(&mut host)["cluster"].tick;
        assert_eq!(tick, if is_shared { last } else { now(hours * HOUR).wall }, "at {hours} h");
        last = tick;
    }
}

#[test]
fn the_state_follows_a_frequent_dump_without_using_up_its_retention() {
    let mut host = host_with_target(&json!({
        "shoal.backup.dump": "pg_dumpall", "shoal.backup.volumes": "false",
        "shoal.backup.schedule": "*/10 * * * *", "shoal.backup.keep": "30",
    }));
    let first = complete_all(&mut host);
    host.at += HOUR / 6;
    let second = complete_all(&mut host);
    assert_eq!(Vec::from_iter(second.keys()), ["cluster", "dump/db.1"]);
    assert_eq!(
        (second["dump/db.1"].tick, counts(&second["dump/db.1"])),
        (now(HOUR / 6).wall, vec![30])
    );
    assert_eq!(second["cluster"].tick, first["cluster"].tick);
}

#[test]
fn a_group_is_dumped_once() {
    let labels = json!({ "shoal.group": "true", "shoal.backup.dump": "pg_dumpall" });
    let mut host = Host::new(&json!({
        "Name": "db", "Labels": labels, "Mode": { "Replicated": { "Replicas": 3 } },
        "TaskTemplate": { "ContainerSpec": { "Image": "db" } },
    }));
    host.command(add_target());
    assert_eq!(complete_series(&mut host).len(), 2);
    // The members that have no host would each have a series that cannot be taken.
    assert_eq!(host.node.backup_series(now(host.at).wall).len(), 2);
}

#[test]
fn neither_a_request_nor_a_companion_shortens_the_history_of_a_volume() {
    let mut host = host_with_target(&json!({}));
    let mut spec =
        database("db", &json!({ "shoal.backup.keep": "1", "shoal.backup.schedule": "@yearly" }));
    spec["Name"] = "companion".into();
    host.command(Command::CreateService { spec, auth: None });
    assert_eq!(host.node.services().len(), 2, "{:?}", host.replies);
    complete_all(&mut host);
    host.at += HOUR;
    let scheduled = complete_all(&mut host);
    host.command(Command::BackupTarget(TargetChange::Run { name: "s3".into() }));
    for jobs in [scheduled, complete_all(&mut host)] {
        let job = &jobs["volume/db_data,db_wal"];
        assert_eq!((job.tick, counts(job)), (now(HOUR).wall, vec![1, 7]));
    }
}

#[test]
fn a_stalled_target_delays_no_other() {
    let mut host = host_with_target(&json!({}));
    let stalled = host.backups.clone();
    host.command(add_named_target("nas"));
    for _ in 0..2 {
        let job = host.backups.iter().find(|job| job.target == "nas").expect("a backup has begun");
        host.command(Command::BackupResult { id: job.id, result: Ok(StoredBackup::default()) });
    }
    assert!(stalled.len() == 1 && host.backups.contains(&stalled[0]));
}

#[test]
fn a_sleeping_service_keeps_its_status_and_its_schedule() {
    let labels = json!({ "shoal.backup.dump": "pg_dumpall", "shoal.backup.schedule": "@yearly" });
    let mut host = host_with_target(&labels);
    complete_all(&mut host);
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } }));
    host.at += 3 * HOUR;
    complete_all(&mut host);
    let dump = host.node.backup_series(now(host.at).wall).remove(0);
    assert_eq!((dump.state, dump.last.is_some(), dump.problem), (SeriesState::Stopped, true, None));
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 1 } }));
    assert!(!complete_all(&mut host).contains_key("dump/db.1"));
}

#[test]
fn an_update_changes_only_what_it_names_and_ends_a_backoff() {
    let mut host = host_with_target(&json!({ "shoal.backup": "none" }));
    for delay in [10_000, 15_000, 0] {
        fail(&mut host);
        host.advance(delay);
    }
    let before = host.node.backup_targets().remove(0);
    host.command(update(SettingsUpdate { keep: Some(0), ..SettingsUpdate::default() }));
    assert!(host.backups.is_empty() && host.replies.last().unwrap().contains("from 1 to 1000"));
    host.command(update(SettingsUpdate { keep: Some(3), ..SettingsUpdate::default() }));
    let after = host.node.backup_targets().remove(0);
    assert_eq!(after.settings, TargetSettings { keep: 3, ..before.settings });
    assert_eq!((after.credentials, counts(&host.backups[0])), (before.credentials, vec![3]));
}

#[test]
fn a_failure_is_reported_and_retried_with_a_backoff_that_a_request_ends() {
    let mut host = host_with_target(&json!({ "shoal.backup": "none" }));
    for delay in [5_000, 10_000, 20_000, 40_000] {
        fail(&mut host);
        host.advance(delay - 3_000);
        assert!(host.backups.is_empty() && problems(&host).contains("the bucket is full"));
        host.advance(7_000);
    }
    fail(&mut host);
    host.command(Command::BackupTarget(TargetChange::Run { name: "s3".into() }));
    assert_eq!(complete_series(&mut host), ["cluster"]);
    assert_eq!(problems(&host), "");
}

#[test]
fn a_restart_repeats_a_running_backup_and_removing_the_target_cancels_it() {
    let mut host = host_with_target(&json!({ "shoal.backup": "none" })).restart();
    assert!(!host.backups.is_empty() && problems(&host).contains("interrupted"));
    host.command(Command::BackupTarget(TargetChange::Remove { name: "s3".into() }));
    assert_eq!((host.backups.len(), problems(&host)), (0, String::new()));
    assert!(host.node.live_records().iter().all(|record| record.key.kind != Kind::Hosts));
}

#[test]
fn a_restored_cluster_backs_up_nothing_until_resumed_and_then_no_missing_volume() {
    let old = host_with_target(&json!({}));
    let (records, secret) = (old.node.live_records(), RedactedBytes::default());
    let records = shoal_core::restored_records(records, id(1), &secret, now(HOUR).wall).unwrap();
    let disk = records.into_iter().map(|record| (record.key, record)).collect();
    let mut host = Host::boot(1, disk, BTreeMap::new(), HOUR, 1);
    assert!(host.backups.is_empty() && problems(&host).contains("`shoal backup target resume s3`"));
    let resume = TargetChange::SetPaused { name: "s3".into(), is_paused: false };
    host.command(Command::BackupTarget(resume));
    assert_eq!(complete_series(&mut host), ["cluster"]);
    assert!(problems(&host).contains("db_wal to s3: cannot be taken"), "{}", problems(&host));
}

#[test]
fn stored_records_stay_readable_and_a_time_from_a_wrong_clock_postpones_nothing() {
    for (started, is_due) in [(now(0).wall, false), (now(900 * HOUR).wall, true)] {
        let settings =
            json!({ "name": "s3", "schedule": "@daily", "zone": "UTC", "keep": 7, "opt_in": true });
        let target = json!({ "v": 1, "id": 9, "settings": settings, "location": "/b", "credentials": [1], "since": 1, "is_paused": false });
        let attempt = json!({ "id": 1, "host": 256, "started": started, "tick": started, "request": 0, "follows": 0 });
        let progress =
            json!({ "v": 1, "success": { "attempt": attempt, "ended": started, "bytes": 3 } });
        let mut host = Host::new(&database("db", &json!({})));
        let records = [
            record(Kind::Cluster, Digest::of_bytes(b"backup target s3").0 & !1, &target),
            record(Kind::Hosts, (9 << 64) | (Digest::of_bytes(b"cluster").0 >> 64), &progress),
        ];
        host.disk.extend(records.map(|record| (record.key, record)));
        assert_eq!(!host.restart().backups.is_empty(), is_due);
    }
}

#[test]
fn labels_that_would_back_up_nothing_or_exceed_a_namespace_are_refused() {
    let mut host = host_with_target(&json!({ "shoal.backup": "s3" }));
    let namespace = AccessChange::AddNamespace { name: "shop".into(), allow: [].into() };
    host.command(Command::Access(namespace));
    for (name, label, value, expected) in [
        ("a", "shoal.backup", "s4", "there is no backup target s4"),
        ("a", "shoal.backups", "s3", "did you mean shoal.backup?"),
        ("a", "shoal.backup.retention", "3", "one of the shoal.backup labels"),
        ("a", "shoal.backup.keep", "0", "from 1 to 1000"),
        ("a", "shoal.backup.schedule", "0 0 30 2 *", "matches no date"),
        ("a", "shoal.backup.volumes", "false", "select nothing"),
        ("a", "shoal.backup.dump.timeout", "1h", "no effect without"),
        ("shop_a", "shoal.backup.keep", "1", "--allow backup"),
    ] {
        let spec = database(name, &json!({ label: value }));
        host.command(Command::CreateService { spec, auth: None });
        let reply = host.replies.pop().unwrap_or_default();
        assert!(reply.contains(expected), "{label}: {reply}");
    }
    host.command(Command::BackupTarget(TargetChange::Remove { name: "s3".into() }));
    assert!(problems(&host).contains("there is no backup target s3"));
}

#[test]
fn a_backup_in_progress_shows_in_a_drain_an_upgrade_and_a_plan() {
    let mut host = host_with_target(&json!({}));
    let me = host.node.snapshot().me;
    let answers = |host: &Host| {
        let plan = host.node.snapshot().what_if(&[PlanChange::Kill(me)]).unwrap();
        let work = host.node.work_in_progress(me, now(host.at).wall);
        [plan.notes, work, host.node.pending(Maintenance::Drain(me))]
            .map(|lines| lines.concat().contains("is taking the backup of"))
    };
    host.drain();
    assert_eq!(answers(&host), [true; 3]);
    complete_all(&mut host);
    assert_eq!(answers(&host), [false; 3]);
}
