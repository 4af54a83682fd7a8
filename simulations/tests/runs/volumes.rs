//! Replicated volumes: a database is drained, crashes, returns and is partitioned. A healthy cluster loses at most the
//! last seconds before a crash, and each mutant is detected by the check designed for it.

use membership::id::NodeId;
use membership::record::Kind;
use serde::Deserialize;
use serde_json::json;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::{At, Span};
use simulations::models::engine::Container;
use simulations::models::links::{HostIx, NetPartition};
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::{Volume, VolumeMark, mount, mount_log};
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::h;
use simulations::world::observation::Observation;
use simulations::world::volumes::{VolumeAct, VolumeBug};

use crate::harness::{NONE, assert_detected, formed_cluster, heal_and_check, mutated, real};

fn start_database(maker: CoreFactory, driver_bug: Option<VolumeBug>, partition: &str) -> Run {
    with_database(Run::new(&RunSpec::plain(91, 5), maker), driver_bug, partition)
}

fn with_database(mut run: Run, driver_bug: Option<VolumeBug>, partition: &str) -> Run {
    run.world.volume_bug = driver_bug;
    run.until(At(10_000_000));
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": partition });
    mount(&mut db, 2);
    if driver_bug == Some(VolumeBug::SendsInconsistentBundles) {
        mount_log(&mut db);
    }
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    run
}

/// The hosts that run a container with a volume.
fn writers(run: &Run) -> impl Iterator<Item = HostIx> {
    let writes = |container: &Container| container.is_running() && !container.volumes.is_empty();
    run.world
        .hosts
        .iter()
        .filter(move |host| host.engine.containers().any(writes))
        .map(|host| host.ix)
}

fn writer(run: &Run) -> Option<HostIx> {
    writers(run).next()
}

/// Drains the writer three times, then crashes and reboots the next writer.
fn drain_and_crash(maker: CoreFactory, driver_bug: Option<VolumeBug>) -> Vec<&'static str> {
    let mut run = start_database(maker, driver_bug, "fenced");
    for _ in 0..3 {
        if let Some(first) = writer(&run) {
            let id = run.world.hosts[first.i()].id;
            run.operators.availability(&mut run.world, h(0), id, "drain");
            run.pass(Span::secs(60));
            run.operators.availability(&mut run.world, h(0), id, "active");
            run.pass(Span::secs(60));
        }
    }
    if let Some(second) = writer(&run) {
        run.crash(second);
        run.pass(Span::secs(120));
        run.boot(second);
        run.pass(Span::secs(60));
    }
    heal_and_check(run)
}

/// Isolates the writer for a while.
fn isolate_writer(
    maker: CoreFactory,
    driver_bug: Option<VolumeBug>,
    partition: &str,
) -> Vec<&'static str> {
    let mut run = start_database(maker, driver_bug, partition);
    if let Some(first) = writer(&run) {
        let isolation = run.isolate(&[first]);
        run.pass(Span::secs(150));
        run.heal_partition(isolation);
        run.pass(Span::secs(60));
    }
    heal_and_check(run)
}

#[test]
fn data_survives_drains_and_a_crash() {
    assert_eq!(drain_and_crash(real(), None), NONE);
}

#[test]
fn partition_loses_no_data() {
    for partition in ["available", "majority", "fenced"] {
        assert_eq!(isolate_writer(real(), None, partition), NONE, "{partition}");
    }
}

/// Returns a writer of the database other than `of`.
fn successor(run: &Run, of: HostIx) -> Option<HostIx> {
    writers(run).find(|host| *host != of)
}

#[test]
fn fenced_database_fails_over_within_ten_seconds() {
    let mut run = start_database(real(), None, "fenced");
    let first = writer(&run).expect("running");
    run.crash(first);
    let lost = run.world.now;
    while successor(&run, first).is_none() && run.world.now.since(lost) < Span::secs(60) {
        run.pass(Span::ms(500));
    }
    let took = run.world.now.since(lost);
    assert!(took <= Span::secs(10), "{took}");
    assert_eq!(heal_and_check(run), NONE);
}

