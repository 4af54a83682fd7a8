//! The Kubernetes API: objects become services and documents in the core, and their status follows its tasks.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use membership::time::Millis;
use serde_json::{Value, json};

use crate::large::count_copied_tasks;
use crate::server::{Client, HttpResponse, Server};
use crate::streams::read_until;

const DEPLOYMENTS: &str = "/kubernetes/apis/apps/v1/namespaces/shop/deployments";
pub(crate) const WEB: &str = "/kubernetes/apis/apps/v1/namespaces/shop/deployments/web";
const NAMESPACES: &str = "/kubernetes/api/v1/namespaces";
const PODS: &str = "/kubernetes/api/v1/namespaces/shop/pods";
const SECRETS: &str = "/kubernetes/api/v1/namespaces/shop/secrets";

fn object(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

fn deployment(replicas: u64) -> Value {
    let container = json!({"name": "app", "image": "shop/web:1", "env": [{"name": "PASSWORD", "value": "hunter2"}]});
    let mut deployment = object("apps/v1", "Deployment", "web");
    deployment["spec"] = json!({
        "replicas": replicas,
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}},
    });
    deployment
}

fn secret() -> Value {
    let mut secret = object("v1", "Secret", "db");
    secret["stringData"] = json!({"password": "hunter2"});
    secret
}

async fn with_shop(server: Server) -> Server {
    server.post(NAMESPACES, &object("v1", "Namespace", "shop")).await.expect(201);
    server
}

pub(crate) async fn with_web(replicas: u64) -> Server {
    let server = with_shop(Server::start().await).await;
    server.post(DEPLOYMENTS, &deployment(replicas)).await.expect(201);
    server
}

async fn patch(client: &Client, path: &str, format: &str, body: Value) -> HttpResponse {
    let header = format!("Content-Type: application/{format}\r\n");
    client.send_with_headers("PATCH", path, &header, &body.to_string()).await
}

async fn items(client: &Client, path: &str) -> Vec<Value> {
    client.get(path).await.expect(200).json()["items"].as_array().unwrap().clone()
}

#[tokio::test]
async fn a_deployment_runs_pods_until_it_is_deleted() {
    let server = with_web(3).await;
    assert_eq!(server.get(WEB).await.json()["status"]["readyReplicas"], 3);
    assert_eq!(server.running_images("shop_web").await, ["shop/web:1"; 3]);
    for (query, count) in [
        ("labelSelector=app%3Dweb", 3),
        ("labelSelector=app%3Ddb", 0),
        ("fieldSelector=status.phase%3DRunning", 3),
        ("fieldSelector=spec.nodeName%3Dbeta", 1),
    ] {
        assert_eq!(items(&server, &format!("{PODS}?{query}")).await.len(), count, "{query}");
    }
    assert_eq!(
        server.post(DEPLOYMENTS, &deployment(1)).await.expect(409).json()["reason"],
        "AlreadyExists"
    );
    server.delete(WEB).await.expect(200);
    assert_eq!(server.get(WEB).await.expect(404).json()["reason"], "NotFound");
    assert_eq!(server.get("/tasks").await.json(), json!([]));
}

#[tokio::test]
async fn a_patch_rolls_out_and_outdates_earlier_reads() {
    let server = with_web(2).await;
    let before = server.get(WEB).await.json();
    let change = json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": "shop/web:2"}]}}}});
    let patched = patch(&server, WEB, "strategic-merge-patch+json", change).await.expect(200);
    assert!(patched.text().contains("PASSWORD"), "containers are merged by name");
    assert_eq!(server.running_images("shop_web").await, ["shop/web:2"; 2]);
    let after = server.get(WEB).await.json();
    assert_eq!(after["status"]["updatedReplicas"], 2);
    assert_eq!(after["status"]["observedGeneration"], after["metadata"]["generation"]);
    assert_eq!(
        server.send("PUT", WEB, &before.to_string()).await.expect(409).json()["reason"],
        "Conflict"
    );
}

