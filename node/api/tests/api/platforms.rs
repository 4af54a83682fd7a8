//! Services in a cluster in which only gamma is arm64. The members have the image `team/built:there` for amd64, and `built:here` for both.

use std::collections::BTreeSet;

use membership::id::NodeId;
use serde_json::{Value, json};

use crate::engine::with_engine_on;
use crate::harness::{BETA, Cluster, GAMMA, profile};
use crate::server::{Server, service_spec};

const FOR_AMD64: &str = "team/built:there";
const FOR_BOTH: &str = "built:here";

fn hosts_of(server: &Server, service: &str) -> Vec<String> {
    let mut hosts =
        Vec::from_iter((1..=3).map(|slot| server.cluster().host_of(&format!("{service}.{slot}"))));
    hosts.sort();
    hosts.dedup();
    hosts
}

async fn platforms_of(server: &Server, service: &str) -> Value {
    let service = server.get(&format!("/services/{service}")).await.expect(200).json();
    service["Spec"]["TaskTemplate"]["Placement"]["Platforms"].clone()
}

fn only(architecture: &str) -> Value {
    json!([{"Architecture": architecture, "OS": "linux"}])
}

#[tokio::test]
async fn an_unresolved_image_runs_only_on_the_architectures_for_which_it_exists() {
    let (server, _dir) = with_engine_on(Cluster::with_arm64(GAMMA)).await;
    server.post("/services/create", &service_spec("both", FOR_BOTH, 3)).await.expect(201);
    assert_eq!(hosts_of(&server, "both"), ["alpha", "beta", "gamma"]);
    server.post("/services/create", &service_spec("one", FOR_AMD64, 3)).await.expect(201);
    assert_eq!(hosts_of(&server, "one"), ["alpha", "beta"]);

    let drop_platforms = |spec: &mut Value| spec["TaskTemplate"]["Placement"] = json!({});
    server.update("/services/one", drop_platforms).await.expect(200);
    assert_eq!(platforms_of(&server, "one").await, only("amd64"));
    let change_image =
        |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(FOR_BOTH);
    server.update("/services/one", change_image).await.expect(200);
    assert_eq!(platforms_of(&server, "one").await.as_array().map_or(0, Vec::len), 0);

    let created = server.post("/services/create", &service_spec("unknown", "nobody:1", 1)).await;
    assert!(created.expect(201).text().contains("cannot find out which architectures"));
}

#[tokio::test]
async fn a_pulled_copy_does_not_restrict_an_image_whose_registry_fails() {
    let (server, _dir) = with_engine_on(Cluster::with_arm64(GAMMA)).await;
    let pulled = format!("pulled:1@sha256:{}", "3".repeat(64));
    let created = server.post("/services/create", &service_spec("pulled", &pulled, 0)).await;
    assert!(created.expect(201).text().contains("cannot find out which architectures"));
    assert_eq!(platforms_of(&server, "pulled").await, Value::Null);

    let built = format!("{FOR_AMD64}@sha256:{}", "2".repeat(64));
    server.post("/services/create", &service_spec("built", &built, 0)).await.expect(201);
    assert_eq!(platforms_of(&server, "built").await, only("amd64"));
}

#[tokio::test]
async fn a_sidecar_and_a_pod_restrict_the_architectures_too() {
    let (server, _dir) = with_engine_on(Cluster::with_arm64(GAMMA)).await;
    let mut spec = service_spec("web", FOR_BOTH, 0);
    spec["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({"shoal.sidecar.a.image": FOR_AMD64});
    server.post("/services/create", &spec).await.expect(201);
    assert_eq!(platforms_of(&server, "web").await, only("amd64"));

    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
    server.post("/kubernetes/api/v1/namespaces", &namespace).await.expect(201);
    let (labels, container) = (json!({"app": "web"}), json!({"name": "app", "image": FOR_AMD64}));
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {
            "replicas": 3,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    });
    let path = "/kubernetes/apis/apps/v1/namespaces/shop/deployments";
    server.post(path, &deployment).await.expect(201);
    assert_eq!(hosts_of(&server, "shop_web"), ["alpha", "beta"]);
}

