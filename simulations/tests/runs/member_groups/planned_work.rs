//! Planned work takes one member at a time.

use serde_json::{Value, json};
use shoal_model::io::answers::Availability;
use shoal_model::io::command::Command;
use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::run::operators::OperatorAction;
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};

use super::{Group, group_spec};
use crate::harness::{NONE, assert_detected, check_names, formed_cluster, mutated, real};

impl Group {
    /// The hosts that are up and know that they are drained.
    fn drained(&self) -> Vec<HostIx> {
        let mut hosts = self.hosts_up();
        hosts.retain(|host| {
            let members = self.script.members(*host);
            members.iter().any(|member| member.is_me && member.availability == Availability::Drain)
        });
        hosts
    }
}

#[test]
fn an_update_and_its_rollback_take_one_member_at_a_time_whatever_the_parallelism() {
    let mut spec = group_spec("sim/web");
    for config in ["UpdateConfig", "RollbackConfig"] {
        spec[config] = json!({ "Parallelism": 0, "Order": "start-first" });
    }
    let mut group = Group::start(Script::of(10_201, 3), spec);
    let hosts = group.hosts();
    group.set_variable(h(0), "V=2");
    group.wait_with_majority("the update", 240, |group| {
        let progress = group.script.run.core(h(0)).node().progress(group.id).unwrap();
        assert!(!progress.detail.contains("service skip"), "{}", progress.detail);
        group.count_with("V=2") == 3
    });
    group.script.pass(20);
    let version = group.script.service(h(1), group.id).version;
    group.script.command(h(1), Command::RollbackService { id: group.id, version }).unwrap();
    group.wait_with_majority("the rollback", 240, |group| {
        group.count_with("V=2") == 0 && group.script.ready(group.id) == 3
    });
    assert_eq!(group.hosts(), hosts);
    group.done();
}

#[test]
fn an_update_takes_the_primary_last() {
    // The second member is last neither in ascending nor in descending order.
    let mut group = Group::with_primary(10_230, 3);
    let primary = group.elect(2);
    group.set_variable(h(0), "V=2");
    group.wait_with_majority("two updated members", 240, |group| group.count_with("V=2") == 2);
    let is_running = group
        .script
        .run
        .world
        .containers()
        .any(|container| container.task == primary && container.is_ready());
    assert!(is_running, "the primary was stopped before another member");
    group.wait_with_majority("the primary's update", 240, |group| group.count_with("V=2") == 3);
    group.done();
}

#[test]
fn an_update_waits_for_a_member_that_is_down_until_that_is_skipped() {
    let mut group = Group::on(3);
    let [lost, other, _] = group.hosts();
    group.script.crash(lost);
    group.set_variable(other, "V=2");
    group.keep_majority(900);
    assert_eq!(group.count_with("V=2"), 0);
    group.assert_warning(
        other,
        "db.1 is down or not ready; with 2 of 3 members, it tolerates no further failure",
    );
    group.assert_warning(other, "its update is waiting for db.1");

    group.script.command(other, Command::SkipMember { slot: group.member(1) }).unwrap();
    group.assert_warning(other, "because it was skipped");
    group.script.wait("the update of two members", 240, |script| {
        let ready = script.run.world.containers().filter(|container| container.is_ready());
        ready.filter(|container| container.version.contains("V=2")).count() == 2
    });
    group.script.boot(lost);
    group.wait_with_majority("the end of the skip", 240, |group| {
        group.count_with("V=2") == 3 && !group.warnings(other).contains("group db")
    });
    group.done();
}

#[test]
fn a_version_that_never_becomes_ready_takes_one_member_and_the_next_deploy_repairs_it() {
    let mut group = Group::on(3);
    group.set_image("sim/stuck");
    group.keep_majority(400);
    assert_eq!(group.script.ready(group.id), 2);
    group.set_image("sim/web:2");
    group.wait_with_majority("the repair", 400, |group| group.count_with("sim/web:2") == 3);
    group.done();
}

#[test]
fn members_start_without_each_other_and_a_deploy_repairs_all_of_them() {
    for image in ["sim/stuck", "sim/crash"] {
        let mut script = Script::of(10_202, 3);
        let id = script.create(h(0), group_spec(image));
        script.wait("a container on each host", 60, |script| {
            script.run.world.hosts.iter().all(|host| host.engine.containers().next().is_some())
        });
        script.pass(60);
        let mut group = Group { script, id };
        group.set_image("sim/web");
        group.script.wait("the repair", 600, |script| {
            let ready = script.run.world.containers().filter(|container| container.is_ready());
            ready.filter(|container| container.version.contains("sim/web")).count() == 3
        });
        group.done();
    }
}

#[test]
fn two_drains_and_an_update_through_different_nodes_take_turns() {
    let mut group = Group::on(5);
    let [first, second, third] = group.hosts();
    for host in [first, second] {
        let run = &mut group.script.run;
        assert!(run.operators.act(&mut run.world, host.0, &OperatorAction::Drain { host: host.0 }));
    }
    group.set_variable(third, "V=2");
    group.wait_with_majority("both moves and the update", 600, |group| {
        group.count_with("V=2") == 3
            && [first, second].iter().all(|host| group.script.running(*host).is_empty())
    });
    group.wait_with_majority("both hosts are safe to reboot", 120, |group| {
        group.reboot_obstacles(first).is_empty() && group.reboot_obstacles(second).is_empty()
    });
    group.done();
}