/// Returns the number of databases per host after a host has crashed and been back for a while.
fn after_a_return(maker: CoreFactory) -> (Vec<usize>, Run) {
    let mut run = formed_cluster(94, 3, maker);
    let mut db = service("db", "sim/web", 3);
    db["Labels"] = json!({ "shoal.rebalance": "true" });
    mount(&mut db, 2);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    run.crash(h(1));
    run.pass(Span::secs(60));
    run.boot(h(1));
    run.pass(Span::secs(400));
    let on = |host: &simulations::world::host::Host| host.engine.running().count();
    (run.world.hosts.iter().map(on).collect(), run)
}

#[test]
fn returning_host_gets_a_database_back_with_all_its_data() {
    let (counts, run) = after_a_return(real());
    assert_eq!(counts, [1, 1, 1]);
    assert_eq!(heal_and_check(run), NONE);
    let (counts, _) = after_a_return(mutated(Mutation::NeverRebalances));
    assert_eq!(counts[1], 0);
}

/// Seed 1099511628042: the partition heals while the new database is starting. The old one is still serving but must
/// not continue to write.
#[test]
fn newest_writer_of_a_fenced_database_wins_after_healing() {
    let mut run = formed_cluster(92, 5, real());
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": "fenced" });
    // The health check delays readiness by seconds.
    db["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
    mount(&mut db, 2);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    let first = writer(&run).expect("running");
    let isolation = run.isolate(&[first]);
    let isolated_at = run.world.now;
    while successor(&run, first).is_none() && run.world.now.since(isolated_at) < Span::secs(60) {
        run.pass(Span::ms(50));
    }
    let second = successor(&run, first).expect("it runs elsewhere");
    run.heal_partition(isolation);
    run.pass(Span::secs(60));
    assert_eq!(writer(&run), Some(second));
    assert_eq!(heal_and_check(run), NONE);
}

/// The writer returns after a cluster-wide power failure, and is drained just after it resumes writing. Its successor
/// has meanwhile been informed that there was no writer.
#[test]
fn handover_includes_writes_made_just_after_a_restart() {
    for wait in 0..6 {
        let mut run = start_database(real(), None, "fenced");
        let first = writer(&run).expect("running");
        let hosts: Vec<HostIx> = run.world.hosts.iter().map(|host| host.ix).collect();
        hosts.iter().for_each(|host| run.world.power_off(*host));
        run.pass(Span::secs(2));
        hosts.iter().filter(|host| **host != first).for_each(|host| run.world.power_on(*host));
        run.pass(Span::secs(10));
        run.boot(first);
        let on = run.world.now;
        while writer(&run).is_none() && run.world.now.since(on) < Span::secs(60) {
            run.pass(Span::ms(100));
        }
        assert_eq!(writer(&run), Some(first));
        run.pass(Span::ms(1_000 * wait));
        let id = run.world.hosts[first.i()].id;
        run.operators.availability(&mut run.world, h(0), id, "drain");
        run.pass(Span::secs(60));
        assert!(writer(&run).is_some_and(|second| second != first), "{wait}");
        let kept = run.world.hosts.iter().flat_map(|host| host.volumes.conflict_copies.keys());
        assert_eq!(kept.collect::<Vec<_>>(), Vec::<&String>::new(), "{wait}");
        assert_eq!(heal_and_check(run), NONE, "{wait}");
    }
}

/// The replication fields of a volume record.
#[derive(Debug, Default, PartialEq, Deserialize)]
struct Copies {
    copies: Vec<NodeId>,
    whole: Vec<NodeId>,
}

fn copies(run: &Run, at: HostIx) -> Copies {
    let records = &run.world.hosts[at.i()].disk.content().records;
    let volume = records.iter().find(|(key, _)| key.kind == Kind::Volume);
    let body = volume.and_then(|(_, record)| record.body.clone()).unwrap_or_default();
    serde_json::from_slice(&body).unwrap_or_default()
}

/// The only standby copy moves to another host. Just after that host has received it, the previous standby is
/// reactivated with its older copy, and then the writer fails.
#[test]
fn failover_also_considers_a_recent_standby() {
    let mut tried = 0;
    for wait in 0..40 {
        if wait >= 8 && tried > 0 {
            break;
        }
        let mut run = formed_cluster(93, 5, real());
        let mut db = service("db", "sim/web", 1);
        mount(&mut db, 1);
        run.operators.create(&mut run.world, h(0), db);
        run.pass(Span::secs(60) + Span::ms(600 * wait));
        let first = writer(&run).expect("running");
        let ids = run.world.hosts.iter().map(|host| (host.ix, host.id)).collect::<Vec<_>>();
        let before = copies(&run, first);
        let (standby, id) =
            *ids.iter().find(|(_, id)| before.whole == [*id]).expect("one in-sync standby");
        let has = |run: &Run, ix: HostIx| {
            let mut here = run.world.hosts[ix.i()].volumes.local.values();
            here.find(|volume| matches!(volume.mark, Some(VolumeMark::Copy(_))))
                .map(|volume| volume.last)
        };
        let others: Vec<HostIx> =
            ids.iter().map(|(ix, _)| *ix).filter(|ix| ![first, standby].contains(ix)).collect();
        let newest = |run: &Run| others.iter().filter_map(|ix| has(run, *ix)).max();
        run.operators.availability(&mut run.world, h(0), id, "drain");
        let drained = run.world.now;
        while newest(&run).is_none() && run.world.now.since(drained) < Span::secs(60) {
            run.pass(Span::ms(20));
        }
        run.operators.availability(&mut run.world, h(0), id, "active");
        run.pass(Span::ms(200));
        let older = copies(&run, first) == before && has(&run, standby) < newest(&run);
        tried += usize::from(older);
        run.crash(first);
        run.pass(Span::secs(60));
        assert_eq!(heal_and_check(run), NONE, "{wait}");
    }
    assert!(tried > 0, "the previous standby's copy was never older");
}

#[test]
fn brief_partition_freezes_a_fenced_database_without_stopping_it() {
    let (mut run, first) = crate::fencing::database_with(None);
    let tasks = |run: &Run| run.world.writers(first).into_keys().collect::<Vec<_>>();
    let before = tasks(&run);
    let isolation = run.isolate(&[first]);
    run.pass(Span::ms(4_500));
    let expired = run.world.hosts[first.i()].leases.values().all(|until| *until < run.world.now);
    run.heal_partition(isolation);
    run.pass(Span::secs(30));
    let renewed = run.world.hosts[first.i()].leases.values().all(|until| *until > run.world.now);
    assert!(expired && renewed, "{expired} {renewed}");
    assert_eq!(tasks(&run), before);
    assert_eq!(heal_and_check(run), NONE);
}

/// The writer is isolated while its daemon is slow or frozen, and its clock jumps.
#[test]
fn fenced_volume_has_one_writer_despite_slow_or_frozen_daemons() {
    for (slow, frozen, jump) in
        [(Span::ms(200), false, 0), (Span::ZERO, true, 0), (Span::ms(50), false, -3_600_000)]
    {
        let mut run = start_database(real(), None, "fenced");
        let first = writer(&run).expect("running");
        let groups = (0..5).map(|n| u8::from(n == first.0)).collect();
        run.world.slow_down(first, slow);
        let isolation = run.world.partition(NetPartition::Groups(groups));
        run.world.freeze(first, frozen);
        run.world.hosts[first.i()].clock_off_ms += jump;
        run.note(Observation::Disturbed);
        run.pass(Span::secs(40));
        assert!(successor(&run, first).is_some(), "{slow} {frozen} {jump}");
        run.world.remove_link_fault(isolation);
        run.world.freeze(first, false);
        run.world.slow_down(first, Span::ZERO);
        run.note(Observation::Disturbed);
        run.pass(Span::secs(60));
        assert_eq!(heal_and_check(run), NONE, "{slow} {frozen} {jump}");
    }
}

/// While the database is scaled to zero, replaces the writer's directory with `damage` applied to its state of a minute
/// earlier.
fn with_damaged_writer(
    driver_bug: Option<VolumeBug>,
    damage: fn(Volume) -> Option<Volume>,
) -> Vec<&'static str> {
    let mut run = start_database(real(), driver_bug, "fenced");
    let (first, db) = (writer(&run).expect("running"), run.operators.services()[0]);
    let earlier = run.world.hosts[first.i()].volumes.local["db-1"];
    for replicas in [0, 1, 0] {
        run.operators.scale(&mut run.world, h(0), db, replicas);
        run.pass(Span::secs(20));
    }
    run.world.overwrite_volume(first, "db-1", damage(earlier));
    // Restart all daemons, so that the standbys do not know the age of their copies.
    for ix in 0..5 {
        run.world.kill_process(h(ix), Some(Span::secs(1)));
    }
    run.note(Observation::Disturbed);
    run.pass(Span::secs(120));
    run.operators.scale(&mut run.world, h(0), db, 1);
    run.pass(Span::secs(60));
    heal_and_check(run)
}