/// Waits until the only replicated volume has a single standby copy, which is on `host` and in sync.
fn wait_for_standby(server: &Server, host: NodeId) {
    let hosts = BTreeSet::from([host]);
    let description = format!("a standby copy only on {}", profile(host).name);
    server.cluster().run_until(&description, |cluster| {
        let volumes = cluster.core().replicated_volumes();
        volumes.iter().any(|term| term.in_sync == hosts && term.copies.keys().eq(&hosts))
    });
}

#[tokio::test]
async fn standby_copies_are_only_on_hosts_that_can_run_the_image() {
    let (server, _dir) = with_engine_on(Cluster::with_arm64(GAMMA)).await;
    let mut spec = service_spec("db", FOR_BOTH, 1);
    spec["Labels"] = json!({"shoal.copies.data": "1"});
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "data", "Target": "/data"}]);
    // The pauses make alpha the writer, and gamma the standby.
    server.set_availability("beta", "pause").await;
    server.set_availability("gamma", "pause").await;
    server.post("/services/create", &spec).await.expect(201);
    server.set_availability("gamma", "active").await;
    wait_for_standby(&server, GAMMA);
    server.set_availability("beta", "active").await;
    server.cluster().settle();
    wait_for_standby(&server, GAMMA);

    let change_image =
        |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!(FOR_AMD64);
    server.update("/services/db", change_image).await.expect(200);
    wait_for_standby(&server, BETA);

    let add_copy = |spec: &mut Value| spec["Labels"]["shoal.copies.data"] = json!("2");
    server.update("/services/db", add_copy).await.expect(200);
    server.cluster().settle();
    wait_for_standby(&server, BETA);
}

#[tokio::test]
async fn the_spec_stays_as_it_is_in_a_cluster_with_one_architecture() {
    let (server, _dir) = with_engine_on(Cluster::of_three()).await;
    server.post("/services/create", &service_spec("one", FOR_AMD64, 1)).await.expect(201);
    assert_eq!(platforms_of(&server, "one").await, Value::Null);
}

#[tokio::test]
async fn a_plan_says_if_only_one_host_can_run_an_image() {
    let (server, _dir) = with_engine_on(Cluster::with_arm64(GAMMA)).await;
    let warnings = async |architecture: &str, constraints: Value| {
        let mut spec = service_spec("shop_web", &format!("app:1@sha256:{}", "1".repeat(64)), 1);
        spec["Labels"] = json!({"com.docker.stack.namespace": "shop"});
        spec["TaskTemplate"]["Placement"] =
            json!({"Platforms": only(architecture), "Constraints": constraints});
        let plan = server.post("/shoal/v1/stacks/shop/plan", &json!({"services": [spec]})).await;
        plan.expect(200).json()["services"][0]["warnings"].to_string()
    };
    let alone = format!("cannot fail over: only {} can run its image", profile(GAMMA).name);
    let seen = warnings("arm64", json!([])).await;
    assert!(seen.contains(&alone), "{seen}");
    let seen = warnings("amd64", json!(["node.hostname!=beta"])).await;
    assert!(seen.contains("only alpha can run its image, which is for amd64"), "{seen}");
    for (architecture, constraints) in
        [("amd64", json!([])), ("arm64", json!(["node.hostname==gamma"]))]
    {
        let seen = warnings(architecture, constraints).await;
        assert!(!seen.contains("cannot fail over"), "{seen}");
    }

    server.cluster().fail(&[BETA]);
    server.delete("/nodes/beta").await.expect(200);
    let seen = warnings("amd64", json!([])).await;
    assert!(seen.contains("only alpha can run its image"), "{seen}");
}
