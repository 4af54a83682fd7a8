//! Jobs: each slot runs to completion once, whichever host fails, and is never rerun. The `jobs` check runs throughout;
//! these tests count the starts.

use membership::id::ServiceId;
use membership::record::Kind;
use serde_json::{Value, json};
use shoal_model::slot::{Slot, TaskState};
use simulations::workloads::script::{Script, h};

fn job(image: &str, slots: u64, max_concurrent: u64) -> Value {
    json!({
        "Name": "job",
        "TaskTemplate": { "ContainerSpec": { "Image": image } },
        "Mode": { "ReplicatedJob": { "TotalCompletions": slots, "MaxConcurrent": max_concurrent } },
    })
}

/// Returns the slots that a node reports as complete in the current iteration.
fn complete(script: &Script, host: u32, id: ServiceId) -> Vec<Slot> {
    let present = script.service(h(host), id).job.map(|job| job.iteration);
    let tasks = script.tasks(h(host)).into_iter().filter(|task| {
        task.service == id && task.state() == TaskState::Complete && task.iteration == present
    });
    let mut slots: Vec<Slot> = tasks.map(|task| task.slot()).collect();
    slots.sort();
    slots
}

fn records(script: &Script, host: u32) -> usize {
    let content = script.run.world.hosts[host as usize].disk.content();
    let live =
        |r: &&membership::record::Record| r.key.kind == Kind::Completions && !r.is_tombstone();
    content.records.values().filter(live).count()
}

/// Asserts that the job completes with `starts` starts, and that nothing else starts for three minutes.
fn assert_stays_complete(script: &mut Script, starts: u64) {
    script.wait_converged(120);
    assert_eq!(script.actions().0, starts, "started so far");
    script.pass(180);
    assert_eq!(script.actions().0, starts, "started since");
}

#[test]
fn job_respects_max_concurrent_and_runs_each_slot_once() {
    let mut script = Script::of(901, 3);
    let id = script.create(h(1), job("sim/job", 7, 2));
    let mut max_concurrent = 0;
    script.wait("done", 200, |script| {
        max_concurrent = max_concurrent.max(script.ready(id));
        script.check_converged().is_ok()
    });
    assert_eq!(max_concurrent, 2);
    assert_stays_complete(&mut script, 7);
    for host in 0..3 {
        assert_eq!(complete(&script, host, id), (0..7).map(Slot::Index).collect::<Vec<_>>());
        let view = script.service(h(host), id);
        assert_eq!((view.running, view.desired, view.completed), (0, 2, 7));
    }
    script.done();
}

#[test]
fn completed_slots_are_not_rerun_after_crashes() {
    for seed in 910..916 {
        let mut script = Script::of(seed, 3);
        let id = script.create(h(0), job("sim/job", 9, 3));
        script.wait("half done", 100, |script| script.service(h(0), id).completed >= 4);
        let there = script.id(h(2));
        let lost = script
            .tasks(h(0))
            .into_iter()
            .filter(|task| task.node == Some(there) && task.state() != TaskState::Complete);
        let lost = lost.count() as u64;
        script.crash(h(2));
        script.wait("completion on the survivors", 200, |script| {
            (0..2).all(|host| script.service(h(host), id).completed == 9)
        });
        // Only the slots that were running on the crashed host restart.
        let starts = script.actions().0;
        assert!((9..=9 + lost).contains(&starts), "{starts} starts, {lost} lost");
        script.boot(h(2));
        script.pass(40);
        (0..3).for_each(|n| script.crash(h(n)));
        script.pass(20);
        (0..3).for_each(|n| script.boot(h(n)));
        script.pass(20);
        assert_stays_complete(&mut script, starts);
        script.done();
    }
}

#[test]
fn completion_survives_an_immediate_crash_of_its_host() {
    let mut script = Script::of(902, 3);
    let id = script.create(h(0), job("sim/job", 1, 1));
    script.wait("a running task", 30, |script| script.counts(id).contains(&1));
    let holder = script.host_of(id).0;
    let other = (holder + 1) % 3;
    // The completion counts as soon as a peer has seen it, whether or not the record was replicated.
    script.wait("a peer to see the completion", 60, |script| {
        script.service(h(other), id).completed == 1
    });
    script.crash(h(holder));
    script.pass(60);
    assert_eq!(script.actions().0, 1);
    script.boot(h(holder));
    assert_stays_complete(&mut script, 1);
    script.done();
}

#[test]
fn update_or_scale_starts_a_new_iteration() {
    let mut script = Script::of(903, 3);
    let id = script.create(h(0), job("sim/job", 3, 3));
    script.wait_converged(60);
    let force = |spec: &mut Value| {
        let before = spec["TaskTemplate"]["ForceUpdate"].as_u64().unwrap_or(0);
        spec["TaskTemplate"]["ForceUpdate"] = json!(before + 1);
    };
    script.update(h(1), id, force).expect("accepted");
    script.wait("a new iteration", 30, |script| script.service(h(2), id).completed < 3);
    script.wait_converged(60);
    assert_eq!(script.actions().0, 6);
    assert_eq!(script.service(h(0), id).job.map(|job| job.iteration), Some(1));
    script.scale(h(2), id, 2).expect("accepted");
    script.wait("a new iteration", 30, |script| script.service(h(0), id).completed < 2);
    script.wait_converged(60);
    assert_eq!(complete(&script, 1, id), [Slot::Index(0), Slot::Index(1)]);
    // Force again during an iteration: running tasks are stopped and do not count.
    script.update(h(0), id, force).expect("accepted");
    script.wait("a new iteration", 30, |script| script.ready(id) == 2);
    script.update(h(0), id, force).expect("accepted");
    script.wait_converged(90);
    assert_eq!(script.service(h(0), id).job.map(|job| job.iteration), Some(4));
    // An identical update changes nothing.
    let starts = script.actions().0;
    script.update(h(0), id, |_| ()).expect("accepted");
    assert_stays_complete(&mut script, starts);
    script.done();
}