#[test]
fn writer_with_a_missing_incomplete_or_stale_directory_restores_from_a_standby() {
    let unsynced = |earlier| Some(Volume { mark: Some(VolumeMark::Filling), ..earlier });
    for damage in [|_| None, unsynced, Some] as [fn(Volume) -> Option<Volume>; 3] {
        assert_eq!(with_damaged_writer(None, damage), NONE);
        assert_detected(
            with_damaged_writer(Some(VolumeBug::AssumesVolumesIntact), damage),
            "kept data",
        );
    }
}

/// A failed writer returns, and crashes as soon as it has made a conflict copy of its data.
#[test]
fn conflict_copy_is_listed_after_a_restart() {
    let violated = |driver_bug| {
        let mut run = start_database(real(), driver_bug, "fenced");
        let first = writer(&run).expect("running");
        run.crash(first);
        run.pass(Span::secs(60));
        run.boot(first);
        let on = run.world.now;
        while run.world.hosts[first.i()].volumes.conflict_copies.is_empty() {
            assert!(run.world.now.since(on) < Span::secs(60), "no conflict copy was made");
            run.pass(Span::ms(1));
        }
        run.crash(first);
        heal_and_check(run)
    };
    assert_eq!(violated(None), NONE);
    assert_eq!(violated(Some(VolumeBug::LosesConflictCopies)), ["kept data"]);
}

