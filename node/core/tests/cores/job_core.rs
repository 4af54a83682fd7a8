//! Jobs on a single core: the slots that it starts, the completions that it records, and recovery after a restart.

use std::collections::{BTreeMap, BTreeSet};

use crate::harness::{SERVICE, now, records};
use crate::host::Host;
use membership::record::{Key, Kind, Record};
use serde_json::{Value, json};
use shoal_core::Input;
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::ContainerState;
use shoal_model::slot::Slot;

fn job(slots: u32, max_concurrent: u32) -> Value {
    json!({
        "Name": "job",
        "TaskTemplate": { "ContainerSpec": { "Image": "job" }, "RestartPolicy": { "Delay": 1 } },
        "Mode": { "ReplicatedJob": { "TotalCompletions": slots, "MaxConcurrent": max_concurrent } },
    })
}

fn slots(slots: impl IntoIterator<Item = u32>) -> BTreeSet<Slot> {
    slots.into_iter().map(Slot::Index).collect()
}

#[test]
fn lowest_unfinished_slots_run_up_to_the_concurrency_limit() {
    let mut host = Host::new(&job(5, 2));
    assert_eq!(host.running(), slots([0, 1]));
    host.exit_task(1, 0);
    assert_eq!(host.running(), slots([0, 2]));
    host.exit_task(2, 7);
    assert_eq!(
        host.running(),
        slots([0, 2]),
        "the failed slot is retried, and no other slot starts"
    );
    for slot in [0, 2, 3, 4] {
        host.exit_task(slot, 0);
    }
    host.advance(120_000);
    assert_eq!(host.running(), slots([]));
    assert_eq!(host.starts.len(), 6);
    let view = host.view();
    assert_eq!((view.running, view.desired, view.completed), (0, 2, 5));
}

#[test]
fn restarted_daemon_resumes_from_the_records() {
    let mut host = Host::new(&job(4, 2));
    host.exit_task(0, 0);
    host.exit_task(1, 0);
    let mut host = host.restart();
    assert_eq!(host.running(), slots([2, 3]), "they were adopted");
    assert_eq!(host.starts, []);
    // A task that exited during the restart is detected by its container. The other completions come from disk.
    for found in host.engine.values_mut().filter(|found| found.slot == Slot::Index(2)) {
        found.state = ContainerState::Exited { code: 0, out_of_memory: false };
    }
    let mut host = host.restart();
    assert_eq!((host.view().completed, host.running()), (3, slots([3])));
    host.exit_task(3, 0);
    host.engine.clear();
    let mut host = host.restart();
    host.advance(120_000);
    assert_eq!((host.view().completed, host.starts.len()), (4, 0));
}

#[test]
fn permanent_failures_are_recorded_like_completions() {
    let mut spec = job(3, 1);
    spec["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": "none" });
    let mut host = Host::new(&spec);
    host.exit_task(0, 1);
    assert_eq!(host.running(), slots([1]), "the others continue");
    host.exit_task(1, 0);
    host.engine.clear();
    let host = host.restart();
    assert_eq!((host.starts.clone(), host.view().completed), (vec![Slot::Index(2)], 1));
}

#[test]
fn each_change_starts_an_iteration_and_only_the_current_one_counts() {
    let mut host = Host::new(&job(2, 2));
    host.exit_task(0, 0);
    host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
    assert_eq!(host.running(), slots([0, 1]));
    assert_eq!(host.view().job.map(|job| job.iteration), Some(1));
    assert_eq!(host.view().completed, 0);
    // Reverting the spec reruns the job, because it is a new iteration.
    host.exit_task(0, 0);
    host.exit_task(1, 0);
    host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(0));
    assert_eq!((host.running(), host.view().completed), (slots([0, 1]), 0));
    let starts = host.starts.len();
    host.update(|_| ());
    assert_eq!((host.starts.len(), host.view().job.map(|job| job.iteration)), (starts, Some(2)));
    let iterations: BTreeSet<Option<u64>> =
        host.node.tasks().into_iter().map(|task| task.iteration).collect();
    assert_eq!(iterations, BTreeSet::from([Some(0), Some(1), Some(2)]));
    host.update(|spec| spec["UpdateConfig"] = json!({ "Parallelism": 1 }));
    assert_eq!(host.replies.last().map(String::as_str), Some("Jobs may not have an update config"));
}

