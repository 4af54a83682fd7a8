//! Several clusters on one machine, and a project that names its cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};
use tokio::process::Command;

use crate::deploy::{self, changes};
use crate::laptop::Laptop;
use crate::run::Server;

#[tokio::test(flavor = "multi_thread")]
async fn a_project_is_deployed_to_two_clusters_and_refused_where_the_names_disagree() {
    let (production, staging) = (Server::start().await, Server::start().await);
    let laptop = Laptop::new(production.dir());
    laptop.link("p0", &production.socket);
    laptop.link("s0", &staging.socket);
    fs::write(laptop.path("compose.yaml"), "").unwrap();
    let project = |cluster: &str| json!({"name": "shop", "x-shoal": {"cluster": cluster}, "services": {"web": {"image": "web"}}});
    let expect = async |line: &str, cluster: &str, code: i32, text: &str| {
        let command = deploy::command_without_host(&production, &project(cluster));
        let output = laptop.run_with(command, line).await;
        let has_text = output.out.contains(text) || output.err.contains(text);
        assert!(output.code == code && has_text, "{line}: {output:#?}");
    };

    laptop.expect("login ssh://me@p0", 0, "now use ssh://me@p0").await;
    expect("deploy -yd", "production", 1, "is in a cluster without a name").await;
    laptop.expect("cluster name production", 0, "production").await;
    laptop.expect("cluster name staging", 1, "is named production, and was not renamed").await;
    laptop.expect("--host ssh://me@s0 cluster name staging", 0, "staging").await;
    let listed = laptop.expect("cluster ls --format json", 0, "").await.json();
    let rows = listed.as_array().unwrap().iter();
    let rows =
        rows.map(|row| json!([row["context"], row["cluster"], row["address"], row["is_default"]]));
    assert_eq!(
        Value::from_iter(rows),
        json!([
            ["production", "production", "ssh://me@p0", true],
            ["staging", "staging", "ssh://me@s0", false],
        ])
    );

    expect("deploy -yd", "production", 0, "Stack shop on cluster production: 1 to create").await;
    expect("--context staging deploy -yd", "staging", 0, "on cluster staging: 1 to create").await;
    expect("deploy -yd", "", 1, "x-shoal.cluster is \"\"").await;

    laptop.expect("cluster use staging", 0, "now use ssh://me@s0").await;
    let before = changes(&staging).len();
    for line in [
        "deploy -yd",
        "diff",
        "rollback -y",
        "down -y",
        "down -y -p shop",
        "restart -d",
        "run web true",
        "exec web true",
        "service scale -d shop_web=0",
        "service rm shop_web",
        "service replace -y shop_web.1",
        "service skip shop_web.1",
        "maintenance on",
        "maintenance off -p shop",
        "secret rm key",
        "volume rm -y --data shop_data",
    ] {
        let refusal = "belongs to cluster production, but ssh://me@s0 is in cluster staging";
        expect(line, "production", 1, refusal).await;
    }
    // This machine has no contexts, as in CI.
    deploy::expect(&staging, "deploy -yd", &project("production"), 1, "is in cluster staging")
        .await;
    assert_eq!(changes(&staging).len(), before);
    expect("maintenance off -p shop", "staging", 0, "stack shop on cluster staging shows").await;
    expect("ps", "production", 0, "shop_web.1").await;
    expect("service scale -d shop_web=2", "staging", 0, "").await;
}

/// Answers the probe from a file, and leaves tunnels to the laptop's ssh.
const PROBED_HOSTS: &str = r#"
case " $*" in
*" -L "*) exec ./ssh "$@" ;;
*"sh -s") cat "probe-$2" ;;
esac"#;

#[tokio::test(flavor = "multi_thread")]
async fn node_add_starts_a_second_cluster_and_keeps_the_default() {
    let (production, staging) = (Server::start().await, Server::start().await);
    let laptop = Laptop::new(production.dir());
    laptop.link("p0", &production.socket);
    laptop.link("s0", &staging.socket);
    laptop.expect("login ssh://p0", 0, "now use").await;
    laptop.expect("cluster name production", 0, "production").await;
    fs::write(laptop.path("hosts"), format!("#!/bin/sh{PROBED_HOSTS}")).unwrap();
    fs::set_permissions(laptop.path("hosts"), fs::Permissions::from_mode(0o755)).unwrap();
    let set_status = |host: &str, status: Value| {
        let facts = format!(
            "root=yes\nsystem=Linux\nengine=yes\nunit=yes\nprogram=shoal 9.0.0 (commit 1a2b3c4, protocol 99)\nnode={status}\n"
        );
        fs::write(laptop.path(&format!("probe-{host}")), facts).unwrap();
    };
    set_status("p0", json!({"cluster": {"name": "production"}, "members": [{}, {}]}));
    set_status("s0", json!({"members": [{}]}));
    let add = async |arguments: &str, code: i32, text: &str| {
        laptop.expect(&format!("node add --ssh ./hosts {arguments}"), code, text).await;
    };

    add("--new-cluster staging s0 p0", 1, "p0 already belongs to a cluster").await;
    add("--new-cluster production s0", 1, "context production already exists").await;
    add("--new-cluster staging s0", 0, "s0: runs a new cluster").await;
    assert_eq!(laptop.logins(), ["ssh://s0"]);
    set_status("s0", json!({"cluster": {"name": "staging"}, "members": [{}]}));
    add("--new-cluster staging s0", 0, "--context staging").await;
    for (line, name) in [("status", "production"), ("--context staging status", "staging")] {
        let status = laptop
            .run_with(Command::new(env!("CARGO_BIN_EXE_shoal")), &format!("{line} --format json"))
            .await;
        assert_eq!(status.json()["cluster"]["name"], name, "{status:?}");
    }
    add("unknown", 1, "adding hosts to cluster production at ssh://p0").await;
}
