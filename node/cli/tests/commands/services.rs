//! `shoal service …`

use serde_json::json;
use shoal_model::io::command::Command;

use crate::run::{Server, words};

#[tokio::test(flavor = "multi_thread")]
async fn service_lifecycle() {
    let server = Server::start().await;
    let created =
        server.run(&words("service create --name web --replicas 3 busybox sleep 9")).await;
    assert_eq!(created.code, 0, "{created:?}");
    assert_eq!(created.out.trim().len(), 25, "the id alone is on standard output: {created:?}");
    assert!(created.err.contains("web: 3 of 3 running"), "{created:?}");

    let ls = server.ok(&["service", "ls"]).await;
    assert!(ls.contains("3/3") && ls.contains("busybox:latest"), "{ls}");
    let ps = server.ok(&["service", "ps", "web"]).await;
    assert!(ps.contains("web.3") && ps.contains("gamma") == ps.contains("web.2"), "{ps}");

    assert_eq!(server.ok(&["service", "scale", "web=5"]).await.trim(), "web scaled to 5");
    assert!(server.ok(&["service", "ls"]).await.contains("5/5"));

    server.ok(&["service", "update", "--env-add", "A=1", "--args", "sleep 5", "web"]).await;
    let inspected = server.run(&["service", "inspect", "web"]).await.json();
    let container = &inspected[0]["Spec"]["TaskTemplate"]["ContainerSpec"];
    assert_eq!((&container["Env"], &container["Args"]), (&json!(["A=1"]), &json!(["sleep", "5"])));
    let ps = server.ok(&["service", "ps", "web"]).await;
    assert!(ps.contains(" \\_ web.1") && ps.contains("Shutdown"), "{ps}");

    server.ok(&["service", "rollback", "web"]).await;
    let pretty = server.ok(&["service", "inspect", "--pretty", "web"]).await;
    assert!(pretty.contains("Arguments: sleep 9") && !pretty.contains("Environment"), "{pretty}");
    assert_eq!(server.ok(&["service", "rm", "web"]).await.trim(), "web");
    assert_eq!(server.run(&["service", "ls", "--format", "json"]).await.json(), json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn networks_can_be_listed_and_removed_without_docker() {
    let server = Server::start().await;
    let created = server.run(&["network", "create", "back"]).await;
    assert!(created.code == 1 && created.err.contains("run nodes with Docker"), "{created:?}");
    let ipam = json!({ "Config": [{ "Subnet": "10.9.0.0/16" }] });
    server.cluster().create_network(json!({ "Name": "back", "Attachable": true, "IPAM": ipam }));
    let ls = server.ok(&["network", "ls"]).await;
    assert!(ls.contains("10.9.0.0/16") && ls.contains("services, containers"), "{ls}");
    let shown = server.run(&["network", "inspect", "back"]).await.json();
    assert_eq!(shown[0]["Options"]["shoal.network.transport"], "vxlan");
    assert_eq!(server.ok(&["network", "rm", "back"]).await, "back\n");
    let left = server.run(&["network", "ls", "--format", "json"]).await.json();
    assert!(
        left.as_array().unwrap().len() == 1 && left[0].to_string().contains("ingress"),
        "{left}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn json_output_is_machine_readable() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "busybox"]).await;
    let ls = server.run(&["service", "ls", "--format", "json"]).await.json();
    assert_eq!(ls[0]["name"], "web");
    assert_eq!((&ls[0]["running"], &ls[0]["desired"]), (&json!(2), &json!(2)));
    let ps = server.run(&["service", "ps", "--format", "json", "web"]).await.json();
    assert_eq!(ps.as_array().unwrap().len(), 2);
    assert_eq!(ps[0]["name"], "web.1");
    let host = server.cluster().host_of("web.1");
    assert_eq!(ps[0]["node"], host);
    assert_eq!(ps[0]["state"], "running");
    let filtered = server
        .run(&["service", "ps", "-f", &format!("node={host}"), "--format", "json", "web"])
        .await
        .json();
    assert_eq!(filtered.as_array().unwrap().len(), 1);
    assert_eq!(server.ok(&["service", "ls", "-q"]).await.trim().len(), 12);
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_tasks_show_a_reason() {
    let server = Server::start().await;
    let created = server
        .run(&words("service create --name web --replicas 2 --timeout 3s --reserve-cpu 5 busybox"))
        .await;
    assert_eq!(created.code, 3, "{created:?}");
    assert!(
        created.err.contains(
            "0 of 2 running (2 pending: no suitable node (insufficient resources on 3 nodes): no node has 5 CPUs free"
        ),
        "{created:?}"
    );
    assert!(created.err.contains("shoal service ps web"), "{created:?}");
    let ps = server.ok(&["service", "ps", "web"]).await;
    assert!(ps.contains("Pending") && ps.contains("insufficient resources"), "{ps}");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_use_the_names_that_were_typed() {
    let server = Server::start().await;
    let nowhere = server.run(&["service", "create", "--network", "nope", "busybox"]).await;
    assert_eq!((nowhere.code, nowhere.err.as_str()), (1, "shoal: network nope not found\n"));
    assert!(server.cluster().commands.is_empty());
    let unknown = server.run(&["service", "scale", "nope=3"]).await;
    assert_eq!((unknown.code, unknown.err.as_str()), (1, "shoal: service nope not found\n"));
    let global =
        server.run(&["service", "create", "--mode", "global", "--replicas", "2", "x"]).await;
    assert_eq!(global.code, 2, "{global:?}");
    server.ok(&["service", "create", "-d", "--name", "agent", "--mode", "global", "x"]).await;
    let scaled = server.run(&["service", "scale", "agent=2"]).await;
    assert!(scaled.err.contains("agent is a global service"), "{scaled:?}");
    let both = server.run(&["service", "rm", "nope", "agent"]).await;
    assert_eq!((both.code, both.out.as_str()), (1, "agent\n"), "it continues after an error");
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_updates_are_all_applied() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "busybox"]).await;
    // Concurrent edits: each is retried on top of the others.
    let edits = (0..5).map(|n| {
        let label = format!("l{n}=x");
        let server = &server;
        async move { server.run(&["service", "update", "-d", "--label-add", &label, "web"]).await }
    });
    for done in futures_util::future::join_all(edits).await {
        assert_eq!(done.code, 0, "{done:?}");
    }
    let spec = server.run(&["service", "inspect", "web"]).await.json();
    assert_eq!(spec[0]["Spec"]["Labels"].as_object().unwrap().len(), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn ports_are_removed_by_target_whatever_their_mode() {
    let server = Server::start().await;
    let ports = ["-p", "mode=host,target=80,published=8080", "-p", "mode=host,target=81"];
    server
        .ok(&[&["service", "create", "-d", "--name", "web"], &ports[..], &["busybox"]].concat())
        .await;
    server.ok(&["service", "update", "-d", "--publish-rm", "80", "web"]).await;
    let spec = server.run(&["service", "inspect", "web"]).await.json();
    let left = &spec[0]["Spec"]["EndpointSpec"]["Ports"];
    assert_eq!((left.as_array().unwrap().len(), &left[0]["TargetPort"]), (1, &json!(81)));
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_are_tagged_with_replica_and_host() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "busybox"]).await;
    let [first, second] = ["web.1", "web.2"].map(|replica| server.cluster().host_of(replica));
    let logs = server.run(&["service", "logs", "web"]).await;
    assert_eq!(logs.code, 0, "{logs:?}");
    let mut lines: Vec<&str> = logs.out.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines.len(), 2);
    assert!(lines[0].starts_with(&format!("web.1@{first} | hello from ")), "{lines:?}");
    assert!(lines[1].starts_with(&format!("web.2@{second} | hello from ")), "{lines:?}");
    assert!(logs.err.contains(&format!("web.1@{first} | a complaint")), "{logs:?}");
    let raw = server.ok(&["service", "logs", "--raw", "--tail", "2", "web"]).await;
    assert!(raw.lines().all(|line| line.starts_with("hello from ")), "{raw}");
    let timed = server.ok(&["service", "logs", "-t", "web"]).await;
    assert!(timed.starts_with("2026-01-31T12:00:01.000000007Z web."), "{timed}");
    assert_eq!(
        server.run(&["service", "logs", "nope"]).await.err,
        "shoal: service nope not found\n"
    );

    let host = server.cluster().task("web.2").node.unwrap();
    server.node.calls().unresponsive.push(host);
    let partly = server.run(&["service", "logs", "web"]).await;
    assert!(partly.code == 1 && partly.err.contains("log of web is incomplete"), "{partly:?}");
    assert!(
        partly
            .err
            .contains(&format!("web.2@{second} | error: the logs from {second} are incomplete")),
        "{partly:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn history_and_failures_are_shown() {
    let server = Server::start().await;
    server.ok(&["service", "create", "-d", "--name", "web", "busybox"]).await;
    server.cluster().exit(
        "web.1",
        137,
        Some(&format!("task: non-zero exit (137): {}", "x".repeat(80))),
    );
    let truncated = server.ok(&["service", "ps", "web"]).await;
    assert!(truncated.contains("Failed") && truncated.contains('…'), "{truncated}");
    let full = server.ok(&["service", "ps", "--no-trunc", "web"]).await;
    assert!(full.contains(&"x".repeat(80)), "{full}");
}

#[tokio::test]
async fn a_named_volume_is_replicated_unless_something_else_decides_where_its_data_is() {
    let server = Server::start().await;
    let create =
        async |flags: &str| server.run(&words(&format!("service create -d {flags} busybox"))).await;
    let copies = |volume: &str| match server.cluster().commands.last() {
        Some(Command::CreateService { spec, .. } | Command::UpdateService { spec, .. }) => {
            spec["Labels"][format!("shoal.copies.{volume}")].as_str().map(str::to_owned)
        }
        other => panic!("no spec was sent: {other:?}"),
    };
    for (volume, flags, expected) in [
        ("rows", "--name db", Some("1")),
        ("rows", "--name reader", Some("1")),
        ("unnamed", "--replicas 1", Some("1")),
        ("part-{{.Task.Slot}}", "--name parts --replicas 2", Some("1")),
        ("cache", "--name web --replicas 2 --label shoal.copies.cache=0", Some("0")),
        ("cache", "--name worker", None),
        ("pinned", "--name pinned --constraint node.hostname==alpha", None),
        ("logs", "--name agent --mode global", None),
        ("scratch-{{.Task.ID}}", "--name scratch", None),
    ] {
        let output = create(&format!("{flags} --mount source={volume},target=/data")).await;
        assert_eq!((output.code, copies(volume).as_deref()), (0, expected), "{flags}: {output:?}");
    }
    server.ok(&["service", "update", "-d", "--mount-add", "source=more,target=/more", "db"]).await;
    assert_eq!(copies("more").as_deref(), Some("1"));
    for (flags, remedy) in [
        ("--replicas 2 --mount source=common,target=/data", "shoal.copies.common=0"),
        ("--mount source=pinned,target=/data", "node.hostname==alpha"),
    ] {
        let output = create(flags).await;
        assert!(output.code == 1 && output.err.contains(remedy), "{output:?}");
    }
    server.ok(&words("service update -d --constraint-rm node.hostname==alpha pinned")).await;
    assert_eq!(copies("pinned").as_deref(), Some("1"));
}
