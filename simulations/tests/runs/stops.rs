//! Stops, adoption and renewed claims after a node or its engine was unavailable. The checks verify promise 3 of the
//! README and that epochs only rise.

use membership::member::MemberState;
use serde_json::json;
use shoal_model::slot::TaskState;
use simulations::kernel::time::Span;
use simulations::models::engine::EngineBehavior;
use simulations::run::RunSpec;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::set_env;

fn containers(script: &Script, host: u32) -> usize {
    script.run.world.hosts[host as usize].engine.containers().count()
}

/// Seed 3394: of two exited containers of a slot, the newer holds the only record of its epoch. If the older one
/// displaced it, a clock set back would produce a lower epoch.
#[test]
fn newest_exited_container_and_its_epoch_are_kept() {
    let mut spec = RunSpec::plain(61, 1);
    spec.engine.start = (Span::secs(5), Span::secs(6));
    let mut script = Script::with(&spec);
    script.create_web(1);
    for back_ms in [0, 0, 3_000, 6_000] {
        script.crash(h(0));
        script.run.world.hosts[0].clock_off_ms -= back_ms;
        script.boot(h(0));
        // The next crash occurs after the old container is removed and before the new one exists.
        script.pass(if back_ms == 3_000 { 5 } else { 20 });
    }
    script.wait_converged(30);
    script.done();
}

/// Seed 3423: after a freeze, a node first learns that the new container of a start-first update is ready, and only
/// then that it has died. It must not stop the old container in between.
#[test]
fn resumed_node_stops_nothing_based_on_stale_readiness() {
    let mut spec = service("web", "sim/web", 1);
    spec["UpdateConfig"] = json!({ "Order": "start-first" });
    let mut script = Script::of(62, 1);
    let web = script.create(h(0), spec);
    script.wait_converged(20);
    let old = script.running(h(0));
    script.update(h(0), web, set_env("V=2")).expect("accepted by a single node");
    let jobs = |script: &Script| {
        let host = &script.run.world.hosts[0];
        host.engine.jobs_of(host.boots).count()
    };
    while jobs(&script) == 0 {
        script.run.pass(Span::ms(1));
    }
    script.freeze(h(0), true);
    script.wait("the new one is ready", 10, |script| script.running(h(0)).len() == 2);
    let new = script.running(h(0)).difference(&old).copied().next().expect("two run");
    let engine = &script.run.world.hosts[0].engine;
    let container = engine.container_of(new).map(|c| c.id.clone());
    let container = container.expect("running");
    script.engine(h(0), |engine, chance, out| engine.kill(&container, chance, out));
    script.pass(5);
    script.freeze(h(0), false);
    script.run.pass(Span::ms(200));
    assert!(script.running(h(0)).is_superset(&old), "the old container keeps running");
    script.pass(30);
    assert_eq!(script.running(h(0)), old, "the failure has paused the update");
    script.update(h(0), web, |_| {}).expect("accepted by a single node");
    script.wait("a live replacement", 30, |script| {
        script.check_converged().is_ok() && script.running(h(0)).is_disjoint(&old)
    });
    script.pass(60);
    script.done();
}

