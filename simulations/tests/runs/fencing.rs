//! Fencing and leases: faults of cgroups, hosts that join, majorities that change, and mixed timing profiles.

use serde_json::json;
use shoal_core::Settings;
use shoal_model::io::answers::TaskInfo;
use shoal_model::io::command::Maintenance;
use shoal_model::slot::TaskState;
use simulations::checks::mutants::Mutation;
use simulations::kernel::time::Span;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::node_factory;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::run::{Run, RunSpec};
use simulations::workloads::script::{Script, h};
use simulations::world::host::Host;
use simulations::world::volumes::{CgroupFault, VolumeBug};

use crate::harness::{NONE, formed_cluster, heal_and_check, hosts_of, mutated, real};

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

/// Creates a database on one host, and adds two. Its writer fences it, and is never frozen.
fn grow_and_fence(seed: u64) -> Run {
    let mut run = Run::new(&RunSpec { spare: 2, ..RunSpec::plain(seed, 3) }, real());
    run.pass(Span::secs(10));
    let mut db = service("db", "sim/web", 1);
    mount(&mut db, 1);
    run.operators.create(&mut run.world, h(0), db);
    run.pass(Span::secs(30));
    let task = run.core(h(0)).tasks()[0].id();
    run.world.join(h(1));
    run.world.join(h(2));
    let mut frozen = Span::ZERO;
    for _ in 0..3_000 {
        run.pass(Span::ms(10));
        if run.world.hosts[0].leases.values().any(|expiry| *expiry <= run.world.now) {
            frozen += Span::ms(10);
        }
    }
    assert_eq!(frozen, Span::ZERO, "seed {seed}");
    assert_eq!(Vec::from_iter(run.core(h(0)).tasks().iter().map(TaskInfo::id)), [task]);
    run
}

#[test]
fn a_database_from_one_host_is_fenced_without_a_restart_once_there_are_three() {
    for seed in 1..=3 {
        let violations = |bug| {
            let mut run = grow_and_fence(seed);
            run.world.volume_bug = bug;
            run.isolate(&[h(0)]);
            run.pass(Span::secs(60));
            heal_and_check(run)
        };
        assert_eq!(violations(None), NONE, "seed {seed}");
        let violated = violations(Some(VolumeBug::WritesAfterLeaseExpiry));
        assert!(violated.contains(&"kept writer"), "seed {seed}: {violated:?}");
    }
}

/// Whether a host asks those that it believes to be down while it waits for a lease.
fn asks_suspects(host: &Host) -> bool {
    let mut assignments =
        host.process.iter().flat_map(|process| process.volumes.assignments.values());
    assignments.any(|assignment| !assignment.suspects.is_empty())
}

#[test]
fn a_successor_asks_the_lost_writer_while_it_waits_and_gets_the_lease_when_the_grants_expire() {
    for seed in 1..=5 {
        let mut run = Run::new(&RunSpec::plain(seed, 3), real());
        create_database(&mut run);
        let writer = hosts_of(&run, "db")[0];
        let expiry = *run.world.hosts[writer.i()].leases.values().min().unwrap();
        run.crash(writer);
        let mut has_asked = false;
        loop {
            run.pass(Span::ms(10));
            let now = run.world.now;
            // Grants last two seconds longer than their holder relies on them.
            assert!(now < expiry + Span::ms(2_080), "seed {seed}: the lease is late");
            has_asked |= run.world.hosts.iter().any(asks_suspects);
            let mut leases = (0..3)
                .filter(|i| h(*i) != writer)
                .flat_map(|i| run.world.hosts[h(i).i()].leases.values());
            if leases.any(|until| *until > now) {
                assert!(now > expiry + Span::ms(1_980), "seed {seed}: the lease is early");
                break;
            }
        }
        assert!(has_asked, "seed {seed}");
        assert_eq!(heal_and_check(run), NONE, "seed {seed}");
    }
}

/// Returns a cluster of three hosts with one fenced replica, and the hosts, beginning with the replica's.
fn fenced_worker(factory: CoreFactory) -> (Run, [HostIx; 3]) {
    let mut run = formed_cluster(1, 3, factory);
    let mut spec = service("worker", "sim/web", 1);
    spec["Labels"] = json!({ "shoal.partition": "fenced" });
    run.operators.create(&mut run.world, h(0), spec);
    run.pass(Span::secs(60));
    let mut hosts = [h(0), h(1), h(2)];
    hosts.rotate_left(hosts_of(&run, "worker")[0].i());
    (run, hosts)
}

/// Waits for another host to run the worker, asserts that `owner` has stopped it by then, and returns the time taken.
#[track_caller]
fn await_failover(run: &mut Run, owner: HostIx) -> Span {
    let has_moved = |run: &Run| hosts_of(run, "worker").iter().any(|host| *host != owner);
    let elapsed = run.run_until(Span::secs(180), has_moved).expect("the majority takes over");
    assert_eq!(hosts_of(run, "worker").len(), 1, "it runs twice after {elapsed:?}");
    elapsed
}

