//! Sized volumes, whose rounds come from snapshots.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::io::command::Command;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::volumes::{ReadCost, Volume, mount};
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};
use simulations::world::volumes::{VolumeAct, VolumeBug};

/// Starts a database with two standbys, which no freeze could read. Returns its id and its writer.
fn start(bug: Option<VolumeBug>) -> (Script, ServiceId, HostIx) {
    let mut script = Script::of(7_302, 3);
    script.run.world.volume_bug = bug;
    let mut db = service("db", "sim/web", 1);
    mount(&mut db, 2);
    db["Labels"] = json!({ "shoal.copies.size": "10g" });
    let id = script.create(h(0), db);
    script.wait_converged(60);
    let writer = (0..3).map(h).find(|host| script.counts(id)[host.i()] == 1).unwrap();
    script.run.world.hosts[writer.i()].volumes.read_cost.freeze = Span::secs(60);
    script.pass(40);
    (script, id, writer)
}

fn standbys(writer: HostIx) -> [HostIx; 2] {
    Vec::from_iter((0..3).map(h).filter(|host| *host != writer)).try_into().unwrap()
}

fn volume(script: &mut Script, host: HostIx) -> &mut Volume {
    script.run.world.hosts[host.i()].volumes.local.get_mut("db-1").unwrap()
}

fn force_promote(script: &mut Script, host: HostIx) {
    script.command(host, Command::TakeVolume { name: "db-1".to_owned() }).unwrap();
    script.pass(30);
}

fn violations(script: Script) -> Vec<&'static str> {
    let mut checks = Vec::from_iter(
        script.run.finish().violations.iter().map(|violation| violation.check.name()),
    );
    checks.dedup();
    checks
}

#[test]
fn a_drain_waits_until_the_scrub_has_repaired_the_copies() {
    let drain = |bug| {
        let (mut script, _, writer) = start(bug);
        for standby in standbys(writer) {
            script.run.world.tamper(standby, "db-1", VolumeAct::Corrupt);
        }
        let id = script.run.world.hosts[writer.i()].id;
        script.run.operators.availability(&mut script.run.world, h(0), id, "drain");
        script.pass(60);
        assert!(
            !script.run.world.hosts[writer.i()]
                .engine
                .containers()
                .any(|container| container.is_running())
        );
        violations(script)
    };
    assert_eq!(drain(None), [""; 0]);
    assert_eq!(drain(Some(VolumeBug::MovesDuringScrub)), ["scrubbed copies"]);
}

#[test]
fn the_standbys_of_a_lightly_loaded_volume_stay_within_the_bound_for_cheap_rounds() {
    let follow = |bug| {
        let (mut script, _, writer) = start(bug);
        script.run.world.hosts[writer.i()].volumes.read_cost = ReadCost::default();
        script.pass(90);
        violations(script)
    };
    assert_eq!(follow(None), [""; 0]);
    assert_eq!(follow(Some(VolumeBug::OverstatesRounds)), ["lost data"]);
}

#[test]
fn a_shared_snapshot_counts_with_its_age() {
    let follow = |bug| {
        let (mut script, _, writer) = start(bug);
        // A slow standby falls out of step, and gets snapshots that were taken for the other.
        let [slow, other] = standbys(writer);
        // Quick rounds to the other would keep those snapshots too young for a hidden age to show.
        script.run.world.hosts[other.i()].volumes.read_cost.scan = Span::secs(1);
        script.run.world.hosts[slow.i()].volumes.read_cost.scan = Span::secs(7);
        script.pass(90);
        let last = |host: HostIx| script.run.world.hosts[host.i()].volumes.local["db-1"].last;
        assert!(last(writer) - last(slow) < 25);
        violations(script)
    };
    assert_eq!(follow(None), [""; 0]);
    assert_eq!(follow(Some(VolumeBug::HidesSnapshotAge)), ["reported lag"]);
}

