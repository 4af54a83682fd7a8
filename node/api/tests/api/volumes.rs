//! Replicated volumes and conflict copies as clients see them, and the guard against mounting a volume on the wrong host.

use membership::id::NodeId;
use membership::time::{Millis, Wall};
use serde_json::{Value, json};
use shoal_model::io::command::{Command, ConflictCopyChange};
use shoal_model::io::problem::texts;
use shoal_model::io::volumes::Loss;
use shoal_system::clock::wall_now;
use shoal_volumes::ReplicationState;

use crate::engine::with_engine;
use crate::harness::{ALPHA, BETA, Cluster, GAMMA};
use crate::server::{Server, service_spec};

/// Creates the service `NAME-user` with a replicated volume on `writer`. The standby is gamma, which reports `copy`.
pub(crate) async fn add_volume(
    server: &Server,
    name: &str,
    writer: NodeId,
    copy: Option<ReplicationState>,
) {
    let mut spec = service_spec(&format!("{name}-user"), "db", 1);
    spec["Labels"] = json!({ format!("shoal.copies.{name}"): "1" });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": name, "Target": "/data" }]);
    let excluded = if writer == ALPHA { BETA } else { ALPHA };
    spec["TaskTemplate"]["Placement"] = json!({ "Constraints": [format!("node.id!={excluded}")] });
    server.set_availability("gamma", "pause").await;
    server.post("/services/create", &spec).await.expect(201);
    server.set_availability("gamma", "active").await;
    server.cluster().run_until("the standby copy", |cluster| {
        let volumes = cluster.core().replicated_volumes();
        volumes.iter().any(|term| term.volume == name && term.copies.contains_key(&GAMMA))
    });
    server.cluster().settle();
    report(
        server,
        writer,
        name,
        ReplicationState { bytes: Some(4_096), ..ReplicationState::default() },
    );
    report(server, GAMMA, name, copy.unwrap_or_default());
}

fn report(server: &Server, host: NodeId, volume: &str, state: ReplicationState) {
    server.node.calls().volumes.entry(host).or_default().0.insert(volume.to_owned(), state);
}

/// Adds a volume whose writer, beta, fails before the standby is in sync.
async fn add_lost_volume(server: &Server, name: &'static str) {
    server.cluster().runtime.unsynced_volumes.insert(name);
    add_volume(server, name, BETA, None).await;
    server.cluster().fail(&[BETA]);
}

async fn listed(server: &Server, name: &str) -> Value {
    let list = server.get("/shoal/v1/volumes").await.json();
    list.as_array().unwrap().iter().find(|volume| volume["name"] == name).unwrap().clone()
}

fn behind(behind_ms: u64) -> Option<ReplicationState> {
    Some(ReplicationState {
        behind_ms: Some(behind_ms),
        verified_ms: Some(9),
        ..ReplicationState::default()
    })
}

#[tokio::test]
async fn a_container_mounts_a_replicated_volume_only_on_its_writers_host() {
    let (server, _dir) = with_engine().await;
    add_volume(&server, "here", ALPHA, None).await;
    add_volume(&server, "there", BETA, None).await;
    let create = async |config: Value| {
        server.post("/containers/create", &json!({ "HostConfig": config })).await
    };
    for config in [
        json!({ "Binds": ["here:/a", "there:/b:ro"] }),
        json!({ "Mounts": [{ "Type": "volume", "Source": "there", "Target": "/b" }] }),
    ] {
        let response = create(config).await;
        assert_eq!(response.status, 409);
        let message = response.message();
        assert!(
            message.contains("is on beta") && message.contains("volume export there"),
            "{message}"
        );
    }
    let elsewhere = json!({ "Binds": ["here:/a", "/there:/b", "plain:/there"], "Mounts": null });
    assert_eq!(create(elsewhere).await.status, 418, "the request reached the fake engine");
}

