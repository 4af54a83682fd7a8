//! The container lifecycle.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use membership::id::TaskId;
use serde_json::json;
use shoal_engine::logs::{LogOptions, LogSource};
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeEvent, label,
};
use shoal_model::slot::{PortStatus, Protocol};
use shoal_runtime::Runtime;

use crate::harness::{
    FOLLOW_ALL, Harness, IMAGE, RUNNING, SOCKET, TIMEOUT, docker, inspect, task, task_of,
};

#[tokio::test]
async fn a_task_starts_is_listed_stops_and_is_gone() {
    let mut harness = Harness::new();
    harness.event("engine", |e| matches!(e, RuntimeEvent::EngineBack { .. })).await;
    let task = task(&["sleep", "1000"]);
    let found = harness.start(&task).await;
    assert_eq!((found.state, found.task, found.slot), (RUNNING, task.task, task.slot));
    assert_eq!(
        (found.epoch, found.template, found.created),
        (task.epoch, task.template, task.created)
    );
    let pid = inspect(&found.container, "{{.State.Pid}}").parse().unwrap();
    assert_eq!(inspect(&task.name, "{{.Id}}"), found.container);
    let labels = inspect(&found.container, "{{json .Config.Labels}}");
    for expected in [
        format!("\"{}\":\"{}\"", label::SWARM_TASK_ID, task.task),
        format!("\"{}\":\"{}\"", label::SWARM_NODE_ID, harness.owner.node),
        "\"team\":\"a\"".to_owned(),
    ] {
        assert!(labels.contains(&expected), "{expected} in {labels}");
    }
    // The start result omits the PID and start time to save a call. A listing has them.
    let listed = harness.list().await;
    assert!(listed[0].started.is_some());
    let expected =
        ObservedContainer { pid: Some(pid), started: listed[0].started, ..found.clone() };
    assert_eq!(listed, [expected]);
    assert_eq!(harness.stop(task.task, &found.container, 0).await, ActionResult::Stopped);
    assert_eq!(harness.containers(), Vec::<String>::new());
    let gone =
        |e: &RuntimeEvent| matches!(e, RuntimeEvent::Removed { task: t, .. } if *t == task.task);
    harness.event("removal", gone).await;
    assert_eq!(harness.list().await, []);
    // Stopping is idempotent.
    assert_eq!(harness.stop(task.task, &found.container, 0).await, ActionResult::Stopped);
}

#[tokio::test]
async fn container_exit_is_reported_with_its_code() {
    let mut harness = Harness::new();
    let task = task(&["sh", "-c", "sleep 0.3; exit 3"]);
    let found = harness.start(&task).await;
    let state = harness.state(task.task, |s| matches!(s, ContainerState::Exited { .. })).await;
    assert_eq!(state, ContainerState::Exited { code: 3, out_of_memory: false });
    let listed = harness.list().await;
    assert_eq!((listed[0].state, listed[0].pid), (state, None));
    let remove = shoal_model::io::runtime::RuntimeAction::Remove {
        task: task.task,
        container: found.container,
    };
    let id = harness.act(remove);
    assert_eq!(harness.done(id).await, ActionResult::Stopped);
    assert!(harness.containers().is_empty());
}

#[tokio::test]
async fn running_out_of_memory_is_reported_as_such() {
    let mut harness = Harness::new();
    let task = task_of(json!({
        "ContainerSpec": {"Image": IMAGE, "Command": ["sh", "-c", "x=a; while true; do x=$x$x; done"]},
        "Resources": {"Limits": {"MemoryBytes": 8 * 1024 * 1024}, "SwapBytes": 0}
    }));
    harness.start(&task).await;
    let state = harness.state(task.task, |s| matches!(s, ContainerState::Exited { .. })).await;
    assert_eq!(state, ContainerState::Exited { code: 137, out_of_memory: true });
}

#[tokio::test]
async fn health_is_reported_from_starting_to_unhealthy() {
    let mut harness = Harness::new();
    let second = 1_000_000_000u64;
    let task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE,
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD-SHELL", "test -f /tmp/well"], "Interval": second / 2, "Retries": 2,
                        "StartPeriod": 600 * second}
    }}));
    let found = harness.start(&task).await;
    let health = |expected| move |s| s == ContainerState::Running { health: expected };
    assert!(health(ContainerHealth::Starting)(found.state), "{:?}", found.state);
    docker(&["exec", &found.container, "touch", "/tmp/well"]);
    harness.state(task.task, health(ContainerHealth::Healthy)).await;
    // The start period ends only when one of the engine's own checks has passed.
    let engine_agrees = async {
        while inspect(&found.container, "{{.State.Health.Status}}") != "healthy" {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, engine_agrees).await.unwrap();
    docker(&["exec", &found.container, "rm", "/tmp/well"]);
    harness.state(task.task, health(ContainerHealth::Unhealthy)).await;
    a_slow_start_is_unhealthy_only_after_its_first_pass().await;
}