#[tokio::test]
async fn applying_the_same_object_again_changes_nothing() {
    let server = with_shop(Server::alone().await).await;
    let path = format!("{WEB}?fieldManager=ci");
    patch(&server, &path, "apply-patch+yaml", deployment(1)).await.expect(201);
    let records = server.cluster().core().root();
    patch(&server, &path, "apply-patch+yaml", deployment(1)).await.expect(200);
    assert_eq!(server.cluster().core().root(), records);
}

#[tokio::test]
async fn both_apis_scale_a_deployment_but_docker_cannot_edit_it() {
    let server = with_web(1).await;
    let first = server.cluster().task("shop_web.1").id();
    patch(&server, &format!("{WEB}/scale"), "merge-patch+json", json!({"spec": {"replicas": 3}}))
        .await
        .expect(200);
    assert_eq!(items(&server, PODS).await.len(), 3);
    let path = "/services/shop_web";
    server.update(path, |spec| spec["Mode"]["Replicated"]["Replicas"] = json!(4)).await.expect(200);
    assert_eq!(server.get(WEB).await.json()["spec"]["replicas"], 4);
    assert_eq!(server.cluster().task("shop_web.1").id(), first, "scaling restarts no pod");
    let edited = server
        .update(path, |spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("other"))
        .await;
    edited.expect_error(409, "belongs to the Kubernetes object deployment/web");
}

#[tokio::test]
async fn dry_runs_and_invalid_objects_store_nothing() {
    let server = with_shop(Server::alone().await).await;
    server.post(DEPLOYMENTS, &deployment(1)).await.expect(201);
    let records = server.cluster().core().root();
    let dry_run = format!("{WEB}?dryRun=All");
    server.send("PUT", &dry_run, &deployment(2).to_string()).await.expect(200);
    server.delete(&dry_run).await.expect(200);
    server.post(&format!("{SECRETS}?dryRun=All"), &secret()).await.expect(201);
    server
        .post(&DEPLOYMENTS.replace("shop", "none"), &deployment(1))
        .await
        .expect_error(404, "none");
    for (spec, status, reason) in [
        (json!({"replicas": -1}), 422, "spec.replicas"),
        (json!({"selector": {"matchLabels": {"app": "db"}}}), 422, "selector"),
        (json!({"replica": 2}), 400, "unknown field"),
    ] {
        let path = format!("{WEB}?fieldValidation=Strict");
        patch(&server, &path, "merge-patch+json", json!({"spec": spec}))
            .await
            .expect_error(status, reason);
    }
    assert_eq!(server.cluster().core().root(), records);
}

#[tokio::test]
async fn a_deleted_pod_is_replaced() {
    let server = with_shop(Server::alone().await).await;
    server.post(DEPLOYMENTS, &deployment(1)).await.expect(201);
    let old = items(&server, PODS).await.remove(0)["metadata"].take();
    server.delete(&format!("{PODS}/{}", old["name"].as_str().unwrap())).await.expect(200);
    let [new] = &items(&server, PODS).await[..] else { panic!("expected one pod") };
    assert_ne!(new["metadata"]["uid"], old["uid"]);
    assert_eq!(new["status"]["phase"], "Running");
}

#[tokio::test]
async fn a_service_has_an_address_and_the_selected_pods_as_endpoints() {
    let server = with_web(2).await;
    let mut service = object("v1", "Service", "front");
    service["spec"] = json!({"selector": {"app": "web"}, "ports": [{"port": 80}]});
    let created =
        server.post(&format!("{NAMESPACES}/shop/services"), &service).await.expect(201).json();
    created["spec"]["clusterIP"].as_str().unwrap().parse::<std::net::Ipv4Addr>().unwrap();
    let endpoints =
        server.get(&format!("{NAMESPACES}/shop/endpoints/front")).await.expect(200).json();
    let addresses = endpoints["subsets"][0]["addresses"].as_array().unwrap();
    assert_eq!(addresses.len(), 2);
    for pod in items(&server, PODS).await {
        assert!(
            addresses.iter().any(|address| address["ip"] == pod["status"]["podIP"]),
            "{endpoints}"
        );
    }
}