/// Creates nodes with the `lan` profile, and with `wan` if they restart after the cluster has formed.
fn wan_after_restart() -> CoreFactory {
    let (lan, wan) = (real(), node_factory::real(Settings::wan()));
    Box::new(move |args| if args.records.is_empty() { lan(args) } else { wan(args) })
}

#[test]
fn a_drain_stops_a_fenced_replica_first() {
    let drain = |factory| {
        let (mut run, [owner, ..]) = fenced_worker(factory);
        let id = run.world.hosts[owner.i()].id;
        run.operators.availability(&mut run.world, owner, id, "drain").unwrap();
        (run, owner)
    };
    let (mut run, owner) = drain(real());
    await_failover(&mut run, owner);
    assert_eq!(heal_and_check(run), NONE);
    let (mut run, _) = drain(mutated(Mutation::IgnoresPartitionPolicy));
    run.pass(Span::secs(30));
    assert!(heal_and_check(run).contains(&"fenced moves"));
}

#[test]
fn a_drain_moves_fenced_replicas_one_by_one_and_waits_for_each_successor() {
    let mut run = formed_cluster(1, 3, real());
    let set_availability = |run: &mut Run, host: HostIx, availability| {
        let id = run.world.hosts[host.i()].id;
        run.operators.availability(&mut run.world, h(0), id, availability).unwrap();
        run.pass(Span::secs(2));
    };
    [h(1), h(2)].into_iter().for_each(|host| set_availability(&mut run, host, "pause"));
    let mut spec = service("worker", "sim/slow", 3);
    spec["Labels"] = json!({ "shoal.partition": "fenced" });
    run.operators.create(&mut run.world, h(0), spec);
    let running = |run: &Run| run.core(h(0)).services()[0].running;
    run.pass(Span::secs(5));
    assert!(run.run_until(Span::secs(120), |run| running(run) == 3).is_some());
    [h(1), h(2)].into_iter().for_each(|host| set_availability(&mut run, host, "active"));
    set_availability(&mut run, h(0), "drain");
    let drain = Maintenance::Drain(run.world.hosts[0].id);
    let is_safe = |run: &Run| {
        assert!(running(run) >= 2, "{} replicas run", running(run));
        run.core(h(0)).pending(drain).is_empty()
    };
    assert!(run.run_until(Span::secs(400), is_safe).is_some());
    assert_eq!(running(&run), 3);
}

#[test]
fn scaling_down_and_up_does_not_overlap_a_fenced_replica() {
    let mut slow_stops = RunSpec::plain(1, 3);
    slow_stops.engine.stop = (Span::secs(8), Span::secs(8));
    let mut run = Run::new(&slow_stops, real());
    run.pass(Span::secs(10));
    let mut spec = service("worker", "sim/web", 1);
    spec["Labels"] = json!({ "shoal.partition": "fenced" });
    run.operators.create(&mut run.world, h(0), spec);
    run.pass(Span::secs(30));
    let containers = |run: &Run| {
        let all = run.world.hosts.iter().flat_map(|host| host.engine.running());
        Vec::from_iter(all.map(|container| container.task))
    };
    let (old, id) = (containers(&run), run.core(h(0)).services()[0].id);
    for replicas in [0, 1] {
        run.operators.scale(&mut run.world, h(0), id, replicas).unwrap();
        run.pass(Span::secs(1));
    }
    assert_eq!(containers(&run), old, "the old task is still stopping");
    let is_replaced = |run: &Run| {
        let now = containers(run);
        assert!(now.len() < 2, "it runs twice");
        now.len() == 1 && now != old
    };
    assert!(run.run_until(Span::secs(60), is_replaced).is_some());
}

#[test]
fn a_fenced_replica_stays_on_a_drained_host_without_a_successor() {
    let (mut run, [owner, second, third]) = fenced_worker(real());
    for host in [second, third, owner] {
        let id = run.world.hosts[host.i()].id;
        run.operators.availability(&mut run.world, owner, id, "drain").unwrap();
        run.pass(Span::secs(20));
    }
    assert_eq!(hosts_of(&run, "worker"), [owner]);
}

#[test]
fn fenced_replica_on_a_hung_engine_is_gone_before_the_majority_starts_it() {
    let (mut run, [owner, ..]) = fenced_worker(real());
    run.world.with_engine(owner, |engine, _, out| engine.hang(out));
    run.isolate(&[owner]);
    await_failover(&mut run, owner);
    for _ in 0..50 {
        run.pass(Span::secs(1));
        assert!(matches!(hosts_of(&run, "worker")[..], [host] if host != owner));
    }
}

#[test]
fn grace_period_counts_towards_fencing_but_a_restart_stops_nothing() {
    let (mut run, [owner, second, third]) = fenced_worker(real());
    let is_stopped = |run: &Run| hosts_of(run, "worker").is_empty();
    run.isolate(&[third]);
    for _ in 0..3 {
        run.world.kill_process(second, Some(Span::secs(18)));
        assert_eq!(run.run_until(Span::secs(25), is_stopped), None);
    }
    run.world.kill_process(second, None);
    assert!(run.run_until(Span::secs(30), is_stopped).is_some(), "it still runs on {owner}");
}

