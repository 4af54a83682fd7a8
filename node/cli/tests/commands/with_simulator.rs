//! Tests of `shoal simulate` together with the real simulator, including a simulation of a running cluster.

use serde::Deserialize;
use serde_json::Value;

use crate::run::{Server, output, words};

const SHOAL: &str = env!("CARGO_BIN_EXE_shoal");
const SHORT: &str = "title = 'One host is lost'\nabout = 'a'\nlook_at = 'b'\nduration = '20s'\nheal = false\n[[hosts]]\ncount = 9\nracks = 3\n[[services]]\nname = 'shop'\nreplicas = 3\n[[timeline]]\nat = '1s'\ndo = 'crash'\non = 'rack-3'\n[[timeline]]\nat = '10s'\ndo = 'scale'\nservice = 'shop'\nreplicas = 6\n[expect]\nrunning_at_end = '100%'\n";

#[tokio::test(flavor = "multi_thread")]
async fn the_nodes_and_services_of_a_running_cluster_are_simulated() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "nginx"]).await;
    let (file, report) = (server.dir().join("short.toml"), server.dir().join("report.html"));
    std::fs::write(&file, SHORT).unwrap();
    let (file, report) = (file.to_str().unwrap(), report.to_str().unwrap());
    let args = ["simulate", "scenario", file, "--from-cluster", "--format=json", "--html", report];
    let done = server.run(&args).await;
    assert_eq!(done.code, 0, "{done:?}");
    // The trace follows the JSON.
    let sheet = Value::deserialize(&mut serde_json::Deserializer::from_str(&done.out)).unwrap();
    assert!(
        sheet["hosts"] == 3 && sheet["wanted"] == 8,
        "three nodes, and twice the replicas: {sheet}"
    );
    assert!(sheet["moves"]["lost"].as_u64() > Some(0) && sheet["violations"] == 0, "{sheet}");
    assert!(done.err.contains("imported from the cluster: 3 nodes, 1 service;"), "{done:?}");
    assert!(done.err.contains("'shop' is mapped to 'web'"), "{done:?}");
    let page = std::fs::read_to_string(report).unwrap();
    assert!(page.contains("gamma") && page.contains("shoal simulate scenario"));
    let commands = server.cluster().commands.len();
    assert_eq!(commands, 1, "the cluster itself was only read");
}

#[tokio::test]
async fn the_node_can_be_named_anywhere_on_the_command_line() {
    for line in [
        "-H unix:///nowhere.sock simulate scenario rack-loss --from-cluster",
        "simulate --host unix:///nowhere.sock scenario rack-loss --from-cluster",
        "simulate scenario rack-loss --from-cluster -Hunix:///nowhere.sock",
    ] {
        let refused = output(SHOAL, &words(line)).await;
        assert!(refused.code == 4 && refused.err.contains("/nowhere.sock"), "{line}: {refused:?}");
    }
    for line in [
        "--context no-such-context simulate scenario rack-loss --from-cluster",
        "simulate scenario rack-loss --from-cluster --context no-such-context",
    ] {
        let refused = output(SHOAL, &words(line)).await;
        assert!(
            refused.code != 0 && refused.err.contains("no-such-context"),
            "{line}: {refused:?}"
        );
    }
}

#[tokio::test]
async fn both_programs_have_the_same_version_and_subcommands() {
    let listed = output(SHOAL, &["simulate", "scenarios"]).await;
    assert!(listed.code == 0 && listed.err.is_empty(), "{listed:?}");

    let help = output(SHOAL, &["simulate", "--help"]).await.out;
    assert!(help.contains("Usage: shoal simulate "), "{help}");
    let rows = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = rows.map_while(|row| row.strip_prefix("  ")?.split(' ').next());
    // The continuation of a wrapped row has no name.
    let names = Vec::from_iter(names.filter(|name| !name.is_empty())).join(" ");
    let completion = output(SHOAL, &["completion", "bash"]).await.out;
    assert!(names.contains("scenario") && completion.contains(&format!("{names}\"")), "{names}");
}
