//! Quotas, priorities and fair shares. Each host has four cores.

use membership::time::Millis;
use serde_json::{Value, json};

use crate::server::{Server, service_spec};

const CORE: u64 = 1_000_000_000;

/// A service whose replicas reserve one core and 1 GiB each.
fn spec(name: &str, replicas: u64) -> Value {
    let mut spec = service_spec(name, "app:1", replicas);
    spec["TaskTemplate"]["Resources"] =
        json!({"Reservations": {"NanoCPUs": CORE, "MemoryBytes": 1 << 30}});
    spec
}

async fn set_share(server: &Server, namespace: &str, share: Value) {
    server.post(&format!("/shoal/v1/shares/{namespace}"), &share).await.expect(200);
}

async fn with_lab(share: Value) -> Server {
    let server = Server::start().await;
    server.add_namespace("lab").await;
    set_share(&server, "lab", share).await;
    server
}

async fn running(server: &Server, service: &str) -> usize {
    server.running_images(service).await.len()
}

#[tokio::test]
async fn replicas_beyond_a_quota_wait_in_the_queue() {
    let server = with_lab(json!({"max_cpu_milli": 3_000})).await;
    server.post("/services/create", &spec("lab_train", 5)).await.expect(201);
    assert_eq!(running(&server, "lab_train").await, 3);
    let queued = server.get("/shoal/v1/queue").await.json()[0].take();
    assert_eq!((&queued["service"], &queued["waiting"]), (&json!("lab_train"), &json!(2)));
    assert_eq!(queued["reason"], "it exceeds the quota of namespace lab");
    let share = server.get("/shoal/v1/shares").await.json()[0].take();
    assert_eq!(share["desired"]["cpu_milli"], 5_000);
    assert_eq!(share["running"]["cpu_milli"], 3_000);
}

#[tokio::test]
async fn a_changed_quota_stops_and_starts_replicas() {
    let server = with_lab(json!({"max_cpu_milli": 4_000})).await;
    server.post("/services/create", &spec("lab_train", 5)).await.expect(201);
    let first = server.cluster().task("lab_train.1").id();
    for (change, expected) in [
        (json!({"max_memory_bytes": 2_u64 << 30}), 2),
        (json!({"max_memory_bytes": 0}), 4),
        (json!({"max_cpu_milli": 0}), 5),
    ] {
        set_share(&server, "lab", change).await;
        assert_eq!(running(&server, "lab_train").await, expected);
    }
    assert_eq!(server.cluster().task("lab_train.1").id(), first, "the highest slots stop first");
    assert_eq!(server.get("/shoal/v1/queue").await.json(), json!([]));
}

#[tokio::test]
async fn a_quota_is_divided_among_the_services_of_its_namespace_only() {
    let server = with_lab(json!({"max_cpu_milli": 4_000})).await;
    for name in ["lab_one", "lab_two", "laboratory"] {
        server.post("/services/create", &spec(name, 5)).await.expect(201);
    }
    for (name, expected) in [("lab_one", 2), ("lab_two", 2), ("laboratory", 5)] {
        assert_eq!(running(&server, name).await, expected, "{name}");
    }
}

#[tokio::test]
async fn reservations_are_required_and_cannot_grow_beyond_the_quota() {
    let server = with_lab(json!({"max_cpu_milli": 2_000})).await;
    let unreserved = service_spec("lab_train", "app:1", 1);
    server.post("/services/create", &unreserved).await.expect_error(403, "must reserve CPU");
    server.post("/services/create", &spec("lab_train", 2)).await.expect(201);
    let double = |replicas: u64| {
        server.update("/services/lab_train", move |spec| {
            spec["TaskTemplate"]["Resources"]["Reservations"]["NanoCPUs"] = json!(2 * CORE);
            spec["Mode"]["Replicated"]["Replicas"] = json!(replicas);
        })
    };
    double(2).await.expect_error(403, "would exceed its CPU quota");
    double(1).await.expect(200);
    assert_eq!(running(&server, "lab_train").await, 1);
}

#[tokio::test]
async fn a_priority_preempts_only_within_the_limit_of_its_namespace() {
    let server = with_lab(json!({"max_priority": 10})).await;
    server.post("/services/create", &spec("batch", 12)).await.expect(201);
    let mut urgent = spec("lab_urgent", 2);
    urgent["Labels"] = json!({"shoal.priority": "11"});
    server.post("/services/create", &urgent).await.expect_error(403, "allows at most 10");
    urgent["Labels"] = json!({"shoal.priority": "10"});
    server.post("/services/create", &urgent).await.expect(201);
    server.cluster().advance(Millis::from_secs(10));
    assert_eq!((running(&server, "lab_urgent").await, running(&server, "batch").await), (2, 10));
}

