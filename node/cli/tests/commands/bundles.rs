//! The bundle of a stack through deploys, rollbacks and a removal, on three hosts with 8 GiB each.

use serde_json::{Value, json};

use crate::deploy::{changes, checked, expect};
use crate::harness::Cluster;
use crate::run::{Server, words};

const ANNOUNCEMENT: &str = "+ bundle: db and web run on one host";
const RISK: &str = "the data of db and web is not one state";
const OFFER: &str = "add `x-shoal: {bundle: true}` to the file";

fn writer(key: &str) -> Value {
    let mut service = checked(key);
    service["volumes"] = json!([{"type": "volume", "source": key, "target": "/data"}]);
    service
}

fn project() -> Value {
    json!({"name": "shop", "volumes": {"db": {}, "web": {}, "search": {}}, "services": {
        "db": writer("db"), "web": writer("web"),
    }})
}

fn with_entry(choice: bool) -> Value {
    let mut project = project();
    project["x-shoal"] = json!({"bundle": choice});
    project
}

/// The service whose host each volume follows, in the order of the volumes' names.
async fn owners(server: &Server) -> Vec<String> {
    let volumes = server.run(&words("volume ls --format json")).await.json();
    let owners = volumes.as_array().unwrap().iter().map(|volume| &volume["owner"]);
    owners.map(|owner| owner.as_str().unwrap().to_owned()).collect()
}

fn are_on_one_host(cluster: &Cluster) -> bool {
    cluster.task("shop_db.1").node == cluster.task("shop_web.1").node
}

#[tokio::test]
async fn a_new_stack_is_one_bundle_that_later_deploys_keep_and_extend() {
    let (server, mut project) = (Server::start().await, project());
    expect(&server, "diff", &project, 3, ANNOUNCEMENT).await;
    assert!(server.cluster().commands.is_empty());
    let first = expect(&server, "deploy -y", &project, 0, ANNOUNCEMENT).await;
    assert!(!format!("{first:?}").contains("warning"), "{first:#?}");
    assert_eq!(owners(&server).await, ["shop_db", "shop_db"]);
    let before = changes(&server).len();
    let second = expect(&server, "deploy -y", &project, 0, "up to date").await;
    assert!(!second.out.contains("bundle") && changes(&server).len() == before, "{second:#?}");

    let database = server.cluster().task("shop_db.1").id();
    project["services"]["web"]["image"] = json!("web:2");
    expect(&server, "deploy -y web", &project, 0, "tasks to restart: 1").await;
    project["services"]["search"] = writer("search");
    // The fake Compose lists no other service, so one with the same path would look like a renamed one.
    project["services"]["search"]["volumes"][0]["target"] = json!("/index");
    expect(&server, "deploy -y search", &project, 0, "+ bundle: db, search and web").await;
    assert_eq!(owners(&server).await, ["shop_db"; 3]);
    assert_eq!(server.cluster().task("shop_db.1").id(), database);
    expect(&server, "diff", &project, 0, "up to date").await;

    expect(
        &server,
        "deploy -y",
        &json!({"name": "preview", "volumes": {"db": {}}, "services": {"db": writer("db")}}),
        0,
        "1 to create",
    )
    .await;
    assert_eq!(owners(&server).await[0], "preview_db");

    expect(&server, "down -y -p shop", &project, 0, "").await;
    expect(&server, "deploy -y", &project, 0, "+ bundle: db, search and web").await;
    assert_eq!(owners(&server).await[1..], ["shop_db"; 3]);
}

