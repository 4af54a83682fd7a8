//! Tasks survive shoal's exit, and the next shoal process adopts them.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use membership::id::NodeId;
use serde_json::{Value, json};
use shoal_model::io::runtime::{ActionResult, ContainerState, ObservedContainer};
use shoal_runtime::process::ProcessRuntime;
use shoal_runtime::{Owner, Report, Runtime};

use crate::harness::{Harness, OWNER, RUNNING, alive, memory, sh, task, until};

/// Acts as shoal in a child process, for [`shoal_killed_after_starting`].
#[tokio::test]
async fn start_one_and_wait_to_be_killed() {
    let Ok(dir) = std::env::var("SHOAL_TEST_DATA_DIR") else { return };
    let mut harness = Harness::at(Path::new(&dir));
    let task = sh(&std::env::var("SHOAL_TEST_SCRIPT").unwrap());
    let found = harness.start(&task).await;
    use std::io::Write;
    writeln!(std::io::stdout(), "started {}", found.pid.unwrap()).unwrap();
    std::future::pending::<()>().await;
}

/// Returns the PID of a task whose shoal was killed with `kill -9`.
fn shoal_killed_after_starting(dir: &Path, script: &str) -> u32 {
    let mut shoal = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "adoption::start_one_and_wait_to_be_killed", "--nocapture"])
        .env("SHOAL_TEST_DATA_DIR", dir)
        .env("SHOAL_TEST_SCRIPT", script)
        .env("SHOAL_TOKEN", "a secret")
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lines = BufReader::new(shoal.stdout.take().unwrap()).lines().map_while(Result::ok);
    let pid = lines.filter_map(|line| line.strip_prefix("started ")?.parse().ok()).next();
    shoal.kill().unwrap();
    shoal.wait().unwrap();
    pid.expect("the other shoal started nothing")
}

/// Waits until a task's output ends with `end`, and returns all of it.
async fn wait_output(harness: &Harness, found: &ObservedContainer, end: &str) -> String {
    let path = harness.dir_of(found.task).join("stdout.log");
    let read = || std::fs::read_to_string(&path).unwrap();
    until("the task has written its output", || read().ends_with(end)).await;
    read()
}

async fn adopted(harness: &mut Harness) -> ObservedContainer {
    let mut all = harness.list().await;
    assert_eq!(all.len(), 1, "{all:?}");
    all.remove(0)
}

#[tokio::test]
async fn tasks_survive_kill_9_and_are_adopted_and_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let script = "echo token=$SHOAL_TOKEN; echo before; while :; do sleep 0.1; done";
    let pid = shoal_killed_after_starting(dir.path(), script);
    assert!(alive(pid));
    let mut harness = Harness::at(dir.path());
    let found = adopted(&mut harness).await;
    assert_eq!((found.pid, found.state), (Some(pid), RUNNING));
    let log = wait_output(&harness, &found, "before\n").await;
    assert_eq!(log, "token=\nbefore\n", "shoal's environment is not inherited");
    assert_eq!(harness.stop(&found, 5_000).await, ActionResult::Stopped);
    assert!(!alive(pid));
}

