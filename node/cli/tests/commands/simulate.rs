//! Tests of `shoal simulate`, including simulations that start from a running cluster.

use simulations::report::compare::parse_baseline;

use crate::run::{Server, output};

const SHORT: &str = "title = 'One host is lost'\nabout = 'a'\nlook_at = 'b'\nduration = '20s'\nheal = false\n[[hosts]]\ncount = 9\nracks = 3\n[[services]]\nname = 'shop'\nreplicas = 3\n[[timeline]]\nat = '1s'\ndo = 'crash'\non = 'rack-3'\n[[timeline]]\nat = '10s'\ndo = 'scale'\nservice = 'shop'\nreplicas = 6\n[expect]\nrunning_at_end = '100%'\n";

#[tokio::test(flavor = "multi_thread")]
async fn the_nodes_and_services_of_a_running_cluster_are_simulated() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "--replicas", "4", "nginx"]).await;
    let (file, report) = (server.dir().join("short.toml"), server.dir().join("report.html"));
    std::fs::write(&file, SHORT).unwrap();
    let (file, report) = (file.to_str().unwrap(), report.to_str().unwrap());
    let args = ["simulate", "scenario", file, "--from-cluster", "--json", "--html", report];
    let done = server.run(&args).await;
    assert_eq!(done.code, 0, "{done:?}");
    let sheet = parse_baseline(&done.out).unwrap();
    assert_eq!((sheet.hosts, sheet.desired), (3, 8), "three nodes, and twice the replicas");
    assert!(sheet.moves.lost > 0 && sheet.violations == 0, "{sheet:?}");
    assert!(done.err.contains("imported from the cluster: 3 nodes, 1 service;"), "{done:?}");
    assert!(done.err.contains("'shop' is mapped to 'web'"), "{done:?}");
    let page = std::fs::read_to_string(report).unwrap();
    assert!(page.contains("gamma") && page.contains("shoal simulate scenario"));
    let commands = server.cluster().commands.len();
    assert_eq!(commands, 1, "the cluster itself was only read");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_simulations_are_rejected_with_a_reason() {
    let shoal = env!("CARGO_BIN_EXE_shoal");
    let listed = output(shoal, &["simulate", "scenarios"]).await;
    assert!(listed.code == 0 && listed.out.contains("rack-loss"), "{listed:?}");
    let unknown = output(shoal, &["simulate", "scenario", "rack-los"]).await;
    assert_eq!(unknown.code, 2);
    assert!(unknown.err.contains("did you mean 'rack-loss'?"), "{unknown:?}");
    for args in [["scenario", "rack-loss"], ["random", "--seed=1"]] {
        let watched = output(shoal, &["simulate", args[0], args[1], "--watch"]).await;
        assert!(watched.code == 2 && watched.err.contains("requires a terminal"), "{watched:?}");
    }
    let nowhere =
        ["-H", "unix:///nowhere.sock", "simulate", "scenario", "rack-loss", "--from-cluster"];
    assert_eq!(output(shoal, &nowhere).await.code, 4);
    let missing = output(shoal, &["simulate", "compare", "/no/a.json", "/no/b.json"]).await;
    assert!(missing.code == 2 && missing.err.contains("cannot be read"), "{missing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn random_run_replays_from_its_file_with_a_report() {
    let shoal = env!("CARGO_BIN_EXE_shoal");
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let drawn =
        output(shoal, &["simulate", "random", "--seed", "4", "--schedules", &path("")]).await;
    assert_eq!(drawn.code, 0, "{drawn:?}");
    let (file, page) = (path("seed-4.toml"), path("page.html"));
    let again = output(shoal, &["simulate", "replay", &file, "--html", &page, "--twice"]).await;
    assert_eq!(again.code, 0, "{again:?}");
    assert_eq!(drawn.out.lines().last(), again.out.lines().last(), "the same trace");
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains(&format!("shoal simulate replay {file}")));
    let many = output(shoal, &["simulate", "random", "--count", "2", "--watch"]).await;
    assert!(many.code == 2 && many.err.contains("--watch applies to a single run"), "{many:?}");
}

#[test]
fn closed_stdout_exits_silently() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut shoal = std::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
    let ended = shoal.args(["simulate", "scenarios"]).stdout(writer).output().unwrap();
    assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
}