/// Crashes the writer when the standbys with these indices have failed their scrub.
fn crash_with_damage(damaged: &[usize], bug: Option<VolumeBug>) -> (Script, ServiceId, HostIx) {
    let (mut script, id, writer) = start(bug);
    script.crash(writer);
    for index in damaged {
        volume(&mut script, standbys(writer)[*index]).is_damaged = true;
    }
    script.pass(60);
    (script, id, writer)
}

#[test]
fn the_standbys_of_a_damaged_writer_do_not_take_over_beyond_their_lag() {
    let (mut script, id, writer) = start(None);
    volume(&mut script, writer).is_damaged = true;
    script.pass(330);
    for standby in standbys(writer) {
        script.restart_shoal(standby);
        script.pass(20);
    }
    script.crash(writer);
    script.pass(400);
    assert_eq!(script.ready(id), 0);
}

#[test]
fn a_failover_uses_the_intact_copy() {
    for index in 0..2 {
        let (mut script, id, writer) = crash_with_damage(&[index], None);
        assert_eq!(script.ready(id), 1);
        assert!(!volume(&mut script, standbys(writer)[index]).is_damaged);
        assert_eq!(violations(script), [""; 0]);
    }
}

#[test]
fn a_damaged_copy_takes_over_only_by_force() {
    let (mut script, id, writer) = crash_with_damage(&[0, 1], None);
    standbys(writer).into_iter().for_each(|host| script.restart_shoal(host));
    script.pass(400);
    assert_eq!(script.ready(id), 0);
    force_promote(&mut script, standbys(writer)[0]);
    assert_eq!(script.ready(id), 1);
    // The task's start has begun another term, after that of the promotion.
    let node = script.run.core(standbys(writer)[1]).node();
    let lost = node.lost_writes(node.replicated_volumes()[0].since);
    assert!(matches!(&lost[..], [lost] if lost.summary.contains("failed over")), "{lost:?}");

    let (script, ..) = crash_with_damage(&[0, 1], Some(VolumeBug::ForgetsDamage));
    assert!(violations(script).contains(&"scrubbed copies"));
}

#[test]
fn a_writer_that_has_lost_writes_neither_replicates_nor_moves_until_its_data_is_accepted() {
    let (mut script, id, writer) = start(None);
    let [standby, _] = standbys(writer);
    volume(&mut script, writer).is_damaged = true;
    let intact = volume(&mut script, writer).last;
    script.availability(writer, writer, "drain");
    script.pass(60);
    assert_eq!(script.host_of(id), writer);
    script.scale(writer, id, 0).unwrap();
    script.pass(30);
    assert!(volume(&mut script, standby).last <= intact);
    force_promote(&mut script, writer);
    assert!(volume(&mut script, standby).last > intact);
}

#[test]
fn the_volume_of_a_stopped_service_is_compared_before_it_starts_elsewhere() {
    let restart = |bug| {
        let (mut script, id, writer) = start(bug);
        script.scale(writer, id, 0).unwrap();
        script.pass(20);
        for standby in standbys(writer) {
            script.run.world.tamper(standby, "db-1", VolumeAct::Corrupt);
        }
        script.pass(300);
        script.availability(writer, writer, "drain");
        script.scale(writer, id, 1).unwrap();
        script.pass(60);
        assert_ne!(script.host_of(id), writer);
        violations(script)
    };
    assert_eq!(restart(None), [""; 0]);
    assert_eq!(restart(Some(VolumeBug::SkipsVerification)), ["verified data"]);
}

#[test]
fn a_task_that_has_just_stopped_moves_without_a_full_read() {
    let (mut script, id, writer) = start(None);
    script.pass(200);
    let stopped_at = script.now();
    script.scale(writer, id, 0).unwrap();
    script.pass(15);
    script.availability(writer, writer, "drain");
    script.scale(writer, id, 1).unwrap();
    script.pass(30);
    let successor = script.host_of(id);
    assert_ne!(successor, writer);
    assert!(volume(&mut script, successor).compared_at < Some(stopped_at));
}
