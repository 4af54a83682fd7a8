//! Starts and resyncs make few engine calls and still report the correct state.

use serde_json::json;
use shoal_model::io::runtime::{ContainerHealth, ContainerState};
use shoal_model::slot::{PortStatus, Protocol};

use crate::harness::{Harness, IMAGE, RUNNING, docker, random, task, task_of};
use crate::relay::Relay;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_is_two_calls_and_a_resync_is_one() {
    let mut attempts = 1..5;
    let (relay, mut harness, second, found, inspections, calls) = loop {
        let relay = Relay::new();
        let mut harness = relay.harness().await;
        // The first start of an image checks whether it has a health check.
        harness.start(&task(&["sleep", "1000"])).await;
        relay.take_requests();
        let second = task(&["sleep", "1000"]);
        let found = harness.start(&second).await;
        let (inspections, calls) = relay.take_requests();
        // Other tests share the engine, and any image event clears the cached result.
        if !calls.iter().any(|call| call.starts_with("GET /images/")) || attempts.next().is_none() {
            break (relay, harness, second, found, inspections, calls);
        }
    };
    let started = format!("POST /containers/{}/start", found.container);
    // A container is inspected once if its start event arrives after the start has been reported. That can also apply
    // to the first container.
    assert_eq!(calls, ["POST /containers/create".to_owned(), started]);
    assert!(inspections <= 2, "{inspections} inspections");
    // A listing inspects uncached containers, and late events cause one more inspection each. After that, none are
    // needed.
    let listed = harness.list().await;
    assert!(relay.take_requests().0 <= 4);
    let mut calls = Vec::new();
    for _ in 0..6 {
        assert_eq!(harness.list().await, listed);
        calls.push(relay.take_requests());
        if calls.last().is_some_and(|(inspections, _)| *inspections == 0) {
            break;
        }
    }
    assert_eq!(calls.last(), Some(&(0, vec!["GET /containers/json".to_owned()])), "{calls:?}");
    // A container that changed is inspected.
    docker(&["kill", &found.container]);
    harness.state(second.task, |state| matches!(state, ContainerState::Exited { .. })).await;
    relay.take_requests();
    let ended = harness.list().await;
    assert_eq!(ended.iter().filter(|one| one.state == RUNNING).count(), 1);
    let (inspections, mut calls) = relay.take_requests();
    // For an exited container, the age of the default network shows whether the engine was restarted.
    let all = calls.len();
    calls.retain(|call| call != "GET /networks/bridge");
    assert!(all - calls.len() <= 3, "{all} calls");
    assert_eq!(calls, ["GET /containers/json"]);
    assert!((1..=3).contains(&inspections), "{inspections} inspections");
}

#[tokio::test]
async fn immediate_exit_is_reported_after_the_start() {
    let mut harness = Harness::new();
    for _ in 0..5 {
        let brief = task(&["true"]);
        harness.start(&brief).await;
        harness.state(brief.task, |state| matches!(state, ContainerState::Exited { .. })).await;
    }
}

#[tokio::test]
async fn health_check_of_an_updated_image_is_detected() {
    let mut harness = Harness::new();
    let image = format!("shoal-runtime-check-{:x}:1", random());
    docker(&["tag", IMAGE, &image]);
    let check = json!({"ContainerSpec": {"Image": image, "Command": ["sleep", "1000"]}});
    let found = harness.start(&task_of(check.clone())).await;
    assert_eq!(found.state, RUNNING);
    docker(&["commit", "--change", "HEALTHCHECK CMD true", &found.container, &image]);
    // The image event arrives after the commit, so the next few starts may still use the cached result.
    let mut states = Vec::new();
    for _ in 0..20 {
        states.push(harness.start(&task_of(check.clone())).await.state);
        if states.last() == Some(&ContainerState::Running { health: ContainerHealth::Starting }) {
            break;
        }
    }
    docker(&["rmi", "-f", &image]);
    let starting = ContainerState::Running { health: ContainerHealth::Starting };
    assert_eq!(states.last(), Some(&starting), "{states:?}");
}

/// With the containerd store, an engine knows only an image's digest if it had already unpacked the layers.
#[tokio::test]
async fn image_with_minimal_metadata_runs() {
    let relay = Relay::new();
    let mut harness = relay.harness().await;
    let id = docker(&["image", "inspect", "--format", "{{.Id}}", IMAGE]);
    let response = json!({"Id": id, "Os": "", "RootFS": {}, "Config": {"Cmd": null}});
    *relay.overrides.lock().unwrap() =
        [IMAGE, &id].map(|name| (format!("GET /images/{name}/json"), response.to_string())).into();
    // The engine does not have this name, which forces an image lookup.
    let pinned = format!("{IMAGE}@{id}");
    let template = json!({"ContainerSpec": {"Image": pinned, "Command": ["sleep", "1000"]}});
    let found = harness.start(&task_of(template)).await;
    assert_eq!(found.state, RUNNING);
    // Only inspecting the container shows whether it has a health check.
    let (inspections, calls) = relay.take_requests();
    assert!(inspections > 0, "{calls:?}");
}

#[tokio::test]
async fn dynamic_and_fixed_ports_are_reported() {
    let mut harness = Harness::new();
    let port = |published| PortStatus { protocol: Protocol::Tcp, target: 80, published };
    let mut engine = task(&["sleep", "1000"]);
    engine.ports = vec![port(0)];
    let found = harness.start(&engine).await;
    assert!(found.ports.len() == 1 && found.ports[0].published != 0, "{:?}", found.ports);
    // Stopping the container frees its port for the next task.
    harness.stop(engine.task, &found.container, 0).await;
    let mut operator = task(&["sleep", "1000"]);
    operator.ports.clone_from(&found.ports);
    assert_eq!(harness.start(&operator).await.ports, operator.ports);
    assert_eq!(harness.list().await[0].ports, operator.ports);
}