#[tokio::test]
async fn a_pod_waits_for_its_secret() {
    let server = with_shop(Server::start().await).await;
    let mut web = deployment(1);
    web["spec"]["template"]["spec"]["containers"][0]["envFrom"] =
        json!([{"secretRef": {"name": "db"}}]);
    server.post(DEPLOYMENTS, &web).await.expect(201);
    assert_eq!(items(&server, PODS).await[0]["status"]["phase"], "Pending");
    let created = server.post(SECRETS, &secret()).await.expect(201).json();
    assert_eq!(created["data"], json!({"password": "aHVudGVyMg=="}));
    assert_eq!(items(&server, PODS).await[0]["status"]["phase"], "Running");
}

fn pull_secret(name: &str, password: &str) -> Value {
    let config = json!({"auths": {"docker.io": {"username": "ci", "password": password}}});
    let mut secret = object("v1", "Secret", name);
    secret["type"] = json!("kubernetes.io/dockerconfigjson");
    secret["stringData"] = json!({".dockerconfigjson": config.to_string()});
    secret
}

/// The registry password that is stored with `shop/web`.
fn stored_password(server: &Server) -> Option<String> {
    let cluster = server.cluster();
    let id = cluster.core().documented_services(|name| name == "shop_web")[0];
    let auth = cluster.core().documented_service(id, false).unwrap().auth?;
    let auth: Value = serde_json::from_str(auth.reveal()).unwrap();
    auth["password"].as_str().map(str::to_owned)
}

#[tokio::test]
async fn a_written_pull_secret_renews_the_login_and_restarts_no_pod() {
    let server = with_shop(Server::alone().await).await;
    let mut web = deployment(1);
    web["spec"]["template"]["spec"]["imagePullSecrets"] = json!([{"name": "pull"}]);
    server.post(DEPLOYMENTS, &web).await.expect(201);
    let task = server.cluster().task("shop_web.1").id();

    server.post(SECRETS, &pull_secret("unused", "other")).await.expect(201);
    let elsewhere = SECRETS.replace("shop", "default");
    server.post(&elsewhere, &pull_secret("pull", "other")).await.expect(201);
    assert_eq!(stored_password(&server), None);

    server.post(SECRETS, &pull_secret("pull", "one")).await.expect(201);
    assert_eq!(stored_password(&server).as_deref(), Some("one"));
    for (query, password) in [("?dryRun=All", "one"), ("", "two")] {
        let path = format!("{SECRETS}/pull{query}");
        patch(&server, &path, "merge-patch+json", pull_secret("pull", "two")).await.expect(200);
        assert_eq!(stored_password(&server).as_deref(), Some(password), "{query}");
    }
    assert_eq!(server.cluster().task("shop_web.1").id(), task);

    let mistyped = json!({"stringData": {".dockerconfigjson": r#"{"auths": {"dokcer.io": {}}}"#}});
    patch(&server, &format!("{SECRETS}/pull"), "merge-patch+json", mistyped).await.expect(200);
    let restart = json!({"spec": {"template": {"metadata": {"annotations": {"a": "b"}}}}});
    patch(&server, &format!("{DEPLOYMENTS}/web"), "merge-patch+json", restart).await.expect(200);
    assert_eq!(stored_password(&server).as_deref(), Some("two"));
}

#[tokio::test]
async fn a_job_reports_its_completions() {
    let server = with_shop(Server::start().await).await;
    let mut job = object("batch/v1", "Job", "report");
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "app", "image": "report:1"}]});
    job["spec"] = json!({"completions": 3, "template": {"spec": pod}});
    let jobs = "/kubernetes/apis/batch/v1/namespaces/shop/jobs";
    server.post(jobs, &job).await.expect(201);
    let status = items(&server, jobs).await.remove(0)["status"].take();
    assert_eq!(status["succeeded"], 3);
    assert!(
        status["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .any(|condition| condition["type"] == "Complete"),
        "{status}"
    );
}

#[tokio::test]
async fn a_cordoned_node_gets_no_new_pods() {
    let server = with_shop(Server::start().await).await;
    let cordon = json!({"spec": {"unschedulable": true}});
    patch(&server, "/kubernetes/api/v1/nodes/beta", "merge-patch+json", cordon).await.expect(200);
    assert_eq!(server.get("/nodes/beta").await.json()["Spec"]["Availability"], "pause");
    server.post(DEPLOYMENTS, &deployment(3)).await.expect(201);
    let elsewhere = format!("{PODS}?fieldSelector=spec.nodeName!%3Dbeta,status.phase%3DRunning");
    assert_eq!(items(&server, &elsewhere).await.len(), 3);
}