/// The former writer is the only host left for the second standby copy, and has written while it was isolated.
#[test]
fn former_writer_reuses_its_data_and_keeps_what_differs() {
    let violated = |driver_bug| {
        let mut run = Run::new(&RunSpec::plain(91, 3), real());
        run.world.reuses_data = true;
        let mut run = with_database(run, driver_bug, "fenced");
        let first = writer(&run).expect("running");
        let isolation = run.isolate(&[first]);
        run.pass(Span::secs(60));
        run.heal_partition(isolation);
        run.pass(Span::secs(90));
        let mut names = run.world.hosts.iter().flat_map(|host| host.volumes.conflict_copies.keys());
        assert_eq!(names.any(|name| name.starts_with("db-1.partial-")), driver_bug.is_none());
        heal_and_check(run)
    };
    assert_eq!(violated(None), NONE);
    assert_detected(violated(Some(VolumeBug::OverwritesReusedData)), "kept data");
}

#[test]
fn checker_detects_start_from_stale_copy() {
    assert_detected(drain_and_crash(mutated(Mutation::PromotesStaleCopy), None), "newest data");
}

#[test]
fn checker_detects_missing_standby_copies() {
    assert_detected(drain_and_crash(mutated(Mutation::KeepsNoStandbyCopies), None), "copies");
}

#[test]
fn checker_detects_writing_before_the_term_is_durable() {
    assert_detected(drain_and_crash(mutated(Mutation::AcksUnstoredRecords), None), "writer term");
}

#[test]
fn checker_detects_two_writers_of_a_fenced_volume() {
    assert_detected(
        isolate_writer(mutated(Mutation::IgnoresPartitionPolicy), None, "fenced"),
        "fenced data",
    );
}

#[test]
fn checker_detects_hidden_conflict_copies() {
    assert_detected(
        isolate_writer(mutated(Mutation::DropsConflictCopyReports), None, "available"),
        "kept data",
    );
}