#[test]
fn failures_follow_the_restart_policy() {
    for (policy, attempts) in [
        (json!({ "Condition": "none" }), 1),
        (json!({ "Condition": "on-failure", "MaxAttempts": 2, "Delay": 100_000_000 }), 3),
    ] {
        let mut script = Script::of(904, 3);
        let mut spec = job("sim/crash", 2, 2);
        spec["TaskTemplate"]["RestartPolicy"] = policy;
        let id = script.create(h(0), spec);
        script.pass(60);
        assert_eq!(script.actions().0, 2 * attempts);
        let seen = script.service(h(1), id);
        assert_eq!((seen.running, seen.completed), (0, 0));
        // The permanent failure also survives a reboot.
        (0..3).for_each(|n| script.crash(h(n)));
        (0..3).for_each(|n| script.boot(h(n)));
        script.pass(60);
        assert_eq!(script.actions().0, 2 * attempts);
        let failed = script.tasks(h(2)).into_iter().filter(|t| t.state() == TaskState::Failed);
        assert!(failed.count() as u64 >= 2);
        script.done();
    }
}

#[test]
fn drained_host_stops_its_slot_before_another_starts_it() {
    let mut script = Script::of(905, 2);
    let mut spec = job("sim/web", 1, 1);
    spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] = json!(5_000_000_000_u64);
    let id = script.create(h(0), spec);
    script.wait("a running task", 30, |script| script.counts(id).contains(&1));
    let holder = script.host_of(id).0;
    script.availability(h(0), h(holder), "drain");
    let mut max_concurrent = 0;
    script.wait("the move", 60, |script| {
        let runs = |n: u32| {
            let containers = script.run.world.hosts[n as usize].engine.containers();
            containers.filter(|c| c.service == id && c.is_running()).count()
        };
        max_concurrent = max_concurrent.max(runs(0) + runs(1));
        script.counts(id)[1 - holder as usize] == 1
    });
    assert_eq!(max_concurrent, 1);
    script.remove(h(0), id).expect("accepted");
    script.pass(30);
    script.done();
}

#[test]
fn global_job_runs_once_on_every_existing_node() {
    let mut script = Script::of(906, 4);
    script.pass(20);
    script.crash(h(3));
    script.pass(20);
    let mut spec = job("sim/job", 1, 1);
    spec["Mode"] = json!({ "GlobalJob": {} });
    let id = script.create(h(0), spec);
    script.wait("done by three", 60, |script| script.service(h(0), id).completed == 3);
    script.pass(60);
    assert_eq!(script.actions().0, 3);
    // The host was a member when the job was created, so it runs its slot late.
    script.boot(h(3));
    script.wait("done by all", 60, |script| script.service(h(0), id).completed == 4);
    script.crash(h(1));
    script.pass(20);
    script.boot(h(1));
    script.pass(20);
    assert_stays_complete(&mut script, 4);
    script.done();
}

#[test]
fn completion_records_are_deleted_with_their_iteration_or_service() {
    let mut script = Script::of(907, 3);
    let id = script.create(h(0), job("sim/job", 6, 6));
    script.wait_converged(60);
    script.pass(5);
    assert!(records(&script, 0) >= 2, "completions were recorded");
    // The previous iteration is kept because it may become current again; older ones are deleted.
    script.scale(h(0), id, 1).expect("accepted");
    script.wait_converged(60);
    script.scale(h(0), id, 0).expect("accepted");
    script.wait("records of the last two iterations only", 120, |script| {
        script.check_converged().is_ok() && (0..3).all(|host| records(script, host) == 1)
    });
    script.remove(h(1), id).expect("accepted");
    script.wait("no records", 60, |script| (0..3).all(|host| records(script, host) == 0));
    script.pass(60);
    let containers = script.run.world.hosts.iter().map(|host| host.engine.containers().count());
    assert_eq!(containers.sum::<usize>(), 0);
    script.done();
}

#[test]
fn majority_job_does_not_run_in_the_minority() {
    let mut script = Script::of(908, 3);
    let partition = script.isolate(&[h(2)]);
    script.pass(20);
    let mut spec = job("sim/job", 5, 2);
    spec["Labels"] = json!({ "shoal.partition": "majority" });
    let id = script.create(h(0), spec);
    script.wait("done", 120, |script| script.service(h(0), id).completed == 5);
    script.heal_partition(partition);
    script.pass(30);
    assert_eq!(script.actions().0, 5);
    assert_stays_complete(&mut script, 5);
    script.done();
}

#[test]
fn global_job_lists_a_task_for_a_node_that_has_not_claimed_its_slot_yet() {
    let mut script = Script::of(3, 3);
    script.pass(15);
    script.freeze(h(2), true);
    let mut spec = job("sim/job", 1, 1);
    spec["Mode"] = json!({ "GlobalJob": {} });
    script.create(h(0), spec);
    let nodes: Vec<_> = script.tasks(h(0)).iter().map(|task| task.node).collect();
    assert_eq!(nodes.len(), 3);
    assert!(nodes.contains(&Some(script.id(h(2)))));
}
