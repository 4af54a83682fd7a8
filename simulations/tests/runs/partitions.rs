//! Network partitions: the behaviour of each side, and convergence after healing.

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::slot::Slot;
use simulations::models::links::LinkFaultId;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::set_env;

/// Five hosts that run five replicas with the given partition policy.
fn database(seed: u64, policy: &str) -> (Script, ServiceId) {
    let mut script = Script::of(seed, 5);
    let mut spec = service("db", "sim/web", 5);
    spec["Labels"] = json!({ "shoal.partition": policy });
    let db = script.create(h(0), spec);
    script.wait_converged(30);
    (script, db)
}

fn heal_and_finish(mut script: Script, partition: LinkFaultId) {
    script.heal_partition(partition);
    script.wait_converged(60);
    script.pass(200);
    script.done();
}

/// Waits until hosts 2 to 4 run all slots, and asserts that no slot runs on both sides meanwhile.
fn wait_for_fenced_failover(script: &mut Script, db: ServiceId) {
    script.wait("all replicas in the majority", 120, |script| {
        let here = script.slots(db, &[h(0), h(1)]);
        let there = script.slots(db, &[h(2), h(3), h(4)]);
        assert!(here.is_disjoint(&there), "duplicate slots: {here:?} {there:?}");
        there.len() == 5
    });
}

#[test]
fn available_service_runs_on_both_sides_and_deduplicates_after_healing() {
    let mut script = Script::of(31, 5);
    let web = script.create_web(10);
    let partition = script.isolate(&[h(0), h(1)]);
    script.wait("all replicas on both sides", 60, |script| {
        script.slots(web, &[h(0), h(1)]).len() == 10
            && script.slots(web, &[h(2), h(3), h(4)]).len() == 10
    });
    script.pass(60);
    heal_and_finish(script, partition);
}

#[test]
fn majority_service_fails_over_only_in_the_majority() {
    let (mut script, db) = database(32, "majority");
    let small = [h(0), h(1)];
    let kept = script.slots(db, &small);
    let partition = script.isolate(&small);
    script.wait("all replicas in the majority", 60, |script| {
        script.slots(db, &[h(2), h(3), h(4)]).len() == 5
    });
    script.pass(60);
    assert_eq!(
        script.slots(db, &small),
        kept,
        "the minority keeps its replicas and takes nothing over"
    );
    heal_and_finish(script, partition);
}

#[test]
fn fenced_service_stops_in_the_minority_before_the_majority_starts_it() {
    let (mut script, db) = database(33, "fenced");
    let small = [h(0), h(1)];
    let partition = script.isolate(&small);
    wait_for_fenced_failover(&mut script, db);
    heal_and_finish(script, partition);
}

/// A process that starts in the minority does not know how long the partition has lasted.
#[test]
fn fenced_service_stops_in_time_despite_a_daemon_restart() {
    let (mut script, db) = database(37, "fenced");
    let small = [h(0), h(1)];
    // Without a partition, a restart touches no container.
    let before = script.actions();
    for host in small {
        script.kill_shoal(host);
        script.pass(10);
        script.start_shoal(host);
    }
    script.pass(60);
    assert_eq!(script.actions(), before);
    let partition = script.isolate(&small);
    script.pass(5);
    small.iter().for_each(|host| script.kill_shoal(*host));
    script.pass(22);
    small.iter().for_each(|host| script.start_shoal(*host));
    wait_for_fenced_failover(&mut script, db);
    heal_and_finish(script, partition);
}

