//! From one host to three: `shoal node add` fences the services that were created with fewer.

use std::fs;
use std::process::Stdio;

use membership::time::Millis;
use serde_json::{Value, json};
use shoal_core::query::volumes::FencingObstacle;
use shoal_model::io::command::Command as CoreCommand;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::deploy::{self, expect};
use crate::harness::{ALPHA, BETA, Cluster, GAMMA};
use crate::run::{Output, Server, output_of};

/// Longer than new members refuse new leases.
const SETTLING_TIME: Millis = Millis(10_000);

/// `db` and `web` are a bundle.
fn shop(version: u32) -> Value {
    let service = |volume: &str| {
        let brief = json!({"monitor": "10ms"});
        json!({
            "image": format!("x:{version}"),
            "volumes": [{"type": "volume", "source": volume, "target": "/data"}],
            "deploy": {"update_config": brief, "rollback_config": brief},
        })
    };
    let services = json!({"db": service("rows"), "web": service("files")});
    json!({"name": "shop", "volumes": {"rows": {}, "files": {}}, "services": services})
}

async fn start_with_shop() -> Server {
    let server = Server::start_with(Cluster::of_one(), |_| None).await;
    expect(&server, "deploy -y", &shop(1), 0, "2 to create").await;
    server
}

fn grow(server: &Server) {
    let mut cluster = server.cluster();
    cluster.join(BETA);
    cluster.join(GAMMA);
    cluster.advance(SETTLING_TIME);
}

/// `node add` for a host that is a member already, as in a repetition after an interruption.
fn node_add(server: &Server) -> Command {
    let cluster = server.cluster().core().cluster_id().to_string();
    let status = json!({"node": {"id": ALPHA.to_string()}, "cluster": {"id": cluster}});
    fs::write(server.dir().join("facts"), format!("root=yes\nsystem=Linux\nnode={status}\n"))
        .unwrap();
    fs::write(server.dir().join("ssh"), "/bin/cat facts").unwrap();
    let mut command = deploy::command(server, "node add alpha", &Value::Null);
    command.env("XDG_CONFIG_HOME", server.dir()).args(["--ssh", "/bin/sh ssh"]);
    command
}

async fn run_node_add(server: &Server) -> Output {
    let output = output_of(&mut node_add(server)).await;
    assert_eq!(output.code, 0, "{output:?}");
    output
}

fn unfenced(server: &Server) -> Vec<(String, Option<FencingObstacle>)> {
    let cluster = server.cluster();
    let services = cluster.core().unfenced_services(cluster.now.wall).into_iter();
    services.map(|service| (service.name, service.obstacle)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_third_host_fences_a_bundle_for_good_and_without_a_restart() {
    let server = start_with_shop().await;
    expect(&server, "deploy -y", &shop(2), 0, "deployed").await;
    expect(&server, "status --check", &Value::Null, 0, "until there is a second host").await;
    expect(&server, "volume ls", &Value::Null, 0, "none until there is a second host").await;
    assert!(!run_node_add(&server).await.err.contains("fence"));
    let tasks = || ["shop_db.1", "shop_web.1"].map(|name| server.cluster().task(name).id());
    let before = tasks();

    server.cluster().join(BETA);
    let output = run_node_add(&server).await;
    assert!(output.err.contains("Add a third host"), "{output:?}");

    server.cluster().join(GAMMA);
    let mut child =
        node_add(&server).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    while !lines.next_line().await.unwrap().expect("it waits").contains("has only just joined") {}
    server.cluster().advance(SETTLING_TIME);
    let output = child.wait_with_output().await.unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && text.contains("fenced shop_db, shop_web: "), "{output:?}");
    assert_eq!((tasks(), unfenced(&server)), (before, vec![]));
    assert!(!run_node_add(&server).await.out.contains("fenced"));

    expect(&server, "diff", &shop(2), 0, "up to date").await;
    for line in ["rollback -y -p shop", "service rollback -d shop_db", "deploy -y"] {
        let output = expect(&server, line, &shop(3), 0, "").await;
        assert!(!output.out.contains("fenced") && unfenced(&server).is_empty(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_fenced_while_a_host_is_down_and_the_status_keeps_warning() {
    let server = start_with_shop().await;
    grow(&server);
    server.cluster().fail(&[GAMMA]);
    let output = run_node_add(&server).await;
    assert!(output.err.contains("shop_db, shop_web not fenced: gamma is not up"), "{output:?}");
    server.cluster().execute(ALPHA, CoreCommand::FenceServices).unwrap();
    expect(&server, "status", &Value::Null, 0, "shoal.partition=fenced").await;

    server.cluster().recover(GAMMA);
    assert!(run_node_add(&server).await.out.contains("fenced shop_db, shop_web"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_cannot_freeze_containers_fences_nothing() {
    let server = start_with_shop().await;
    grow(&server);
    server.node.calls().lacks_freezer = true;
    let output = run_node_add(&server).await;
    assert!(output.err.contains("not fenced: shoal cannot freeze containers"), "{output:?}");
    assert_eq!(unfenced(&server).len(), 2);

    let warning = "not fenced: shoal cannot freeze containers";
    expect(&server, "deploy -y", &shop(2), 0, warning).await;
    assert_eq!(unfenced(&server).len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_label_on_one_service_of_a_bundle_is_a_choice_but_that_of_a_predeploy_job_is_not() {
    let server = start_with_shop().await;
    let choose = "service update -d --label-add shoal.partition=available shop_web";
    expect(&server, choose, &Value::Null, 0, "").await;
    let create = "service create -d --name wiki --label shoal.predeploy=migrate \
        --mount source=pages,target=/data,volume-label=shoal.copies=1 x:1";
    expect(&server, create, &Value::Null, 0, "").await;
    grow(&server);
    let output = run_node_add(&server).await;
    assert!(output.out.contains("fenced wiki: ") && !output.err.contains("shop"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stack_is_not_fenced_during_a_release() {
    let server = start_with_shop().await;
    grow(&server);
    let client = shoal_client::Client::new(server.socket.clone());
    let request = json!({"after": 1, "origin": "test"});
    let _: Value = client.post_as("/shoal/v1/stacks/shop/releases", &request).await.unwrap();
    server.cluster().execute(ALPHA, CoreCommand::FenceServices).unwrap();
    let waiting = ["shop_db", "shop_web"].map(|name| (name.into(), Some(FencingObstacle::Update)));
    assert_eq!(unfenced(&server), waiting);
}