#[tokio::test]
async fn compose_cannot_start_a_second_copy_of_a_service_on_its_data() {
    let (server, _dir) = with_engine().await;
    let mut spec = service_spec("shop_db", "db", 1);
    spec["Labels"] = json!({ "com.docker.stack.namespace": "shop" });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "shop_data", "Target": "/data" }]);
    server.post("/services/create", &spec).await.expect(201);
    let create = async |key: &str, config: Value| {
        let labels = json!({
            "com.docker.compose.project": "shop", "com.docker.compose.service": key, "com.docker.compose.oneoff": "False",
        });
        server.post("/containers/create", &json!({ "Labels": labels, "HostConfig": config })).await
    };
    let writes = json!({ "Binds": ["shop_data:/data:rw"] });
    for config in
        [writes.clone(), json!({ "Mounts": [{ "Type": "volume", "Source": "shop_data" }] })]
    {
        let response = create("db", config).await;
        assert_eq!(response.status, 409);
        assert!(response.message().contains("shoal run shop_db"), "{}", response.message());
    }
    // The fake engine responds with 418.
    assert_eq!(
        create("db", json!({ "Binds": ["shop_data:/data:z,ro", "other:/b"] })).await.status,
        418
    );
    assert_eq!(create("backup", writes.clone()).await.status, 418);
    server.delete("/services/shop_db").await.expect(200);
    assert_eq!(create("db", writes).await.status, 418);
}

#[tokio::test]
async fn a_new_volume_is_refused_if_its_label_has_no_effect() {
    let (server, _dir) = with_engine().await;
    add_volume(&server, "replicated", ALPHA, None).await;
    let create = async |name: &str, labels: Value| {
        server.post("/volumes/create", &json!({ "Name": name, "Labels": labels })).await
    };
    for (label, remedy) in [
        ("shoal.copies", "the service label shoal.copies.db=1"),
        ("shoal.copies.db", "it belongs on the service"),
        ("shoal.share", "did you mean shoal.shared?"),
    ] {
        let response = create("db", json!({ label: "1" })).await;
        assert_eq!(response.status, 400, "{label}");
        assert!(response.message().contains(remedy), "{}", response.message());
    }
    for (name, labels) in [
        ("db", json!({ "shoal.copies": "0", "shoal.something": "1", "copies": "1" })),
        ("db", json!({ "shoal.copies": "1", "com.docker.compose.project": "shop" })),
        ("replicated", json!({ "shoal.copies": "1" })),
    ] {
        assert_eq!(create(name, labels).await.status, 418, "the request reached the fake engine");
    }
}

#[tokio::test]
async fn the_list_keeps_its_released_keys_and_status_names_only_unhealthy_copies() {
    let server = Server::start().await;
    add_volume(&server, "good", ALPHA, behind(1_200)).await;
    add_volume(&server, "slow", ALPHA, behind(100_000)).await;
    let modified = ReplicationState {
        reason: "the copy was modified".to_owned(),
        ..ReplicationState::default()
    };
    add_volume(&server, "edited", ALPHA, Some(modified)).await;
    add_lost_volume(&server, "lost").await;

    let good = listed(&server, "good").await;
    assert_eq!((&good["bytes"], &good["services"]), (&json!(4_096), &json!(["good-user"])));
    let copy = json!({
        "host": "gamma", "state": "whole, 7 s behind at most", "behind_ms": 1_200, "age_ms": 1_200,
        "status": "in sync, as of 2 s ago", "verified_ms": 9, "healthy": true, "mismatches": 0,
    });
    assert_eq!(good["copies"], json!([copy]));

    let status = server.get("/shoal/v1/status").await.json();
    let problems: Vec<String> = serde_json::from_value(status["volume_problems"].clone()).unwrap();
    let [edited, writer, slow] = &problems[..] else { panic!("{problems:?}") };
    assert_eq!(slow, "volume slow, standby copy on gamma: lagging, as of 100 s ago");
    assert_eq!(edited, "volume edited, standby copy on gamma: the copy was modified");
    assert!(writer.starts_with("volume lost, writer beta: unreachable, and no"), "{writer}");

    server.node.calls().unresponsive.push(GAMMA);
    let problems = server.get("/shoal/v1/status").await.json()["volume_problems"].take();
    let unresponsive = json!("volume lost, standby copy on gamma: no response");
    assert!(problems.as_array().unwrap().contains(&unresponsive), "{problems}");
}