#[test]
fn host_that_regains_the_majority_waits_for_the_other_side_to_stop() {
    for swapped in [false, true] {
        let (mut run, [owner, second, third]) = fenced_worker(real());
        let partition = run.isolate(&[if swapped { second } else { third }]);
        run.pass(Span::secs(60));
        run.isolate(&[owner]);
        run.pass(Span::secs(5));
        run.world.remove_link_fault(partition);
        await_failover(&mut run, owner);
    }
}

#[test]
fn majority_that_restarts_during_a_partition_waits_for_the_other_side_to_stop() {
    let (mut run, [owner, second, third]) = fenced_worker(real());
    run.isolate(&[owner]);
    run.world.kill_process(second, Some(Span::secs(1)));
    run.world.kill_process(third, Some(Span::secs(1)));
    await_failover(&mut run, owner);
}

/// A new process sees the other members as unstable, not as down, until its own probes have failed.
#[test]
fn node_that_restarts_in_a_minority_stops_its_replica_within_half_the_timeout() {
    let (mut run, [owner, ..]) = fenced_worker(real());
    run.isolate(&[owner]);
    run.world.kill_process(owner, Some(Span::secs(1)));
    let is_stopped = |run: &Run| !hosts_of(run, "worker").contains(&owner);
    assert!(run.run_until(Span::secs(13), is_stopped).is_some());
}

#[test]
fn host_that_boots_in_a_minority_does_not_restart_its_replica() {
    let (mut run, [owner, ..]) = fenced_worker(real());
    run.crash(owner);
    await_failover(&mut run, owner);
    run.isolate(&[owner]);
    run.boot(owner);
    let is_restarted = |run: &Run| hosts_of(run, "worker").contains(&owner);
    assert_eq!(run.run_until(Span::secs(60), is_restarted), None);
}

/// The first owner was cut off before the claim, and the only witness forgets it in a restart.
#[test]
fn new_majority_waits_for_a_claim_that_none_of_its_members_knows() {
    let (mut run, [owner, second, third]) = fenced_worker(real());
    let partition = run.isolate(&[owner]);
    await_failover(&mut run, owner);
    let successor = hosts_of(&run, "worker")[0];
    let witness = if successor == second { third } else { second };
    run.isolate(&[successor]);
    run.world.kill_process(witness, Some(Span::secs(6)));
    run.pass(Span::secs(5));
    run.world.remove_link_fault(partition);
    await_failover(&mut run, successor);
}

#[test]
fn majority_waits_by_the_slower_profile_of_the_lost_host() {
    let (mut run, [owner, ..]) = fenced_worker(wan_after_restart());
    run.world.restart_process(owner, Span::secs(1));
    assert_eq!(run.run_until(Span::secs(60), |run| hosts_of(run, "worker") != [owner]), None);
    run.isolate(&[owner]);
    assert!(await_failover(&mut run, owner) >= Span::secs(120));
}

#[test]
fn host_whose_slower_profile_is_unknown_to_the_majority_stops_in_time() {
    let (mut run, [owner, ..]) = fenced_worker(wan_after_restart());
    run.isolate(&[owner]);
    run.world.kill_process(owner, Some(Span::secs(18)));
    await_failover(&mut run, owner);
}

#[test]
fn volume_has_exactly_one_lease_while_the_profile_changes_host_by_host() {
    let holders = |run: &Run| -> Vec<HostIx> {
        let has_lease = |host: &&Host| host.leases.values().any(|until| *until > run.world.now);
        run.world.hosts.iter().filter(has_lease).map(|host| host.ix).collect()
    };
    for changed in 1..=3 {
        let mut run = Run::new(&RunSpec::plain(1, 3), wan_after_restart());
        create_database(&mut run);
        let writer = hosts_of(&run, "db")[0];
        for offset in 0..changed {
            run.world.restart_process(HostIx((writer.0 + offset) % 3), Span::secs(1));
            assert_eq!(run.run_until(Span::secs(40), |run| holders(run) != [writer]), None);
        }
        run.isolate(&[writer]);
        let has_moved = |run: &Run| holders(run).iter().any(|host| *host != writer);
        assert!(run.run_until(Span::secs(180), has_moved).is_some(), "{changed} changed");
        assert_eq!(holders(&run).len(), 1, "{changed} changed");
    }
}

#[test]
fn a_large_cluster_does_not_delay_the_start_of_a_fenced_task() {
    let time_to_start = |hosts: usize| {
        let mut script = Script::of(4_811, hosts);
        let mut db = service("db", "sim/web", 1);
        mount(&mut db, 1);
        let id = script.create(h(0), db);
        script.wait("the task", 60, |script| script.ready(id) == 1)
    };
    let (small, large) = (time_to_start(5), time_to_start(50));
    assert!(large < small + Span::secs(2), "{small:?} with 5 hosts, and {large:?} with 50");
}
