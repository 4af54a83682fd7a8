//! The task lifecycle.

use futures_util::StreamExt;
use membership::id::AssetId;
use membership::time::Millis;
use serde_json::json;
use shoal_engine::logs::{LogOptions, LogSource};
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, RuntimeAction, RuntimeEvent, StartFailure,
};
use shoal_model::slot::{PortStatus, Protocol};
use shoal_model::spec::files::{AssetKind, RedactedBytes, SecretDriver, TaskFile, TaskFiles};
use shoal_runtime::Runtime;

use crate::harness::{FOLLOW_ALL, Harness, RUNNING, alive, sh, task, until};

#[tokio::test]
async fn a_task_starts_is_listed_stops_and_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    harness.event("begin", |e| matches!(e, RuntimeEvent::EngineBack { .. })).await;
    let mut task = sh("exec sleep 1000");
    task.ports = vec![PortStatus { protocol: Protocol::Tcp, target: 80, published: 8080 }];
    let found = harness.start(&task).await;
    assert_eq!((found.task, found.slot, found.state), (task.task, task.slot, RUNNING));
    assert_eq!(
        (found.epoch, found.template, found.created),
        (task.epoch, task.template, task.created)
    );
    assert_eq!(found.ports[0].published, 80, "the process runtime does not map ports");
    let pid = found.pid.unwrap();
    assert!(alive(pid));
    assert_eq!(harness.list().await, std::slice::from_ref(&found));
    assert_eq!(harness.start(&task).await, found, "a second start finds the first");
    assert_eq!(harness.stop(&found, 10_000).await, ActionResult::Stopped);
    assert!(!alive(pid) && !harness.dir_of(task.task).exists());
    harness
        .event("removal", |e| matches!(e, RuntimeEvent::Removed { task: t, .. } if *t == task.task))
        .await;
    assert_eq!(harness.list().await, []);
    assert_eq!(harness.stop(&found, 0).await, ActionResult::Stopped);
}

#[tokio::test]
async fn a_retained_task_keeps_its_log_and_is_marked_as_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let ready = dir.path().join("ready");
    let script = format!("trap '' TERM; echo deadlock; touch {}; sleep 1000", ready.display());
    let found = harness.start(&sh(&script)).await;
    until("the task has written its log", || ready.exists()).await;
    let (task, container) = (found.task, found.container.clone());
    let stop = harness.act(RuntimeAction::Stop { task, container, grace: Millis(0), retain: true });
    assert_eq!(harness.done(stop).await, ActionResult::Stopped);
    let listed = Vec::from_iter(
        harness.list().await.iter().map(|container| (container.state, container.stopping)),
    );
    assert!(matches!(listed[..], [(ContainerState::Exited { .. }, true)]), "{listed:?}");
    assert!(harness.output(task).await.contains("deadlock"));
    harness.clear().await;
}

#[tokio::test]
async fn task_exit_is_reported_with_its_code() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    for (script, code) in [("exit 3", 3), ("exit 0", 0), ("kill -9 $$", 137)] {
        let task = sh(script);
        harness.start(&task).await;
        assert_eq!(harness.exit(task.task).await, code, "{script}");
    }
    harness.clear().await;
    assert_eq!(std::fs::read_dir(harness.runtime.dir()).unwrap().count(), 0);
}

/// Like a container, a task stops entirely when its main process exits.
#[tokio::test]
async fn nothing_of_a_task_outlives_its_first_process() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let task = sh("sleep 1000 & echo $!; exit 5");
    harness.start(&task).await;
    assert_eq!(harness.exit(task.task).await, 5);
    let left: u32 = harness.output(task.task).await.trim().parse().unwrap();
    until("the rest of the group is gone", || !alive(left)).await;
    harness.clear().await;
}

#[tokio::test]
async fn stop_sends_the_signal_and_kills_after_the_grace_period() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let mark = dir.path().join("mark");
    let handles_signal = task(json!({
        "Command": ["sh", "-c", format!("trap 'echo bye > {}; exit 0' USR1; echo ready; while :; do sleep 0.1; done", mark.display())],
        "StopSignal": "SIGUSR1"
    }));
    let ignores_signal = sh("trap '' TERM; echo ready; while :; do sleep 0.1; done");
    for (task, grace) in [(&handles_signal, 20_000), (&ignores_signal, 200)] {
        let found = harness.start(task).await;
        let log = harness.dir_of(task.task).join("stdout.log");
        until("the trap is set", || std::fs::read(&log).is_ok_and(|text| text == b"ready\n")).await;
        assert_eq!(harness.stop(&found, grace).await, ActionResult::Stopped);
        assert!(!alive(found.pid.unwrap()));
    }
    assert_eq!(std::fs::read_to_string(mark).unwrap(), "bye\n");
}

#[tokio::test]
async fn health_changes_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let health_file = dir.path().join("well");
    std::fs::write(&health_file, "").unwrap();
    let task = task(json!({
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD", "test", "-e", health_file.to_str().unwrap()],
                        "Interval": 50_000_000, "Retries": 2}
    }));
    let found = harness.start(&task).await;
    let health = |expected| move |s| s == ContainerState::Running { health: expected };
    assert!(health(ContainerHealth::Starting)(found.state));
    harness.state(task.task, health(ContainerHealth::Healthy)).await;
    std::fs::remove_file(&health_file).unwrap();
    harness.state(task.task, health(ContainerHealth::Unhealthy)).await;
    harness.clear().await;
}