async fn a_slow_start_is_unhealthy_only_after_its_first_pass() {
    let mut harness = Harness::new();
    // The engine's log is too short to show the pass once six checks have failed.
    let mut task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE,
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD", "ls", "/tmp/well"], "Interval": 200_000_000, "Retries": 6}
    }}));
    task.labels.insert(shoal_model::lifecycle::slow_start::LABEL.to_owned(), "true".to_owned());
    let found = harness.start(&task).await;
    let running = |health| ContainerState::Running { health };
    harness.state(task.task, |state| state == running(ContainerHealth::Unready)).await;
    assert_eq!(inspect(&found.container, "{{.State.Health.Status}}"), "unhealthy");
    let mut successor = Harness::at(Path::new(SOCKET), harness.owner);
    let listed = successor.list().await.remove(0);
    assert_eq!(listed.state, running(ContainerHealth::Unready));
    assert!(listed.check_output.unwrap().starts_with("exit code 1: ls: /tmp/well"));

    docker(&["exec", &found.container, "touch", "/tmp/well"]);
    harness.state(task.task, |state| state == running(ContainerHealth::Healthy)).await;
    docker(&["exec", &found.container, "rm", "/tmp/well"]);
    harness.state(task.task, |state| state == running(ContainerHealth::Unhealthy)).await;
}

#[tokio::test]
async fn a_task_is_healthy_before_the_first_check_of_the_engine_and_also_after_a_restart() {
    let mut harness = Harness::new();
    let hour = 3_600_000_000_000u64;
    let task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE,
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD-SHELL", "test -f /tmp/well"], "Interval": hour, "Retries": 1}
    }}));
    let found = harness.start(&task).await;
    let healthy = ContainerState::Running { health: ContainerHealth::Healthy };
    docker(&["exec", &found.container, "touch", "/tmp/well"]);
    harness.state(task.task, |state| state == healthy).await;
    assert_eq!(inspect(&found.container, "{{.State.Health.Status}}"), "starting");
    let mut successor = Harness::at(Path::new(SOCKET), harness.owner);
    assert_eq!(successor.list().await[0].state, healthy);
}

#[tokio::test]
async fn a_task_with_an_empty_volume_waits_for_the_check_of_the_engine() {
    let mut harness = Harness::new();
    let task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE,
        "Command": ["sh", "-c", "echo rows >/data/table; exec sleep 1000"],
        "Mounts": [{"Type": "volume", "Target": "/data"}],
        "Healthcheck": {"Test": ["CMD", "true"], "Interval": 5_000_000_000u64}
    }}));
    let found = harness.start(&task).await;
    let healthy = ContainerState::Running { health: ContainerHealth::Healthy };
    harness.state(task.task, |state| state == healthy).await;
    assert_eq!(inspect(&found.container, "{{.State.Health.Status}}"), "healthy");
}

#[tokio::test]
async fn an_early_pass_is_withdrawn_if_the_check_fails_before_the_engine_has_run_it() {
    let mut harness = Harness::new();
    let second = 1_000_000_000u64;
    // Only the first check passes.
    let task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE,
        "Command": ["sleep", "1000"],
        "Healthcheck": {"Test": ["CMD", "mkdir", "/tmp/once"], "Interval": 3_600 * second}
    }}));
    harness.start(&task).await;
    for health in [ContainerHealth::Healthy, ContainerHealth::Unready] {
        harness.state(task.task, |state| state == ContainerState::Running { health }).await;
    }
    let output = harness.list().await.remove(0).check_output.unwrap();
    assert!(output.starts_with("exit code 1: mkdir: "), "{output}");
}

#[tokio::test]
async fn external_pause_and_removal_are_reported() {
    let mut harness = Harness::new();
    let task = task(&["sleep", "1000"]);
    let found = harness.start(&task).await;
    docker(&["pause", &found.container]);
    harness.state(task.task, |s| s == ContainerState::Paused).await;
    docker(&["unpause", &found.container]);
    harness.state(task.task, |s| s == RUNNING).await;
    docker(&["rm", "-f", &found.container]);
    let gone = |e: &RuntimeEvent| matches!(e, RuntimeEvent::Removed { container, .. } if *container == found.container);
    harness.event("removal", gone).await;
}

#[tokio::test]
async fn a_paused_container_can_be_stopped() {
    let mut harness = Harness::new();
    let task = task(&["sleep", "1000"]);
    let found = harness.start(&task).await;
    docker(&["pause", &found.container]);
    assert_eq!(harness.stop(task.task, &found.container, 100).await, ActionResult::Stopped);
    assert!(harness.containers().is_empty());
}