/// The next shoal process must know an adopted task's start time and whether it is stopping. A stop without a container
/// name, as after a lost start result, must also find the task.
#[tokio::test]
async fn start_time_and_pending_stop_survive_adoption() {
    let dir = tempfile::tempdir().unwrap();
    let pid = shoal_killed_after_starting(
        dir.path(),
        "trap '' TERM; echo ready; while :; do sleep 0.1; done",
    );
    let mut harness = Harness::at(dir.path());
    let found = adopted(&mut harness).await;
    assert!(!found.stopping);
    wait_output(&harness, &found, "ready\n").await;
    let started = found.started.expect("the start time was recorded");
    let since = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    assert!(u128::from(started.0) <= since && since - u128::from(started.0) < 60_000);
    // The task ignores the signal, so the stop stays in progress.
    let stop_action = |grace| shoal_model::io::runtime::RuntimeAction::Stop {
        task: found.task,
        container: String::new(),
        grace: membership::time::Millis(grace),
        retain: false,
    };
    harness.act(stop_action(600_000));
    until("the task is marked as stopping", || {
        let text = std::fs::read_to_string(harness.dir_of(found.task).join("task.json"));
        text.is_ok_and(|text| text.contains(r#""stopping":true"#))
    })
    .await;
    let mut next = Harness::at(dir.path());
    let again = adopted(&mut next).await;
    assert_eq!((again.stopping, again.started, again.state), (true, found.started, RUNNING));
    let id = next.act(stop_action(0));
    assert_eq!(next.done(id).await, ActionResult::Stopped);
    assert!(!alive(pid));
}

#[tokio::test]
async fn adopted_task_exit_is_reported_with_an_unknown_code() {
    let dir = tempfile::tempdir().unwrap();
    let pid = shoal_killed_after_starting(dir.path(), "exec sleep 1000");
    let mut harness = Harness::at(dir.path());
    let found = adopted(&mut harness).await;
    nix::sys::signal::kill(
        nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap()),
        nix::sys::signal::Signal::SIGKILL,
    )
    .unwrap();
    assert_eq!(harness.exit(found.task).await, -1);
    harness.clear().await;
}

/// The task exits while shoal is not running.
#[tokio::test]
async fn task_that_exited_during_downtime_is_reported_as_exited() {
    let dir = tempfile::tempdir().unwrap();
    let pid = shoal_killed_after_starting(dir.path(), "sleep 0.2");
    until("the task has exited", || !alive(pid)).await;
    let mut harness = Harness::at(dir.path());
    let found = adopted(&mut harness).await;
    if found.state == RUNNING {
        // The listing came before the first poll.
        assert_eq!(harness.exit(found.task).await, -1);
    } else {
        assert_eq!(found.state, ContainerState::Exited { code: -1, out_of_memory: false });
    }
    harness.clear().await;
}

fn edit_record(data_dir: &Path, change: impl FnOnce(&mut Value)) {
    let entry = std::fs::read_dir(data_dir.join("process")).unwrap().next().unwrap().unwrap();
    let path = entry.path().join("task.json");
    let mut record: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    change(&mut record);
    std::fs::write(&path, serde_json::to_vec(&record).unwrap()).unwrap();
}

/// Simulates a crash between starting a process and recording its PID.
#[tokio::test]
async fn unrecorded_process_is_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let pid = shoal_killed_after_starting(dir.path(), "exec sleep 1000");
    edit_record(dir.path(), |record| record["process"] = Value::Null);
    let mut harness = Harness::at(dir.path());
    let found = adopted(&mut harness).await;
    assert_eq!((found.pid, found.state), (Some(pid), RUNNING));
    harness.clear().await;
}

#[tokio::test]
async fn recorded_but_unstarted_task_can_be_started() {
    let dir = tempfile::tempdir().unwrap();
    let task = task(json!({"Command": ["true"]}));
    let mut harness = Harness::at(dir.path());
    harness.start(&task).await;
    harness.exit(task.task).await;
    drop(harness);
    edit_record(dir.path(), |record| {
        record["process"] = Value::Null;
        record["exit"] = Value::Null;
    });
    let mut harness = Harness::at(dir.path());
    assert_eq!(adopted(&mut harness).await.state, ContainerState::Created);
    harness.start(&task).await;
    assert_eq!(harness.exit(task.task).await, 0);
    harness.clear().await;
}

/// Another process now has the PID. It is neither mistaken for the task nor killed.
#[tokio::test]
async fn reused_pid_is_not_mistaken_for_the_task() {
    let dir = tempfile::tempdir().unwrap();
    let pid = shoal_killed_after_starting(dir.path(), "exec sleep 1000");
    for change in [
        |record: &mut Value| record["process"]["start_ticks"] = json!(1),
        |record: &mut Value| {
            record["boot"] = json!("another boot");
            record["exit"] = Value::Null;
        },
    ] {
        edit_record(dir.path(), change);
        let mut harness = Harness::at(dir.path());
        let found = adopted(&mut harness).await;
        if found.state == RUNNING {
            assert_eq!(harness.exit(found.task).await, -1);
        }
        assert!(alive(pid), "an unrelated process was killed");
    }
    let mut harness = Harness::at(dir.path());
    harness.clear().await;
    assert!(alive(pid), "an unrelated process was killed");
    // Clean up the process, which this test started.
    let group = nix::unistd::Pid::from_raw(i32::try_from(pid).unwrap());
    nix::sys::signal::killpg(group, nix::sys::signal::Signal::SIGKILL).unwrap();
}

/// Tasks also survive dropping the runtime within one process.
#[tokio::test]
async fn dropping_the_runtime_touches_no_task() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let found = harness.start(&sh("exec sleep 1000")).await;
    drop(harness);
    let mut harness = Harness::at(dir.path());
    assert_eq!(adopted(&mut harness).await, found);
    harness.clear().await;
}

#[tokio::test]
async fn tasks_of_another_node_are_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let found = harness.start(&sh("exec sleep 1000")).await;
    let other = Owner { node: NodeId(99), ..OWNER };
    let (other_runtime, mut reports) =
        ProcessRuntime::start(dir.path(), other, memory(other)).unwrap();
    other_runtime
        .act(shoal_model::io::runtime::ActionId(1), shoal_model::io::runtime::RuntimeAction::List);
    let listed = async {
        loop {
            if let Some(Report::Done { result, .. }) = reports.recv().await {
                return result;
            }
        }
    };
    assert_eq!(listed.await, ActionResult::Listed(Vec::new()));
    drop(other_runtime);
    assert!(alive(found.pid.unwrap()));
    harness.clear().await;
}
