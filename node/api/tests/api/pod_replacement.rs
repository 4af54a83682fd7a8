//! When pods are replaced, and by which: the strategies `OnDelete` and `Recreate`, deletions and `kubectl drain`.

use serde_json::{Value, json};
use shoal_kubernetes::json::Json;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::ContainerHealth;

use crate::controllers::{
    DEPLOYMENTS, PODS, SETS, change, create, evict, list, pass, ready, replicas, status, template,
    with_object,
};
use crate::harness::{ALPHA, BETA};
use crate::server::Server;

const DAEMON_SETS: &str = "/kubernetes/apis/apps/v1/namespaces/default/daemonsets";
const SET: &str = "default_a_statefulset";

fn daemon_set() -> Value {
    json!({"selector": {"matchLabels": {"app": "a"}}, "template": template("app:1")})
}

fn on_delete(mut spec: Value) -> Value {
    spec["updateStrategy"] = json!({"type": "OnDelete"});
    spec
}

fn recreate() -> Value {
    let mut spec = replicas(3);
    spec["strategy"] = json!({"type": "Recreate"});
    spec
}

async fn set_image(server: &Server, collection: &str, image: &str) {
    change(server, collection, json!({"template": template(image)})).await.expect(200);
    pass(server, 20);
}

/// A field of each ready pod, in the order of the list.
async fn of_pods(server: &Server, pointer: &str) -> Vec<String> {
    let pods = list(server, PODS).await.into_iter().filter(shoal_kubernetes::deletion::is_healthy);
    pods.map(|pod| pod.pointer(pointer).unwrap().text().to_owned()).collect()
}

async fn images(server: &Server) -> Vec<String> {
    of_pods(server, "/spec/containers/0/image").await
}

async fn delete_pod(server: &Server, name: &str) {
    server.delete(&format!("{PODS}/{name}")).await.expect(200);
    pass(server, 5);
}

async fn pods_on(server: &Server, node: &str) -> Vec<String> {
    let pods = list(server, &format!("{PODS}?fieldSelector=spec.nodeName%3D{node}")).await;
    pods.iter().map(|pod| pod.name().to_owned()).collect()
}

#[tokio::test]
async fn with_on_delete_only_a_deletion_or_a_new_slot_brings_the_new_template() {
    let server = with_object(SETS, on_delete(replicas(3))).await;
    let uids = of_pods(&server, "/metadata/uid").await;
    set_image(&server, SETS, "app:2").await;
    for _ in 0..3 {
        server.cluster().exit(&format!("{SET}.1"), 1, None);
        pass(&server, 5);
    }
    assert_eq!(images(&server).await, ["app:1"; 3]);
    assert_eq!(of_pods(&server, "/metadata/uid").await, uids);
    delete_pod(&server, "a-1").await;
    assert_eq!(images(&server).await, ["app:1", "app:2", "app:1"]);
    assert_eq!(status(&server, SETS).await["updatedReplicas"], 1);

    // No pod returns to an older template than it has run.
    set_image(&server, SETS, "app:3").await;
    assert_eq!(images(&server).await, ["app:1", "app:2", "app:1"]);
    server.cluster().exit(&format!("{SET}.2"), 1, None);
    for count in [2, 3] {
        change(&server, SETS, json!({"replicas": count})).await.expect(200);
        pass(&server, 10);
    }
    assert_eq!(images(&server).await, ["app:1", "app:3", "app:3"]);

    change(&server, SETS, json!({"updateStrategy": {"type": "RollingUpdate"}})).await.expect(200);
    assert_eq!(images(&server).await, ["app:3"; 3]);
}

#[tokio::test]
async fn with_on_delete_neither_a_rollback_nor_a_returning_host_replaces_a_pod() {
    let server = Server::start().await;
    create(&server, DAEMON_SETS, on_delete(daemon_set())).await.expect(201);
    server.cluster().fail(&[BETA]);
    set_image(&server, DAEMON_SETS, "app:2").await;
    delete_pod(&server, &pods_on(&server, "alpha").await[0]).await;
    server.cluster().recover(BETA);
    pass(&server, 20);
    assert_eq!(images(&server).await, ["app:2", "app:1", "app:1"]);
    set_image(&server, DAEMON_SETS, "app:1").await;
    assert_eq!(images(&server).await, ["app:2", "app:1", "app:1"]);
}

fn with_claim(mut spec: Value, image: &str) -> Value {
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    spec["template"]["spec"] = json!({
        "containers": [{"name": "app", "image": image, "volumeMounts": mounts}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "a"}}],
    });
    spec
}

/// Several pods can write only to a shared volume.
async fn create_with_shared_claim(server: &Server) {
    let options = json!({"type": "nfs", "o": "addr=10.0.0.9", "device": ":/a"});
    let volume =
        json!({"Name": "default_pvc.a", "Labels": {"shoal.shared": "true"}, "DriverOpts": options});
    server.cluster().execute(ALPHA, Command::CreateVolume { spec: volume }).unwrap();
    create(server, &PODS.replace("pods", "persistentvolumeclaims"), json!({})).await.expect(201);
    create(server, DEPLOYMENTS, with_claim(recreate(), "app:1")).await.expect(201);
}

