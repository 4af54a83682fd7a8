//! Scheduled backups in a cluster: which host takes them, and which takes over.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::volumes::{ReadCost, mount};
use simulations::run::Run;
use simulations::run::operators::service;
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::h;
use simulations::world::volumes::VolumeBug;

use crate::harness::{
    NONE, assert_mutants_detected, check_names, formed_cluster, hosts_of, mutated, real,
};

const SERIES: &str = "volume/db-1";

/// Returns a run with a database and a reliable target, with the writer and the standby.
fn database() -> (Run, HostIx, HostIx) {
    let mut run = formed_cluster(91, 3, real());
    let mut spec = service("db", "sim/web", 1);
    mount(&mut spec, 1);
    run.operators.create(&mut run.world, h(0), spec);
    run.pass(Span::secs(40));
    run.add_backup_target();
    run.world.backups.failure_rate = 0;
    let writer = hosts_of(&run, "db")[0];
    let mut others = run.world.hosts.iter().filter(|host| host.ix != writer);
    let standby = others.find(|host| !host.volumes.local.is_empty()).unwrap().ix;
    (run, writer, standby)
}

/// The hosts that complete a backup of the volume in the next seconds.
fn uploaders(run: &mut Run, secs: u64) -> Vec<HostIx> {
    run.world.backups.stored.clear();
    run.pass(Span::secs(secs));
    let stored = run.world.backups.stored.iter().filter(|backup| backup.job.series == SERIES);
    stored.map(|backup| backup.host).collect()
}

#[test]
fn the_standby_takes_each_backup_once_and_the_writer_those_that_fail_there() {
    let (mut run, writer, standby) = database();
    run.pass(Span::secs(65));
    assert_eq!(uploaders(&mut run, 180), [standby; 3]);
    run.world.backups.unreachable_from.insert(standby);
    assert_eq!(uploaders(&mut run, 120), [writer; 2]);
    assert_eq!(check_names(&run.finish().violations), NONE);
}

#[test]
fn another_host_repeats_the_backup_of_one_that_dies() {
    let (mut run, _, standby) = database();
    let has_begun =
        |run: &Run| run.world.backups.running.values().any(|attempt| attempt.job.series == SERIES);
    run.run_until(Span::secs(60), has_begun).unwrap();
    run.pass(Span::ms(500));
    run.crash(standby);
    assert!(!uploaders(&mut run, 60).is_empty());
}

#[test]
fn an_isolated_writer_takes_no_backup() {
    let (mut run, writer, _) = database();
    run.pass(Span::secs(65));
    run.isolate(&[writer]);
    run.pass(Span::secs(60));
    assert!(!uploaders(&mut run, 180).is_empty());
    assert!(run.world.backups.stored.iter().all(|backup| backup.host != writer));
}

#[test]
fn a_standby_that_is_recorded_as_in_sync_but_lags_leaves_the_backup_to_the_writer() {
    for bug in [None, Some(VolumeBug::BacksUpStaleCopy)] {
        let (mut run, writer, _) = database();
        run.world.volume_bug = bug;
        run.world.hosts[writer.i()].volumes.read_cost =
            ReadCost { fails: true, ..ReadCost::default() };
        assert_eq!(uploaders(&mut run, 150)[0] == writer, bug.is_none());
        assert_eq!(check_names(&run.finish().violations).contains(&"fresh backups"), bug.is_some());
    }
}

#[test]
fn checker_detects_backups_that_are_never_taken() {
    let schedule = Schedule::generate(1, &Profile::only(Workload::Backups, 2, 10));
    assert_mutants_detected(
        &schedule,
        &[
            (Mutation::DropsBackupJobs, "is not backed up"),
            (Mutation::SkipsPinnedData, "is backed up by {}"),
            (Mutation::SkipsPinnedVolumes, "is neither backed up nor reported"),
        ],
    );
}

#[test]
fn checker_detects_a_history_that_is_too_short() {
    for (cores, expected) in
        [(real(), NONE.to_vec()), (mutated(Mutation::KeepsOneBackup), vec!["backup history"])]
    {
        let mut run = formed_cluster(92, 2, cores);
        run.add_backup_target();
        run.pass(Span::secs(200));
        run.require_backups();
        assert!(run.world.backups.series["cluster"].deleted > 0);
        assert_eq!(check_names(&run.finish().violations), expected);
    }
}
