//! The progress and the failures that follow from lists of tasks.

use serde_json::{Value, json};
use shoal_client::docker::parse;

use super::*;

fn progress(service: &Value, tasks: &Value, nodes: &Value) -> Progress {
    super::progress(&parse(service), &parse::<Vec<_>>(tasks), &parse::<Vec<_>>(nodes))
}

fn job_progress(service: &Value, tasks: &Value) -> Progress {
    super::job_progress(&parse(service), &parse::<Vec<_>>(tasks))
}

fn task(slot: u32, node: &str, desired: &str, state: &str) -> Value {
    json!({"Slot": slot, "NodeID": node, "DesiredState": desired, "Status": {"State": state}})
}

fn replicated(replicas: u64) -> Value {
    json!({"Spec": {"Mode": {"Replicated": {"Replicas": replicas}}}})
}

fn nodes() -> Value {
    json!([{"ID": "a", "Status": {"State": "ready"}}, {"ID": "b", "Status": {"State": "down"}}])
}

#[test]
fn only_a_new_rollback_fails_the_update() {
    let status = |state: &str, at: &str| {
        parse::<Service>(&json!({"UpdateStatus": {"State": state, "StartedAt": at}}))
    };
    let (old, new) = (status("rollback_completed", "1"), status("rollback_completed", "2"));
    let before = old.clone();
    assert!(Operation::Change(Some(&before)).failed(&new));
    assert!(Operation::Change(None).failed(&status("rollback_started", "2")));
    assert!(!Operation::Change(Some(&before)).failed(&old));
    assert!(!Operation::Change(Some(&before)).failed(&status("completed", "2")));
    assert!(!Operation::Rollback.failed(&new));
}

#[test]
fn only_a_forced_update_runs_a_scheduled_job() {
    let job = |schedule: &str, forced: u64| {
        parse::<Service>(
            &json!({ "Spec": { "Labels": { "shoal.schedule": schedule }, "TaskTemplate": { "ForceUpdate": forced } } }),
        )
    };
    let (before, forced) = (job("@daily", 1), job("@daily", 2));
    assert!(Operation::Change(Some(&before)).runs_job(&forced));
    assert!(Operation::Change(Some(&before)).runs_job(&job("", 1)));
    assert!(!Operation::Change(Some(&before)).runs_job(&before));
    assert!(!Operation::Change(None).runs_job(&before));
    assert!(!Operation::Rollback.runs_job(&forced));
}

#[test]
fn each_slot_counts_once_and_down_nodes_do_not() {
    let tasks = json!([
        task(1, "a", "running", "running"),
        task(1, "a", "shutdown", "failed"),
        task(2, "b", "running", "running"),
        task(3, "a", "running", "starting"),
        task(3, "a", "running", "running"),
    ]);
    let actual = progress(&replicated(3), &tasks, &nodes());
    assert_eq!((actual.desired, actual.running), (3, 1));
    assert_eq!(actual.reasons, BTreeMap::from([("starting".to_owned(), 1)]));
    assert!(!actual.is_ready(false));
}

#[test]
fn a_hold_is_recognised_by_its_value_or_else_by_the_sentence_of_the_previous_release() {
    let hold = |status: Value| {
        let tasks = json!([{"Slot": 1, "DesiredState": "running", "Status": status}]);
        progress(&replicated(1), &tasks, &nodes()).hold
    };
    let reason = Obstacle::AwaitsResume { hold: "it is a drill".into(), service: "db".into() };
    let (text, value) = (reason.to_string(), Reason::from(reason));
    assert_eq!(
        hold(json!({"State": "pending", "Err": "x", "Reason": value})).unwrap(),
        "pending: x"
    );
    assert_eq!(hold(json!({"State": "pending", "Err": text, "Reason": {"Other": text}})), None);
    assert!(hold(json!({"State": "pending", "Err": text})).is_some());
}

