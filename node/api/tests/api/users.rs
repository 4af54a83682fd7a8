//! Users, roles and namespaces, over TLS with bearer tokens.

use serde_json::{Value, json};
use shoal_api::{Need, declared_routes};
use shoal_model::access::role::Role;

use crate::server::{Server, service_spec};

/// The namespaces `shop` and `finance`, each with a service, a secret, a config and a network named `NAMESPACE_app`.
async fn with_teams() -> Server {
    let server = Server::alone().await;
    for team in ["shop", "finance"] {
        server.add_namespace(team).await;
        let name = format!("{team}_app");
        let mut spec = service_spec(&name, &format!("{team}/app:1"), 1);
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["PASSWORD=hunter2"]);
        server.post("/services/create", &spec).await.expect(201);
        for path in ["/secrets/create", "/configs/create"] {
            server.post(path, &json!({"Name": name, "Data": "aHVudGVyMg=="})).await.expect(201);
        }
        server.cluster().create_network(json!({"Name": name, "Driver": "overlay"}));
    }
    server
}

#[tokio::test]
async fn a_deployer_changes_only_its_namespace() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let create =
        async |name, image| ann.post("/services/create", &service_spec(name, image, 1)).await;
    create("shop_web", "shop/web:1").await.expect(201);
    assert_eq!(ann.running_images("shop_web").await, ["shop/web:1"]);
    create("finance_web", "shop/web:1").await.expect_error(403, "needs the role deployer:finance");
    create("web", "shop/web:1").await.expect_error(403, "is in no namespace");
    create("shop_copy", "finance/app:1").await.expect_error(403, "refuses the image");
    for (kind, removed) in
        [("services", 200), ("secrets", 204), ("configs", 204), ("networks", 204)]
    {
        ann.delete(&format!("/{kind}/finance_app")).await.expect(404);
        ann.delete(&format!("/{kind}/shop_app")).await.expect(removed);
    }
    assert_eq!(server.get("/services").await.sorted_names(), ["finance_app", "shop_web"]);
}

#[tokio::test]
async fn the_objects_of_other_namespaces_are_hidden() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "viewer:shop").await;
    for path in [
        "/services",
        "/tasks",
        "/secrets",
        "/configs",
        "/networks",
        "/shoal/v1/namespaces",
        "/shoal/v1/overview?details=true",
    ] {
        assert!(server.get(path).await.text().contains("finance"), "{path}");
        let text = ann.get(path).await.expect(200).text();
        assert!(text.contains("shop") && !text.contains("finance"), "{path}: {text}");
    }
    for (name, status) in [("shop_app", 200), ("finance_app", 404)] {
        let task = server.cluster().task(&format!("{name}.1"));
        for path in [
            format!("/services/{}", task.service),
            format!("/services/{name}/logs?stdout=1"),
            format!("/tasks/{}", task.id()),
            format!("/shoal/v1/explain/{name}"),
        ] {
            assert_eq!(ann.get(&path).await.status, status, "{path}");
        }
    }
}

#[tokio::test]
async fn only_a_deployer_reads_environments_and_config_data() {
    let server = with_teams().await;
    let deployer = server.add_user("ann", "deployer:shop").await;
    let viewer = server.add_user("bob", "viewer").await;
    // The previous spec has the environment too.
    deployer
        .update("/services/shop_app", |spec| spec["TaskTemplate"]["ForceUpdate"] = json!(1))
        .await
        .expect(200);
    for (path, private) in [
        ("/services", "hunter2"),
        ("/services/shop_app", "hunter2"),
        ("/tasks", "hunter2"),
        ("/configs/shop_app", "aHVudGVyMg"),
    ] {
        assert!(deployer.get(path).await.text().contains(private), "{path}");
        assert!(!viewer.get(path).await.expect(200).text().contains(private), "{path}");
    }
}

#[tokio::test]
async fn every_route_refuses_a_user_without_its_role() {
    let server = with_teams().await;
    let discovery = server.add_user("tool", "discovery").await;
    let deployer = server.add_user("ann", "deployer:shop").await;
    let commands = server.cluster().commands.len();
    for (method, pattern, need) in declared_routes() {
        let client = match need {
            Need::Role(Role::Viewer | Role::Deployer) => &discovery,
            Need::ClusterRole(_) => &deployer,
            _ => continue,
        };
        let path = pattern.replace(['{', '*', '}'], "");
        assert_eq!(client.send(method.as_str(), &path, "").await.status, 403, "{method} {path}");
    }
    assert_eq!(server.cluster().commands.len(), commands);
    assert!(discovery.get("/metrics").await.expect(200).text().contains("finance_app"));
}