#[tokio::test]
async fn a_watch_continues_from_a_list() {
    let server = with_web(1).await;
    let list = server.get(DEPLOYMENTS).await.json();
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{DEPLOYMENTS}?watch=true&resourceVersion={version}");
    let delete = async || drop(server.delete(WEB).await.expect(200));
    let events = read_until(&server, &path, delete, |text| text.contains("DELETED")).await;
    assert!(!events.contains("ADDED"), "{events}");
}

#[tokio::test]
async fn a_watch_continues_from_a_write_and_reports_only_its_namespace() {
    let server = with_shop(Server::alone().await).await;
    for (collection, mut manifest) in [(SECRETS, secret()), (DEPLOYMENTS, deployment(1))] {
        manifest["metadata"]["name"] = "first".into();
        server.post(collection, &manifest).await.expect(201);
        manifest["metadata"]["name"] = "second".into();
        let created = server.post(collection, &manifest).await.expect(201).json();
        server.delete(&format!("{collection}/first")).await.expect(200);
        let version = created["metadata"]["resourceVersion"].as_str().unwrap();
        let path = format!("{collection}?watch=true&resourceVersion={version}");
        let change = async || {
            server.post(&collection.replace("shop", "default"), &manifest).await.expect(201);
            server.delete(&format!("{collection}/second")).await.expect(200);
        };
        let events =
            read_until(&server, &path, change, |text| text.matches("DELETED").count() == 2).await;
        assert!(!events.contains("ADDED"), "{events}");
    }
}

#[tokio::test]
async fn deleting_a_namespace_deletes_only_its_objects() {
    let server = with_web(1).await;
    server.post(SECRETS, &secret()).await.expect(201);
    server.post(&DEPLOYMENTS.replace("shop", "default"), &deployment(1)).await.expect(201);
    let shop = format!("{NAMESPACES}/shop");
    server.delete(&shop).await.expect(200);
    server.get(&shop).await.expect(404);
    assert!(items(&server, SECRETS).await.is_empty());
    assert_eq!(server.get("/services").await.names(), ["default_web"]);
}

#[tokio::test]
async fn roles_and_the_namespace_policy_apply() {
    let server = Server::alone().await;
    server.add_namespace("shop").await;
    let deployer = server.add_user("ann", "deployer:shop").await;
    let viewer = server.add_user("bob", "viewer:shop").await;
    let foreign = DEPLOYMENTS.replace("shop", "default");
    deployer.post(&foreign, &deployment(1)).await.expect(403);
    server.post(&foreign, &deployment(1)).await.expect(201);
    viewer.post(DEPLOYMENTS, &deployment(1)).await.expect_error(403, "deployer:shop");
    deployer.post(DEPLOYMENTS, &deployment(1)).await.expect(201);

    assert_eq!(items(&viewer, "/kubernetes/api/v1/pods").await.len(), 1);
    viewer.get(SECRETS).await.expect(403);
    for path in [WEB, PODS] {
        assert!(deployer.get(path).await.text().contains("hunter2"), "{path}");
        assert!(!viewer.get(path).await.expect(200).text().contains("hunter2"), "{path}");
    }
    let host_network = json!({"spec": {"template": {"spec": {"hostNetwork": true}}}});
    patch(&deployer, WEB, "merge-patch+json", host_network)
        .await
        .expect_error(403, "namespace shop refuses");
}

async fn scale(client: &Client, replicas: u64) {
    let body = json!({"spec": {"replicas": replicas}});
    patch(client, &format!("{WEB}/scale"), "merge-patch+json", body).await.expect(200);
}

/// One pod runs, and its host port keeps the others pending.
async fn with_pending_web(replicas: u64) -> Server {
    let server = with_shop(Server::alone().await).await;
    let mut web = deployment(replicas);
    web["spec"]["template"]["spec"]["containers"][0]["ports"] =
        json!([{"containerPort": 80, "hostPort": 80}]);
    server.post(DEPLOYMENTS, &web).await.expect(201);
    server
}