#[test]
fn scale_down_converges_once_surplus_tasks_are_marked_for_removal() {
    let mut tasks = json!([task(1, "a", "running", "running"), task(2, "a", "running", "running")]);
    assert!(!progress(&replicated(1), &tasks, &nodes()).is_ready(false));
    tasks[1]["DesiredState"] = json!("remove");
    assert!(progress(&replicated(1), &tasks, &nodes()).is_ready(false));
    assert!(progress(&replicated(0), &json!([]), &nodes()).is_ready(false));
}

#[test]
fn a_global_service_needs_at_least_one_task() {
    let global = json!({"Spec": {"Mode": {"Global": {}}}});
    assert!(!progress(&global, &json!([]), &nodes()).is_ready(true));
    let tasks = json!([{"NodeID": "a", "DesiredState": "running", "Status": {"State": "running"}}]);
    assert!(progress(&global, &tasks, &nodes()).is_ready(true));
}

#[test]
fn job_progress_counts_only_the_current_iteration() {
    let job = json!({
        "Spec": {"Mode": {"ReplicatedJob": {"TotalCompletions": 3, "MaxConcurrent": 2}}},
        "JobStatus": {"JobIteration": {"Index": 4}},
    });
    let of = |iteration: u64, slot, desired, state| {
        let mut task = task(slot, "b", desired, state);
        task["JobIteration"] = json!({"Index": iteration});
        task
    };
    let tasks = json!([
        of(4, 0, "shutdown", "failed"),
        of(4, 0, "complete", "complete"),
        of(4, 1, "shutdown", "failed"),
        of(4, 1, "complete", "running"),
        of(3, 2, "complete", "complete"),
        of(4, 2, "shutdown", "failed"),
    ]);
    let actual = job_progress(&job, &tasks);
    assert_eq!((actual.desired, actual.running, actual.failed), (3, 1, 1));
    let global =
        json!({"Spec": {"Mode": {"GlobalJob": {}}}, "JobStatus": {"JobIteration": {"Index": 0}}});
    let actual = job_progress(&global, &json!([]));
    assert_eq!((actual.desired, actual.running), (1, 0));
}

#[test]
fn the_start_period_is_shown_until_it_is_over() {
    let mut service = replicated(1);
    service["Spec"]["TaskTemplate"]["ContainerSpec"]["Healthcheck"] =
        json!({"StartPeriod": 600_000_000_000_u64});
    let reasons = |progress: Progress| String::from_iter(progress.reasons.into_keys());
    for (since, expected) in [
        ("2999-01-01T00:00:00Z", "starting, in its start period of 600 s"),
        ("2001-01-01T00:00:00Z", "starting"),
    ] {
        let mut starting = task(1, "a", "running", "starting");
        starting["Status"]["Timestamp"] = json!(since);
        assert_eq!(reasons(progress(&service, &json!([starting]), &nodes())), expected);
    }
    let reported = ServiceProgress { is_starting: true, ..ServiceProgress::default() };
    let hidden = HiddenReplacement::default().describe(&parse(&service), &reported);
    assert_eq!(hidden.unwrap(), "starting, in its start period of 600 s");
}

#[test]
fn a_task_that_lacks_its_image_counts_as_one_failure() {
    let rejected = |count: u32| {
        parse::<Vec<Task>>(&Value::from_iter(
            (0..count).map(|id| json!({"ID": id.to_string(), "Status": {"State": "rejected"}})),
        ))
    };
    let mut seen = BTreeSet::new();
    let counts = [3, 3, 4].map(|count| find_new_failures(&rejected(count), &mut seen).len());
    assert_eq!(counts, [3, 0, 1]);
}

#[test]
fn update_monitor_sets_the_stable_time() {
    assert_eq!(stable_time(&Service::default()), Millis::from_secs(1));
    let service =
        |nanos: u64| parse::<Service>(&json!({"Spec": {"UpdateConfig": {"Monitor": nanos}}}));
    assert_eq!(stable_time(&service(0)), Millis::from_secs(1));
    assert_eq!(stable_time(&service(3_000_000_000)), Millis::from_secs(3));
}