#[tokio::test]
async fn a_deployed_stack_joins_with_the_entry_and_a_rollback_keeps_the_bundle() {
    let server = Server::start().await;
    let mut apart = with_entry(false);
    for (key, operator) in [("db", "in"), ("web", "notin")] {
        let constraint = format!("node.hostname {operator} (alpha)");
        apart["services"][key]["deploy"]["placement"] = json!({"constraints": [constraint]});
    }
    expect(&server, "deploy -y", &apart, 0, RISK).await;
    let quiet = expect(&server, "deploy -y", &with_entry(false), 0, "2 to update").await;
    assert!(!quiet.out.contains(RISK), "{quiet:#?}");
    expect(&server, "diff", &project(), 0, OFFER).await;
    assert!(!are_on_one_host(&server.cluster()));

    let database = server.cluster().task("shop_db.1").id();
    let plan = expect(&server, "diff", &with_entry(true), 3, "to alpha without loss").await;
    assert!(plan.out.contains("moves shop_web") && plan.out.contains("to restart: 1"), "{plan:#?}");
    expect(&server, "deploy -y", &with_entry(true), 0, ANNOUNCEMENT).await;
    expect(&server, "diff", &project(), 0, "up to date").await;
    assert_eq!(server.cluster().task("shop_db.1").id(), database);

    expect(&server, "rollback -y -p shop", &Value::Null, 1, "which a rollback keeps").await;
    expect(&server, "deploy -y", &with_entry(false), 0, RISK).await;
    assert_eq!(owners(&server).await, ["shop_db", "shop_web"]);
    expect(&server, "rollback -y -p shop", &Value::Null, 0, ANNOUNCEMENT).await;
}

#[tokio::test]
async fn a_file_that_keeps_its_services_apart_deploys_and_is_told_the_risk() {
    let constraint = |text: &str| json!({"constraints": [text]});
    let reservation = json!({"reservations": {"memory": (5_u64 << 30).to_string()}});
    for (key, of_db, of_web, reason) in [
        ("placement", json!({}), constraint("service.name!=db"), "must not run on its host"),
        ("placement", json!({}), constraint("node.hostname in (beta)"), "only beta satisfies"),
        ("placement", json!({}), constraint("node.hostname==beta"), "it is pinned"),
        ("resources", reservation.clone(), reservation, "has no room"),
    ] {
        for was_bundled in [false, true] {
            let (server, mut project) = (Server::start().await, project());
            project["volumes"]["web"] = json!({"labels": {"shoal.copies": "1"}});
            if was_bundled {
                expect(&server, "deploy -yd", &project, 0, ANNOUNCEMENT).await;
            }
            project["services"]["db"]["deploy"][key] = of_db.clone();
            project["services"]["web"]["deploy"][key] = of_web.clone();
            let output = expect(&server, "deploy -yd", &project, 0, reason).await;
            assert!(output.out.contains(RISK) && !output.out.contains(OFFER), "{output:#?}");
            assert_eq!(owners(&server).await, ["shop_db", "shop_web"]);
            expect(&server, "diff", &project, 0, "up to date").await;
        }
    }
}

#[tokio::test]
async fn the_reservations_of_other_services_count_and_those_of_the_bundle_only_once() {
    let reserving = |mut service: Value, gibibytes: u64| {
        let memory = (gibibytes << 30).to_string();
        service["deploy"]["resources"] = json!({"reservations": {"memory": memory}});
        service
    };
    let (server, mut project) = (Server::start().await, with_entry(false));
    project["services"] =
        json!({"db": reserving(writer("db"), 4), "web": reserving(writer("web"), 3)});
    let mut agent = reserving(json!({"image": "agent"}), 2);
    agent["deploy"]["mode"] = json!("global");
    let other = json!({"name": "other", "services": {"agent": agent}});
    expect(&server, "deploy -yd", &project, 0, "2 to create").await;
    project["x-shoal"]["bundle"] = json!(true);
    expect(&server, "diff", &project, 3, ANNOUNCEMENT).await;
    project["services"]["agent"] = agent;
    expect(&server, "diff", &project, 3, "has no room").await;
    project["services"].as_object_mut().unwrap().retain(|key, _| key != "agent");
    expect(&server, "deploy -yd", &other, 0, "1 to create").await;
    expect(&server, "diff", &project, 3, "has no room").await;
}