#[tokio::test]
async fn stop_uses_the_specs_signal_and_the_grace_period() {
    let mut harness = Harness::new();
    let script = "trap 'echo got INT; sleep 1; echo finished; exit 0' INT; echo ready; while :; do sleep 0.1; done";
    let task = task_of(json!({"ContainerSpec": {
        "Image": IMAGE, "Command": ["sh", "-c", script], "StopSignal": "SIGINT"
    }}));
    let found = harness.start(&task).await;
    let mut lines = harness.runtime.logs(task.task, FOLLOW_ALL);
    assert_eq!(lines.next().await.unwrap().unwrap().line, b"ready\n");
    assert_eq!(harness.stop(task.task, &found.container, 20_000).await, ActionResult::Stopped);
    let rest = lines.map(|line| String::from_utf8(line.unwrap().line).unwrap()).collect::<Vec<_>>();
    assert_eq!(tokio::time::timeout(TIMEOUT, rest).await.unwrap(), ["got INT\n", "finished\n"]);
}

#[tokio::test]
async fn logs_are_filtered_by_stream_tail_and_time() {
    let mut harness = Harness::new();
    let script = "echo one; echo two >&2; echo three; until [ -e /go ]; do sleep 0.1; done; sleep 0.2; echo four";
    let task = task(&["sh", "-c", script]);
    let found = harness.start(&task).await;
    // The engine stamps a line when it reads it, so the pause must begin after that.
    let first = harness.runtime.logs(task.task, FOLLOW_ALL).take(3).count();
    assert_eq!(tokio::time::timeout(TIMEOUT, first).await.unwrap(), 3);
    docker(&["exec", "--detach", &found.container, "touch", "/go"]);
    harness.state(task.task, |s| matches!(s, ContainerState::Exited { .. })).await;
    let all = LogOptions { follow: false, ..FOLLOW_ALL };
    let read = async |options: LogOptions| {
        let frames = harness.runtime.logs(task.task, options).collect::<Vec<_>>();
        let frames = tokio::time::timeout(TIMEOUT, frames).await.unwrap();
        frames.into_iter().map(Result::unwrap).collect::<Vec<_>>()
    };
    let text = |frames: &[shoal_engine::logs::LogFrame]| {
        frames
            .iter()
            .map(|f| String::from_utf8_lossy(&f.line).trim().to_owned())
            .collect::<Vec<_>>()
    };
    let frames = read(all.clone()).await;
    let mut sorted = text(&frames);
    sorted.sort();
    assert_eq!(sorted, ["four", "one", "three", "two"]);
    assert!(
        frames.iter().all(|f| f.timestamp.len() == 30 && f.timestamp.ends_with('Z')),
        "{frames:?}"
    );
    let of = frames.iter().find(|f| f.line == b"two\n").unwrap();
    assert_eq!(of.source, LogSource::Stderr);
    assert_eq!(
        text(&read(LogOptions { stderr: false, ..all.clone() }).await),
        ["one", "three", "four"]
    );
    assert_eq!(text(&read(LogOptions { tail: Some(1), ..all.clone() }).await), ["four"]);
    // The third and fourth lines are at least 200 ms apart, so this checks sub-second filtering.
    let stamp = &frames.iter().find(|f| f.line == b"four\n").unwrap().timestamp;
    let ms = date_ms(stamp) - 100;
    let later = LogOptions { since: Some(membership::time::Wall(ms)), ..all.clone() };
    assert_eq!(text(&read(later).await), ["four"]);
    let earlier = LogOptions { until: Some(membership::time::Wall(ms)), ..all };
    assert_eq!(read(earlier).await.len(), 3);
}

/// Converts a timestamp to Unix milliseconds with the `date` command.
fn date_ms(stamp: &str) -> u64 {
    let out = std::process::Command::new("date").args(["-d", stamp, "+%s%3N"]).output().unwrap();
    String::from_utf8(out.stdout).unwrap().trim().parse().unwrap()
}

#[tokio::test]
async fn logs_of_an_unknown_task_return_an_error() {
    let harness = Harness::new();
    let frames = harness.runtime.logs(TaskId(5), FOLLOW_ALL).collect::<Vec<_>>().await;
    assert!(
        matches!(&frames[..], [Err(reason)] if reason.0.contains("no longer exists")),
        "{frames:?}"
    );
}

