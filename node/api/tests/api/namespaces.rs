//! The limits of namespaces, and the requests that their allowances cover.

use serde_json::{Value, json};
use shoal_model::access::AccessChange;
use shoal_model::io::command::Command;

use crate::harness::{ALPHA, BETA};
use crate::server::{HttpResponse, Server, service_spec};

async fn allow(server: &Server, allowance: &str) -> HttpResponse {
    server.post("/shoal/v1/namespaces/shop", &json!({"allow": [allowance]})).await.expect(200)
}

async fn with_shop(allowance: &str) -> Server {
    let server = Server::alone().await;
    server.add_namespace("shop").await;
    server.add_namespace("blog").await;
    allow(&server, allowance).await;
    server
}

/// Creates a Kubernetes object named `web`.
async fn create(server: &Server, version: &str, kind: &str, spec: Value) -> HttpResponse {
    let root = if version == "v1" { "api" } else { "apis" };
    let plural = kind.to_lowercase() + if kind.ends_with('s') { "es" } else { "s" };
    let mut object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "web"}});
    object[if kind == "ConfigMap" { "data" } else { "spec" }] = spec;
    server.post(&format!("/kubernetes/{root}/{version}/namespaces/shop/{plural}"), &object).await
}

async fn add_config(server: &Server, name: &str, bytes: usize) -> HttpResponse {
    server.post("/configs/create", &json!({"Name": name, "Data": "YWFh".repeat(bytes / 3)})).await
}

#[tokio::test]
async fn objects_of_both_apis_count_towards_one_limit() {
    let server = with_shop("max-objects=2").await;
    create(&server, "v1", "ConfigMap", json!({})).await.expect(201);
    server.post("/services/create", &service_spec("shop_web", "a", 0)).await.expect(201);
    add_config(&server, "shop_a", 3).await.expect_error(403, "--allow max-objects=3");
    add_config(&server, "blog_a", 3).await.expect(201);
    server.delete("/services/shop_web").await.expect(200);
    add_config(&server, "shop_a", 3).await.expect(201);
    allow(&server, "max-objects=3").await;
    add_config(&server, "shop_b", 3).await.expect(201);
}

#[tokio::test]
async fn a_namespace_beyond_its_bytes_deploys_but_does_not_grow() {
    let server = with_shop("max-bytes=50KiB").await;
    server.post("/services/create", &service_spec("shop_web", "a", 1)).await.expect(201);
    add_config(&server, "shop_a", 30_000).await.expect(201);
    add_config(&server, "shop_b", 30_000).await.expect_error(403, "its limit is 50 KiB");
    allow(&server, "max-bytes=1KiB").await;
    assert!(server.get("/shoal/v1/status").await.text().contains("its limit is 1 KiB"));
    let label = |bytes| {
        server.update("/services/shop_web", move |spec| {
            spec["Labels"] = json!({"a": "a".repeat(bytes)})
        })
    };
    label(100).await.expect(200);
    label(30_000).await.expect(403);
    server.delete("/configs/shop_a").await.expect(204);
}

#[tokio::test]
async fn one_namespace_cannot_take_the_address_pool() {
    let (server, _dir) = crate::engine::with_engine().await;
    server.add_namespace("shop").await;
    allow(&server, "max-networks=1").await;
    for (name, status) in [("shop_a", 201), ("shop_b", 403), ("other", 201)] {
        server
            .post("/networks/create", &json!({"Name": name, "Driver": "overlay"}))
            .await
            .expect(status);
    }
}

#[tokio::test]
async fn replicas_count_with_the_most_that_autoscaling_and_canaries_can_add() {
    let server = with_shop("max-replicas=5").await;
    server.post("/services/create", &service_spec("blog_a", "a", 20_001)).await.expect(403);
    server.post("/services/create", &service_spec("shop_a", "a", 3)).await.expect(201);
    for (replicas, labels) in
        [(3, json!({})), (1, json!({"shoal.scale": "1..3"})), (1, json!({"shoal.canary": "2"}))]
    {
        let mut spec = service_spec("shop_b", "a", replicas);
        spec["Labels"] = labels;
        server.post("/services/create", &spec).await.expect_error(403, "would have 6 replicas");
    }
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "later"});
    let autoscaler = json!({"scaleTargetRef": target, "maxReplicas": 3});
    create(&server, "autoscaling/v1", "HorizontalPodAutoscaler", autoscaler)
        .await
        .expect_error(403, "would have 6 replicas");
    allow(&server, "max-replicas=1").await;
    server
        .update("/services/shop_a", |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(2))
        .await
        .expect(200);
}

