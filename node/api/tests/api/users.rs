//! Users, roles and namespaces, over TLS with bearer tokens.

use serde_json::{Value, json};
use shoal_api::{Need, declared_routes};
use shoal_model::access::role::Role;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::ContainerHealth;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::harness::{ALPHA, Cluster};
use crate::server::{Client, HttpResponse, Server, TIMEOUT, service_spec};

/// The namespaces `shop` and `finance`, each with a service, a secret, a config and a network named `NAMESPACE_app`.
pub(crate) async fn with_teams() -> Server {
    let server = Server::alone().await;
    for team in ["shop", "finance"] {
        server.add_namespace(team).await;
        let name = format!("{team}_app");
        let mut spec = service_spec(&name, &format!("{team}/app:1"), 1);
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["PASSWORD=hunter2"]);
        spec["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({
            "shoal.probe.live": "http://:80/",
            "shoal.probe.live.header.Authorization": "hunter2",
            "shoal.hook.stop": "exec:logout hunter2",
            "shoal.sidecar.log.command": "ship hunter2",
            "shoal.sidecar.log.env.image": "hunter2",
        });
        server.post("/services/create", &spec).await.expect(201);
        for path in ["/secrets/create", "/configs/create"] {
            server.post(path, &json!({"Name": name, "Data": "aHVudGVyMg=="})).await.expect(201);
        }
        server.cluster().create_network(json!({"Name": name, "Driver": "overlay"}));
    }
    server
}

#[tokio::test]
async fn the_output_of_a_health_check_is_shown_only_to_those_who_may_read_the_logs() {
    for health in [ContainerHealth::Starting, ContainerHealth::Unhealthy] {
        let server = with_teams().await;
        server.cluster().runtime.initial_health = health;
        server.cluster().runtime.check_output = Some("exit code 1: swordfish");
        server.post("/services/create", &service_spec("shop_db", "db:1", 1)).await.expect(201);
        let mut paths = vec!["/tasks", "/shoal/v1/status", "/shoal/v1/overview"];
        paths.extend((health == ContainerHealth::Unhealthy).then_some("/shoal/v1/events"));
        for (name, role) in
            [("ann", "viewer:shop"), ("bob", "viewer:finance"), ("tool", "discovery")]
        {
            let user = server.add_user(name, role).await;
            for path in &paths {
                let text = user.get(path).await.text().to_string();
                assert_eq!(text.contains("swordfish"), name == "ann", "{role} {path}: {text}");
            }
        }
    }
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
async fn a_deployer_renews_the_registry_login_of_only_its_own_services() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let login = "X-Registry-Auth: eyJwYXNzd29yZCI6InAifQ==\r\n";
    for (name, header, status) in
        [("finance_app", login, 404), ("shop_app", "", 400), ("shop_app", login, 200)]
    {
        let service = format!("/services/{name}");
        let version = server.version(&service).await;
        let path = format!("/shoal/v1{service}/image-credentials?version={version}");
        ann.send_with_headers("POST", &path, header, "").await.expect(status);
        assert_eq!(server.version(&service).await > version, status == 200, "{name}");
    }
}