#[tokio::test]
async fn a_volume_without_a_standby_within_its_lag_is_an_outage_with_the_cause() {
    let server = Server::start().await;
    server.cluster().runtime.unsynced_volumes.extend(["filling", "unused"]);
    add_volume(&server, "filling", ALPHA, Some(ReplicationState::default())).await;
    add_volume(&server, "stale", ALPHA, behind(301_000)).await;
    add_volume(&server, "slow", ALPHA, behind(299_000)).await;
    add_volume(&server, "unused", ALPHA, None).await;
    server.delete("/services/unused-user").await.expect(200);
    let reason = "reading takes too long".to_owned();
    report(&server, ALPHA, "stale", ReplicationState { reason, ..ReplicationState::default() });
    let status = server.get("/shoal/v1/status").await.json();
    let outages = status["outages"].as_array().unwrap().iter();
    let unprotected = outages.filter(|outage| outage["kind"] == "unprotected");
    assert_eq!(
        Vec::from_iter(unprotected.map(|outage| &outage["text"])),
        [
            "volume filling: no standby copy could take over: the copy on gamma: syncing, 0 B received",
            "volume stale: no standby copy could take over: on alpha, reading takes too long; the copy on gamma is 301 s behind, and 300 s are allowed",
        ]
    );
    assert!(listed(&server, "stale").await["unprotected"].is_string());
    assert!(listed(&server, "slow").await["unprotected"].is_null());
}

#[tokio::test]
async fn a_missing_standby_is_only_a_hint_until_there_is_a_second_host() {
    let server = Server::alone().await;
    server.cluster().runtime.unsynced_volumes.insert("db");
    let mut spec = service_spec("db-user", "db", 1);
    spec["Labels"] = json!({ "shoal.copies.db": "1" });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "db", "Target": "/data" }]);
    let created = server.post("/services/create", &spec).await.expect(201).json();
    assert!(!created.to_string().contains("partition"), "{created}");
    // Whether there is an outage, a hint and a need for copies in the metrics.
    let verdicts = async || {
        let status = server.get("/shoal/v1/status").await.json();
        let has_outage = status["outages"].to_string().contains("no standby copy could take over");
        assert_eq!(listed(&server, "db").await["unprotected"].is_string(), has_outage);
        let has_hint = status["hint"].to_string().contains("until there is a second host");
        assert_eq!(listed(&server, "db").await["awaits_second_host"], has_hint);
        let metrics = server.get("/metrics").await.text();
        [has_outage, has_hint, metrics.contains("shoal_volume_copies_desired{volume=\"db\"} 1")]
    };
    assert_eq!(verdicts().await, [false, true, false]);

    let reason = "the image is damaged".to_owned();
    report(&server, ALPHA, "db", ReplicationState { reason, ..ReplicationState::default() });
    assert_eq!(verdicts().await, [true, true, false]);

    report(&server, ALPHA, "db", ReplicationState::default());
    server.cluster().join(BETA);
    assert_eq!(verdicts().await, [true, false, true]);
}

/// Returns the status after the hosts that are down have been so for ten minutes. Until then it suggests no removal.
async fn status_after_long_outage(server: &Server) -> String {
    let early = status_text(server).await;
    assert!(!early.contains("node rm"), "{early}");
    for _ in 0..2 {
        server.cluster().advance(Millis::from_secs(300));
    }
    status_text(server).await
}

async fn status_text(server: &Server) -> String {
    server.get("/shoal/v1/status").await.text()
}

#[tokio::test]
async fn the_advice_for_a_lost_writer_changes_when_it_is_removed() {
    let server = Server::start().await;
    add_lost_volume(&server, "db").await;
    let status = status_after_long_outage(&server).await;
    assert!(status.contains("`shoal node rm beta`, which gives up the volume data"), "{status}");
    assert!(status.contains("run `shoal node rm beta` and then `shoal volume"), "{status}");

    server.delete("/nodes/beta").await.expect(200);
    let status = status_text(&server).await;
    assert!(status.contains("writer beta: no longer a member"), "{status}");
    assert!(status.contains("`shoal volume import db FILE`"), "{status}");
    assert!(!status.contains("node rm") && !status.contains("Bring"), "{status}");
    assert!(!status.contains("volume rm"), "{status}");

    server.delete("/services/db-user").await.expect(200);
    let status = status_text(&server).await;
    assert!(status.contains("No service mounts it. If you need its data"), "{status}");
    assert!(status.contains("`shoal volume rm --data db` ends this warning\""), "{status}");
}

#[tokio::test]
async fn the_advice_for_a_lost_volume_names_all_hosts_that_have_its_data() {
    let server = Server::start().await;
    add_volume(&server, "db", BETA, None).await;
    server.cluster().fail(&[BETA, GAMMA]);
    let status = status_after_long_outage(&server).await;
    assert!(status.contains("Bring beta or gamma back"), "{status}");
    assert!(status.contains("rm beta gamma` and then `shoal volume restore db`"), "{status}");
}