#[tokio::test]
async fn a_load_balancer_needs_only_its_own_port() {
    let server = with_shop("ports=8000-8099").await;
    let service = |kind, port| {
        create(
            &server,
            "v1",
            "Service",
            json!({"type": kind, "selector": {"app": "web"}, "ports": [{"port": port}]}),
        )
    };
    service("NodePort", 8001).await.expect_error(422, "shoal namespace update shop --ports");
    service("LoadBalancer", 9001).await.expect_error(403, "--allow ports=9001");
    let created = service("LoadBalancer", 8001).await.expect(201).json();
    assert!(created["status"]["loadBalancer"]["ingress"].is_array(), "{created}");
}

#[tokio::test]
async fn an_ingress_may_have_the_wildcard_that_is_allowed() {
    let server = with_shop("domain=*.shop.example").await;
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let http = json!({"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]});
    let ingress = |host| {
        create(
            &server,
            "networking.k8s.io/v1",
            "Ingress",
            json!({"rules": [{"host": host, "http": http}]}),
        )
    };
    ingress("").await.expect_error(403, "give every rule a host");
    ingress("*.example").await.expect_error(403, "--allow domain=*.example");
    ingress("*.shop.example").await.expect(201);
}

#[tokio::test]
async fn a_pod_may_use_the_host_network_if_that_is_allowed() {
    let server = with_shop("network=host").await;
    let pod = json!({"hostNetwork": true, "containers": [{"name": "app", "image": "shop/app:1"}]});
    create(&server, "v1", "Pod", pod).await.expect(201);
}

#[tokio::test]
async fn a_pod_may_see_the_hosts_processes_only_if_it_may_be_privileged() {
    let pod = json!({"hostPID": true, "containers": [{"name": "app", "image": "shop/app:1"}]});
    let server = with_shop("network=host").await;
    create(&server, "v1", "Pod", pod.clone()).await.expect_error(403, "hostPID");
    create(&with_shop("privileged").await, "v1", "Pod", pod).await.expect(201);
}

#[tokio::test]
async fn the_domains_and_ports_of_another_namespace_cause_a_warning() {
    let server = Server::alone().await;
    let blog = json!({"name": "blog", "allow": ["domain=*.blog.example", "ports=9000-9099"]});
    server.post("/shoal/v1/namespaces", &blog).await.expect(200);
    server.add_namespace("shop").await;
    for (allowance, overlaps) in [
        ("domain=www.blog.example", true),
        ("domain=*.example", true),
        ("domain=*.myblog.example", false),
        ("ports=8000-9000", true),
        ("ports=9100", false),
    ] {
        let text = allow(&server, allowance).await.text();
        assert_eq!(text.contains("of namespace blog"), overlaps, "{allowance}: {text}");
    }
}

#[tokio::test]
async fn an_oversized_object_is_refused_with_its_limit() {
    let server = Server::alone().await;
    let mut spec = service_spec("web", "a", 0);
    spec["Labels"] = json!({"a": "a".repeat(3_000_000)});
    server.post("/services/create", &spec).await.expect_error(400, "the object is too large");
}

#[tokio::test]
async fn a_stored_service_that_breaks_a_recent_rule_is_scaled_and_rolled_back() {
    let server = Server::start().await;
    let mut spec = service_spec("shop_web", "a", 1);
    spec["Labels"] = json!({"a": "\u{1b}"});
    // Like an older member, this one does not apply the rule: it has not heard of the namespace yet.
    server.cluster().submit(BETA, Command::CreateService { spec, auth: None });
    let add = AccessChange::AddNamespace { name: "shop".into(), allow: [].into() };
    server.cluster().execute(ALPHA, Command::Access(add)).unwrap();
    assert!(server.get("/shoal/v1/status").await.text().contains("violates the policy"));
    let path = "/services/shop_web";
    server.update(path, |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(2)).await.expect(200);
    server.update(path, |spec| spec["Labels"] = json!({})).await.expect(200);
    server.update(path, |spec| spec["Labels"] = json!({"a": "\u{1b}"})).await.expect(403);
    let rollback =
        format!("{path}/update?version={}&rollback=previous", server.version(path).await);
    server.send("POST", &rollback, "").await.expect(200);
}
