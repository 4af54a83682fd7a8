//! Releases: predeploy jobs, canaries, promotion and rollback.

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_model::io::runtime::ContainerHealth;

use crate::harness::{BETA, GAMMA};
use crate::server::{HttpResponse, Server, service_spec};

/// Runs three replicas of `web:1`. Later jobs run until the test ends them.
async fn with_web(labels: Value, failure_action: &str) -> Server {
    let server = Server::start().await;
    let mut spec = service_spec("web", "web:1", 3);
    spec["Labels"] = labels;
    spec["UpdateConfig"] = json!({"Parallelism": 1, "FailureAction": failure_action});
    server.post("/services/create", &spec).await.expect(201);
    assert_eq!(server.running_images("web").await, ["web:1"; 3]);
    server.cluster().runtime.completes_jobs = false;
    server
}

pub(crate) async fn with_canary() -> Server {
    with_web(json!({"shoal.canary": "1"}), "pause").await
}

pub(crate) async fn deploy(server: &Server, image: &str) -> HttpResponse {
    let edit = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(image);
    server.update("/services/web", edit).await.expect(200)
}

async fn promote(server: &Server, query: &str) -> HttpResponse {
    server.send("POST", &format!("/shoal/v1/services/web/promote{query}"), "").await
}

async fn roll_back(server: &Server) -> HttpResponse {
    let version = server.version("/services/web").await;
    server
        .send("POST", &format!("/services/web/update?version={version}&rollback=previous"), "")
        .await
}