#[tokio::test]
async fn the_last_host_is_told_what_to_remove_and_then_lists_no_standby() {
    let server = Server::start().await;
    add_volume(&server, "db", ALPHA, behind(1_000)).await;
    server.cluster().fail(&[BETA, GAMMA]);
    let status = status_after_long_outage(&server).await;
    assert!(status.contains("cut off from this node, run `shoal node rm beta gamma`"), "{status}");

    server.delete("/nodes/beta").await.expect(200);
    server.delete("/nodes/gamma").await.expect(200);
    assert_eq!(listed(&server, "db").await["copies"], json!([]));
    let status = status_text(&server).await;
    assert!(status.contains("`shoal node add`") && !status.contains("node rm"), "{status}");
}

async fn removal_losses(server: &Server, nodes: &[&str]) -> Value {
    let nodes = Vec::from_iter(nodes.iter().map(|node| format!("%22{node}%22"))).join(",");
    server
        .get(&format!("/shoal/v1/removal-losses?filters=%7B%22node%22:%5B{nodes}%5D%7D"))
        .await
        .json()
}

#[tokio::test]
async fn a_removal_names_the_newest_and_the_last_copy_of_a_volume() {
    let server = Server::start().await;
    add_volume(&server, "db", BETA, None).await;
    assert_eq!(removal_losses(&server, &["gamma", "nobody"]).await, json!([]));
    assert_eq!(
        removal_losses(&server, &["beta"]).await,
        json!([
            "volume db has its newest data on beta: the copy on gamma may lack the last writes"
        ])
    );
    assert_eq!(
        removal_losses(&server, &["beta", "gamma"]).await,
        json!(["volume db has its last up-to-date copy on gamma and beta"])
    );

    server.cluster().fail(&[BETA, GAMMA]);
    assert!(!server.delete("/nodes/gamma").await.text().contains("volume db"));
    let response = server.delete("/nodes/beta").await.text();
    assert!(response.contains("volume db has its last up-to-date copy on beta"), "{response}");
}

#[tokio::test]
async fn the_dashboard_dates_lost_writes_and_says_where_they_are() {
    let server = Server::new(Cluster::new(&[ALPHA, BETA, GAMMA], wall_now()), None).await;
    add_volume(&server, "db", BETA, None).await;
    let lost_writes = async || {
        let mut overview = server.get("/shoal/v1/overview?details=true").await.json();
        overview["details"]["lost_writes"].take()
    };
    assert_eq!(lost_writes().await, json!([]));

    // The copy was 6.5 s old when it was reported, and the core was busy for another 1.45 s.
    server.cluster().runtime.origin.lost = Some(Loss::AtMost(Millis(6_500)));
    server.cluster().runtime.report_delay = Millis(1_450);
    server.cluster().fail(&[BETA]);
    server.cluster().run_until("the failover", |cluster| {
        cluster.core().replicated_volumes()[0].writer == "gamma"
    });
    let since = server.cluster().core().replicated_volumes()[0].since;
    let copied = shoal_model::rfc3339::with_seconds(Wall(since.0 - 8_000));
    let text = format!(
        "volume db: failed over from beta to gamma, and lost up to {} of writes. Writes after {copied} may be missing. \
         beta may still have them, and keeps them as a conflict copy when it returns",
        Millis(8_000)
    );
    assert_eq!(lost_writes().await, json!([{ "subject": "db", "text": text }]));
    assert_eq!(server.get("/shoal/v1/status").await.json()["lost_writes"], json!([text]));

    assert_eq!(
        removal_losses(&server, &["beta"]).await,
        json!(["volume db may lack the last writes before its failover, which only beta has"])
    );
    server.delete("/nodes/beta").await.expect(200);
    assert!(lost_writes().await.to_string().contains("beta is no longer a member"));
}

#[tokio::test]
async fn a_disconnected_standby_names_its_writer_and_its_age() {
    let server = Server::start().await;
    let reason = gossip::CallError::NotConnected.to_string();
    let copy = behind(9_000).map(|copy| ReplicationState { reason, ..copy });
    add_volume(&server, "db", BETA, copy).await;
    assert_eq!(
        listed(&server, "db").await["copies"][0]["status"],
        "not connected to the writer beta (the copy is 9 s old)"
    );
}

