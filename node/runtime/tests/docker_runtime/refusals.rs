//! Rejected starts, and containers that the runtime must not touch.

use serde_json::json;
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, StartFailure, label,
};

use crate::harness::{Harness, IMAGE, docker, inspect, task, task_of};

#[tokio::test]
async fn missing_image_fails_with_no_such_image() {
    let mut harness = Harness::new();
    let task = task_of(json!({"ContainerSpec": {"Image": "shoal-no-such-image:latest"}}));
    let (reason, message) = harness.start_fails(&task).await;
    assert_eq!(reason, StartFailure::NoSuchImage);
    assert!(message.starts_with("No such image: shoal-no-such-image:latest"), "{message}");
    assert!(harness.containers().is_empty());
}

/// The tag points to different content than the digest, so it must not run.
#[tokio::test]
async fn a_pinned_digest_is_never_replaced_by_its_tag() {
    let mut harness = Harness::new();
    let id = docker(&["image", "inspect", "--format", "{{.Id}}", IMAGE]);
    let with = |digest: &str| {
        task_of(
            json!({"ContainerSpec": {"Image": format!("{IMAGE}@{digest}"), "Command": ["sleep", "1000"]}}),
        )
    };
    let (reason, message) = harness.start_fails(&with(&format!("sha256:{}", "0".repeat(64)))).await;
    assert_eq!(reason, StartFailure::NoSuchImage, "{message}");
    // This digest matches the tag's content.
    harness.start(&with(&id)).await;
}

#[tokio::test]
async fn a_spec_that_the_engine_or_shoal_refuses_is_a_bad_spec() {
    let mut harness = Harness::new();
    let refused = [
        (
            json!({"Mounts": [{"Type": "bind", "Source": "/no/such/dir", "Target": "/x"}]}),
            "does not exist",
        ),
        (json!({"CapabilityAdd": ["CAP_NONSENSE"]}), "CAP_NONSENSE"),
        (json!({"Env": [5]}), "ContainerSpec.Env[0]: 5 is not a string"),
    ];
    for (mut spec, expected) in refused {
        spec["Image"] = json!(IMAGE);
        spec["Command"] = json!(["sleep", "1000"]);
        let (reason, message) =
            harness.start_fails(&task_of(json!({ "ContainerSpec": spec }))).await;
        assert_eq!(reason, StartFailure::BadSpec, "{message}");
        assert!(message.contains(expected), "{message}");
    }
    assert!(harness.containers().is_empty());
}

#[tokio::test]
async fn failed_start_leaves_no_container() {
    let mut harness = Harness::new();
    let (reason, message) = harness.start_fails(&task(&["/no/such/program"])).await;
    assert_eq!(reason, StartFailure::DidNotStart);
    assert!(message.starts_with("starting container failed: "), "{message}");
    assert!(harness.containers().is_empty());
}

#[tokio::test]
async fn port_in_use_fails_the_start() {
    use shoal_model::slot::{PortStatus, Protocol};
    let mut harness = Harness::new();
    let taken = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let published = taken.local_addr().unwrap().port();
    let mut task = task(&["sleep", "1000"]);
    task.ports = vec![PortStatus { protocol: Protocol::Tcp, target: 80, published }];
    let (reason, message) = harness.start_fails(&task).await;
    assert_eq!(reason, StartFailure::DidNotStart, "{message}");
    assert!(message.contains("address already in use"), "{message}");
    assert!(harness.containers().is_empty());
}

#[tokio::test]
async fn a_second_start_of_a_task_finds_the_first() {
    let mut harness = Harness::new();
    let task = task(&["sleep", "1000"]);
    let first = harness.start(&task).await;
    let second = harness.start(&task).await;
    assert_eq!((&first.container, first.state), (&second.container, second.state));
    assert_eq!(harness.containers().len(), 1);
}

/// A crash between create and start leaves a created container, from which the task resumes.
#[tokio::test]
async fn start_resumes_from_a_created_container() {
    let mut harness = Harness::new();
    let task = task(&["sleep", "1000"]);
    let labels = [
        (label::NODE, harness.owner.node.to_string()),
        (label::CLUSTER, harness.owner.cluster.to_string()),
        (label::SLOT, "1".into()),
        (label::EPOCH, "7".into()),
        (label::TEMPLATE, "8".into()),
        (label::CREATED, "1".into()),
        (label::SWARM_TASK_ID, task.task.to_string()),
        (label::SWARM_SERVICE_ID, task.service.to_string()),
        (label::SWARM_SERVICE_NAME, "web".into()),
    ];
    let labels = labels.map(|(name, value)| format!("--label={name}={value}"));
    let mut args = vec!["create", "--name", &task.name];
    args.extend(labels.iter().map(String::as_str));
    args.extend([IMAGE, "sleep", "1000"]);
    let created = docker(&args);
    assert_eq!(harness.list().await[0].state, ContainerState::Created);
    let found = harness.start(&task).await;
    assert_eq!(found.container, created);
    assert_eq!(found.state, ContainerState::Running { health: ContainerHealth::None });
}

#[tokio::test]
async fn foreign_containers_are_neither_listed_nor_stopped() {
    let mut harness = Harness::new();
    let mine = task(&["sleep", "1000"]);
    let found = harness.start(&mine).await;
    let cluster = format!("--label={}={}", label::CLUSTER, harness.owner.cluster);
    let node = format!("--label={}={}", label::NODE, harness.owner.node);
    let run = |labels: &[&str], name: &str| {
        let mut args = vec!["run", "-d", "--name", name];
        args.extend(labels);
        args.extend([IMAGE, "sleep", "1000"]);
        docker(&args)
    };
    let other_node = format!("--label={}=0000000000000000000000001", label::NODE);
    let foreign = [
        run(&[&cluster, &other_node], &format!("other-{}", mine.task)),
        // This container has this node's IDs but no task labels.
        run(&[&cluster, &node], &format!("garbled-{}", mine.task)),
    ];
    let neighbour = task(&["sleep", "1000"]);
    let taken = run(&[&cluster], &neighbour.name);
    let listed = harness.list().await;
    assert_eq!(listed.iter().map(|one| &one.container).collect::<Vec<_>>(), [&found.container]);
    for container in foreign.iter().chain([&taken]) {
        let result = harness.stop(mine.task, container, 0).await;
        assert!(matches!(result, ActionResult::StopFailed { .. }), "{result:?}");
        assert_eq!(inspect(container, "{{.State.Status}}"), "running");
    }
    // An owned container with the wrong task ID is not stopped.
    let result = harness.stop(neighbour.task, &found.container, 0).await;
    assert!(matches!(result, ActionResult::StopFailed { .. }), "{result:?}");
    // The name is taken by a foreign container.
    let (reason, message) = harness.start_fails(&neighbour).await;
    assert_eq!(reason, StartFailure::DidNotStart);
    assert!(message.contains("docker rm"), "{message}");
    assert_eq!(inspect(&taken, "{{.State.Status}}"), "running");
}
