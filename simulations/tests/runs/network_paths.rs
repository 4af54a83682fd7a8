//! The tasks that a host sends traffic to after a member returns, and the tasks that it confines.

use std::collections::BTreeSet;

use membership::id::{ServiceId, TaskId};
use shoal_model::access::AccessChange;
use shoal_model::io::answers::DesiredState;
use shoal_model::io::command::Command;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::node_core::CoreFactory;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};

use crate::harness::{NONE, check_names, heal_and_check, mutated, real};
use crate::networks::{network, on};

/// Three hosts, each with one replica on a network.
fn deployed(maker: CoreFactory) -> (Script, ServiceId) {
    let mut script = Script { run: Run::new(&RunSpec::plain(4_701, 3), maker) };
    script.pass(15);
    let back = network(&mut script, h(0), "shop_back", None);
    let web = script.create(h(0), on(service("shop_web", "sim/web", 3), &[back]));
    script.wait_converged(60);
    script.pass(5);
    assert_eq!(script.counts(web), [1, 1, 1]);
    (script, web)
}

/// The tasks in the first host's network config.
fn backends(script: &Script) -> BTreeSet<TaskId> {
    let config = script.run.core(h(0)).network_config();
    let services = config.networks.values().flat_map(|network| network.services.values());
    services.flat_map(|service| &service.backends).map(|backend| backend.task).collect()
}

fn reboot(maker: CoreFactory) -> Vec<&'static str> {
    let (mut script, _) = deployed(maker);
    let lost = script.running(h(1));
    script.crash(h(1));
    script.pass(20);
    script.boot(h(1));
    for _ in 0..2_000 {
        script.run.pass(Span::ms(5));
        assert!(backends(&script).is_disjoint(&lost), "at {}", script.now());
        let mut listed = script.tasks(h(0));
        listed.retain(|task| lost.contains(&task.id()) && !task.state().is_terminal());
        assert!(listed.iter().all(|task| task.desired == DesiredState::Shutdown), "{listed:?}");
    }
    heal_and_check(script.run)
}

#[test]
fn the_dead_tasks_of_a_returned_host_get_no_traffic() {
    assert_eq!(reboot(real()), NONE);
    assert!(reboot(mutated(Mutation::RevivesLostTasks)).contains(&"lost tasks"));
}

/// The second host is cut off for `secs`, with a replica that is replaced and one that is pinned.
fn cut_off(maker: CoreFactory, secs: u64) -> Vec<&'static str> {
    let mut script = Script { run: Run::new(&RunSpec::plain(4_703, 3), maker) };
    script.pass(15);
    let back = network(&mut script, h(0), "shop_back", None);
    script.create(h(0), on(service("shop_web", "sim/web", 3), &[back]));
    let mut pinned = on(service("shop_db", "sim/web", 1), &[back]);
    pinned["TaskTemplate"]["Placement"]["Constraints"] = vec!["node.hostname==host-1"].into();
    script.create(h(0), pinned);
    script.wait_converged(60);
    script.pass(5);
    let partition = script.isolate(&[h(1)]);
    script.pass(secs);
    script.heal_partition(partition);
    heal_and_check(script.run)
}

#[test]
fn connections_are_reset_after_a_replacement_or_a_minute() {
    assert_eq!(cut_off(real(), 130), NONE);
    assert!(cut_off(mutated(Mutation::ResetsAtVerdict), 20).contains(&"resets"));
    assert!(cut_off(mutated(Mutation::NeverResets), 130).contains(&"resets"));
}

#[test]
fn a_replica_that_waits_for_its_host_stays_listed_while_the_host_returns() {
    let mut script = Script { run: Run::new(&RunSpec::plain(4_702, 3), real()) };
    script.pass(15);
    let mut spec = service("db", "sim/web", 1);
    spec["TaskTemplate"]["Placement"]["Constraints"] = vec!["node.hostname==host-1"].into();
    let db = script.create(h(0), spec);
    script.wait_converged(60);
    script.pass(5);
    assert_eq!(script.counts(db), [0, 1, 0]);
    script.crash(h(1));
    script.pass(20);
    script.boot(h(1));
    for _ in 0..2_000 {
        script.run.pass(Span::ms(5));
        let listed = script.tasks(h(0));
        assert!(listed.iter().any(|task| task.desired == DesiredState::Running), "{listed:?}");
    }
    script.done();
}

#[test]
fn tasks_that_survived_a_partition_keep_their_traffic_through_a_restart_of_shoal() {
    let (mut script, _) = deployed(real());
    let partition = script.isolate(&[h(1)]);
    script.pass(20);
    script.heal_partition(partition);
    script.wait_converged(120);
    script.pass(120);
    let kept = script.running(h(1));
    assert!(!kept.is_empty());
    script.restart_shoal(h(1));
    for _ in 0..1_000 {
        script.run.pass(Span::ms(10));
        assert!(backends(&script).is_superset(&kept), "at {}", script.now());
    }
    script.done();
}

#[test]
fn network_policies_hold_through_changes_and_faults() {
    let run = |maker| simulations::run::run_with_policies(7, false, maker).violations;
    assert_eq!(run(real()), []);
    for mutation in [Mutation::IsolatesOnlyReadyTasks, Mutation::IgnoresEgressRules] {
        assert_eq!(check_names(&run(mutated(mutation))), ["policies"], "{mutation:?}");
    }
}

#[test]
fn a_task_is_confined_until_it_has_stopped() {
    let (mut script, web) = deployed(real());
    let add = AccessChange::AddNamespace { name: "shop".into(), allow: [].into() };
    script.command(h(0), Command::Access(add)).expect("the namespace is added");
    script.pass(1);
    let confined = |script: &Script| {
        script.run.core(h(0)).network_config().confinement.namespaces["shop"].addresses.len()
    };
    assert_eq!(confined(&script), 3, "the tasks of other hosts are confined here too");
    script.remove(h(0), web).expect("the service is removed");
    for _ in 0..2_000 {
        assert!(confined(&script) >= script.running(h(0)).len(), "at {}", script.now());
        script.run.pass(Span::ms(10));
    }
    assert_eq!(confined(&script), 0);
}