#[tokio::test]
async fn a_namespace_reclaims_its_fair_share_after_a_minute() {
    let server = with_lab(json!({"weight": 1})).await;
    server.add_namespace("shop").await;
    set_share(&server, "shop", json!({"weight": 2})).await;
    for name in ["lab_train", "shop_web"] {
        server.post("/services/create", &spec(name, 12)).await.expect(201);
    }
    assert_eq!(running(&server, "lab_train").await, 12, "it borrows the idle capacity");
    server.cluster().advance(Millis::from_secs(70));
    server.cluster().settle();
    assert_eq!((running(&server, "lab_train").await, running(&server, "shop_web").await), (4, 8));
}

#[tokio::test]
async fn only_an_admin_sets_shares_and_a_team_sees_only_its_own() {
    let server = Server::alone().await;
    for name in ["lab", "shop"] {
        server.add_namespace(name).await;
        set_share(&server, name, json!({"max_cpu_milli": 1_000})).await;
        server.post("/services/create", &spec(name, 2)).await.expect(201);
    }
    let ann = server.add_user("ann", "deployer:lab").await;
    let unlimited = json!({"max_cpu_milli": 0});
    ann.post("/shoal/v1/shares/lab", &unlimited).await.expect_error(403, "needs the role admin");
    for path in ["/shoal/v1/shares", "/shoal/v1/queue"] {
        let text = ann.get(path).await.expect(200).text();
        assert!(text.contains("lab") && !text.contains("shop"), "{text}");
    }
    server.post("/shoal/v1/shares/none", &unlimited).await.expect(404);
    server
        .post("/shoal/v1/shares/lab", &json!({"max_cpu": 1}))
        .await
        .expect_error(400, "unknown field");
}

fn global(name: &str, mode: &str) -> Value {
    let mut spec = spec(name, 0);
    spec["Mode"] = json!({mode: {}});
    spec
}

#[tokio::test]
async fn a_global_service_stays_within_its_quota_when_hosts_are_added() {
    let server = with_lab(json!({"max_cpu_milli": 2_000})).await;
    let mut agent = global("lab_agent", "Global");
    server.post("/services/create", &agent).await.expect_error(403, "on each of 3 hosts");
    server.set_availability("alpha", "drain").await;
    server.post("/services/create", &agent).await.expect(201);
    let tasks = server.get("/tasks").await.json();
    server.set_availability("alpha", "active").await;
    assert_eq!(server.get("/tasks").await.json(), tasks, "the new host displaces no task");
    assert!(server.get("/shoal/v1/status").await.text().contains("keeps it off 1 of its hosts"));
    assert!(
        server.get("/shoal/v1/explain/lab_agent.alpha").await.text().contains("exceeds the quota")
    );
    server
        .update("/services/lab_agent", |spec| {
            spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("app:2")
        })
        .await
        .expect(200);
    assert_eq!(server.running_images("lab_agent").await, ["app:2"; 2]);
    for (quota, expected) in [(1_000, 1), (4_000, 3)] {
        set_share(&server, "lab", json!({"max_cpu_milli": quota})).await;
        assert_eq!(running(&server, "lab_agent").await, expected);
    }
    agent["Name"] = json!("lab_second");
    agent["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.hostname==beta"]});
    server.post("/services/create", &agent).await.expect(201);
    assert_eq!(running(&server, "lab_second").await, 1, "only the selected hosts count");
}

#[tokio::test]
async fn a_global_job_runs_on_as_many_hosts_at_once_as_its_quota_covers() {
    let server = with_lab(json!({"max_cpu_milli": 1_000})).await;
    server.post("/services/create", &global("lab_short", "GlobalJob")).await.expect(201);
    server.cluster().advance(Millis::from_secs(10));
    let status = server.get("/services?status=true").await.json()[0]["ServiceStatus"].take();
    assert_eq!(status["CompletedTasks"], 3, "{status}");
    server.cluster().runtime.completes_jobs = false;
    server.post("/services/create", &global("lab_long", "GlobalJob")).await.expect(201);
    assert_eq!(server.get("/shoal/v1/shares").await.json()[0]["running"]["cpu_milli"], 1_000);
}

#[tokio::test]
async fn a_service_that_predates_a_quota_can_only_be_scaled_down() {
    let server = with_lab(json!({"weight": 1})).await;
    server.post("/services/create", &service_spec("lab_old", "app:1", 2)).await.expect(201);
    set_share(&server, "lab", json!({"max_cpu_milli": 1_000})).await;
    for (replicas, status) in [(3, 403), (1, 200), (0, 200), (1, 403)] {
        let scale = |spec: &mut Value| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas);
        server.update("/services/lab_old", scale).await.expect(status);
    }
}
