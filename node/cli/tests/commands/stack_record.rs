//! The record of a stack, beside the configs and the clients of 0.7.0.

use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use crate::deploy::expect;
use crate::harness::{Cluster, GAMMA};
use crate::run::Server;

const ORIGINS: &str = "shop_origins-shoal-state";
const VOLUMES: &str = "shop_volumes-shoal-state";

fn project() -> Value {
    json!({"name": "shop", "services": {"web": {"image": "web:1"}}})
}

fn list_configs(server: &Server) -> Vec<String> {
    let configs = server.cluster().core().assets(AssetKind::Config);
    let mut names = Vec::from_iter(configs.into_iter().map(|config| config.name));
    names.sort();
    names
}

fn read_origins(server: &Server) -> Value {
    let configs = server.cluster().core().assets(AssetKind::Config);
    let record = configs.iter().find(|config| config.name == ORIGINS).unwrap();
    serde_json::from_slice(record.content.bytes()).unwrap()
}

/// Sends a request as the client of 0.7.0 does, and returns the whole response.
async fn post(server: &Server, path: &str, body: &Value) -> String {
    let (body, mut response) = (body.to_string(), String::new());
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: shoal\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = UnixStream::connect(&server.socket).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn store_label(server: &Server, name: &str, value: &Value) {
    let labels = json!({STACK_LABEL: "shop", "shoal.last-attempt": value.to_string()});
    let config = json!({"Name": name, "Labels": labels, "Data": "Cg=="});
    assert!(post(server, "/configs/create", &config).await.starts_with("HTTP/1.1 201"));
}

async fn store_record(server: &Server, record: &Value) {
    let (file, label) = (server.dir().join("record"), format!("{STACK_LABEL}=shop"));
    std::fs::write(&file, record.to_string()).unwrap();
    server.ok(&["config", "create", "--label", &label, VOLUMES, file.to_str().unwrap()]).await;
}

fn returning() -> Value {
    let note = json!({"host": "beta", "directory": "/shop", "volumes": [], "has_moved": true});
    json!({"own": [], "external": [], "returning": note})
}

#[tokio::test]
async fn a_changed_part_moves_from_its_label_into_the_record_and_the_others_stay() {
    let server = Server::start().await;
    store_record(&server, &json!({"volumes": {"own": [], "external": []}})).await;
    store_label(&server, "shop_deployed-from", &json!(["pc:/old"])).await;
    store_label(&server, "shop_last-commit", &json!(1234)).await;
    expect(&server, "deploy -yd", &project(), 0, "1 to create").await;
    assert_eq!(list_configs(&server), ["shop_last-commit", ORIGINS, VOLUMES]);
    let record = read_origins(&server);
    assert!(record["origins"][0].is_string() && record["volumes"].is_null(), "{record}");

    expect(&server, "down -p shop -y", &project(), 0, "removed stack shop").await;
    assert!(list_configs(&server).is_empty());
}

#[tokio::test]
async fn a_cluster_with_a_previous_member_gets_the_labels() {
    let server = Server::start_with(Cluster::with_older(GAMMA), |_| None).await;
    expect(&server, "deploy -yd", &project(), 0, "1 to create").await;
    assert_eq!(list_configs(&server), ["shop_deployed-from"]);
}

#[tokio::test]
async fn an_interrupted_return_stops_a_deploy_in_either_form() {
    let server = Server::start().await;
    store_record(&server, &json!({"volumes": returning()})).await;
    expect(&server, "deploy -yd", &project(), 1, "`shoal config rm shop_volumes-shoal-state`")
        .await;
    server.ok(&["config", "rm", VOLUMES]).await;
    store_label(&server, "shop_kept-volumes", &returning()).await;
    expect(&server, "deploy -yd", &project(), 1, "`shoal config rm shop_kept-volumes`").await;
}

#[tokio::test]
async fn the_previous_client_is_refused_where_it_would_overlook_data() {
    let server = Server::start().await;
    store_record(&server, &json!({"volumes": {"own": ["data"], "external": []}})).await;
    for (stack, origin, is_refused) in [
        ("shop", "pc:/shop", true),
        ("blog", "shoal down on pc", true),
        ("blog", "pc:/blog", false),
    ] {
        let path = format!("/shoal/v1/stacks/{stack}/releases");
        let response = post(&server, &path, &json!({"after": 0, "origin": origin})).await;
        assert_eq!(response.contains("upgrade the client"), is_refused, "{response}");
    }
    expect(&server, "deploy -yd", &project(), 0, "1 to create").await;
}

#[tokio::test]
async fn a_damaged_record_stops_the_removal_of_another_stack_only_if_that_deletes_volumes() {
    let server = Server::start().await;
    let blog = json!({"name": "blog", "services": {"web": {"image": "web:1"}}});
    expect(&server, "deploy -yd", &blog, 0, "1 to create").await;
    store_record(&server, &json!({"volumes": 1})).await;
    let remedy = "`shoal config rm shop_volumes-shoal-state`";
    expect(&server, "down -p blog -yv", &blog, 1, remedy).await;
    expect(&server, "down -p blog -y", &blog, 0, "removed stack blog").await;
}