/// A check that hangs is killed and counts as failed.
#[tokio::test]
async fn a_health_check_that_hangs_fails() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let task = task(json!({
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD-SHELL", "sleep 1000"],
                        "Interval": 20_000_000, "Timeout": 50_000_000, "Retries": 1}
    }));
    harness.start(&task).await;
    let unhealthy = ContainerState::Running { health: ContainerHealth::Unhealthy };
    harness.state(task.task, |s| s == unhealthy).await;
    harness.clear().await;
}

#[tokio::test]
async fn output_is_kept_and_followed() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let resume_file = dir.path().join("go-on");
    let script = format!(
        "echo one; echo two; echo err >&2; while [ ! -e {} ]; do sleep 0.05; done; echo three; printf end",
        resume_file.display()
    );
    let task = sh(&script);
    harness.start(&task).await;
    let mut lines = harness.runtime.logs(task.task, FOLLOW_ALL);
    let mut next = async || {
        let frame = lines.next().await.unwrap().unwrap();
        assert_eq!(frame.timestamp.len(), 30);
        (frame.source, String::from_utf8(frame.line).unwrap())
    };
    let mut first =
        [next().await, next().await, next().await].map(|(s, l)| (s == LogSource::Stderr, l));
    first.sort();
    assert_eq!(first.map(|(_, line)| line), ["one\n", "two\n", "err\n"]);
    std::fs::write(&resume_file, "").unwrap();
    assert_eq!(next().await, (LogSource::Stdout, "three\n".into()));
    assert_eq!(next().await, (LogSource::Stdout, "end".into()));
    assert!(lines.next().await.is_none(), "the stream ends with the task");
    harness.exit(task.task).await;
    let last = LogOptions { stderr: false, follow: false, tail: Some(2), ..FOLLOW_ALL };
    let lines =
        harness.runtime.logs(task.task, last).map(|f| f.unwrap().line).collect::<Vec<_>>().await;
    assert_eq!(lines, [b"three\n".to_vec(), b"end".to_vec()]);
    harness.clear().await;
}

#[tokio::test]
async fn unrunnable_specs_fail_and_leave_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let cases = [
        (
            json!({"Command": ["/no/such/program"]}),
            StartFailure::DidNotStart,
            "'/no/such/program' cannot be run",
        ),
        (
            json!({"Command": ["true"], "Dir": "/no/such/dir"}),
            StartFailure::DidNotStart,
            "cannot be run",
        ),
        (json!({"Image": "nginx"}), StartFailure::BadSpec, "ContainerSpec.Command: it is missing"),
        (json!({"Command": ["true"], "ReadOnly": true}), StartFailure::BadSpec, "does not isolate"),
        (json!({"Command": "true"}), StartFailure::BadSpec, "'true' is not a list"),
    ];
    for (spec, reason, text) in cases {
        let (found, message) = harness.start_fails(&task(spec)).await;
        assert_eq!(found, reason, "{message}");
        assert!(message.contains(text), "{message}");
    }
    assert_eq!(harness.list().await, []);
    assert_eq!(std::fs::read_dir(harness.runtime.dir()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_task_has_the_environment_the_directory_and_the_user_of_its_spec() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let spec = json!({"Command": ["sh", "-c"], "Args": ["echo $A $SHOAL_TASK_ID; pwd; id -u"],
                      "Env": ["A=b=c"], "Dir": "/tmp", "User": nix::unistd::geteuid().to_string() + ":" + &nix::unistd::getegid().to_string()});
    let plain = task(spec);
    harness.start(&plain).await;
    let me = nix::unistd::geteuid();
    assert_eq!(harness.output(plain.task).await, format!("b=c {}\n/tmp\n{me}\n", plain.task));
    if me.is_root() {
        let other = task(
            json!({"Command": ["sh", "-c", "id -u; id -g; id -G; pwd"], "User": "65534:65533"}),
        );
        harness.start(&other).await;
        assert_eq!(harness.output(other.task).await, "65534\n65533\n65533\n/\n");
    }
    // By default a task runs in its own directory.
    let default_dir = sh("pwd");
    harness.start(&default_dir).await;
    let work = harness.dir_of(default_dir.task).join("cwd");
    assert_eq!(
        harness.output(default_dir.task).await.trim(),
        work.canonicalize().unwrap().to_str().unwrap()
    );
    harness.clear().await;
}

#[tokio::test]
async fn host_info_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let host = Harness::at(dir.path()).runtime.host().await.unwrap();
    assert!(host.capacity.cpu_milli >= 1000);
    assert_eq!(host.os, "linux");
}

#[tokio::test]
async fn secret_that_this_host_cannot_provide_does_not_blame_the_spec() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let secret = TaskFile {
        kind: AssetKind::Secret,
        id: AssetId(1),
        name: "key".to_owned(),
        target: "key".to_owned(),
        path: "/run/secrets/key".to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o400,
        content: RedactedBytes::default(),
        driver: Some(SecretDriver { plugin: "vault".to_owned(), labels: [].into() }),
        templated: false,
        signal: None,
        keys: None,
    };
    let mut start = task(json!({"Command": ["true"]}));
    start.files = TaskFiles { files: vec![secret], ..TaskFiles::default() }.into();
    let (reason, message) = harness.start_fails(&start).await;
    assert_eq!(reason, StartFailure::DidNotStart, "{message}");
}

#[tokio::test]
async fn a_low_priority_yields_the_cpu_and_is_killed_first() {
    let dir = tempfile::tempdir().unwrap();
    let mut harness = Harness::at(dir.path());
    let mut task = sh("exec sleep 1000");
    task.priority = -500;
    let pid = harness.start(&task).await.pid.unwrap();
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let (score, stat) = (read("oom_score_adj"), read("stat"));
    harness.clear().await;
    assert_eq!((score.trim(), stat.split(' ').nth(18)), ("500", Some("18")));
}
