//! Limits and retries for tasks that start slowly, and for engines that answer late or not at all.

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::io::Input;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeAction, RuntimeEvent,
    StartFailure,
};
use shoal_model::slot::TaskState;
use shoal_model::spec::files::{AssetKind, RedactedBytes};

use crate::harness::started_container;
use crate::host::Host;

const MINUTE: u64 = 60_000;

/// A host whose only task has been requested from an engine that answers when the test says so.
fn starting(health_check: Value) -> Host {
    let task = json!({ "ContainerSpec": { "Image": "x", "Healthcheck": health_check } });
    let mode = |replicas: u32| json!({ "Replicated": { "Replicas": replicas } });
    let mut host = Host::new(&json!({ "Name": "web", "TaskTemplate": task, "Mode": mode(0) }));
    host.slow_engine = Some(Vec::new());
    host.update(|spec| spec["Mode"] = mode(1));
    host.advance(1_000);
    host
}

/// Answers the start with a container that has not passed its health check.
fn run_unchecked(host: &mut Host, health_allowance: Millis) {
    let Some((id, RuntimeAction::Start(request))) =
        host.slow_engine.take().and_then(|mut open| open.pop())
    else {
        panic!("no start is open");
    };
    let state = ContainerState::Running { health: ContainerHealth::Starting };
    let found = ObservedContainer { state, health_allowance, ..started_container(&request) };
    host.engine.insert(found.container.clone(), found.clone());
    host.feed(Input::Done { id, result: ActionResult::Started(Box::new(found)) });
}

fn has_failure(host: &Host) -> bool {
    host.node
        .tasks()
        .iter()
        .any(|task| matches!(task.state(), TaskState::Failed | TaskState::Rejected))
}

#[test]
fn a_health_check_gets_its_whole_start_period_from_the_spec_or_the_image() {
    let second = 1_000_000_000_i64;
    let check = |start_secs| json!({ "Test": ["CMD", "true"], "Interval": second, "Timeout": second, "StartPeriod": start_secs * second });
    for (check, reported_minutes, limit_minutes) in
        [(check(0), 0, 5), (check(600), 0, 11), (Value::Null, 20, 21)]
    {
        let mut host = starting(check);
        run_unchecked(&mut host, Millis(reported_minutes * MINUTE));
        host.advance(limit_minutes * MINUTE - 1_000);
        assert!(!has_failure(&host), "before {limit_minutes} min");
        host.advance(10_000);
        assert!(has_failure(&host), "after {limit_minutes} min");
    }
}

#[test]
fn a_missing_health_report_is_no_failure_while_the_engine_is_slow_or_lost() {
    for (begin, end) in [
        (RuntimeEvent::EngineSlow(true), RuntimeEvent::EngineSlow(false)),
        (
            RuntimeEvent::EngineLost { reason: "silent".into() },
            RuntimeEvent::EngineBack { version: "28".into() },
        ),
    ] {
        let mut host = starting(Value::Null);
        run_unchecked(&mut host, Millis::ZERO);
        host.advance(4 * MINUTE + 50_000);
        host.feed(Input::Runtime(begin));
        host.advance(30_000);
        host.feed(Input::Runtime(end));
        host.advance(55_000);
        assert!(!has_failure(&host));
        host.advance(10_000);
        assert!(has_failure(&host));
    }
}

#[test]
fn a_start_may_take_long_and_unanswered_ones_are_repeated_ever_more_rarely() {
    let mut host = starting(Value::Null);
    host.advance(7 * MINUTE);
    let mut tasks = Vec::new();
    for _ in 0..120 {
        for (id, action) in host.slow_engine.replace(Vec::new()).unwrap_or_default() {
            let RuntimeAction::Start(request) = action else { panic!("{action:?}") };
            tasks.push(request.task);
            let reason = StartFailure::EngineUnavailable;
            let result =
                ActionResult::StartFailed { reason, message: "no response".to_owned().into() };
            host.feed(Input::Done { id, result });
        }
        host.advance(1_000);
    }
    // After 0.5, 1, 2, 4, 8, 16, 30 and 30 s.
    assert_eq!(tasks, [tasks[0]; 9]);
    assert!(!has_failure(&host));
}

#[test]
fn a_task_whose_share_is_not_mounted_waits_and_says_why() {
    let mut host = starting(Value::Null);
    let mut tasks = Vec::new();
    for _ in 0..3 {
        host.advance(5_000);
        let Some((id, RuntimeAction::Start(request))) =
            host.slow_engine.replace(Vec::new()).and_then(|mut open| open.pop())
        else {
            panic!("no start is open");
        };
        tasks.push(request.task);
        let (reason, message) =
            (StartFailure::NotMounted, "/mnt/nfs is not mounted".to_owned().into());
        host.feed(Input::Done { id, result: ActionResult::StartFailed { reason, message } });
    }
    assert_eq!(tasks, [tasks[0]; 3]);
    assert!(!has_failure(&host));
    host.advance(1_000);
    let shown = format!("{:?}", host.node.tasks());
    assert!(shown.contains("waiting for a mount") && shown.contains("/mnt/nfs is not"), "{shown}");
}

#[test]
fn a_config_that_is_changed_back_after_a_failed_refresh_is_written_again() {
    let mut host =
        Host::new(&json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } }));
    let content = |text: &str| RedactedBytes::new(text.as_bytes().to_vec());
    let (kind, spec) = (AssetKind::Config, json!({ "Name": "site" }));
    host.command(Command::CreateAsset { kind, spec, content: content("first") });
    let (id, version) = (host.node.assets(kind)[0].id, host.node.assets(kind)[0].version);
    // A task notes the content of a config only if that has been replaced before.
    let signal = Some("HUP".to_owned());
    host.command(Command::ReplaceConfig { id, version, content: content("old"), signal });
    let file = json!({ "Name": "site", "UID": "0", "GID": "0", "Mode": 292 });
    let configs = json!([{ "ConfigID": id.to_string(), "ConfigName": "site", "File": file }]);
    host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Configs"] = configs);
    host.advance(MINUTE);

    host.slow_engine = Some(Vec::new());
    for text in ["new", "old"] {
        let (version, signal) = (host.node.assets(kind)[0].version, Some("HUP".to_owned()));
        host.command(Command::ReplaceConfig { id, version, content: content(text), signal });
        host.advance(MINUTE / 6);
        let Some((id, RuntimeAction::Refresh { files, .. })) =
            host.slow_engine.as_mut().and_then(Vec::pop)
        else {
            panic!("the task does not get the {text} content");
        };
        assert_eq!(files.files[0].content, content(text));
        let result = ActionResult::RefreshFailed { message: "cannot send the signal".to_owned() };
        host.feed(Input::Done { id, result });
    }
}
