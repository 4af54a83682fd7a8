//! Engines that answer late, and that complete the calls which their driver has abandoned.

use shoal_model::slot::TaskState;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::run::operators::service;
use simulations::workloads::script::{Script, h};

use crate::harness::{NONE, assert_detected, check_names, formed_cluster, hosts_of, mutated, real};

fn lag(script: &mut Script, host: HostIx, secs: u64) {
    script.engine(host, |engine, _, out| engine.set_lag(Span::secs(secs), out));
}

/// Deploys to three hosts whose engines have just become slow, and stay so.
fn deploy_with_lag(secs: u64, factory: CoreFactory) -> Script {
    let mut script = Script { run: formed_cluster(98, 3, factory) };
    (0..3).for_each(|host| lag(&mut script, h(host), secs));
    script.create(h(0), service("web", "sim/web", 12));
    script.pass(400);
    script
}

#[test]
fn a_deploy_completes_on_slow_engines_and_starts_each_task_once() {
    for secs in [4, 15, 30] {
        let script = deploy_with_lag(secs, real());
        let hosts = &script.run.world.hosts;
        assert_eq!(hosts.iter().flat_map(|host| host.engine.containers()).count(), 12, "{secs} s");
        let core = hosts[0].core().expect("it runs");
        let states = Vec::from_iter(core.tasks().iter().map(|task| task.state()));
        assert_eq!(states, [TaskState::Running; 12], "{secs} s");
        assert!(core.members().iter().all(|member| member.reason.contains("engine is slow")));
        assert_eq!(check_names(&script.run.finish().violations), NONE, "{secs} s");
    }
}

#[test]
fn mutants_that_make_no_progress_are_detected() {
    for (mutation, check) in [
        (Mutation::LosesSlowEngines, "slow engines"),
        (Mutation::FailsAbandonedStarts, "late starts"),
        (Mutation::SpinsWithoutEngine, "idle"),
    ] {
        let script = deploy_with_lag(30, mutated(mutation));
        assert_detected(check_names(&script.run.finish().violations), check);
    }
}

#[test]
fn a_slow_host_keeps_its_tasks_and_gets_new_ones_only_after_it_has_recovered() {
    let mut script = Script::of(99, 3);
    script.create_web(3);
    let before = script.running(h(2));
    lag(&mut script, h(2), 4);
    script.pass(20);
    script.create(h(0), service("api", "sim/web", 6));
    script.pass(300);
    assert_eq!(script.running(h(2)), before);
    assert_eq!(hosts_of(&script.run, "api"), [h(0), h(1)]);
    lag(&mut script, h(2), 0);
    script.wait("rebalancing", 200, |script| hosts_of(&script.run, "api").len() == 3);
    script.done();
}

#[test]
fn a_node_is_idle_while_its_engine_hangs_from_its_start_or_with_a_stop_due() {
    let mut script = Script::of(100, 3);
    let web = script.create_web(3);
    for host in [h(1), h(2)] {
        script.engine(host, |engine, _, out| engine.hang(out));
    }
    script.run.world.kill_process(h(2), Some(Span::secs(1)));
    script.pass(30);
    script.scale(h(0), web, 0).expect("two disks have it");
    script.pass(120);
    assert_eq!(check_names(&script.run.finish().violations), NONE);
}
