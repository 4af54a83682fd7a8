//! Lease enforcement: faults of cgroups, the status of a frozen task, and hosts that join.

use serde_json::json;
use shoal_model::slot::TaskState;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::h;
use simulations::world::volumes::{CgroupFault, VolumeBug};

use crate::harness::{NONE, heal_and_check, hosts_of, real};

fn create_database(run: &mut Run) {
    run.pass(Span::secs(10));
    let mut db = service("db", "sim/web", 1);
    db["Labels"] = json!({ "shoal.partition": "fenced" });
    mount(&mut db, 2);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(60));
}

/// Returns a cluster of three hosts with a fenced database whose cgroup has this fault, and the database's host.
pub(crate) fn database_with(fault: Option<CgroupFault>) -> (Run, HostIx) {
    let mut runs = (1..100).filter_map(|seed| {
        let mut run = Run::new(&RunSpec::plain(seed, 3), real());
        create_database(&mut run);
        let writer = (0..3).map(h).find(|host| {
            run.world.writers(*host).values().any(|(_, task, _)| CgroupFault::of(*task) == fault)
        })?;
        Some((run, writer))
    });
    runs.next().expect("one of the seeds draws the fault")
}

#[test]
fn writer_with_a_faulty_cgroup_stops_writing_unless_the_keeper_gives_up() {
    for fault in [CgroupFault::SlowLookup, CgroupFault::FreezeFails] {
        let violations = |bug| {
            let (mut run, writer) = database_with(Some(fault));
            run.world.volume_bug = bug;
            run.isolate(&[writer]);
            run.pass(Span::secs(60));
            heal_and_check(run)
        };
        assert_eq!(violations(None), NONE, "{fault:?}");
        assert!(
            violations(Some(VolumeBug::GivesUpOnCgroups)).contains(&"fenced data"),
            "{fault:?}"
        );
    }
}

#[test]
fn task_is_shown_as_frozen_only_if_that_was_observed() {
    for (bug, running, state) in
        [(None, 0, TaskState::Starting), (Some(VolumeBug::GivesUpOnCgroups), 1, TaskState::Running)]
    {
        let (mut run, writer) = database_with(Some(CgroupFault::SlowLookup));
        run.world.volume_bug = bug;
        run.isolate(&[writer]);
        run.pass(Span::secs(8));
        let core = run.core(writer);
        assert_eq!(core.services()[0].running, running);
        assert_eq!(core.tasks()[0].state(), state);
    }
}

/// The new member raises the majority from one to two before it has granted anything.
#[test]
fn joining_the_only_host_does_not_freeze_its_database() {
    for seed in 1..=5 {
        let mut run = Run::new(&RunSpec { spare: 1, ..RunSpec::plain(seed, 2) }, real());
        create_database(&mut run);
        run.world.join(h(1));
        for _ in 0..300 {
            run.pass(Span::ms(100));
            let expiry = run.world.hosts[0].leases.values().min().copied();
            assert!(expiry > Some(run.world.now), "seed {seed}: frozen at {:?}", run.world.now);
        }
        assert_eq!(run.core(h(0)).members().len(), 2);
    }
}

#[test]
fn fenced_replica_on_a_hung_engine_is_gone_before_the_majority_starts_it() {
    let mut run = Run::new(&RunSpec::plain(1, 3), real());
    run.pass(Span::secs(10));
    let mut spec = service("worker", "sim/web", 1);
    spec["Labels"] = json!({ "shoal.partition": "fenced" });
    run.operators.create(&mut run.world, h(0), spec);
    run.pass(Span::secs(60));
    let running = |run: &Run| hosts_of(run, "worker");
    let first = running(&run)[0];
    run.world.with_engine(first, |engine, _, out| engine.hang(out));
    run.isolate(&[first]);
    for _ in 0..90 {
        run.pass(Span::secs(1));
        assert!(running(&run).len() <= 1, "it runs on both sides at {:?}", run.world.now);
    }
    assert!(matches!(running(&run)[..], [host] if host != first));
}
