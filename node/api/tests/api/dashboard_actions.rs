//! The dashboard's actions: each plan is compared with the result of its action.

use membership::time::Millis;
use serde_json::{Value, json};

use crate::harness::BETA;
use crate::kubernetes::{WEB, with_web};
use crate::releases::{deploy, with_canary};
use crate::server::{Client, HttpResponse, Server, service_spec};
use crate::users::with_teams;

/// `action` may be followed by further parameters.
async fn plan(client: &Client, object: &str, action: &str) -> HttpResponse {
    client.get(&format!("/shoal/v1/{object}/plan?action={action}")).await
}

async fn confirm(client: &Client, object: &str, action: &str, plan: &Value) -> HttpResponse {
    let (name, query) = action.split_once('&').unwrap_or((action, ""));
    let version = plan["version"].as_str().unwrap();
    client.send("POST", &format!("/shoal/v1/{object}/{name}?version={version}&{query}"), "").await
}

/// Plans and executes an action, and returns the plan, which must contain each of `expected`.
async fn act(client: &Client, object: &str, action: &str, expected: &[&str]) -> String {
    let plan = plan(client, object, action).await.expect(200);
    let text = plan.text();
    assert!(expected.iter().all(|part| text.contains(part)), "{expected:?} in {text}");
    let response = confirm(client, object, action, &plan.json()).await;
    assert!(response.status < 300, "{}", response.text());
    text
}

#[tokio::test]
async fn scaling_and_draining_place_replicas_as_planned() {
    let server = Server::start().await;
    server.post("/services/create", &service_spec("web", "web:1", 2)).await.expect(201);
    let first = server.cluster().task("web.1").id();
    let text = act(&server, "services/web", "scale&replicas=3", &["from 2 to 3"]).await;
    assert!(
        text.contains(&format!("web.3 starts on {}", server.cluster().host_of("web.3"))),
        "{text}"
    );
    assert_eq!(server.cluster().task("web.1").id(), first);

    let replica = server.cluster().replica_on(BETA);
    let text = act(&server, "members/beta", "drain", &[]).await;
    let host = server.cluster().host_of(&replica);
    assert!(text.contains(&format!("{replica} moves from beta to {host}")), "{text}");
    act(&server, "members/beta", "activate", &[]).await;
    assert_eq!(server.get("/shoal/v1/members/beta").await.json()["availability"], "active");
    act(&server, "services/web", "scale&replicas=0", &["unavailable", "web.2 stops on"]).await;
}

#[tokio::test]
async fn a_restart_and_a_scale_down_affect_the_planned_replicas() {
    let server = Server::start().await;
    let mut spec = service_spec("web", "web:1", 4);
    spec["UpdateConfig"] = json!({"Parallelism": 3, "Delay": 50_000_000_000_u64});
    server.post("/services/create", &spec).await.expect(201);
    let replicas = ["web.1", "web.2", "web.3", "web.4"];
    let tasks = || replicas.map(|replica| server.cluster().task(replica).id());
    let before = tasks();
    let replaced = || tasks().iter().filter(|task| !before.contains(task)).count();
    act(&server, "services/web", "restart", &["4 replicas are replaced, 3 at a time and 50"]).await;
    assert_eq!(replaced(), 3);
    server.cluster().advance(Millis(70_000));
    assert_eq!(replaced(), 4);

    let before = tasks();
    let stops =
        replicas.map(|replica| format!("{replica} stops on {}", server.cluster().host_of(replica)));
    let text = act(&server, "services/web", "scale&replicas=2", &["from 4 to 2"]).await;
    assert_eq!(server.running_images("web").await.len(), 2);
    for (task, stop) in before.into_iter().zip(stops) {
        let has_stopped =
            server.cluster().core().find_task(task).is_none_or(|task| task.state().is_terminal());
        assert_eq!(text.contains(&stop), has_stopped, "{stop} in {text}");
    }
}

#[tokio::test]
async fn a_drain_plan_names_the_volume_that_stays_behind() {
    let server = Server::start().await;
    let mut spec = service_spec("db", "db:1", 1);
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "volume", "Source": "data-{{.Task.Slot}}", "Target": "/data"}]);
    server.post("/services/create", &spec).await.expect(201);
    let host = server.cluster().host_of("db.1");
    let text =
        plan(&server, &format!("members/{host}"), "drain").await.json()["warnings"].to_string();
    assert!(text.contains(&format!("volume data-1 stays on {host}")), "{text}");
}

