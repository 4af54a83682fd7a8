//! Tasks: their shape, Swarm's filters, and lookups.

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::rfc3339;

use crate::harness::GAMMA;
use crate::server::{HttpResponse, Server, encoded, service_spec};

async fn with_two_services() -> Server {
    let server = Server::start().await;
    for (name, mode) in
        [("web", json!({"Replicated": {"Replicas": 2}})), ("agent", json!({"Global": {}}))]
    {
        let spec = json!({
            "Name": name,
            "Labels": {"tier": name},
            "TaskTemplate": {"ContainerSpec": {"Image": "busybox:1"}},
            "Mode": mode,
        });
        assert_eq!(server.post("/services/create", &spec).await.status, 201);
    }
    server
}

async fn filtered(server: &Server, filters: &Value) -> HttpResponse {
    server.get(&format!("/tasks?filters={}", encoded(&filters.to_string()))).await
}

async fn count(server: &Server, filters: Value) -> usize {
    filtered(server, &filters).await.json().as_array().unwrap().len()
}

#[tokio::test]
async fn task_matches_dockers_format() {
    let server = with_two_services().await;
    let tasks = filtered(&server, &json!({"service": ["web"]})).await.json();
    let first = tasks.as_array().unwrap().iter().find(|task| task["Slot"] == 1).unwrap();
    let status = server.cluster().task("web.1").status;
    let host = server.cluster().host_of("web.1");
    let id = first["ID"].as_str().unwrap();
    assert_eq!(id.len(), 25);
    let golden = json!({
        "ID": id,
        "Version": {"Index": server.version("/services/web").await},
        "CreatedAt": rfc3339::from_wall(status.created),
        "UpdatedAt": rfc3339::from_wall(status.since),
        "Labels": {},
        "Spec": {
            "ContainerSpec": {"Image": "busybox:1", "Isolation": "default"},
            "Runtime": "container",
            "ForceUpdate": 0,
        },
        "ServiceID": server.get("/services/web").await.json()["ID"],
        "Slot": 1,
        "NodeID": server.get(&format!("/nodes/{host}")).await.json()["ID"],
        "Status": {
            "Timestamp": rfc3339::from_wall(status.since),
            "State": "running",
            "Message": "started",
            "ContainerStatus": {"ContainerID": status.container.unwrap(), "PID": 4242, "ExitCode": 0},
            "PortStatus": {},
        },
        "DesiredState": "running",
    });
    assert_eq!(*first, golden);
    assert_eq!(server.get(&format!("/tasks/{id}")).await.json(), golden);
    assert_eq!(server.get("/tasks/zzz").await.message(), "task zzz not found");
    // Without a slot, the CLI names the task of a global service after its node.
    let global = filtered(&server, &json!({"service": ["agent"]})).await.json();
    assert!(global[0].get("Slot").is_none());
    assert!(global[0]["NodeID"].is_string());
}

#[tokio::test]
async fn pending_task_has_a_reason_and_no_node() {
    let server = Server::start().await;
    let mut spec = service_spec("web", "busybox", 1);
    spec["TaskTemplate"]["Resources"] = json!({"Reservations": {"NanoCPUs": 5_000_000_000_u64}});
    server.post("/services/create", &spec).await.expect(201);
    let tasks = filtered(&server, &json!({"service": ["web"]})).await.json();
    let pending = tasks.as_array().unwrap().iter().find(|t| t["Slot"] == 1).unwrap();
    assert!(pending.get("NodeID").is_none());
    assert!(pending["Status"].get("ContainerStatus").is_none());
    let reason = pending["Status"]["Err"].as_str().unwrap();
    assert!(reason.starts_with("no suitable node (insufficient resources on 3 nodes)"), "{reason}");
    assert!(pending["Spec"]["ContainerSpec"].is_object());
}

#[tokio::test]
async fn task_without_a_known_template_has_a_container_spec() {
    let server = with_two_services().await;
    // The claims of a failed host outlive their service.
    server.cluster().fail(&[GAMMA]);
    for path in ["/services/web", "/services/agent"] {
        server.delete(path).await.expect(200);
    }
    let tasks = server.get("/tasks").await.json();
    assert!(tasks[0]["Spec"]["ContainerSpec"].is_object(), "the CLI reads it without a null check");
}

#[tokio::test]
async fn filters_select_tasks() {
    let server = with_two_services().await;
    let web_hosts = ["web.1", "web.2"].map(|replica| server.cluster().host_of(replica));
    let local_tasks = 1 + web_hosts.iter().filter(|host| *host == "alpha").count();
    for (filters, expected) in [
        (json!({}), 5),
        (json!({"service": ["web"]}), 2),
        (json!({"service": {"web": true, "agent": true}}), 5),
        (json!({"service": ["agent"], "node": ["beta"]}), 1),
        (json!({"node": ["self"]}), local_tasks),
        (json!({"label": ["tier=web"]}), 2),
        (json!({"label": ["tier"]}), 5),
        (json!({"desired-state": ["running"]}), 5),
        (json!({"desired-state": ["shutdown"]}), 0),
        (json!({"name": ["web.1"]}), 1),
        (json!({"runtime": ["container"]}), 5),
        (json!({"_up-to-date": ["true"], "service": ["web"]}), 2),
    ] {
        assert_eq!(count(&server, filters.clone()).await, expected, "{filters}");
    }
    for (filters, status, message) in [
        (json!({"service": ["nope"]}), 404, "service nope not found"),
        (json!({"node": ["nope"]}), 404, "node nope not found"),
        (json!({"bogus": ["x"]}), 400, "invalid filter 'bogus'"),
        (json!({"desired-state": ["x"]}), 400, "invalid desired-state filter: 'x'"),
    ] {
        let response = filtered(&server, &filters).await;
        assert_eq!((response.status, response.message().as_str()), (status, message));
    }
}

#[tokio::test]
async fn after_an_update_only_new_tasks_are_up_to_date() {
    let server = with_two_services().await;
    server
        .update("/services/web", |spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1))
        .await
        .expect(200);
    assert_eq!(count(&server, json!({"service": ["web"]})).await, 4, "history included");
    assert_eq!(count(&server, json!({"service": ["web"], "_up-to-date": ["true"]})).await, 2);
    assert_eq!(count(&server, json!({"service": ["web"], "desired-state": ["shutdown"]})).await, 2);
}

#[tokio::test]
async fn a_task_is_pending_since_its_slot_lost_its_host() {
    let server = Server::start().await;
    let mut spec = service_spec("db", "db:1", 1);
    spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.hostname==gamma"]});
    server.post("/services/create", &spec).await.expect(201);
    let mut cluster = server.cluster();
    cluster.advance(Millis(30_000));
    let failed = cluster.now.wall;
    cluster.fail(&[GAMMA]);
    let task = cluster.task("db.1");
    assert!(task.node.is_none() && task.status.since >= failed, "{task:?}");
    cluster.advance(Millis(30_000));
    assert_eq!(cluster.task("db.1").status.since, task.status.since);
}