#[tokio::test]
async fn published_ports_are_open_and_reported() {
    let mut harness = Harness::new();
    let script = "echo hello > /tmp/index.html; httpd -f -p 80 -h /tmp";
    let mut task = task(&["sh", "-c", script]);
    task.ports = vec![PortStatus { protocol: Protocol::Tcp, target: 80, published: 0 }];
    let found = harness.start(&task).await;
    let [ref port] = found.ports[..] else { panic!("{:?}", found.ports) };
    assert_eq!(port.target, 80);
    let fetch = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port.published))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    };
    // The server takes a moment to start listening.
    let started = std::time::Instant::now();
    let text = loop {
        match fetch() {
            Ok(text) if !text.is_empty() => break text,
            _ if started.elapsed() < TIMEOUT => tokio::task::yield_now().await,
            other => panic!("{other:?}"),
        }
    };
    assert!(text.ends_with("hello\n"), "{text}");
}

/// Verifies the settings inside the container and through the engine, not from shoal's request.
#[tokio::test]
async fn engine_applies_the_specs_settings_and_restrictions() {
    let mut harness = Harness::new();
    let task = task_of(json!({
        "ContainerSpec": {
            "Image": IMAGE, "Command": ["sleep"], "Args": ["1000"], "User": "1000:1000",
            "Env": ["A=1"], "Dir": "/tmp", "Hostname": "name-of-mine", "ReadOnly": true, "Init": true,
            "CapabilityDrop": ["ALL"], "CapabilityAdd": ["CAP_CHOWN"], "Groups": ["7"],
            "Privileges": {"NoNewPrivileges": true}, "Hosts": ["10.1.2.3 friend"],
            "Sysctls": {"net.ipv4.ip_default_ttl": "33"},
            "Ulimits": [{"Name": "nofile", "Soft": 99, "Hard": 101}],
            "DNSConfig": {"Nameservers": ["9.9.9.9"]},
            "Mounts": [
                {"Type": "tmpfs", "Target": "/scratch", "TmpfsOptions": {"SizeBytes": 65536}},
                {"Type": "bind", "Source": "/etc/hostname", "Target": "/host-name", "ReadOnly": true},
                {"Type": "volume", "Target": "/data"}
            ]
        },
        "Resources": {"Limits": {"MemoryBytes": 33554432, "NanoCPUs": 500000000, "Pids": 20},
                      "Reservations": {"MemoryBytes": 16777216}},
        "LogDriver": {"Name": "json-file", "Options": {"max-size": "1m"}}
    }));
    let found = harness.start(&task).await;
    let inside = |script: &str| docker(&["exec", &found.container, "sh", "-c", script]);
    assert_eq!(
        inside("id -u; id -g; id -G; echo $A; pwd; hostname"),
        "1000\n1000\n1000 7\n1\n/tmp\nname-of-mine"
    );
    assert_eq!(inside("touch /x 2>/dev/null && echo written || echo refused"), "refused");
    assert_eq!(
        inside("echo x > /host-name 2>/dev/null && echo written || echo refused"),
        "refused"
    );
    assert_eq!(
        inside(
            "awk '/open files/ {print $4, $5}' /proc/1/limits; cat /proc/sys/net/ipv4/ip_default_ttl"
        ),
        "99 101\n33"
    );
    assert_eq!(inside("grep -c friend /etc/hosts; grep -c 9.9.9.9 /etc/resolv.conf"), "1\n1");
    // Only CAP_CHOWN (bit 0) is in the bounding set.
    assert_eq!(inside("grep CapBnd /proc/1/status | cut -f2"), "0000000000000001");
    assert_eq!(inside("grep NoNewPrivs /proc/1/status | cut -f2"), "1");
    assert_eq!(
        inspect(
            &found.container,
            "{{.HostConfig.Memory}} {{.HostConfig.MemoryReservation}} {{.HostConfig.NanoCpus}} {{.HostConfig.PidsLimit}} {{index .HostConfig.LogConfig.Config \"max-size\"}} [{{.HostConfig.RestartPolicy.Name}}]"
        ),
        "33554432 16777216 500000000 20 1m []"
    );
    let volume = inspect(
        &found.container,
        "{{range .Mounts}}{{if eq .Type \"volume\"}}{{.Name}}{{end}}{{end}}",
    );
    assert!(!volume.is_empty());
    assert_eq!(harness.stop(task.task, &found.container, 0).await, ActionResult::Stopped);
    // The anonymous volume was removed with its container.
    let left = docker(&["volume", "ls", "-q"]);
    assert!(!left.lines().any(|name| name == volume), "{left}");
}

#[tokio::test]
async fn host_info_matches_docker_info() {
    let harness = Harness::new();
    let host = harness.runtime.host().await.unwrap();
    let info = docker(&[
        "info",
        "--format",
        "{{.NCPU}} {{.MemTotal}} {{.ServerVersion}} {{.Architecture}} {{.Name}}",
    ]);
    let reported = format!(
        "{} {} {} {} {}",
        host.capacity.cpu_milli / 1000,
        host.capacity.memory_bytes,
        host.engine_version,
        host.arch,
        host.hostname
    );
    assert_eq!(reported, info);
    assert_eq!(host.os, "linux");
}