#[tokio::test]
async fn only_a_deployer_reads_environments_and_config_data() {
    let server = with_teams().await;
    let deployer = server.add_user("ann", "deployer:shop").await;
    let viewer = server.add_user("bob", "viewer").await;
    // The previous spec has the environment too.
    deployer
        .update("/services/shop_app", |spec| {
            spec["Labels"] = json!({"shoal.predeploy": "migrate hunter2"})
        })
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
    for (name, data) in [("shop_volumes-shoal-state", "e30="), ("shop_origins-shoal-state", "")] {
        deployer.post("/configs/create", &json!({"Name": name, "Data": "e30="})).await.expect(201);
        assert_eq!(viewer.get(&format!("/configs/{name}")).await.json()["Spec"]["Data"], data);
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
async fn a_client_that_sends_its_whole_upload_first_gets_the_refusal() {
    let server = with_teams().await;
    let Client::Tls { address, connector, token } = server.add_user("ann", "deployer:shop").await
    else {
        unreachable!("users connect over TLS")
    };
    // This is more than the buffers of both sockets hold.
    let archive = vec![0; 32 << 20];
    let head = format!(
        "PUT /containers/shop_app.1/archive HTTP/1.1\r\nHost: docker\r\nAuthorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
        archive.len()
    );
    let stream = TcpStream::connect(address).await.unwrap();
    let mut stream = connector.connect(address.ip().into(), stream).await.unwrap();
    let mut response = Vec::new();
    let exchange = async {
        stream.write_all(head.as_bytes()).await?;
        stream.write_all(&archive).await?;
        stream.flush().await?;
        stream.read_to_end(&mut response).await
    };
    tokio::time::timeout(TIMEOUT, exchange).await.unwrap().expect("the upload is not cut off");
    HttpResponse::parse(&response).expect_error(403, "needs the role admin");
}

/// A new route fails this test until it has a request here that reaches the core.
#[tokio::test]
async fn every_change_that_is_declared_for_deployers_reaches_the_core() {
    let (server, _dir) = crate::engine::with_engine_on(Cluster::of_one()).await;
    server.add_namespace("shop").await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let volume = json!({"Name": "shop_a", "Labels": {"shoal.shared": "true"}, "Driver": "nfs"});
    server.cluster().execute(ALPHA, Command::CreateVolume { spec: volume }).unwrap();
    let mut routes = declared_routes();
    // Sessions and the removal of a host's own volume go to an engine, and planning changes nothing.
    routes.retain(|(method, path, need)| {
        *need == Need::Role(Role::Deployer)
            && !method.is_safe()
            && !["/exec", "/one-offs/", "/connect", "/members/"]
                .iter()
                .any(|part| path.contains(part))
            && !path.ends_with("/plan")
            && !path.contains("/image-")
    });
    routes.sort_by_key(|(method, ..)| method == "DELETE");
    for (method, pattern, _) in routes {
        let kind = pattern.trim_start_matches("/shoal/v1").split('/').nth(1).unwrap();
        let body = match kind {
            _ if pattern.ends_with("/run") => json!({"command": ["true"]}),
            "services" => service_spec("shop_a", "shop/a:1", 0),
            "networks" => json!({"Name": "shop_a", "Driver": "overlay"}),
            _ if pattern.ends_with("/releases") => json!({"after": 0, "origin": "here"}),
            _ if pattern.ends_with("/maintenance") => json!({}),
            _ if pattern.ends_with("/ports") => json!({"ports": [], "hosts": []}),
            "stacks" => json!({"step": "renew"}),
            _ if pattern.ends_with("/update") => json!({"Name": "shop_a"}),
            _ => json!({"Name": "shop_a", "Data": "YQ=="}),
        };
        let mut path = pattern.replace("{id}", "shop_a").replace("{name}", "shop_a");
        if kind == "stacks" {
            path = path.replace("releases/shop_a", "releases/1");
        } else if method == "POST" && path != pattern {
            path +=
                &format!("?replicas=1&version={}", ann.version(&format!("/{kind}/shop_a")).await);
        }
        let before = server.cluster().commands.len();
        let response = ann.send(method.as_str(), &path, &body.to_string()).await;
        assert!(server.cluster().commands.len() > before, "{method} {path}: {}", response.text());
    }
}

#[tokio::test]
async fn a_registry_that_claims_the_digest_of_a_foreign_image_is_not_believed() {
    let (server, _dir) = crate::engine::with_engine_on(Cluster::of_one()).await;
    server.add_namespace("shop").await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let spec = |name, repository: &str, digit: &str| {
        service_spec(name, &format!("{repository}@sha256:{}", digit.repeat(64)), 0)
    };
    server.post("/services/create", &spec("finance", "finance/app:1", "1")).await.expect(201);
    // No host reports the second digest, which does not prove that none has it.
    for digit in ["1", "2"] {
        for path in ["/services/create", "/shoal/v1/stacks/shop/image-volumes"] {
            ann.post(path, &spec("shop_a", "claimed", digit))
                .await
                .expect_error(403, "refuses the image");
        }
    }
    ann.post("/services/create", &spec("shop_a", "served", "2")).await.expect(201);
}

#[tokio::test]
async fn a_task_error_has_no_control_characters() {
    let server = Server::alone().await;
    server.post("/services/create", &service_spec("web", "a", 1)).await.expect(201);
    server.cluster().exit("web.1", 1, Some("a\u{1b}[2Jb"));
    let text = server.get("/tasks").await.text();
    assert!(text.contains(r"a\\u001b[2Jb"), "{text}");
}

#[tokio::test]
async fn a_user_with_too_many_streams_loses_the_oldest() {
    let server = Server::alone().await;
    let Client::Tls { address, connector, token } = server.add_user("ann", "viewer").await else {
        panic!("users connect over TLS")
    };
    let request =
        format!("GET /events HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\r\n");
    let mut streams = Vec::new();
    for _ in 0..=128 {
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let mut stream = connector.connect(address.ip().into(), stream).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_u8().await.unwrap();
        streams.push(stream);
    }
    assert!(tokio::time::timeout(TIMEOUT, streams[0].read_to_end(&mut Vec::new())).await.is_ok());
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
        ("namespaces", json!({"name": "kubernetes"}), 400),
        ("namespaces", json!({"name": "shop", "allow": ["max-bytes=much"]}), 400),
        ("namespaces", json!({"name": "shop", "allow": ["max-objects=1", "max-objects=2"]}), 400),
        ("namespaces", json!({"name": "shop", "allow": ["everything"]}), 400),
    ] {
        let response = server.post(&format!("/shoal/v1/{path}"), &body).await;
        assert_eq!(response.status, status, "{body}: {}", response.text());
    }
}