#[tokio::test]
async fn recreate_updates_several_pods_that_share_a_claim() {
    let server = Server::start().await;
    create_with_shared_claim(&server).await;
    for image in ["app:2", "app:1"] {
        pass(&server, 20);
        change(&server, DEPLOYMENTS, with_claim(json!({}), image)).await.expect(200);
        pass(&server, 20);
        assert_eq!(images(&server).await, [image; 3]);
    }
}

#[tokio::test]
async fn recreate_reopens_a_replicated_claim_for_the_new_pod() {
    let server = Server::start().await;
    let mut spec = with_claim(recreate(), "app:1");
    spec["replicas"] = 1.into();
    create(&server, &PODS.replace("pods", "persistentvolumeclaims"), json!({})).await.expect(201);
    create(&server, DEPLOYMENTS, spec).await.expect(201);
    change(&server, DEPLOYMENTS, with_claim(json!({}), "app:2")).await.expect(200);
    pass(&server, 20);
    assert_eq!(images(&server).await, ["app:2"]);
}

#[tokio::test]
async fn recreate_stops_the_old_pods_of_excluded_nodes_unless_no_node_is_left() {
    let server = Server::start().await;
    create(&server, DEPLOYMENTS, recreate()).await.expect(201);
    for (node, image) in [("absent", "app:1"), ("beta", "app:2")] {
        let mut template = template("app:2");
        template["spec"]["nodeName"] = node.into();
        change(&server, DEPLOYMENTS, json!({"template": template})).await.expect(200);
        pass(&server, 60);
        assert_eq!(images(&server).await, [image; 3], "{node}");
    }
    assert_eq!(pods_on(&server, "beta").await.len(), 3);
}

#[tokio::test]
async fn a_deleted_pod_of_a_deployment_returns_under_a_name_that_outlasts_a_crash() {
    let server = with_object(DEPLOYMENTS, replicas(2)).await;
    let mut seen = ready(&server).await;
    for _ in 0..2 {
        let deleted = ready(&server).await.remove(0);
        delete_pod(&server, &deleted).await;
        server.get(&format!("{PODS}/{deleted}")).await.expect(404);
        let names = ready(&server).await;
        assert!(!seen.contains(&names[0]) && names[1] == seen[1], "{names:?} after {seen:?}");
        server.cluster().exit("default_a.1", 1, None);
        pass(&server, 5);
        assert_eq!(ready(&server).await, names);
        let start = server.cluster().runtime.last_start.take().unwrap();
        assert_eq!(start.task_template.container().hostname, names[0]);
        seen.push(names[0].clone());
    }
}

#[tokio::test]
async fn deleting_the_new_pod_of_a_stuck_update_does_not_stop_the_old_one() {
    let server = with_object(DEPLOYMENTS, replicas(1)).await;
    let old = ready(&server).await;
    server.cluster().runtime.initial_health = ContainerHealth::Unready;
    set_image(&server, DEPLOYMENTS, "app:2").await;
    let new = pods_on(&server, "alpha").await.into_iter().find(|name| *name != old[0]).unwrap();
    server.delete(&format!("{PODS}/{new}")).await.expect_error(422, "rollout undo");
    assert_eq!(ready(&server).await, old);
}

#[tokio::test]
async fn an_eviction_spares_daemon_sets_until_the_node_is_drained_again() {
    let server = Server::start().await;
    create(&server, DAEMON_SETS, daemon_set()).await.expect(201);
    let daemon = pods_on(&server, "beta").await;
    let uids = of_pods(&server, "/metadata/uid").await;
    create(&server, DEPLOYMENTS, replicas(3)).await.expect(201);
    server.set_availability("beta", "pause").await;
    let other = pods_on(&server, "beta").await.into_iter().find(|name| *name != daemon[0]).unwrap();
    evict(&server, &other).await.expect(201);
    server.update("/nodes/beta", |spec| spec["Labels"] = json!({"a": "b"})).await.expect(200);
    pass(&server, 20);
    assert_eq!(pods_on(&server, "beta").await, daemon);
    let remaining = of_pods(&server, "/metadata/uid").await;
    assert!(remaining.len() == 6 && uids.iter().all(|uid| remaining.contains(uid)));

    set_image(&server, DAEMON_SETS, "app:2").await;
    assert_eq!(server.running_images("default_a_daemonset").await, ["app:2"; 3]);
    server.set_availability("beta", "drain").await;
    assert_eq!(pods_on(&server, "beta").await, [""; 0]);
}

#[tokio::test]
async fn the_eviction_of_a_daemon_sets_pod_drains_no_node() {
    let server = with_object(DAEMON_SETS, daemon_set()).await;
    let before = of_pods(&server, "/metadata/uid").await;
    server.set_availability("alpha", "pause").await;
    evict(&server, &ready(&server).await[0]).await.expect(201);
    assert_ne!(of_pods(&server, "/metadata/uid").await[0], before[0]);
    assert_eq!(server.get("/nodes/alpha").await.json()["Spec"]["Availability"], "pause");
}