#[tokio::test]
async fn the_pages_of_a_list_show_one_state() {
    let server = with_pending_web(120).await;
    let all = items(&server, PODS).await;
    assert_eq!(all.len(), 120);
    assert_eq!(server.get(WEB).await.json()["status"]["unavailableReplicas"], 119);
    let name = all[77]["metadata"]["name"].as_str().unwrap();
    assert_eq!(server.get(&format!("{PODS}/{name}")).await.json(), all[77]);
    server.get(&format!("{PODS}/{name}0")).await.expect(404);
    let events = format!("{NAMESPACES}/shop/events?fieldSelector=involvedObject.name%3D{name}");
    assert_eq!(
        items(&server, &events).await[0]["involvedObject"]["uid"],
        all[77]["metadata"]["uid"]
    );
    let others = format!(
        "{PODS}?fieldSelector=metadata.name!%3D{}",
        all[1]["metadata"]["name"].as_str().unwrap()
    );
    assert_eq!(items(&server, &others).await.len(), 119);

    let mut token = Some(String::new());
    for expected in all.chunks(40) {
        let page = server.get(&format!("{PODS}?limit=40&continue={}", token.unwrap())).await.json();
        assert!(page["items"].as_array().unwrap() == expected);
        token = page["metadata"]["continue"].as_str().map(str::to_owned);
        scale(&server, 2).await;
    }
    assert_eq!(token, None);
    server.get(&format!("{PODS}?continue=x")).await.expect(400);
}

#[tokio::test]
async fn a_watch_reports_each_pending_pod_that_is_added_or_removed() {
    let server = with_pending_web(8).await;
    for (replicas, kind, other) in [(12, "ADDED", "DELETED"), (8, "DELETED", "ADDED")] {
        let page = server.get(&format!("{PODS}?limit=2")).await.json();
        let version = page["metadata"]["resourceVersion"].as_str().unwrap();
        scale(&server, replicas).await;
        let path = format!("{PODS}?watch=true&resourceVersion={version}");
        let events = read_until(&server, &path, async || (), |text| text.contains("-12\"")).await;
        assert_eq!([kind, other].map(|kind| events.matches(kind).count()), [4, 0], "{events}");
    }
}

#[tokio::test]
async fn a_watch_deletes_a_replaced_pod_before_it_adds_the_successor() {
    let server = with_pending_web(1).await;
    let list = server.get(PODS).await.json();
    let name = list["items"][0]["metadata"]["name"].as_str().unwrap();
    server.delete(&format!("{PODS}/{name}")).await.expect(200);
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    let path = format!("{PODS}?watch=true&resourceVersion={version}");
    let events = read_until(&server, &path, async || (), |text| text.contains("ADDED")).await;
    assert!(events.split("ADDED").next().unwrap().contains("DELETED"), "{events}");
}

#[tokio::test]
async fn a_client_sees_the_deletion_of_a_pod_that_is_replaced_between_its_get_and_its_list() {
    // The successor of a Deployment's pod would have another name.
    let server = with_shop(Server::alone().await).await;
    let mut set = deployment(1);
    set["kind"] = "StatefulSet".into();
    server.post(&DEPLOYMENTS.replace("deployments", "statefulsets"), &set).await.expect(201);
    let old = items(&server, PODS).await[0]["metadata"].clone();
    let name = old["name"].as_str().unwrap();
    server.get(&format!("{PODS}/{name}")).await.expect(200);
    server.delete(&format!("{PODS}/{name}")).await.expect(200);

    let newest = format!("{PODS}?fieldSelector=metadata.name%3D{name}");
    assert_ne!(items(&server, &newest).await[0]["metadata"]["uid"], old["uid"]);
    let any = format!("{newest}&resourceVersion=0");
    let list = server.get(&any).await.json();
    assert_eq!(list["items"][0]["metadata"]["uid"], old["uid"]);
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    let watch = format!("{newest}&watch=true&resourceVersion={version}");
    read_until(&server, &watch, async || (), |text| text.contains("DELETED")).await;
    assert_ne!(
        items(&server, &any).await[0]["metadata"]["uid"],
        old["uid"],
        "only one list is older"
    );
}

