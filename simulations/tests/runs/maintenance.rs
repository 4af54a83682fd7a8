//! Reboots, daemon restarts and engine restarts: no data is lost, no container is frozen, and no task is mistaken for
//! finished.

use serde_json::{Value, json};
use shoal_model::io::command::Maintenance;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::mount;
use simulations::run::Run;
use simulations::run::operators::service;
use simulations::workloads::script::h;
use simulations::world::observation::Observation;

use crate::harness::{
    NONE, assert_detected, formed_cluster, heal_and_check, hosts_of, mutated, real,
};

fn database() -> Value {
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": "fenced", "com.docker.stack.namespace": "shop" });
    mount(&mut db, 1);
    db
}

fn cluster(hosts: usize, maker: CoreFactory, spec: Value) -> Run {
    let mut run = formed_cluster(92, hosts, maker);
    run.operators.create(&mut run.world, h(0), spec);
    run.pass(Span::secs(62));
    run
}

fn writer(run: &Run) -> HostIx {
    *hosts_of(run, "db").first().expect("the database runs")
}

fn last_entry(run: &Run, host: HostIx) -> Option<u64> {
    run.checks.truth.entries.last.get(&(host, "db-1".to_owned())).copied()
}

fn has_conflict_copies(run: &Run) -> bool {
    run.world.processes().any(|process| !process.core.conflicts().is_empty())
}

fn rebooted(maker: CoreFactory, all_at_once: bool) -> Run {
    let mut run = cluster(3, maker, database());
    for _ in 0..3 {
        let hosts = if all_at_once { vec![h(0), h(1), h(2)] } else { vec![writer(&run)] };
        hosts.iter().for_each(|host| assert!(run.world.shut_down(*host, Span::secs(60))));
        run.note(Observation::Disturbed);
        run.pass(Span::secs(40));
        assert!(hosts.iter().all(|host| !run.world.hosts[host.i()].powered), "a handover hangs");
        assert_eq!(hosts_of(&run, "db").len(), usize::from(!all_at_once));
        run.pass(Span::secs(141));
    }
    run
}

#[test]
fn a_reboot_of_one_host_or_of_all_loses_no_write() {
    for all_at_once in [false, true] {
        let run = rebooted(real(), all_at_once);
        assert!(!has_conflict_copies(&run));
        assert_eq!(heal_and_check(run), NONE);
    }
}

#[test]
fn checker_detects_exit_before_handover() {
    let run = rebooted(mutated(Mutation::ExitsImmediately), false);
    assert_detected(heal_and_check(run), "shutdown");
}

/// Restarts the daemon on `host` with 20 s of downtime, and returns whether the database writes in each of the next 45
/// seconds.
fn writes_through_restart(run: &mut Run, host: HostIx) -> bool {
    let writer = writer(run);
    assert!(run.world.restart_process(host, Span::ms(19_500)));
    run.note(Observation::Disturbed);
    (0..45).all(|_| {
        let before = last_entry(run, writer);
        run.pass(Span::secs(1));
        last_entry(run, writer) > before
    })
}

#[test]
fn a_rolling_upgrade_freezes_no_fenced_container() {
    // With two members, the majority needs both.
    for hosts in [2, 3] {
        let mut run = cluster(hosts, real(), database());
        for host in 0..hosts as u32 {
            assert!(writes_through_restart(&mut run, HostIx(host)), "host {host} of {hosts}");
        }
        assert_eq!(heal_and_check(run), NONE);
    }
}

#[test]
fn removing_its_service_does_not_thaw_a_container_without_a_lease() {
    let mut run = cluster(3, real(), database());
    let first = writer(&run);
    run.world.with_engine(first, |engine, _, out| engine.hang(out));
    run.world.freeze(first, true);
    run.note(Observation::Disturbed);
    run.pass(Span::secs(60));
    assert_eq!(hosts_of(&run, "db").len(), 2, "another host has taken over");
    let frozen_at = last_entry(&run, first);
    run.world.freeze(first, false);
    run.pass(Span::secs(10));
    let id = run.operators.services()[0];
    run.operators.remove(&mut run.world, first, id);
    run.pass(Span::secs(10));
    assert_eq!(last_entry(&run, first), frozen_at);
    assert_eq!(heal_and_check(run), NONE);
}