#[test]
fn without_a_spare_host_a_drain_leaves_the_member_running_and_a_second_one_waits() {
    let mut group = Group::on(3);
    let ([first, second, third], tasks) = (group.hosts(), group.script.running_by_host());
    group.script.availability(third, first, "drain");
    group
        .wait_with_majority("safe to reboot", 60, |group| group.reboot_obstacles(first).is_empty());
    group.assert_warning(third, "db.1 keeps running on the drained host");

    group.script.availability(second, second, "drain");
    group.script.pass(900);
    let obstacles = group.reboot_obstacles(second).join("\n");
    assert!(obstacles.contains("db.2 is waiting for db.1"), "{obstacles}");
    assert_eq!(group.script.running_by_host(), tasks);
    group.done();
}

#[test]
fn three_members_on_three_hosts_are_rebooted_in_turn() {
    let mut group = Group::on(3);
    let hosts = group.hosts();
    for host in 0..3 {
        let run = &mut group.script.run;
        assert!(run.operators.act(&mut run.world, host, &OperatorAction::QueueDrain { host }));
    }
    let mut rebooted = Vec::new();
    for _ in 0..3 {
        let find_due = |group: &Group| match group.drained()[..] {
            [host] if group.reboot_obstacles(host).is_empty() => Some(host),
            _ => None,
        };
        group.wait_with_majority("the next turn", 300, |group| find_due(group).is_some());
        let host = find_due(&group).unwrap();
        group.shut_down(host);
        group.wait_with_majority("the shutdown", 120, |group| !group.is_on(host));
        group.wait_with_majority("the member is back", 180, |group| {
            group.script.ready(group.id) == 3
        });
        group.script.availability(host, host, "active");
        rebooted.push(host);
    }
    rebooted.sort();
    assert_eq!(rebooted, [h(0), h(1), h(2)]);
    assert_eq!(group.hosts(), hosts);
    group.done();
}

/// Shuts the hosts of two members down at the same instant.
fn shut_down_two(factory: CoreFactory) -> Vec<&'static str> {
    let script = Script { run: formed_cluster(10_203, 3, factory) };
    let mut group = Group::start(script, group_spec("sim/web"));
    let tasks = group.script.running_by_host();
    group.shut_down(h(0));
    group.shut_down(h(1));
    group.script.wait("both hosts are back", 280, |script| {
        let is_new = |host: HostIx| script.running(host) != tasks[host.i()];
        is_new(h(0)) && is_new(h(1)) && script.check_converged().is_ok()
    });
    let outcome = group.script.run.finish();
    assert!(outcome.coverage.of(Invariant::MemberTurns).judged >= 2);
    check_names(&outcome.violations)
}

#[test]
fn two_hosts_that_shut_down_together_take_turns() {
    assert_eq!(shut_down_two(real()), NONE);
    assert_detected(shut_down_two(mutated(Mutation::AssumesTurns)), "member turns");
}

#[test]
fn a_restart_of_a_node_waits_while_another_member_is_down() {
    let mut group = Group::on(3);
    let [lost, other, _] = group.hosts();
    let work = |group: &Group| {
        let wall = group.script.run.world.hosts[other.i()].now(group.script.now()).wall;
        group.script.run.core(other).node().work_in_progress(group.script.id(other), wall)
    };
    assert_eq!(work(&group), Vec::<String>::new());
    group.script.crash(lost);
    group.wait_with_majority("the upgrade has to wait", 60, |group| {
        work(group).join("").contains("waiting for db.1")
    });
    group.done();
}

#[test]
fn a_scale_down_waits_for_the_members_that_remain() {
    let mut group = Group::on(3);
    let [lost, other, _] = group.hosts();
    group.script.crash(lost);
    group.script.pass(30);
    group.script.scale(other, group.id, 2).unwrap();
    group.keep_majority(400);
    group.script.boot(lost);
    group.wait_with_majority("the scale-down", 180, |group| group.find_host(3).is_none());
    group.done();
}

#[test]
fn a_constraint_that_no_spare_host_satisfies_stops_no_member() {
    let mut group = Group::on(3);
    let tasks = group.script.running_by_host();
    let constraint = format!("node.id!={}", group.script.id(h(0)));
    let change =
        |spec: &mut Value| spec["TaskTemplate"]["Placement"]["Constraints"] = [constraint].into();
    group.script.update(h(1), group.id, change).unwrap();
    group.script.pass(400);
    assert_eq!(group.script.running_by_host(), tasks);
    group.script.done();
}

#[test]
fn random_planned_work_passes_and_a_member_that_starts_empty_is_detected() {
    let schedule = Schedule::generate(10_204, &Profile::only(Workload::MemberGroups, 4, 200));
    let outcome = schedule.run(false, real());
    assert_eq!(outcome.violations, []);
    assert!(outcome.coverage.of(Invariant::MemberData).judged >= 4);
    let violations = schedule.run(false, mutated(Mutation::StartsMembersEmpty)).violations;
    assert_detected(check_names(&violations), "member data");
}

#[test]
fn a_scale_down_names_the_member_that_it_waits_for_and_goes_on_when_that_is_skipped() {
    let mut group = Group::on(3);
    let [lost, other, _] = group.hosts();
    group.script.crash(lost);
    group.script.pass(60);
    group.script.scale(other, group.id, 2).unwrap();
    group.keep_majority(60);
    group.assert_warning(other, "the removal of db.3 is waiting for db.1");
    group.assert_warning(other, "with 2 of 3 members, it tolerates no further failure");
    group.script.command(other, Command::SkipMember { slot: group.member(1) }).unwrap();
    group.script.pass(60);
    assert_eq!(group.find_host(3), None);
    group.done();
}

#[test]
fn other_hosts_report_a_shutdown_that_waits_for_its_turn() {
    let mut group = Group::on(3);
    let [lost, stopping, other] = group.hosts();
    group.script.crash(lost);
    group.script.pass(30);
    group.shut_down(stopping);
    group.keep_majority(90);
    group.assert_warning(other, "is shutting down or leaving, and db.2 is waiting for db.1");
}