#[tokio::test]
async fn no_read_copies_each_pending_replica_out_of_the_core() {
    let server = with_pending_web(600).await;
    let peak = count_copied_tasks(&server);
    let tasks = server.get("/tasks").await.json();
    let explained =
        tasks.as_array().unwrap().iter().filter(|task| task["Status"]["Err"].is_string());
    let ids = BTreeSet::from_iter(explained.map(|task| task["ID"].as_str().unwrap()));
    assert_eq!(ids.len(), 599);
    let one = format!("/tasks/{}", tasks[500]["ID"].as_str().unwrap());
    assert_eq!(server.get(&one).await.json(), tasks[500]);
    for path in ["/shoal/v1/overview", "/shoal/v1/timeline", WEB, PODS] {
        server.get(path).await.expect(200);
    }
    let peak = peak.load(Ordering::Relaxed);
    assert!((1..20).contains(&peak), "{peak}");
}

#[tokio::test]
async fn scaling_takes_over_the_count_and_raises_the_generation() {
    let server = with_shop(Server::alone().await).await;
    let path = format!("{WEB}?fieldManager=ci");
    let mut web = deployment(2);
    patch(&server, &path, "apply-patch+yaml", web.clone()).await.expect(201);
    scale(&server, 4).await;
    patch(&server, &path, "apply-patch+yaml", web.clone()).await.expect_error(409, "replicas");
    web["spec"]["replicas"].take();
    let applied = patch(&server, &path, "apply-patch+yaml", web).await.expect(200).json();
    assert_eq!(applied["spec"]["replicas"], 4);
    assert_eq!(applied["metadata"]["generation"], 2);
}

#[tokio::test]
async fn a_node_label_with_an_empty_value_selects_its_node() {
    let server = with_shop(Server::start().await).await;
    let label = json!({"metadata": {"labels": {"edge": ""}}});
    let node = patch(&server, "/kubernetes/api/v1/nodes/beta", "merge-patch+json", label).await;
    assert_eq!(node.json()["metadata"]["labels"]["edge"], "");
    let mut web = deployment(3);
    web["spec"]["template"]["spec"]["nodeSelector"] = json!({"edge": ""});
    server.post(DEPLOYMENTS, &web).await.expect(201);
    assert_eq!(
        items(&server, &format!("{PODS}?fieldSelector=spec.nodeName%3Dbeta")).await.len(),
        3
    );
}

#[tokio::test]
async fn a_ready_pod_is_not_available_before_min_ready_seconds() {
    let server = with_web(1).await;
    let change = json!({"spec": {"minReadySeconds": i32::MAX}});
    let status = patch(&server, WEB, "merge-patch+json", change).await.json()["status"].take();
    assert_eq!([&status["readyReplicas"], &status["availableReplicas"]], [1, 0]);
}

#[tokio::test]
async fn a_suspended_cronjob_finishes_its_run_and_begins_no_other() {
    let server = with_shop(Server::alone().await).await;
    server.cluster().runtime.completes_jobs = false;
    let path = "/kubernetes/apis/batch/v1/namespaces/shop/cronjobs/backup?fieldManager=ci";
    let pod =
        json!({"restartPolicy": "Never", "containers": [{"name": "app", "image": "backup:1"}]});
    let mut cronjob = object("batch/v1", "CronJob", "backup");
    cronjob["spec"] =
        json!({"schedule": "* * * * *", "jobTemplate": {"spec": {"template": {"spec": pod}}}});
    let mut apply_and_wait = async |is_suspended: bool| {
        cronjob["spec"]["suspend"] = is_suspended.into();
        assert!(patch(&server, path, "apply-patch+yaml", cronjob.clone()).await.status < 300);
        server.cluster().advance(Millis::from_secs(70));
        let pod = items(&server, PODS).await.remove(0);
        (pod["metadata"]["uid"].clone(), pod["status"]["phase"].clone())
    };
    let (first, _) = apply_and_wait(false).await;
    assert_eq!(apply_and_wait(true).await, (first.clone(), json!("Running")));
    server.cluster().exit("shop_backup_cronjob.0", 0, None);
    assert_eq!(apply_and_wait(true).await, (first.clone(), json!("Succeeded")));
    assert_ne!(apply_and_wait(false).await.0, first);
}