#[tokio::test]
async fn a_renamed_stack_is_told_the_name_of_its_old_volume_for_a_day() {
    let server = Server::start().await;
    add_volume(&server, "shop_data", ALPHA, None).await;
    add_volume(&server, "shop_logs", ALPHA, None).await;
    let mut spec = service_spec("store_db", "db", 1);
    spec["Labels"] =
        json!({ "com.docker.stack.namespace": "store", "shoal.copies.store_data": "1" });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] =
        json!([{ "Type": "volume", "Source": "store_data", "Target": "/data" }]);
    let id = server.post("/services/create", &spec).await.expect(201).json()["ID"].take();
    let id = id.as_str().unwrap().parse().unwrap();
    let warnings_after = |hours: u64| {
        let cluster = server.cluster();
        let created = cluster.core().service(id).unwrap().created;
        texts(&cluster.core().spec_warnings(Wall(created.0 + hours * 3_600_000))).join("\n")
    };
    server.delete("/services/shop_logs-user").await.expect(200);
    assert_eq!(warnings_after(0), "");
    server.delete("/services/shop_data-user").await.expect(200);
    let warning = warnings_after(0);
    assert!(warning.contains("mounts volume shop_data") && !warning.contains("name:"), "{warning}");
    assert_eq!(warnings_after(25), "");
}

#[tokio::test]
async fn an_export_from_an_unreachable_writer_offers_the_standby_copy() {
    let server = Server::start().await;
    add_lost_volume(&server, "db").await;
    let response = server.get("/shoal/v1/volumes/db/export").await;
    assert_eq!(response.status, 503);
    assert!(response.message().ends_with("export it with --node gamma"), "{}", response.message());
    assert_eq!(server.get("/shoal/v1/volumes/db/export?node=nowhere").await.status, 404);
    assert_eq!(server.get("/shoal/v1/volumes/..%2Fdb/export").await.status, 400);
    assert_eq!(server.send("POST", "/shoal/v1/volumes/a%20b/import", "tar").await.status, 400);
}

#[tokio::test]
async fn conflict_copies_are_summed_up_and_removed_from_any_node() {
    let server = Server::start().await;
    let change = |change| server.cluster().execute(BETA, Command::ConflictCopy(change)).unwrap();
    let [_, id, discarded] = [1, 2, 3].map(|number| {
        change(ConflictCopyChange::Imported {
            volume: "db".to_owned(),
            name: format!("db.kept-{number}"),
        });
        let id = server.cluster().core().volume_catalog().conflict_copies.last().unwrap().id;
        change(ConflictCopyChange::Measured { id, bytes: Some(768), expires: None });
        id
    });
    change(ConflictCopyChange::Discard { id: discarded });
    server.cluster().fail(&[BETA]);
    let summary = server.get("/shoal/v1/status").await.json()["conflict_copies"].take();
    assert_eq!((&summary["count"], &summary["bytes"]), (&json!(2), &json!(1_536)));
    assert!(summary["text"].as_str().unwrap().starts_with("2 conflict copies of volumes, 1.5 KiB"));
    let overview = server.get("/shoal/v1/overview").await.json().to_string();
    assert!(overview.contains("2 conflict copies") && !overview.contains("db.kept-"), "{overview}");

    let path = format!("/shoal/v1/conflict-copies/{id:032x}");
    assert_eq!(server.post(&format!("{path}/promote"), &json!({})).await.status, 503);
    assert_eq!(server.delete("/shoal/v1/conflict-copies/0").await.status, 404);
    assert_eq!(server.delete(&path).await.status, 202);
    let discard = Command::ConflictCopy(ConflictCopyChange::Discard { id });
    assert_eq!(server.cluster().commands, [discard]);

    server.delete("/nodes/beta").await.expect(200);
    assert!(server.get("/shoal/v1/status").await.json()["conflict_copies"].is_null());
}

#[tokio::test]
async fn a_volume_is_removed_only_if_the_engine_confirms_that_it_is_unused_or_is_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("engine.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    // A connection that ends without a response takes the same path as a timeout.
    let engine = tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    let server = Server::with_engine(Some(socket)).await;
    add_volume(&server, "db", ALPHA, behind(1_000)).await;
    server.delete("/services/db-user").await.expect(200);
    server.cluster().settle();
    server.delete("/volumes/db").await.expect_error(503, "unknown whether a container uses it");
    assert_eq!(server.cluster().core().replicated_volumes().len(), 1);

    engine.abort();
    engine.await.unwrap_err();
    server.delete("/volumes/db").await.expect(204);
    assert!(server.cluster().core().replicated_volumes().is_empty());
}
