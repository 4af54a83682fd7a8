//! The plans of deploys, compared with their results.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use membership::time::Millis;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use shoal_api::v1::StackPlan;
use shoal_model::io::answers::DesiredState;
use shoal_model::slot::Slot;
use shoal_secrets::credentials::hash;

use crate::harness::{BETA, profile};
use crate::server::{Client, Server, service_spec};
use crate::users::with_teams;

const PATH: &str = "/shoal/v1/stacks/shop/plan";

fn spec(name: &str, replicas: u64) -> Value {
    let mut spec = service_spec(name, "shop/app:1", replicas);
    spec["Labels"] = json!({"com.docker.stack.namespace": "shop"});
    spec["UpdateConfig"] = json!({"Parallelism": 0, "Monitor": 1_000_000});
    spec
}

async fn plan(client: &Client, request: Value) -> StackPlan {
    serde_json::from_value(client.post(PATH, &request).await.expect(200).json()).unwrap()
}

fn running(server: &Server) -> BTreeMap<String, TaskId> {
    let mut tasks = server.cluster().core().tasks();
    tasks.retain(|task| {
        task.node.is_some() && task.desired != DesiredState::Shutdown && !task.state().is_terminal()
    });
    let named = tasks.iter().map(|task| match task.slot() {
        Slot::Index(index) => (format!("{}.{index}", task.service_name), task.id()),
        Slot::Node(node) => (format!("{}.{}", task.service_name, profile(node).name), task.id()),
    });
    named.collect()
}

fn edit(spec: &mut Value, rng: &mut StdRng) {
    let number = rng.random_range(0..4_usize);
    let is_replicated = spec["Mode"]["Global"].is_null();
    let task = &mut spec["TaskTemplate"];
    match rng.random_range(0..9) {
        0 => task["ContainerSpec"]["Image"] = json!(format!("shop/app:{number}")),
        1 => task["ContainerSpec"]["Env"] = json!([format!("LEVEL={number}")]),
        2 => task["Resources"]["Reservations"]["MemoryBytes"] = json!(number << 26),
        3 => task["RestartPolicy"]["MaxAttempts"] = json!(number),
        4 | 5 => {
            let host = ["alpha", "beta", "gamma", "none"][number];
            task["Placement"]["Constraints"] = json!([format!("node.hostname!={host}")]);
        }
        6 | 7 if is_replicated => spec["Mode"]["Replicated"]["Replicas"] = json!(number),
        _ => spec["Labels"]["team"] = json!(number.to_string()),
    }
}

#[tokio::test]
async fn plans_name_the_tasks_that_random_edits_start_restart_and_stop() {
    let server = Server::start().await;
    let mut specs = [spec("shop_web", 3), spec("shop_worker", 2), spec("shop_agent", 0)];
    specs[2]["Mode"] = json!({"Global": {}});
    // Rebalancing follows its own timer, so its moves could fall into a later round. The next test covers it.
    specs[..2].iter_mut().for_each(|spec| spec["Labels"]["shoal.rebalance"] = json!("false"));
    let mut rng = StdRng::seed_from_u64(1);
    let mut totals = [0; 3];
    for round in 0..=200 {
        let before = running(&server);
        let changes = plan(&server, json!({"services": specs})).await.services;
        let mut planned: [BTreeSet<&String>; 3] = Default::default();
        for (change, spec) in changes.iter().zip(&specs).filter(|(change, _)| change.is_changed) {
            planned[0].extend(&change.starts);
            planned[1].extend(&change.restarts);
            planned[2].extend(&change.stops);
            match change.version {
                None => server.post("/services/create", spec).await.expect(201),
                Some(version) => server
                    .post(&format!("/services/{}/update?version={version}", change.name), spec)
                    .await
                    .expect(200),
            };
        }
        let after = running(&server);
        let actual = [
            BTreeSet::from_iter(after.keys().filter(|name| !before.contains_key(*name))),
            after
                .keys()
                .filter(|name| before.get(*name).is_some_and(|old| *old != after[*name]))
                .collect(),
            before.keys().filter(|name| !after.contains_key(*name)).collect(),
        ];
        assert_eq!(planned, actual, "round {round}: {changes:#?}");
        totals.iter_mut().zip(actual).for_each(|(total, tasks)| *total += tasks.len());
        let again = plan(&server, json!({"services": specs})).await;
        assert!(again.services.iter().all(|change| !change.is_changed), "{again:#?}");
        let edited = &mut specs[rng.random_range(0..3_usize)];
        for _ in 0..rng.random_range(1..3) {
            edit(edited, &mut rng);
        }
    }
    assert!(totals.iter().all(|total| *total > 15), "{totals:?}");
}