/// Asserts the state of the update and the image of all replicas, and returns the update's message.
async fn expect_update(server: &Server, state: &str, image: &str) -> String {
    let status = server.get("/services/web").await.json()["UpdateStatus"].take();
    assert_eq!(status["State"], state, "{status}");
    assert_eq!(server.running_images("web").await, [image; 3], "{status}");
    status["Message"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_canary_runs_beside_the_old_replicas_until_it_is_promoted() {
    let server = with_canary().await;
    promote(&server, "").await.expect_error(409, "has no canary to promote");
    assert!(deploy(&server, "web:2").await.text().contains("shoal service promote web"));
    let message = expect_update(&server, "updating", "web:1").await;
    assert!(message.starts_with("canary: 1 of 1 replicas ready"), "{message}");
    assert_eq!(server.running_images("web.canary").await, ["web:2"]);
    server.delete("/services/web.canary").await.expect_error(400, "is part of service web");

    promote(&server, "?version=1").await.expect_error(500, "update out of sequence");
    promote(&server, "").await.expect(204);
    expect_update(&server, "completed", "web:2").await;
    assert_eq!(server.get("/services").await.names(), ["web"]);
}

#[tokio::test]
async fn an_unready_canary_is_promoted_only_by_force() {
    let server = with_canary().await;
    server.cluster().runtime.initial_health = ContainerHealth::Starting;
    deploy(&server, "web:2").await;
    promote(&server, "").await.expect_error(409, "only 0 of 1 canary replicas are ready");
    server.cluster().runtime.initial_health = ContainerHealth::Healthy;
    promote(&server, "?force=true").await.expect(204);
    expect_update(&server, "completed", "web:2").await;
}

#[tokio::test]
async fn a_rollback_skips_versions_that_were_never_promoted() {
    let server = with_canary().await;
    let task = server.cluster().task("web.1").id();
    deploy(&server, "web:2").await;
    deploy(&server, "web:3").await;
    assert_eq!(server.running_images("web.canary").await, ["web:3"]);
    roll_back(&server).await.expect(200);
    expect_update(&server, "rollback_completed", "web:1").await;
    assert_eq!(server.cluster().task("web.1").id(), task, "no replica was restarted");
    assert_eq!(server.get("/services").await.names(), ["web"]);
    roll_back(&server).await.expect_error(400, "does not have a previous spec");
}

#[tokio::test]
async fn replicas_fail_over_with_the_old_version_during_a_canary() {
    for host in [BETA, GAMMA] {
        let server = with_canary().await;
        deploy(&server, "web:2").await;
        server.cluster().fail(&[host]);
        expect_update(&server, "updating", "web:1").await;
        assert_eq!(server.running_images("web.canary").await, ["web:2"]);
    }
}

#[tokio::test]
async fn a_watched_canary_is_promoted_or_rolled_back_automatically() {
    let server = with_web(json!({"shoal.canary": "1", "shoal.canary.watch": "20s"}), "pause").await;
    deploy(&server, "web:2").await;
    server.cluster().exit("web.canary.1", 1, None);
    expect_update(&server, "rollback_completed", "web:1").await;

    deploy(&server, "web:3").await;
    expect_update(&server, "updating", "web:1").await;
    server.cluster().advance(Millis::from_secs(20));
    server.cluster().settle();
    expect_update(&server, "completed", "web:3").await;
}

#[tokio::test]
async fn the_first_deploy_waits_for_its_predeploy_job() {
    let server = Server::start().await;
    server.cluster().runtime.completes_jobs = false;
    let mut spec = service_spec("web", "web:1", 3);
    spec["Labels"] = json!({"shoal.predeploy": "migrate"});
    server.post("/services/create", &spec).await.expect(201);
    assert!(server.running_images("web").await.is_empty());
    assert!(server.get("/tasks").await.text().contains("waiting for web.predeploy to succeed"));
    assert!(!server.get("/tasks").await.text().contains(r#""Kind""#));
    let reason = r#""Kind":"migration","Reason":{"Waiting":{"Predeploy":{"job":"web.predeploy"}}}"#;
    assert!(server.get("/tasks?reasons=true").await.text().contains(reason));
    server.cluster().exit("web.predeploy.0", 0, None);
    assert_eq!(server.running_images("web").await, ["web:1"; 3]);
}

#[tokio::test]
async fn a_failed_predeploy_job_pauses_the_update_until_the_next_deploy() {
    let server = with_web(json!({"shoal.predeploy": "migrate"}), "pause").await;
    deploy(&server, "web:2").await;
    assert_eq!(
        expect_update(&server, "updating", "web:1").await,
        "waiting for web.predeploy to succeed"
    );
    server.cluster().exit("web.predeploy.0", 1, None);
    expect_update(&server, "paused", "web:1").await;

    deploy(&server, "web:2").await;
    server.cluster().exit("web.predeploy.0", 0, None);
    expect_update(&server, "completed", "web:2").await;
    // A rollback runs no job, so it completes although none would end.
    roll_back(&server).await.expect(200);
    expect_update(&server, "rollback_completed", "web:1").await;
}

#[tokio::test]
async fn a_rollback_neither_stops_nor_repeats_a_running_predeploy_job() {
    let server = with_web(json!({"shoal.predeploy": "migrate"}), "pause").await;
    deploy(&server, "web:2").await;
    let last_started = || server.cluster().runtime.last_start.as_ref().map(|start| start.task);
    let migration = last_started();
    roll_back(&server).await.expect(200);
    expect_update(&server, "rollback_completed", "web:1").await;
    assert_eq!(last_started(), migration);
    let tasks = server.get(&format!("/tasks/{}", migration.unwrap())).await.json();
    assert_eq!(tasks["Status"]["State"], "running", "{tasks}");
    server.cluster().exit("web.predeploy.0", 0, None);
    expect_update(&server, "rollback_completed", "web:1").await;
    assert_eq!(last_started(), migration);
}

#[tokio::test]
async fn a_failed_predeploy_job_can_roll_the_update_back() {
    let server = with_web(json!({"shoal.predeploy": "migrate"}), "rollback").await;
    deploy(&server, "web:2").await;
    server.cluster().exit("web.predeploy.0", 1, None);
    expect_update(&server, "rollback_completed", "web:1").await;
}

#[tokio::test]
async fn the_canary_starts_after_the_predeploy_job() {
    let server =
        with_web(json!({"shoal.predeploy": "migrate", "shoal.canary": "50%"}), "pause").await;
    deploy(&server, "web:2").await;
    promote(&server, "?force=true").await.expect_error(409, "before web.predeploy has succeeded");
    server.get("/services/web.canary").await.expect(404);
    server.cluster().exit("web.predeploy.0", 0, None);
    assert_eq!(server.running_images("web.canary").await, ["web:2"; 2]);
    expect_update(&server, "updating", "web:1").await;
}

#[tokio::test]
async fn a_task_that_fails_during_an_update_rolls_it_back() {
    let server = with_web(json!({}), "rollback").await;
    server.cluster().runtime.initial_health = ContainerHealth::Starting;
    deploy(&server, "web:2").await;
    assert_eq!(server.running_images("web").await, ["web:1"; 2]);
    server.cluster().runtime.initial_health = ContainerHealth::Healthy;
    let updated = ["web.1", "web.2", "web.3"]
        .into_iter()
        .find(|replica| server.cluster().task(replica).up_to_date);
    server.cluster().exit(updated.unwrap(), 1, None);
    expect_update(&server, "rollback_completed", "web:1").await;
}

#[tokio::test]
async fn gates_that_cannot_work_are_refused() {
    let server = Server::alone().await;
    let mut spec = service_spec("db", "db:1", 1);
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "data", "Target": "/data"}]);
    for (labels, reason) in [
        (json!({"shoal.canary": "some"}), "label shoal.canary"),
        (json!({"shoal.canary": "1"}), "two versions cannot share volume data"),
        (json!({"shoal.predeploy": "migrate"}), "its data may be on any host"),
    ] {
        spec["Labels"] = labels;
        server.post("/services/create", &spec).await.expect_error(400, reason);
    }
    assert_eq!(server.get("/services").await.json(), json!([]));
}