#[tokio::test]
async fn a_rollback_plan_names_the_version_that_returns() {
    let server = with_canary().await;
    deploy(&server, "web:2").await;
    deploy(&server, "web:3").await;
    assert!(
        plan(&server, "services/web", "restart")
            .await
            .text()
            .contains("unfinished rollout of web:3")
    );
    let services = server.get("/shoal/v1/overview").await.json()["services"].take();
    assert_eq!(
        (&services[0]["parent"], &services[1]["parent"]),
        (&Value::Null, &services[0]["id"])
    );
    plan(&server, "services/web.canary", "restart")
        .await
        .expect_error(400, "is part of service web");
    act(&server, "services/web", "rollback", &["from web:3 to web:1", "no replica is replaced"])
        .await;
    plan(&server, "services/web", "promote").await.expect_error(409, "has no canary");
    deploy(&server, "web:4").await;
    act(
        &server,
        "services/web",
        "promote",
        &["from web:1 to web:4", "3 replicas are replaced, 1 at a time"],
    )
    .await;
    assert_eq!(server.running_images("web").await, ["web:4"; 3]);
    act(&server, "services/web", "scale&replicas=4", &[]).await;
    act(&server, "services/web", "rollback", &["from web:4 to web:1", "from 4 to 3"]).await;
    assert_eq!(server.running_images("web").await, ["web:1"; 3]);
}

#[tokio::test]
async fn actions_and_plans_obey_roles_limits_and_versions() {
    const APP: &str = "services/shop_app";
    let server = with_teams().await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let outdated = plan(&ann, APP, "restart").await.json();
    let task = server.cluster().task("shop_app.1").id();
    act(&ann, APP, "restart", &["the service is unavailable"]).await;
    assert_ne!(server.cluster().task("shop_app.1").id(), task);
    confirm(&ann, APP, "restart", &outdated).await.expect_error(409, "has changed since the plan");
    let edit = |spec: &mut Value| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["A=b"]);
    ann.update("/services/shop_app", edit).await.expect(200);
    assert!(!act(&ann, APP, "rollback", &["settings change: Env"]).await.contains("hunter2"));

    server
        .post("/shoal/v1/namespaces/shop", &json!({"allow": ["max-replicas=2"]}))
        .await
        .expect(200);
    let current = plan(&ann, APP, "restart").await.json();
    let refuses = async |object, action, status| {
        let planned = plan(&ann, object, action).await.expect(status).message();
        confirm(&ann, object, action, &current).await.expect_error(status, &planned);
    };
    refuses(APP, "scale&replicas=3", 403).await;
    refuses(APP, "scale&replicas=-1", 400).await;
    refuses(APP, "scale&replicas=", 400).await;
    refuses("services/finance_app", "restart", 404).await;
    server.post("/shoal/v1/users/ann/grants", &json!({"grant": "viewer"})).await.expect(204);
    refuses("services/finance_app", "restart", 403).await;
}

#[tokio::test]
async fn a_deployment_has_its_own_names_and_changes_as_with_kubectl() {
    const SERVICE: &str = "services/shop_web";
    let server = with_web(1).await;
    let front = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "front"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    server.post("/kubernetes/api/v1/namespaces/shop/services", &front).await.expect(201);
    let id = server.cluster().task("shop_web.1").service;
    let overview = server.get(&format!("/shoal/v1/overview?service={id}")).await.json();
    let pods = server.get("/kubernetes/api/v1/pods").await.json();
    assert_eq!(overview["services"][0]["object"], "deployment/web");
    assert_eq!(
        overview["service_tasks"][0]["pod"].as_str().unwrap(),
        pods["items"][0]["metadata"]["name"]
    );
    assert_eq!(overview["service_objects"], json!(["service/front"]));

    plan(&server, SERVICE, "rollback").await.expect_error(409, "no earlier revision");
    act(&server, SERVICE, "scale&replicas=2", &["from 1 to 2"]).await;
    act(&server, SERVICE, "restart", &["2 replicas are replaced"]).await;
    let mut object = server.get(WEB).await.json();
    assert!(object["spec"]["template"].to_string().contains("restartedAt"));
    object["spec"]["template"]["spec"]["containers"][0]["image"] = json!("shop/web:2");
    server.send("PUT", WEB, &object.to_string()).await.expect(200);
    act(&server, SERVICE, "rollback", &["revision 2, with shop/web:1"]).await;
    assert_eq!(server.running_images("shop_web").await, ["shop/web:1"; 2]);
}
