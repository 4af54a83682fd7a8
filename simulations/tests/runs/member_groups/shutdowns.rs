//! A host that shuts down takes the turns of all its groups together.

use membership::id::ServiceId;
use serde_json::json;
use shoal_model::slot::SlotId;
use simulations::checks::Invariant;
use simulations::checks::mutants::Mutation;
use simulations::models::links::HostIx;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::h;

use super::Group;
use crate::harness::{mutated, real};

impl Group {
    /// Creates another group with three members.
    fn add_group(&mut self, name: &str) -> ServiceId {
        let mut spec = service(name, "sim/web", 3);
        mount(&mut spec, 0);
        spec["Labels"] = json!({ "shoal.group": "true" });
        let id = self.script.create(h(0), spec);
        self.script.wait_converged(90);
        self.script.pass(40);
        id
    }

    fn slot_on(&self, host: HostIx, service: ServiceId) -> SlotId {
        let truth = &self.script.run.checks.truth;
        let is_there = |slot: &&SlotId| slot.service == service && truth.holders(**slot) == [host];
        *truth.ready.keys().find(is_there).unwrap()
    }

    /// Waits until each of the hosts has been off, which must be well before its shutdown times out.
    fn wait_for_power_offs(&mut self, hosts: &[HostIx]) {
        let mut left = hosts.to_vec();
        self.script.wait("all hosts have had their turns", 200, |script| {
            left.retain(|host| script.run.world.hosts[host.i()].powered);
            left.is_empty()
        });
    }
}

#[test]
fn hosts_whose_members_are_in_opposite_order_do_not_wait_for_each_other() {
    let mut group = Group::on(3);
    let [first, second, _] = group.hosts();
    for number in 0..8 {
        let other = group.add_group(&format!("other{number}"));
        if group.slot_on(first, other) > group.slot_on(second, other) {
            group.shut_down(first);
            group.shut_down(second);
            group.wait_for_power_offs(&[first, second]);
            return group.done();
        }
    }
    panic!("all groups have the same order");
}

#[test]
fn members_that_exit_during_a_shutdown_restart_for_the_hosts_that_wait_for_them() {
    let mut group = Group::on(3);
    let other = group.add_group("other");
    let [lost, first, second] = group.hosts();
    group.script.crash(lost);
    group.script.pass(30);
    group.shut_down(first);
    group.shut_down(second);
    group.script.pass(10);
    for (host, service) in [(first, group.id), (second, other)] {
        let mut running = group.script.run.world.hosts[host.i()].engine.running();
        let container = running.find(|container| container.slot_id().service == service);
        let container = container.expect("the member waits for its turn").id.clone();
        drop(running);
        group.script.engine(host, |engine, chance, out| engine.kill(&container, chance, out));
    }
    group.script.pass(10);
    group.script.boot(lost);
    group.wait_for_power_offs(&[first, second]);
    group.done();
}

#[test]
fn random_runs_shut_down_hosts_with_several_members_and_detect_one_that_stops_alone() {
    let schedule = Schedule::generate(10_240, &Profile::only(Workload::MemberGroups, 3, 60));
    let outcome = schedule.run(false, real());
    assert_eq!(outcome.violations, []);
    assert!(outcome.coverage.of(Invariant::MemberShutdowns).judged >= 4);
    let violations = schedule.run(false, mutated(Mutation::StopsOneMember)).violations;
    for text in ["down while it waits to stop", "does not get the turns"] {
        assert!(violations.iter().any(|found| found.text.contains(text)), "{violations:#?}");
    }
}