fn after_engine_restarts(maker: CoreFactory) -> Run {
    let mut web = service("web", "sim/web", 3);
    web["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "on-failure", "MaxAttempts": 1 });
    let mut run = cluster(3, maker, web);
    for _ in 0..3 {
        run.world.with_engine(h(1), |engine, chance, out| engine.stop(true, chance, out));
        run.pass(Span::secs(5));
        run.world.with_engine(h(1), |engine, chance, out| engine.recover(chance, out));
        run.note(Observation::Disturbed);
        run.pass(Span::secs(15));
    }
    run
}

#[test]
fn task_stopped_by_its_engine_restarts_without_using_an_attempt() {
    let run = after_engine_restarts(real());
    assert_eq!(hosts_of(&run, "web").len(), 3);
    // Liveness is not demanded: it expects services with this restart policy to finish.
    assert_eq!(run.finish().violations, []);
    let run = after_engine_restarts(mutated(Mutation::TrustsExitCodes));
    assert_detected(heal_and_check(run), "interrupted");
}

#[test]
fn failures_use_no_attempt_while_the_stack_database_is_pending() {
    let mut run = cluster(3, real(), database());
    let nodes: Vec<_> = run.world.hosts.iter().map(|host| host.id).collect();
    let first = writer(&run);
    let other = HostIx((first.0 + 1) % 3);
    // No host may take the database over, while the application's host keeps restarting its own tasks.
    let mut app = service("app", "sim/web", 1);
    app["Labels"] = json!({ "com.docker.stack.namespace": "shop" });
    app["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "on-failure", "MaxAttempts": 1 });
    app["TaskTemplate"]["Placement"] =
        json!({ "Constraints": [format!("node.id=={}", nodes[other.i()])] });
    run.operators.create(&mut run.world, other, app);
    run.pass(Span::secs(10));
    nodes.iter().for_each(|id| _ = run.operators.availability(&mut run.world, other, *id, "pause"));
    run.pass(Span::secs(5));
    run.world.power_off(first);
    run.pass(Span::secs(20));
    let survives_failures = |run: &mut Run| {
        for _ in 0..3 {
            let containers = run.world.hosts[other.i()].engine.containers();
            let apps = containers.filter(|container| container.service_name == "app");
            for id in apps.map(|container| container.id.clone()).collect::<Vec<_>>() {
                run.world.with_engine(other, |engine, chance, out| engine.kill(&id, chance, out));
            }
            run.pass(Span::secs(15));
        }
        !hosts_of(run, "app").is_empty()
    };
    assert!(survives_failures(&mut run));
    nodes
        .iter()
        .for_each(|id| _ = run.operators.availability(&mut run.world, other, *id, "active"));
    run.pass(Span::secs(60));
    assert_eq!(hosts_of(&run, "db").len(), 1);
    assert!(!survives_failures(&mut run));
}

#[test]
fn a_drain_is_pending_until_the_host_is_safe_to_reboot() {
    let mut run = cluster(3, real(), database());
    let (first, other) = (writer(&run), HostIx((writer(&run).0 + 1) % 3));
    let id = run.world.hosts[first.i()].id;
    let pending = |run: &Run| run.core(other).pending(Maintenance::Drain(id));
    run.operators.availability(&mut run.world, other, id, "drain");
    let began = run.world.now;
    while !pending(&run).is_empty() {
        assert!(run.world.now.since(began) < Span::secs(120), "{:?}", pending(&run));
        run.pass(Span::ms(50));
    }
    let second = writer(&run);
    let third =
        (0..3).map(HostIx).find(|host| ![first, second].contains(host)).expect("a third host");
    assert!(second != first && last_entry(&run, third).is_some(), "a standby copy is elsewhere");

    run.world.power_off(third);
    run.pass(Span::secs(20));
    let reasons = run.core(second).pending(Maintenance::Drain(id)).join("\n");
    assert!(reasons.contains("db is fenced and would stop"), "{reasons}");
}

#[test]
fn a_drain_does_not_cite_an_earlier_failure() {
    let mut run = cluster(3, real(), database());
    let host = writer(&run);
    let containers = run.world.hosts[host.i()].engine.containers();
    for id in containers.map(|container| container.id.clone()).collect::<Vec<_>>() {
        run.world.with_engine(host, |engine, chance, out| engine.kill(&id, chance, out));
    }
    run.pass(Span::secs(60));
    let (host, began) = (writer(&run), run.world.now);
    let id = run.world.hosts[host.i()].id;
    let pending = |run: &Run| run.core(host).pending(Maintenance::Drain(id)).join("\n");
    run.operators.availability(&mut run.world, host, id, "drain");
    while !pending(&run).is_empty() {
        let is_late = run.world.now.since(began) > Span::secs(120);
        assert!(!is_late && !pending(&run).contains("failed"), "{}", pending(&run));
        run.pass(Span::ms(1));
    }
}

#[test]
fn reinstalled_host_replaces_its_old_entry_unless_it_was_a_last_writer() {
    let members = |run: &Run| run.core(h(0)).members().len();
    for (replicas, expected) in [(1, 3), (0, 4)] {
        let mut run = cluster(3, real(), database());
        let (first, id) = (writer(&run), run.operators.services()[0]);
        run.operators.scale(&mut run.world, first, id, replicas);
        run.pass(Span::secs(20));
        run.world.power_off(first);
        run.world.replace_disk(first);
        run.world.power_on(first);
        run.pass(Span::secs(120));
        assert_eq!(members(&run), expected, "with {replicas} replicas");
    }
}
