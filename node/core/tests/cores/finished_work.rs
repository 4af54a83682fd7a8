//! One-shot services whose tasks have finished permanently.

use crate::host::Host;
use membership::record::{Kind, Record};
use serde_json::{Value, json};
use shoal_model::io::runtime::{ContainerHealth, ContainerState};

fn once() -> Value {
    json!({
        "Name": "once",
        "TaskTemplate": { "ContainerSpec": { "Image": "x" }, "RestartPolicy": { "Condition": "on-failure" } },
        "Mode": { "Replicated": { "Replicas": 1 } },
    })
}

/// An unresponsive engine comes back with an exited or running container from the previous template.
#[test]
fn older_container_does_not_rerun_a_finished_slot() {
    let ended = ContainerState::Exited { code: 7, out_of_memory: false };
    for state in [ended, ContainerState::Running { health: ContainerHealth::None }] {
        let mut host = Host::new(&once());
        let mut older = host.engine.clone();
        older.values_mut().for_each(|found| found.state = state);
        host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
        host.exit_task(1, 0);
        host.engine = older;
        let mut host = host.restart();
        host.advance(60_000);
        assert_eq!((host.starts.len(), host.running().len()), (0, 0), "{state:?}");
    }
}

/// Regression test for seed 3200000041: a node received an update together with another node's completion of the new
/// template, and ran it again in the slot where it had run the previous one.
#[test]
fn update_already_completed_elsewhere_is_not_run_again() {
    let mut other = Host::with_index(1, &once());
    other.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
    other.exit_task(1, 0);
    let is_sent = |record: &&Record| matches!(record.key.kind, Kind::Service | Kind::Completions);
    let records: Vec<Record> = other.disk.values().filter(is_sent).cloned().collect();
    assert_eq!(records.len(), 2);
    for has_ended in [true, false] {
        let mut host = Host::new(&once());
        if has_ended {
            host.exit_task(1, 0);
        }
        host.receive_records(1, records.clone());
        host.advance(60_000);
        assert_eq!((host.starts.len(), host.running().len()), (1, 0), "has ended: {has_ended}");
    }
}

/// A finished service is updated, and the update is reverted while the new task is still running.
#[test]
fn reverting_to_a_finished_template_runs_it_again() {
    let mut host = Host::new(&once());
    host.exit_task(1, 0);
    host.update(|spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1));
    assert_eq!((host.starts.len(), host.running().len()), (2, 1));
    host.update(|spec| drop(spec["TaskTemplate"].as_object_mut().unwrap().remove("ForceUpdate")));
    host.advance(60_000);
    assert_eq!((host.starts.len(), host.running().len()), (3, 1));
}