#[tokio::test]
async fn grants_and_their_revocations_apply_to_the_next_request() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "viewer:shop").await;
    ann.get("/shoal/v1/token").await.expect_error(403, "shoal user grant ann admin");
    server.post("/shoal/v1/users/ann/grants", &json!({"grant": "admin"})).await.expect(204);
    assert_eq!(ann.get("/shoal/v1/token").await.json()["token"], "SHOAL-1-secret");
    server.post("/shoal/v1/users/ann/revoke", &json!({"target": "admin"})).await.expect(204);
    ann.get("/shoal/v1/token").await.expect(403);
    let me = ann.get("/shoal/v1/whoami").await.json();
    assert_eq!((&me["user"], &me["grants"]), (&json!("ann"), &json!(["viewer:shop"])));
}

#[tokio::test]
async fn a_token_works_until_it_is_revoked_or_its_user_is_removed() {
    let server = Server::alone().await;
    let first = server.add_user("ci", "viewer").await;
    let credential = server.issue("ci", "token").await;
    let second = server.client_with(&credential);
    second.get("/services").await.expect(200);
    let users = server.get("/shoal/v1/users").await.text();
    assert!(users.contains(credential["id"].as_str().unwrap()));
    assert!(!users.contains(credential["secret"].as_str().unwrap()));

    server
        .post("/shoal/v1/users/ci/revoke", &json!({"target": credential["secret"]}))
        .await
        .expect(204);
    second.get("/services").await.expect_error(401, "authentication required");
    first.get("/services").await.expect(200);
    server.delete("/shoal/v1/users/ci").await.expect(204);
    first.get("/services").await.expect(401);
    // A new user with the same name does not inherit the token.
    server.add_user("ci", "viewer").await;
    first.get("/services").await.expect(401);
}

#[tokio::test]
async fn an_invitation_is_only_good_for_a_login() {
    let server = Server::alone().await;
    server.add_user("ann", "admin").await;
    let invited = server.client_with(&server.issue("ann", "invitation").await);
    for path in ["/_ping", "/services", "/kubernetes/api/v1/pods"] {
        invited.get(path).await.expect(401);
    }
    invited
        .send("POST", "/shoal/v1/login", "")
        .await
        .expect_error(400, "needs a client certificate");
}

#[tokio::test]
async fn a_namespace_refuses_a_bind_mount_until_it_is_allowed() {
    let server = with_teams().await;
    let mount = |spec: &mut Value| {
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
            json!([{"Type": "bind", "Source": "/srv/shop", "Target": "/data"}]);
    };
    server.update("/services/shop_app", mount).await.expect_error(403, "--allow bind=/srv/shop");
    let path = "/shoal/v1/namespaces/shop";
    server.post(path, &json!({"allow": ["bind=/srv/shop"]})).await.expect(200);
    server.update("/services/shop_app", mount).await.expect(200);
    server.update("/services/finance_app", mount).await.expect(403);
    server.post(path, &json!({"deny": ["bind=/srv/shop"]})).await.expect_error(409, "shop_app");
}

#[tokio::test]
async fn invalid_users_and_namespaces_are_refused() {
    let server = Server::alone().await;
    server.add_user("ann", "viewer").await;
    for (path, body, status) in [
        ("users", json!({"name": "ann"}), 409),
        ("users", json!({"name": "(socket)"}), 400),
        ("users", json!({"name": "bob", "grants": ["owner"]}), 400),
        ("users", json!({"name": "bob", "grants": ["deployer:missing"]}), 404),
        ("users/bob/credentials", json!({"kind": "token"}), 404),
        ("users/ann/credentials", json!({"kind": "token", "ttl_seconds": 0}), 400),
        ("namespaces", json!({"name": "ingress"}), 400),
        ("namespaces", json!({"name": "shop", "allow": ["everything"]}), 400),
    ] {
        let response = server.post(&format!("/shoal/v1/{path}"), &body).await;
        assert_eq!(response.status, status, "{body}: {}", response.text());
    }
}