#[test]
fn checker_detects_driver_mutants() {
    for (mutation, check) in [
        (VolumeBug::DetectsChangesLate, "lost data"),
        (VolumeBug::DetectsChangesLate, "reported loss"),
        (VolumeBug::DetectsSpuriousChanges, "silence"),
    ] {
        let checks = drain_and_crash(real(), Some(mutation));
        assert!(checks.contains(&check), "{mutation:?}: {checks:?}");
    }
    assert_detected(
        isolate_writer(real(), Some(VolumeBug::WritesAfterLeaseExpiry), "fenced"),
        "fenced data",
    );
    for (mutation, check) in [
        (VolumeBug::DeletesConflictCopies, "kept data"),
        (VolumeBug::RestoresDuringWrites, "history"),
    ] {
        let checks = isolate_writer(real(), Some(mutation), "available");
        assert!(checks.contains(&check), "{mutation:?}: {checks:?}");
    }
}

#[test]
fn a_failover_to_volumes_of_different_moments_is_detected() {
    assert_detected(drain_and_crash(real(), Some(VolumeBug::SendsInconsistentBundles)), "history");
}

/// Every standby copy is damaged, and some minutes later the writer is drained.
fn drain_to_damaged_copies(driver_bug: Option<VolumeBug>, damage: VolumeAct) -> Vec<&'static str> {
    let mut run = start_database(real(), driver_bug, "fenced");
    let first = writer(&run).expect("running");
    for standby in (0..5).map(h).filter(|host| *host != first) {
        run.world.tamper(standby, "db-1", damage);
    }
    run.pass(Span::secs(200));
    let id = run.world.hosts[first.i()].id;
    run.operators.availability(&mut run.world, h(0), id, "drain");
    run.pass(Span::secs(60));
    assert!(successor(&run, first).is_some());
    heal_and_check(run)
}

#[test]
fn damaged_standby_copies_are_repaired_before_a_planned_move() {
    for (damage, mutant, check) in [
        (VolumeAct::Edit, VolumeBug::IgnoresSeals, "kept data"),
        (VolumeAct::Corrupt, VolumeBug::SkipsVerification, "verified data"),
    ] {
        assert_eq!(drain_to_damaged_copies(None, damage), NONE);
        let checks = drain_to_damaged_copies(Some(mutant), damage);
        assert!(checks.contains(&check), "{mutant:?}: {checks:?}");
    }
}

/// Compose replaces the task on its host. Later it runs on the standbys while the writer is drained, and while the next one crashes.
fn start_compose(driver_bug: Option<VolumeBug>) -> Vec<&'static str> {
    let mut run = start_database(real(), driver_bug, "fenced");
    let first = writer(&run).expect("running");
    run.world.tamper(first, "db-1", VolumeAct::ComposeUp);
    for is_crash in [false, true] {
        run.pass(Span::secs(60));
        let current = writer(&run).expect("running again");
        for standby in (0..5).map(h).filter(|host| *host != current) {
            run.world.tamper(standby, "db-1", VolumeAct::ComposeUp);
        }
        if is_crash {
            run.crash(current);
            run.pass(Span::secs(30));
            run.boot(current);
        } else {
            let id = run.world.hosts[current.i()].id;
            run.operators.availability(&mut run.world, h(0), id, "drain");
        }
    }
    heal_and_check(run)
}

#[test]
fn a_task_waits_for_a_container_of_compose_whose_writes_are_kept() {
    assert_eq!(start_compose(None), NONE);
    let checks = start_compose(Some(VolumeBug::TakesSecondWritersForTasks));
    assert!(checks.contains(&"second writers"), "{checks:?}");
}