#[test]
fn removing_the_service_deletes_its_completions() {
    let mut host = Host::new(&job(1, 1));
    host.exit_task(0, 0);
    let live = |host: &Host| {
        let of = |r: &&Record| r.key.kind == Kind::Completions && !r.is_tombstone();
        host.disk.values().filter(of).count()
    };
    assert_eq!(live(&host), 1);
    host.feed(Input::Command { id: CommandId(1), command: Command::RemoveService { id: SERVICE } });
    host.advance(30_000);
    assert_eq!((live(&host), host.engine.len()), (0, 0));
}

/// Regression test for seeds 100620, 210471 and 210498: a host that had completions of a job's next iteration, but not
/// its spec, reran slots of the previous iteration.
#[test]
fn node_that_missed_an_iteration_does_not_rerun_the_previous_one() {
    let mut host = Host::new(&job(2, 2));
    host.exit_task(0, 0);
    host.exit_task(1, 0);
    let key = Key { kind: Kind::Service, id: SERVICE.0 };
    let before = host.disk.get(&key).cloned().expect("the service is stored");
    host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
    host.exit_task(0, 0);
    let current = host.disk.insert(key, before).expect("the update is stored");
    host.engine.clear();
    let mut host = host.restart();
    host.advance(500_000);
    assert_eq!(host.starts, [], "no peer can provide the missing record");
    // The missing record arrives.
    host.disk.insert(key, current);
    let host = host.restart();
    assert_eq!((host.starts.clone(), host.view().completed), (vec![Slot::Index(1)], 1));
}

#[test]
fn waiting_for_a_missed_iteration_times_out() {
    let mut host = Host::new(&job(1, 1));
    let key = Key { kind: Kind::Service, id: SERVICE.0 };
    let before = host.disk.get(&key).cloned().expect("the service is stored");
    host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
    host.exit_task(0, 0);
    host.disk.insert(key, before);
    host.engine.clear();
    let mut host = host.restart();
    assert_eq!(host.starts, []);
    host.advance(700_000);
    assert_eq!(host.starts, [Slot::Index(0)]);
}