#[test]
fn concurrent_edits_converge_and_the_loser_is_kept_as_a_conflict() {
    let mut script = Script::of(34, 4);
    let web = script.create_web(4);
    let partition = script.isolate(&[h(0), h(1)]);
    script.pass(20);
    script.update(h(0), web, set_env("SIDE=left")).expect("either side accepts commands");
    script.pass(2);
    script.update(h(3), web, set_env("SIDE=right")).expect("either side accepts commands");
    script.scale(h(1), web, 6).expect("the count is a separate register");
    script.pass(20);
    script.heal_partition(partition);
    script.wait("one spec everywhere", 30, |script| {
        let agreed = script.run.agreed();
        agreed.is_ok_and(|agreed| {
            agreed.values().all(|(desired, _, spec)| *desired == 6 && spec.contains("SIDE=right"))
        })
    });
    script.wait_converged(60);
    for n in 0..4 {
        let conflicts = script.run.core(h(n)).conflicts();
        let of_web: Vec<_> =
            conflicts.iter().filter(|conflict| conflict.service == Some(web)).collect();
        assert!(
            of_web
                .iter()
                .any(|c| c.body.as_ref().is_some_and(|b| b.to_string().contains("SIDE=left"))),
            "h{n}: {conflicts:?}"
        );
    }
    script.pass(60);
    script.done();
}

#[test]
fn removal_on_one_side_applies_to_both_after_healing() {
    let mut script = Script::of(35, 4);
    let web = script.create_web(8);
    let partition = script.isolate(&[h(0)]);
    script.pass(20);
    script.remove(h(2), web).expect("removed");
    script.pass(20);
    assert_eq!(script.slots(web, &[h(0)]).len(), 8, "the isolated side has not seen the removal");
    script.heal_partition(partition);
    script.wait("the removal", 30, |script| script.ready(web) == 0);
    script.pass(120);
    script.done();
}

#[test]
fn older_service_wins_a_name_created_on_both_sides() {
    let mut script = Script::of(36, 4);
    let partition = script.isolate(&[h(0), h(1)]);
    script.pass(10);
    let left = script.create(h(0), service("web", "sim/web", 2));
    script.pass(3);
    let right = script.create(h(3), service("web", "sim/web", 3));
    script.pass(10);
    script.heal_partition(partition);
    script.wait("only the older service to run", 60, |script| {
        script.ready(left) == 2 && script.ready(right) == 0
    });
    script.pass(60);
    script.remove(h(2), left).expect("removed");
    script.wait("the newer service to run", 60, |script| {
        script.slots(right, &[h(0), h(1), h(2), h(3)]) == (1..=3).map(Slot::Index).collect()
    });
    script.done();
}

/// A process that has just started accuses no member yet, which must not count as evidence that they are alive.
#[test]
fn restarted_observer_does_not_revive_dead_members() {
    let mut script = Script::of(38, 6);
    (2..6).for_each(|n| script.crash(h(n)));
    script.pass(20);
    script.kill_shoal(h(1));
    script.pass(30);
    script.start_shoal(h(1));
    for _ in 0..200 {
        script.run.pass(simulations::kernel::time::Span::ms(100));
        let down = |n| script.state_of(h(0), h(n)) == Some(membership::member::MemberState::Down);
        assert!((2..6).all(down), "at {}", script.now());
    }
    script.done();
}

/// Until the restarted node has probed the dead member itself, it sees only the accusation of the third host.
#[test]
fn restarted_node_does_not_yield_its_replicas_to_a_dead_member() {
    let mut script = Script::of(39, 3);
    let mut spec = service("web", "sim/web", 12);
    spec["Labels"] = json!({ "shoal.partition": "majority" });
    let web = script.create(h(0), spec);
    script.wait_converged(30);
    let (tasks, slots) = (script.running(h(2)), script.slots(web, &[h(2)]));
    script.kill_shoal(h(2));
    script.wait("the failover", 60, |script| script.slots(web, &[h(0), h(1)]).len() == 12);
    let lost = script.slots(web, &[h(0)]).intersection(&slots).count();
    assert!(lost > 0);
    // One host is no majority, so it takes nothing over.
    script.crash(h(0));
    script.pass(30);
    script.start_shoal(h(2));
    script.pass(40);
    assert_eq!(script.running(h(2)).intersection(&tasks).count(), lost);
    script.boot(h(0));
    script.wait_converged(60);
    script.done();
}
