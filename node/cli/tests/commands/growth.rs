//! From one host to three: a writer fences its volumes by itself, and until then its standby waits for an operator.

use membership::time::Millis;
use serde_json::{Value, json};

use crate::deploy::expect;
use crate::harness::{BETA, Cluster, GAMMA};
use crate::run::Server;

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

/// The volumes whose standbys would not take over by themselves.
fn unfenced(server: &Server) -> Vec<String> {
    let volumes = server.cluster().core().replicated_volumes().into_iter();
    volumes.filter(|term| term.policy.is_unfenced).map(|term| term.volume).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_third_host_fences_a_bundle_for_good_and_without_a_restart() {
    let server = start_with_shop().await;
    expect(&server, "deploy -y", &shop(2), 0, "deployed").await;
    expect(&server, "status --check", &Value::Null, 0, "until there is a second host").await;
    expect(&server, "volume ls", &Value::Null, 0, "none until there is a second host").await;
    let tasks = || ["shop_db.1", "shop_web.1"].map(|name| server.cluster().task(name).id());
    let before = tasks();

    server.cluster().join(BETA);
    server.cluster().advance(SETTLING_TIME);
    assert_eq!(unfenced(&server), ["shop_files", "shop_rows"]);

    server.cluster().join(GAMMA);
    server.cluster().advance(SETTLING_TIME);
    assert_eq!((tasks(), unfenced(&server)), (before, vec![]));

    expect(&server, "diff", &shop(2), 0, "up to date").await;
    for line in ["rollback -y -p shop", "service rollback -d shop_db", "deploy -y"] {
        let output = expect(&server, line, &shop(3), 0, "").await;
        assert!(!output.out.contains("fenced") && unfenced(&server).is_empty(), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_fenced_until_the_cluster_tolerates_a_failure() {
    let server = start_with_shop().await;
    server.cluster().join(BETA);
    server.cluster().fail(&[BETA]);
    server.cluster().join(GAMMA);
    server.cluster().advance(SETTLING_TIME);
    assert_eq!(unfenced(&server).len(), 2);

    server.cluster().recover(BETA);
    server.cluster().advance(SETTLING_TIME);
    assert_eq!(unfenced(&server), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_label_on_all_services_of_a_bundle_is_a_choice_but_that_of_a_predeploy_job_is_not() {
    let server = start_with_shop().await;
    for (service, remaining) in [("shop_web", 2), ("shop_db", 0)] {
        let choose = format!("service update -d --label-add shoal.partition=available {service}");
        expect(&server, &choose, &Value::Null, 0, "").await;
        assert_eq!(unfenced(&server).len(), remaining, "{service}");
    }
    let create = "service create -d --name wiki --label shoal.predeploy=migrate \
        --mount source=pages,target=/data,volume-label=shoal.copies=1 x:1";
    expect(&server, create, &Value::Null, 0, "").await;
    assert_eq!(unfenced(&server), ["pages"]);
    grow(&server);
    assert_eq!(unfenced(&server), [""; 0]);
    server.cluster().fail(&[BETA, GAMMA]);
    let output = expect(&server, "status", &Value::Null, 0, "no majority for services wiki").await;
    assert!(!output.out.contains("services shop"), "{output:?}");
}