/// Regression test for seed 806315268: the winner of two concurrent edits changed after the clocks jumped back. Its
/// finished slots ran again, because the other edit's completions had overwritten them.
#[test]
fn completions_survive_a_change_of_the_winning_edit() {
    let mut host = Host::new(&job(1, 1));
    let key = Key { kind: Kind::Service, id: SERVICE.0 };
    let edit = |host: &mut Host, before: &Record, image: &str| {
        let mut edit = before.clone();
        let mut body: Value =
            serde_json::from_slice(before.body.as_ref().expect("the record has a body"))
                .expect("the body is JSON");
        body["spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
        body["job"]["iteration"] = json!(1);
        edit.body = Some(serde_json::to_vec(&body).expect("the body is serializable"));
        host.disk.insert(key, edit);
    };
    let before = host.disk.get(&key).cloned().expect("the service is stored");
    for image in ["one", "other"] {
        edit(&mut host, &before, image);
        host.engine.clear();
        host = host.restart();
        assert_eq!((host.starts.len(), host.view().completed), (1, 0), "{image}");
        host.exit_task(0, 0);
    }
    edit(&mut host, &before, "one");
    host.engine.clear();
    let host = host.restart();
    assert_eq!((host.starts.clone(), host.view().completed), (vec![], 1));
}

/// Regression test for seed 500172: a slot was restarted while its completion record was being persisted.
#[test]
fn slot_is_not_started_while_its_completion_is_being_persisted() {
    // The other host does not reach the first one.
    let mut unfenced = job(2, 2);
    unfenced["Labels"] = json!({ "shoal.partition": "available" });
    let mut other = Host::with_index(1, &unfenced);
    other.exit_task(0, 0);
    let is_end = |record: &&Record| record.key.kind == Kind::Completions;
    let end = other.disk.values().find(is_end).cloned().expect("the completion is stored");
    let mut host = Host::new(&job(2, 2));
    host.slow_disk = Some(Vec::new());
    host.receive_records(1, vec![end]);
    host.exit_task(0, 7);
    assert_eq!(host.starts.len(), 2, "the failed slot was retried too early");
    for write in host.slow_disk.take().expect("writes are queued") {
        host.feed(Input::Persisted { id: write, result: Ok(()) });
    }
    host.advance(30_000);
    assert_eq!((host.starts.len(), host.view().completed), (2, 1));
    host.exit_task(1, 7);
    assert_eq!(host.starts.len(), 3, "the others continue");
}

/// Regression test for seed 2619319518: two hosts with the same key overwrote each other's completions.
#[test]
fn completions_of_cloned_hosts_are_merged() {
    let ends = |incarnation: u64, slot: u32| {
        let disk = Host::new(&job(2, 2)).disk;
        let mut host = Host::boot(0, disk, BTreeMap::new(), 0, incarnation);
        host.exit_task(slot, 0);
        host.disk
    };
    let mut disk = ends(2, 0);
    disk.extend(ends(3, 1));
    let host = Host::boot(1, disk, BTreeMap::new(), 60_000, 1);
    assert_eq!((host.starts.clone(), host.view().completed), (vec![], 2));
}

#[test]
fn noop_update_advances_the_version_and_restarts_nothing() {
    let web = json!({
        "Name": "web",
        "TaskTemplate": { "ContainerSpec": { "Image": "web" } },
        "Mode": { "Replicated": { "Replicas": 2 } },
    });
    for spec in [web, job(2, 2)] {
        let mut host = Host::new(&spec);
        for _ in 0..2 {
            let (before, starts) = (host.view(), host.starts.len());
            host.update(|_| {});
            let after = host.view();
            assert!(after.version > before.version, "{before:?} {after:?}");
            assert_eq!(after.previous_spec, Some(before.spec.clone()));
            assert_eq!((&after.spec, host.starts.len()), (&before.spec, starts));
            assert_eq!(after.job, before.job);
        }
        let before_restart = host.view();
        let host = host.restart();
        assert_eq!(
            (host.view().version, host.view().previous_spec),
            (before_restart.version, before_restart.previous_spec)
        );
    }
}

/// Docker clients see an untouched node as not being part of a swarm.
#[test]
fn node_is_untouched_until_it_has_objects_or_peers() {
    let alone: BTreeMap<_, _> = records(1, 1)
        .into_iter()
        .filter(|record| record.key.kind != Kind::Service)
        .map(|record| (record.key, record))
        .collect();
    let host = Host::boot(0, alone.clone(), BTreeMap::new(), 0, 1);
    assert!(host.node.is_untouched());
    assert!(!Host::new(&job(1, 1)).node.is_untouched(), "it has a service");
    let (mut two, other) = (alone, records(2, 1).pop().unwrap());
    two.insert(other.key, other);
    assert!(!Host::boot(0, two, BTreeMap::new(), 0, 1).node.is_untouched(), "it is not alone");
}

/// Corresponds to `docker swarm leave --force` on the only node.
#[test]
fn reset_stops_all_tasks_and_leaves_the_node_untouched() {
    let web = json!({
        "Name": "web",
        "TaskTemplate": { "ContainerSpec": { "Image": "web" } },
        "Mode": { "Replicated": { "Replicas": 2 } },
    });
    let mut host = Host::new(&web);
    assert_eq!(host.engine.len(), 2);
    host.feed(Input::Command { id: CommandId(1), command: Command::ResetCluster });
    host.advance(30_000);
    assert!(host.node.is_untouched() && host.engine.is_empty(), "{:?}", host.replies);
}

#[test]
fn a_run_fails_at_its_time_limit_which_a_restart_does_not_extend() {
    let mut global = job(1, 1);
    global["Mode"] = json!({ "GlobalJob": {} });
    for (spec, running) in [(job(3, 2), 2), (global, 1)] {
        let mut host = Host::new(&spec);
        host.update(|spec| spec["Labels"] = json!({ "shoal.timeout": "1m" }));
        host.advance(15_000);
        // It lasts 31 s.
        let mut host = host.restart();
        assert_eq!(host.running().len(), running, "{spec}");
        host.advance(20_000);
        assert_eq!((host.running(), host.starts.len()), (slots([]), 0), "{spec}");
        let outages = host.node.outages(now(host.at).wall);
        assert!(outages[0].to_string().ends_with("longer than its deadline"), "{outages:?}");

        host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
        host.advance(30_000);
        assert_eq!(host.running().len(), running, "the next run has its own time: {spec}");
    }
}
