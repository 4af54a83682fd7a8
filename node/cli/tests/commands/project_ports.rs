//! `shoal node add` and the plans of deploys list the ports of Compose projects for new hosts, and confirm them.

use std::fs;

use membership::id::NodeId;
use serde_json::{Value, json};

use crate::deploy::{self, expect};
use crate::harness::{BETA, Cluster, GAMMA};
use crate::run::{Server, output_of};

fn shop(port: u16) -> Value {
    let ports = json!([{"published": port.to_string(), "target": 5432, "mode": "host"}]);
    let brief = json!({"monitor": "10ms"});
    let deploy = json!({"replicas": 0, "update_config": brief, "rollback_config": brief});
    json!({"name": "shop", "services": {"db": {"image": "x:1", "ports": ports, "deploy": deploy}}})
}

fn closed_hosts(server: &Server) -> Vec<NodeId> {
    let closed = server.cluster().core().closed_ports();
    closed.into_iter().flat_map(|entry| entry.hosts.into_keys()).collect()
}

/// Runs `node add` for a host that has joined already, and returns all its output.
async fn add(server: &Server, host: NodeId, flags: &str) -> String {
    let cluster = server.cluster().core().cluster_id().to_string();
    let status = json!({"node": {"id": host.to_string()}, "cluster": {"id": cluster}});
    let facts = format!("root=yes\nsystem=Linux\nnode={status}\n");
    fs::write(server.dir().join("facts"), facts).unwrap();
    fs::write(server.dir().join("ssh"), "/bin/cat facts").unwrap();
    let mut command = deploy::command(server, &format!("node add host {flags}"), &Value::Null);
    command.env("XDG_CONFIG_HOME", server.dir()).args(["--ssh", "/bin/sh ssh"]);
    let output = output_of(&mut command).await;
    assert_eq!(output.code, 0, "{output:?}");
    output.out + &output.err
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_stays_closed_until_a_command_has_listed_the_ports_for_it() {
    let server = Server::start_with(Cluster::of_one(), |_| None).await;
    expect(&server, "deploy -y", &shop(5_432), 0, "+ open ports on alpha: 5432/tcp of shop_db")
        .await;
    server.cluster().join(BETA);
    server.cluster().join(GAMMA);
    expect(&server, "status --check", &Value::Null, 3, "only on loopback on beta, gamma").await;

    let output = add(&server, BETA, "").await;
    assert!(
        output.contains("on beta: 5432/tcp of shop_db") && output.contains("--yes"),
        "{output}"
    );
    assert_eq!(closed_hosts(&server), [BETA, GAMMA]);
    add(&server, BETA, "--yes").await;
    assert_eq!(closed_hosts(&server), [GAMMA]);

    let listed = "+ open ports on gamma: 5432/tcp of shop_db";
    expect(&server, "diff", &shop(5_432), 0, listed).await;
    expect(&server, "deploy", &shop(5_432), 1, "add --yes").await;
    assert_eq!(closed_hosts(&server), [GAMMA]);
    expect(&server, "deploy -y", &shop(5_432), 0, listed).await;
    assert_eq!(closed_hosts(&server), []);
    expect(&server, "deploy", &shop(5_432), 0, "is up to date").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollback_lists_a_port_that_a_later_host_has_never_had() {
    let server = Server::start_with(Cluster::of_one(), |_| None).await;
    expect(&server, "deploy -y", &shop(5_432), 0, "deployed").await;
    server.cluster().join(BETA);
    expect(&server, "deploy -y", &shop(5_433), 0, "on alpha, beta: 5433/tcp").await;
    expect(&server, "rollback -y -p shop", &Value::Null, 0, "on alpha, beta: 5432/tcp").await;
    assert_eq!(closed_hosts(&server), []);
}
