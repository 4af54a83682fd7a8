//! Clusters without a registry: an image built on one host reaches all hosts despite failures.

use serde_json::{Value, json};
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::{At, Span};
use simulations::models::disk::DiskBehavior;
use simulations::models::links::NetPartition;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::h;
use simulations::world::observation::Observation;

use crate::harness::{NONE, assert_detected, heal_and_check, hosts_of, mutated, real};

/// Creates `hosts` hosts and a service with as many replicas, whose image was built on the fourth host.
fn with_local_image(seed: u64, hosts: usize, maker: CoreFactory) -> Run {
    let mut spec = RunSpec::plain(seed, hosts);
    spec.engine.registry = false;
    let mut run = Run::new(&spec, maker);
    run.until(At(10_000_000));
    run.operators.create(&mut run.world, h(3), service("app", "app:dev", hosts as u64));
    run
}

fn wait_converged(run: &mut Run, secs: u64) {
    let converged = run.run_until(Span::secs(secs), |run| run.check_converged().is_ok());
    assert!(converged.is_some(), "{:?}", run.check_converged());
}

#[test]
fn locally_built_image_reaches_many_hosts() {
    let mut run = with_local_image(90, 30, real());
    run.pass(Span::secs(2));
    wait_converged(&mut run, 60);
    let has = |host: &&simulations::world::host::Host| host.engine.has_image("app:dev");
    assert_eq!(run.world.hosts.iter().filter(has).count(), 30);
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn transfer_switches_source_after_a_crash_freeze_or_partition() {
    for seed in 0..6 {
        let mut run = with_local_image(100 + seed, 9, real());
        run.pass(Span::secs(3));
        match seed % 3 {
            0 => run.world.power_off(h(3)),
            1 => run.world.freeze(h(3), true),
            _ => drop(run.world.partition(NetPartition::Groups(vec![0, 0, 0, 1]))),
        }
        run.note(Observation::Disturbed);
        run.pass(Span::secs(60));
        assert_eq!(heal_and_check(run), NONE, "seed {seed}");
    }
}

#[test]
fn host_with_a_full_disk_fetches_the_image_once_space_is_free() {
    let mut run = with_local_image(92, 9, real());
    let full = [h(1), h(6)];
    let has = |run: &Run| full.map(|ix| run.world.hosts[ix.i()].engine.has_image("app:dev"));
    for ix in full {
        let manner = DiskBehavior { full: true, ..DiskBehavior::default() };
        run.world.hosts[ix.i()].disk.set_behavior(manner);
    }
    run.note(Observation::Disturbed);
    run.pass(Span::secs(40));
    assert_eq!(has(&run), [false; 2]);
    for ix in full {
        run.world.hosts[ix.i()].disk.set_behavior(DiskBehavior::default());
    }
    wait_converged(&mut run, 90);
    assert_eq!(heal_and_check(run), NONE);
}

#[test]
fn checker_detects_missing_image_requests_and_retries() {
    let no_requests = with_local_image(91, 9, mutated(Mutation::NeverRequestsImages));
    assert_detected(heal_and_check(no_requests), "images");
    let mut no_retries = with_local_image(91, 9, real());
    no_retries.world.images.impatient = true;
    assert_detected(heal_and_check(no_retries), "images");
}

/// Runs one replica of the service `db` on three hosts without a registry.
fn with_database(maker: CoreFactory, change: impl FnOnce(&mut Value)) -> Run {
    let mut spec = RunSpec::plain(93, 3);
    spec.engine.registry = false;
    let mut run = Run::new(&spec, maker);
    run.until(At(10_000_000));
    let mut db = service("db", "db:dev", 1);
    change(&mut db);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
    run
}

#[test]
fn a_standby_loads_its_image_again_after_a_prune() {
    let check = |maker| {
        let mut run = with_database(maker, |db| mount(db, 2));
        let writer = hosts_of(&run, "db")[0];
        for host in run.world.hosts.iter_mut().filter(|host| host.ix != writer) {
            host.engine.images.clear();
        }
        heal_and_check(run)
    };
    assert_eq!(check(real()), NONE);
    assert_detected(check(mutated(Mutation::SkipsPreloads)), "standby images");
}

#[test]
fn a_drain_stops_a_task_only_when_its_destination_has_the_image() {
    let had_image = |maker, change: fn(&mut Value)| {
        let mut run = with_database(maker, change);
        let source = hosts_of(&run, "db")[0];
        for host in run.world.hosts.iter_mut().filter(|host| host.ix != source) {
            host.engine.images.clear();
        }
        let id = run.world.hosts[source.i()].id;
        run.operators.availability(&mut run.world, h(0), id, "drain");
        let is_stopped = |run: &Run| !hosts_of(run, "db").contains(&source);
        let (mut holders, end) = (Vec::new(), run.world.now + Span::secs(60));
        while !is_stopped(&run) {
            assert!(run.world.now < end, "the task was not stopped");
            let has_image = run.world.hosts.iter().filter(|host| host.engine.has_image("db:dev"));
            holders = has_image.map(|host| host.ix).collect();
            run.pass(Span::ms(10));
        }
        run.pass(Span::secs(60));
        holders.contains(&hosts_of(&run, "db")[0])
    };
    let replicated: fn(&mut Value) = |db| mount(db, 2);
    let runs_once: fn(&mut Value) =
        |db| db["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "none" });
    for change in [replicated, runs_once] {
        assert!(had_image(real(), change));
        assert!(!had_image(mutated(Mutation::SkipsPreloads), change));
    }
}
