//! Engine hangs, outages and recoveries, simulated by a relay in front of the real engine.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use membership::id::{AssetId, ClusterId, NodeId};
use membership::time::Millis;
use serde_json::json;
use shoal_model::io::runtime::{
    ActionResult, ContainerState, RuntimeAction, RuntimeEvent, StartFailure,
};
use shoal_model::spec::files::{AssetKind, RedactedBytes, TaskFile, TaskFiles};
use shoal_runtime::archive::LogArchive;
use shoal_runtime::{Owner, Runtime};
use shoal_system::problems::Problems;
use tokio::sync::watch;

use crate::harness::{Harness, IMAGE, TIMEOUT, docker, random, task, task_of};
use crate::relay::Relay;

fn is_back(event: &RuntimeEvent) -> bool {
    matches!(event, RuntimeEvent::EngineBack { .. })
}

fn is_lost(event: &RuntimeEvent) -> bool {
    matches!(event, RuntimeEvent::EngineLost { .. })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_engine_is_detected_and_blocks_no_action() {
    let relay = Relay::new();
    let mut harness = relay.harness().await;
    let running = task(&["sleep", "1000"]);
    let found = harness.start(&running).await;
    relay.hung.send_replace(true);
    let start = harness.act(RuntimeAction::Start(Box::new(task(&["sleep", "1000"]))));
    let stop = harness.stop(running.task, &found.container, 1000).await;
    assert!(matches!(stop, ActionResult::StopFailed { .. }), "{stop:?}");
    let result = harness.done(start).await;
    assert!(
        matches!(result, ActionResult::StartFailed { reason: StartFailure::EngineUnavailable, .. }),
        "{result:?}"
    );
    // The heartbeat has ended the actions, before any call timed out.
    assert!(format!("{stop:?}{result:?}").matches("has sent nothing").count() == 2, "{stop:?}");
    harness.event("loss", is_lost).await;
    // While the engine is lost, actions fail immediately.
    let again = Instant::now();
    let (reason, _) = harness.start_fails(&task(&["sleep", "1000"])).await;
    assert_eq!(reason, StartFailure::EngineUnavailable);
    assert!(
        again.elapsed() < shoal_engine::READ_TIMEOUT,
        "the action waited for a call to time out"
    );
    assert!(harness.runtime.host().await.is_err());
    // Changes during the outage are found afterwards.
    docker(&["kill", &found.container]);
    relay.hung.send_replace(false);
    harness.event("return", is_back).await;
    let listed = harness.list().await;
    let state = listed.iter().find(|f| f.task == running.task).unwrap().state;
    assert_eq!(state, ContainerState::Exited { code: 137, out_of_memory: false });
}

fn password() -> TaskFile {
    TaskFile {
        // A secret would have to be sealed. Both kinds have their files in the same place.
        kind: AssetKind::Config,
        id: AssetId(7),
        name: "password".to_owned(),
        target: "password".to_owned(),
        path: "/run/secrets/password".to_owned(),
        uid: 0,
        gid: 0,
        mode: 0o444,
        content: RedactedBytes::new(b"hunter2".to_vec()),
        driver: None,
        templated: false,
        keys: None,
        signal: None,
    }
}

/// The connection breaks while the engine has the request, which it executes later.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_container_that_is_created_late_keeps_its_files_and_is_adopted() {
    let relay = Relay::new();
    let mut harness = relay.harness().await;
    let mut late = task(&["sleep", "1000"]);
    late.files = Arc::new(TaskFiles { files: vec![password()], ..TaskFiles::default() });
    relay.postponed.send_replace(Some("POST /containers/create"));
    assert_eq!(harness.start_fails(&late).await.0, StartFailure::EngineUnavailable);
    assert_eq!(harness.list().await, []);

    // The engine refuses to create the container if the source of a mount is missing.
    relay.postponed.send_replace(None);
    // The engine lists a new container before it can be inspected. A start in between rightly tries to create it, and is refused.
    let can_be_inspected = || {
        let inspection = Command::new("docker").args(["container", "inspect", &late.name]).output();
        inspection.unwrap().status.success()
    };
    let deadline = Instant::now() + TIMEOUT;
    while !can_be_inspected() {
        assert!(Instant::now() < deadline, "the container was not created");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    relay.take_requests();
    let found = harness.start(&late).await;
    assert!(!relay.take_requests().1.iter().any(|call| call.ends_with("/create")));
    assert_eq!(harness.containers(), [found.container.as_str()]);
    assert_eq!(docker(&["exec", &found.container, "cat", "/run/secrets/password"]), "hunter2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_period_of_an_image_is_reported() {
    let mut harness = Harness::new();
    let name = format!("shoal-runtime-test:start-period-{}", random());
    let container = docker(&["create", IMAGE, "true"]);
    let check = "HEALTHCHECK --start-period=10m --interval=9s --timeout=1s CMD false";
    docker(&["commit", "--change", check, &container, &name]);
    docker(&["rm", &container]);
    let template = json!({ "ContainerSpec": { "Image": name, "Command": ["sleep", "1000"] } });
    let found = harness.start(&task_of(template)).await;
    drop(harness);
    docker(&["rmi", &name]);
    assert_eq!(found.health_allowance, Millis::from_secs(630));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_engine_and_its_recovery_are_detected_quickly() {
    let mut relay = Relay::new();
    let mut harness = relay.harness().await;
    let started = Instant::now();
    relay.close().await;
    harness.event("loss", is_lost).await;
    assert!(started.elapsed() < Duration::from_secs(2), "noticed after {:?}", started.elapsed());
    std::fs::remove_file(relay.socket()).unwrap();
    relay.open();
    harness.event("return", is_back).await;
    harness.start(&task(&["sleep", "1000"])).await;
}

/// dockerd need not be running when shoal starts, and its socket need not exist.
#[tokio::test]
async fn engine_may_start_after_the_runtime() {
    let mut relay = Relay::new();
    relay.close().await;
    std::fs::remove_file(relay.socket()).unwrap();
    let owner = Owner { cluster: ClusterId(random()), node: NodeId(random()) };
    let mut harness = Harness::at(&relay.socket(), owner);
    let event = harness.event("loss", is_lost).await;
    let RuntimeEvent::EngineLost { reason } = event else { unreachable!() };
    assert!(reason.contains("docker.sock"), "{reason}");
    relay.open();
    harness.event("engine", is_back).await;
    harness.start(&task(&["sleep", "1000"])).await;
}

/// Only the event stream breaks while the engine stays healthy. No event is missed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_event_stream_misses_nothing() {
    let mut relay = Relay::new();
    let mut harness = relay.harness().await;
    let victim = task(&["sleep", "1000"]);
    let found = harness.start(&victim).await;
    // The relay reopens before two heartbeats can fail.
    relay.close().await;
    docker(&["rm", "-f", &found.container]);
    let _ = std::fs::remove_file(relay.socket());
    relay.open();
    let gone =
        |e: &RuntimeEvent| matches!(e, RuntimeEvent::Removed { task, .. } if *task == victim.task);
    tokio::time::timeout(TIMEOUT, harness.event("removal", gone)).await.unwrap();
}

/// Stops a task while the engine delays its log. Returns the outcome and the number of lines that were saved.
async fn stop_with_slow_log(delay: Duration) -> (String, usize) {
    let (relay, dir) = (Relay::new(), tempfile::tempdir().unwrap());
    let mut harness = relay.harness().await;
    let access = watch::channel(Arc::default()).1;
    let archive = LogArchive::new(
        dir.path().into(),
        harness.owner.node,
        &[1; 32],
        access,
        Problems::default(),
    );
    harness.runtime.set_archive(Arc::clone(&archive));
    let brief = task(&["echo", "last words"]);
    let container = harness.start(&brief).await.container;
    harness.state(brief.task, |state| matches!(state, ContainerState::Exited { .. })).await;
    relay.delays.lock().unwrap().insert(format!("GET /containers/{container}/logs"), delay);
    assert_eq!(harness.stop(brief.task, &container, 0).await, ActionResult::Stopped);
    assert!(harness.containers().is_empty());
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(log) = archive.read(brief.task).await.unwrap() {
            let lines = log.output().unwrap().0.iter().map(|log| log.frames.len()).sum();
            return (log.task.outcome, lines);
        }
        assert!(Instant::now() < deadline, "no log was saved");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_waits_for_a_slow_log_and_reports_one_that_never_arrives() {
    let (slow, lost) = tokio::join!(
        stop_with_slow_log(Duration::from_millis(2_500)),
        stop_with_slow_log(2 * TIMEOUT)
    );
    assert_eq!(slow.1, 1, "{slow:?}");
    assert!(lost.0.contains("output is missing"), "{lost:?}");
}