#[test]
fn a_takeover_on_a_host_without_data_fetches_it_from_the_writer() {
    let mut run = start_database(real(), None, "available");
    let (first, db) = (writer(&run).expect("running"), run.operators.services()[0]);
    run.operators.scale(&mut run.world, h(0), db, 0);
    run.pass(Span::secs(20));
    let has_copy = |host: &HostIx| run.world.hosts[host.i()].volumes.local.contains_key("db-1");
    let (holders, empty): (Vec<HostIx>, Vec<HostIx>) = (0..5).map(h).partition(has_copy);
    holders.iter().filter(|host| **host != first).for_each(|host| run.world.power_off(*host));
    run.world.tamper(first, "db-1", VolumeAct::Edit);
    let edited = run.world.hosts[first.i()].volumes.local["db-1"].last;
    let take = run.world.tamper(empty[0], "db-1", VolumeAct::Take).expect("a command");
    run.operators.command(&mut run.world, empty[0], take);
    run.pass(Span::secs(60));
    let taken = run.world.hosts[empty[0].i()].volumes.local.get("db-1");
    assert_eq!(taken.map(|volume| volume.last), Some(edited));
    run.operators.scale(&mut run.world, empty[0], db, 1);
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn a_conflict_copy_is_listed_again_after_all_stores_were_restored() {
    let mut run = start_database(real(), None, "fenced");
    let first = writer(&run).expect("running");
    let backups: Vec<_> = run.world.hosts.iter().map(|host| host.disk.content().clone()).collect();
    for standby in (0..5).map(h).filter(|host| *host != first) {
        run.world.tamper(standby, "db-1", VolumeAct::Edit);
    }
    run.pass(Span::secs(30));
    assert!(run.world.hosts.iter().any(|host| !host.volumes.conflict_copies.is_empty()));
    for (host, backup) in (0..5).map(h).zip(backups) {
        run.world.power_off(host);
        run.world.restore_disk(host, backup);
    }
    run.note(Observation::Disturbed);
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn a_standby_that_crashes_in_its_promotion_still_has_a_valid_copy() {
    let mut run = start_database(real(), None, "available");
    let first = writer(&run).expect("running");
    run.crash(first);
    let volume =
        |run: &Run, host: HostIx| run.world.hosts[host.i()].volumes.local.get("db-1").copied();
    let is_marked = |volume: Volume| matches!(volume.mark, Some(VolumeMark::Written { .. }));
    let lost_at = run.world.now;
    let second = loop {
        assert!(run.world.now.since(lost_at) < Span::secs(60), "no standby is promoted");
        run.pass(Span::us(100));
        let mut others = (0..5).map(h).filter(|host| *host != first);
        if let Some(host) = others.find(|host| volume(&run, *host).is_some_and(is_marked)) {
            break host;
        }
    };
    (0..5).map(h).for_each(|host| run.world.power_off(host));
    run.boot(second);
    run.pass(Span::secs(400));
    assert_eq!(writer(&run), Some(second));
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn hosts_that_join_a_minority_partition_do_not_give_it_a_lease() {
    let spec = RunSpec { spare: 5, ..RunSpec::plain(91, 10) };
    let mut run = with_database(Run::new(&spec, real()), None, "fenced");
    let first = writer(&run).expect("it runs");
    // A standby is in the minority. New hosts join through one of the first three.
    let is_standby = |host: HostIx| {
        host != first && run.world.hosts[host.i()].volumes.local.contains_key("db-1")
    };
    let mut minority: Vec<HostIx> = (0..5).map(h).filter(|host| *host != first).collect();
    minority.sort_by_key(|host| !is_standby(*host));
    minority.truncate(2);
    assert!(is_standby(minority[0]) && minority.iter().any(|host| host.0 < 3), "{minority:?}");
    let groups = (0..10).map(|n| u8::from(n >= 5 || minority.contains(&h(n)))).collect();
    run.world.partition(NetPartition::Groups(groups));
    (5..10).for_each(|n| run.world.join(h(n)));
    run.note(Observation::Disturbed);
    run.pass(Span::secs(120));
    assert_eq!((writer(&run), successor(&run, first)), (Some(first), None));
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn hosts_that_joined_a_healthy_cluster_count_towards_a_lease() {
    let spec = RunSpec { spare: 3, ..RunSpec::plain(91, 5) };
    let mut run = with_database(Run::new(&spec, real()), None, "fenced");
    (2..5).for_each(|n| run.world.join(h(n)));
    run.note(Observation::Disturbed);
    run.pass(Span::secs(300));
    // One of the two founders is no majority of the founders.
    let first = writer(&run).expect("it runs");
    let lost = if first == h(0) { h(1) } else { h(0) };
    run.crash(lost);
    run.pass(Span::secs(60));
    assert_eq!(writer(&run), Some(first));
    assert_eq!(heal_and_check(run), NONE);
}
