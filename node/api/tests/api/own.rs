//! shoal's own endpoints: status, token, conflicts and leaving.

use serde_json::json;
use shoal_model::io::command::Command;

use crate::server::{Server, service_spec};

#[tokio::test]
async fn status_shows_this_node_its_view_and_the_totals() {
    let server = Server::start().await;
    let status = server.get("/shoal/v1/status").await.json();
    assert_eq!(status["node"]["name"], "alpha");
    assert_eq!(status["node"]["engine"], json!({"state": "ok"}));
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    assert_eq!(status["members"][1]["state"], "alive");
    assert_eq!(status["members"][1]["capacity"]["cpu_milli"], 4000);
    assert_eq!(status["services"], json!({"count": 0, "running": 0, "desired": 0, "shadowed": []}));
    assert_eq!(status["conflicts"], json!([]));
    assert_eq!(server.get("/shoal/v1/members/beta").await.json()["name"], "beta");
}

#[tokio::test]
async fn only_an_unsupported_shoal_is_refused_as_a_client() {
    let server = Server::start().await;
    let get_as = async |agent: &str| {
        let header = format!("User-Agent: {agent}\r\n");
        server.send_with_headers("GET", "/shoal/v1/status", &header, "").await
    };
    get_as("shoal/0.6.0").await.expect_error(400, "install shoal");
    get_as("curl/0.6.0").await.expect(200);
    let response = get_as(shoal_api::v1::PRODUCT).await.expect(200);
    assert!(response.header("server").unwrap().starts_with(shoal_api::v1::PRODUCT));
}

#[tokio::test]
async fn the_client_of_the_previous_release_finds_its_routes() {
    let server = Server::start().await;
    let token = server.post("/shoal/v1/ticket", &json!({})).await.expect(200);
    assert_eq!(token.json()["token"], "SHOAL-1-ticket");
    let promote = async |action: &str| {
        server.post(&format!("/shoal/v1/volumes/db/{action}"), &json!({})).await.message()
    };
    assert_eq!(promote("take").await, promote("force-promote").await);
}

#[tokio::test]
async fn the_token_comes_with_the_address_to_join() {
    let server = Server::start().await;
    let token = server.get("/shoal/v1/token").await.json();
    assert_eq!(token, json!({"token": "SHOAL-1-secret", "join": "10.0.0.1:7946", "settings": {}}));
}

#[tokio::test]
async fn conflicts_are_listed_shown_and_dismissed() {
    let server = Server::start().await;
    server.post("/services/create", &service_spec("web", "busybox", 1)).await.expect(201);
    let id = server.cluster().cause_conflict("web");
    assert_eq!(server.get("/shoal/v1/conflicts").await.json()[0]["id"], id);
    let by_prefix = format!("/shoal/v1/conflicts/{id:.3}");
    let loser = server.get(&by_prefix).await.json()["body"]["spec"].take();
    assert_eq!(loser["Name"], "web");
    assert_ne!(loser["Labels"], server.get("/services/web").await.json()["Spec"]["Labels"]);
    assert_eq!(server.get("/shoal/v1/conflicts/x").await.message(), "conflict x not found");
    assert_eq!(server.delete(&by_prefix).await.status, 204);
    assert_eq!(server.get("/shoal/v1/conflicts").await.json(), json!([]));
}

#[tokio::test]
async fn leaving_is_a_command() {
    let server = Server::start().await;
    assert_eq!(server.post("/shoal/v1/leave", &json!({})).await.status, 202);
    let commands = server.cluster().commands.clone();
    assert!(matches!(commands[..], [Command::ChangeToken { .. }, Command::Leave { force: false }]));
}

#[tokio::test]
async fn dashboard_gets_a_compact_overview() {
    let server = Server::start().await;
    let web = json!({
        "Name": "web",
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox" } },
        "Mode": { "Replicated": { "Replicas": 3 } },
    });
    assert_eq!(server.post("/services/create", &web).await.status, 201);
    let view = server.get("/shoal/v1/overview").await.json();
    assert_eq!(view["hosts"].as_array().unwrap().len(), 3);
    assert_eq!((&view["me"], &view["services"][0]["name"]), (&json!("alpha"), &json!("web")));
    let replicas = view["tasks"].as_array().unwrap();
    assert_eq!(replicas.len(), 3);
    assert!(
        replicas.iter().all(|replica| replica[1] == 0 && replica[3] == "running"),
        "{replicas:?}"
    );

    let page = server.get("/shoal/v1/page/index.html").await;
    assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"));
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    assert_eq!(server.get("/shoal/v1/page/..%2Fmod.rs").await.status, 404);
}