/// Seed 29: the daemon restarts during a start-first update and finds both containers. The new one is not healthy yet,
/// so it must not count as filling the slot.
#[test]
fn restart_does_not_replace_a_serving_container_with_one_not_yet_healthy() {
    let mut spec = service("web", "sim/web", 1);
    spec["UpdateConfig"] = json!({ "Order": "start-first" });
    spec["TaskTemplate"]["ContainerSpec"]["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
    let mut script = Script::of(66, 1);
    let web = script.create(h(0), spec);
    script.wait_converged(30);
    let old = script.running(h(0));
    script.update(h(0), web, set_env("V=2")).expect("accepted by a single node");
    script.wait("both run", 20, |script| script.running(h(0)).len() == 2);
    assert_eq!(script.counts(web), [1], "the new container is not healthy yet");
    script.restart_shoal(h(0));
    script.wait("the update is done", 60, |script| {
        script.check_converged().is_ok() && script.running(h(0)).is_disjoint(&old)
    });
    script.pass(60);
    script.done();
}

/// Seed 2418: a removal loses to a concurrent edit on the other side of a partition. The service is restored
/// everywhere, and the removal is listed as a conflict.
#[test]
fn a_removal_that_lost_against_a_later_edit_is_shown_as_a_conflict() {
    let mut script = Script::of(63, 2);
    let web = script.create_web(2);
    let partition = script.isolate(&[h(0)]);
    script.pass(10);
    script.remove(h(0), web).expect("one side removes it");
    script.pass(2);
    script.update(h(1), web, set_env("V=2")).expect("the other edits it later");
    script.heal_partition(partition);
    script.wait("the service to be restored", 60, |script| {
        script.check_converged().is_ok() && script.ready(web) == 2
    });
    script.pass(40);
    for host in &script.run.world.hosts {
        let conflicts = host.core().map(|core| core.conflicts());
        let texts: Vec<String> =
            conflicts.unwrap_or_default().into_iter().map(|conflict| conflict.text).collect();
        assert!(texts.iter().any(|text| text.contains("the removal made on host-0")), "{texts:?}");
    }
    script.done();
}

/// A stop is decided because a preferred duplicate is ready, but the engine hangs. When the engine recovers the
/// duplicate is gone, so the stop would kill the only replica.
#[test]
fn stop_delayed_by_the_engine_is_reevaluated() {
    let mut script = Script::of(64, 2);
    let web = script.create_web(1);
    let (here, there) = if script.counts(web)[0] == 1 { (h(0), h(1)) } else { (h(1), h(0)) };
    let kept = script.running(here);
    script.engine(here, |engine, _, out| engine.hang(out));
    script.wait("a replacement on the other host", 120, |script| script.counts(web) == [1, 1]);
    script.pass(5);
    let stops = script.actions().1;
    script.crash(there);
    script.pass(10);
    script.engine(here, |engine, chance, out| engine.recover(chance, out));
    script.pass(20);
    assert_eq!(
        (script.running(here), script.actions().1),
        (kept, stops),
        "the replica keeps serving"
    );
    script.boot(there);
    script.wait_converged(60);
    script.done();
}

/// The daemon restarts while stopping a container and finds it still running. It must not report the slot as served.
#[test]
fn stopping_container_is_not_adopted_after_a_restart() {
    let mut spec = RunSpec::plain(65, 2);
    spec.engine = EngineBehavior { stop: (Span::secs(8), Span::secs(9)), ..spec.engine };
    let mut script = Script::with(&spec);
    let web = script.create_web(1);
    let (here, there) = if script.counts(web)[0] == 1 { (h(0), h(1)) } else { (h(1), h(0)) };
    script.availability(there, here, "drain");
    script.wait("a replacement on the other host", 20, |script| {
        script.slots(web, &[there]).len() == 1
    });
    script.pass(1);
    assert_eq!(containers(&script, here.0), 1, "the container is still stopping");
    script.restart_shoal(here);
    let id = script.id(here);
    for _ in 0..100 {
        script.run.pass(Span::ms(100));
        let claimed = |task: &shoal_model::io::answers::TaskInfo| {
            task.node == Some(id) && task.state() == TaskState::Running
        };
        let reported = script.tasks(there).into_iter().any(|task| claimed(&task));
        let own = script.tasks(here).into_iter().any(|task| claimed(&task));
        assert!(!own, "adopted at {}", script.now());
        assert!(!reported || containers(&script, here.0) == 1, "reported at {}", script.now());
    }
    script.wait_converged(30);
    assert_eq!(containers(&script, here.0), 0);
    script.pass(60);
    script.done();
}

/// Seed 220072: a drained host's replicas failed on all other hosts a few minutes earlier. Those hosts must not claim
/// them, release them because of the old failures, and claim them again in a tight loop.
#[test]
fn earlier_failures_do_not_cause_a_claim_loop_during_a_drain() {
    let mut script = Script::of(66, 3);
    for host in [0, 1] {
        script.run.world.hosts[host].engine.behavior.all_crash = true;
    }
    let web = script.create(h(0), service("web", "sim/web", 3));
    script.wait("all replicas on the working host", 600, |script| script.counts(web) == [0, 0, 3]);
    for host in [0, 1] {
        script.run.world.hosts[host].engine.behavior.all_crash = false;
    }
    let (starts, stops) = script.actions();
    script.availability(h(1), h(2), "drain");
    let mut min = 3;
    script.wait("the drained host is empty", 90, |script| {
        min = min.min(script.slots(web, &[h(0), h(1), h(2)]).len());
        script.counts(web)[2] == 0 && script.check_converged().is_ok()
    });
    assert_eq!(min, 3, "slots that served throughout");
    // Two hosts that have waited equally long may both start a slot.
    let (started, stopped) = script.actions();
    assert!(
        started - starts <= 6 && stopped - stops <= 6,
        "{started} - {starts}, {stopped} - {stops}"
    );
    script.done();
}

/// Seed 720000060: an engine hangs while starting a slot's container. The slot is released, then claimed again just as
/// the engine recovers and the container appears. That container carries the old claim's epoch, which the node must not
/// fall back to after a restart.
#[test]
fn late_container_is_inspected_before_its_slot_is_reclaimed() {
    let mut spec = RunSpec::plain(67, 2);
    spec.engine.start = (Span::secs(3), Span::secs(4));
    let mut script = Script::with(&spec);
    let web = script.create_web(1);
    let (here, there) = if script.counts(web)[0] == 1 { (h(0), h(1)) } else { (h(1), h(0)) };
    let id = script.id(there);
    let claims = |script: &Script| {
        let held = |task: &shoal_model::io::answers::TaskInfo| task.state() != TaskState::Shutdown;
        script.tasks(there).iter().any(|task| task.node == Some(id) && held(task))
    };
    let partition = script.isolate(&[here]);
    script.wait("taken over", 20, |script| claims(script));
    script.engine(there, |engine, _, out| engine.hang(out));
    script.heal_partition(partition);
    script.wait("the claim to be released", 20, |script| !claims(script));
    script.wait("the engine to be reported down", 30, |script| {
        script.state_of(there, there) == Some(MemberState::Unstable)
    });
    let partition = script.isolate(&[here]);
    script.wait("alone", 20, |script| script.state_of(there, here) == Some(MemberState::Down));
    script.engine(there, |engine, chance, out| engine.recover(chance, out));
    script.wait("served there", 20, |script| script.running(there).len() == 1);
    script.pass(2);
    script.restart_shoal(there);
    script.pass(10);
    script.heal_partition(partition);
    script.wait_converged(60);
    script.done();
}