#[tokio::test]
async fn a_plan_names_the_replica_that_rebalancing_moves_afterwards() {
    let server = Server::start().await;
    let (free, mut constrained) = (spec("shop_web", 3), spec("shop_web", 3));
    constrained["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.hostname!=beta"]);
    server.post("/services/create", &constrained).await.expect(201);
    let change = plan(&server, json!({"services": [free]})).await.services.remove(0);
    server.update("/services/shop_web", |spec| *spec = free).await.expect(200);
    server.cluster().advance(Millis::from_secs(50));
    assert_eq!(change.rebalanced, [server.cluster().replica_on(BETA)]);
}

#[tokio::test]
async fn the_services_of_a_plan_compete_for_capacity() {
    let server = Server::start().await;
    let mut specs = [spec("shop_a", 2), spec("shop_b", 2)];
    for spec in &mut specs {
        spec["TaskTemplate"]["Resources"]["Reservations"]["MemoryBytes"] = json!(5_u64 << 30);
    }
    let count_pending = async |request| {
        let changes = plan(&server, request).await.services;
        changes.iter().flat_map(|change| change.pending.values().flatten()).count()
    };
    assert_eq!(count_pending(json!({"services": specs})).await, 1);
    server.post("/services/create", &specs[0]).await.expect(201);
    assert_eq!(count_pending(json!({"services": [specs[1]]})).await, 1);
    assert_eq!(count_pending(json!({"services": [specs[1]], "remove": ["shop_a"]})).await, 0);
}

#[tokio::test]
async fn an_image_is_pulled_to_find_its_volumes() {
    let (server, _dir) = crate::engine::with_engine().await;
    let ask = async |repository: &str| {
        let image = format!("{repository}:1@sha256:{}", "2".repeat(64));
        server
            .post("/shoal/v1/stacks/shop/image-volumes", &service_spec("shop_db", &image, 1))
            .await
    };
    assert_eq!(ask("served").await.expect(200).json(), json!(["/db"]));
    assert_eq!(ask("partial").await.expect(200).json(), json!(["/hidden"]));
    ask("absent").await.expect_error(503, "cannot get the image");
    ask("../containers/a").await.expect(400);
}

#[tokio::test]
async fn a_plan_obeys_namespaces_and_hides_values() {
    let server = with_teams().await;
    let ann = server.add_user("ann", "deployer:shop").await;
    let viewer = server.add_user("bob", "viewer:shop").await;
    let mut web = spec("shop_web", 1);
    web["TaskTemplate"]["ContainerSpec"]["Env"] = json!(["PASSWORD=hunter2"]);
    ann.post("/services/create", &web).await.expect(201);
    let commands = server.cluster().commands.len();

    web["Labels"]["token"] = json!("hunter3");
    web["TaskTemplate"]["ContainerSpec"] = json!({
        "Image": "shop/app:2", "Env": ["PASSWORD=hunter3"], "Args": ["hunter3"],
        "Labels": {"shoal.hook.stop": "exec:logout hunter3"},
    });
    let text = ann.post(PATH, &json!({"services": [web]})).await.expect(200).text();
    assert!(
        text.contains("Env.PASSWORD") && text.contains("shop/app:2") && !text.contains("hunter"),
        "{text}"
    );

    let secret = |name: &str, content: &[u8]| json!({"assets": [{"kind": "Secret", "spec": {"Name": name}, "sha256": hash(content).0}]});
    assert!(plan(&ann, secret("shop_app", b"hunter2")).await.assets[0].id.is_some());
    assert_eq!(plan(&ann, secret("shop_app", b"other")).await.assets[0].name, "shop_app-v2");
    viewer.post(PATH, &secret("shop_app", b"hunter2")).await.expect(403);
    let mut with_bind = web.clone();
    with_bind["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{"Type": "bind", "Source": "/srv", "Target": "/srv"}]);
    for foreign in [
        secret("finance_app", b"hunter2"),
        json!({"services": [spec("finance_app", 1)]}),
        json!({"services": [web], "remove": ["finance_app"]}),
        json!({"services": [with_bind]}),
        json!({"new_networks": ["finance_new"]}),
    ] {
        ann.post(PATH, &foreign).await.expect(403);
    }
    ann.post(PATH, &json!({"services": [spec("shop_app", 1)]}))
        .await
        .expect_error(409, "does not belong to stack shop");
    for malformed in [json!(7), json!({"Name": "shop_x", "TaskTemplate": []})] {
        server.post(PATH, &json!({"services": [malformed]})).await.expect(400);
    }
    assert_eq!(server.cluster().commands.len(), commands);
}
