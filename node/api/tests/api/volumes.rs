//! Replicated volumes and conflict copies as clients see them, and the guard against mounting a volume on the wrong host.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::Wall;
use serde_json::{Value, json};
use shoal_api::backend::ReplicatedVolume;
use shoal_core::query::volumes::{ConflictCopyInfo, ServiceMount, VolumeHost};
use shoal_model::io::answers::{ConflictInfo, WriterTermInfo};
use shoal_model::io::command::{Command, ConflictCopyChange};
use shoal_volumes::ReplicationState;

use crate::engine::fake_engine;
use crate::fake::START;
use crate::server::Server;

/// A member of the fake cluster; 1 is this node.
fn host(number: u128, reachable: bool) -> VolumeHost {
    let name = ["alpha", "beta", "gamma"][number as usize - 1].to_owned();
    VolumeHost { id: NodeId(number << 64), name, is_me: number == 1, reachable }
}

fn add_volume(server: &Server, name: &str, writer: VolumeHost, copy: Option<ReplicationState>) {
    let term = WriterTermInfo {
        volume: name.to_owned(),
        writer: writer.name.clone(),
        since: Wall(START),
        copies: BTreeMap::from([(host(3, true).id, "gamma".to_owned())]),
        usable: BTreeSet::from([host(3, true).id]),
        desired_copies: 1,
        ..WriterTermInfo::default()
    };
    let state = writer
        .reachable
        .then(|| ReplicationState { bytes: Some(4_096), ..ReplicationState::default() });
    let copies = vec![("gamma".to_owned(), copy)];
    let mut world = server.fake.world();
    world.replicated.push(ReplicatedVolume { term, writer: state, copies });
    world.catalog.writers.insert(name.to_owned(), writer);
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
    let directory = tempfile::tempdir().unwrap();
    let server = Server::with_engine(Some(fake_engine(directory.path()))).await;
    add_volume(&server, "here", host(1, true), None);
    add_volume(&server, "there", host(2, true), None);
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
async fn a_new_volume_is_refused_if_its_label_has_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::with_engine(Some(fake_engine(directory.path()))).await;
    add_volume(&server, "replicated", host(1, true), None);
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
    add_volume(&server, "good", host(1, true), behind(1_200));
    add_volume(&server, "slow", host(1, true), behind(100_000));
    let modified = ReplicationState {
        reason: "the copy was modified".to_owned(),
        ..ReplicationState::default()
    };
    add_volume(&server, "edited", host(1, true), Some(modified));
    add_volume(&server, "lost", host(2, false), None);
    let mount = ServiceMount { service: "db".into(), source: "good".into(), context: Value::Null };
    server.fake.world().catalog.mounts.push(mount);

    let good = server.get("/shoal/v1/volumes").await.json()[0].take();
    assert_eq!((&good["bytes"], &good["services"]), (&json!(4_096), &json!(["db"])));
    let copy = json!({
        "host": "gamma", "state": "whole, 7 s behind at most", "behind_ms": 1_200, "age_ms": 1_200,
        "status": "in sync, 7 s behind at most", "verified_ms": 9, "healthy": true,
    });
    assert_eq!(good["copies"], json!([copy]));

    let status = server.get("/shoal/v1/status").await.json();
    let problems: Vec<String> = serde_json::from_value(status["volume_problems"].clone()).unwrap();
    let [slow, edited, writer, unresponsive] = &problems[..] else { panic!("{problems:?}") };
    assert_eq!(slow, "volume slow, standby copy on gamma: lagging, 105 s behind at most");
    assert_eq!(edited, "volume edited, standby copy on gamma: the copy was modified");
    assert!(writer.starts_with("volume lost, writer beta: unreachable, and no"), "{writer}");
    assert_eq!(unresponsive, "volume lost, standby copy on gamma: no response");
}

#[tokio::test]
async fn a_volume_without_a_standby_within_its_lag_is_an_outage_with_the_cause() {
    let server = Server::start().await;
    add_volume(&server, "filling", host(1, true), Some(ReplicationState::default()));
    add_volume(&server, "stale", host(1, true), behind(301_000));
    add_volume(&server, "slow", host(1, true), behind(299_000));
    add_volume(&server, "unused", host(1, true), None);
    {
        let volumes = &mut server.fake.world().replicated;
        volumes[0].term.usable.clear();
        volumes[1].writer.as_mut().unwrap().reason = "reading takes too long".to_owned();
        volumes[3].term.desired_copies = 0;
    }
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
    let list = server.get("/shoal/v1/volumes").await.json();
    assert!(list[1]["unprotected"].is_string() && list[2]["unprotected"].is_null(), "{list}");
}

#[tokio::test]
async fn an_export_from_an_unreachable_writer_offers_the_standby_copy() {
    let server = Server::start().await;
    add_volume(&server, "db", host(2, false), behind(1));
    let response = server.get("/shoal/v1/volumes/db/export").await;
    assert_eq!(response.status, 503);
    assert!(response.message().ends_with("export it with --from gamma"), "{}", response.message());
    assert_eq!(server.get("/shoal/v1/volumes/db/export?node=nowhere").await.status, 404);
    assert_eq!(server.get("/shoal/v1/volumes/..%2Fdb/export").await.status, 400);
    assert_eq!(server.send("POST", "/shoal/v1/volumes/a%20b/import", "tar").await.status, 400);
}

#[tokio::test]
async fn conflict_copies_are_summed_up_and_removed_from_any_node() {
    let server = Server::start().await;
    for (id, discarded) in [(1, false), (2, false), (3, true)] {
        let (name, volume, when) = (format!("db.kept-{id}"), "db".to_owned(), Wall(START));
        let (text, writer) = (format!("VOLUME {name}"), host(2, false).id);
        let mut world = server.fake.world();
        world.conflicts.push(ConflictInfo { id, text, service: None, writer, when, body: None });
        world.catalog.conflict_copies.push(ConflictCopyInfo {
            id,
            name,
            volume,
            host: host(2, false),
            created: when,
            bytes: Some(768),
            expires: None,
            discarded,
        });
    }
    let summary = server.get("/shoal/v1/status").await.json()["conflict_copies"].take();
    assert_eq!((&summary["count"], &summary["bytes"]), (&json!(2), &json!(1_536)));
    assert!(summary["text"].as_str().unwrap().starts_with("2 conflict copies of volumes, 1.5 KiB"));
    let overview = server.get("/shoal/v1/overview").await.json().to_string();
    assert!(overview.contains("2 conflict copies") && !overview.contains("db.kept-"), "{overview}");

    let path = format!("/shoal/v1/conflict-copies/{:032x}", 2);
    assert_eq!(server.post(&format!("{path}/promote"), &json!({})).await.status, 503);
    assert_eq!(server.delete("/shoal/v1/conflict-copies/0").await.status, 404);
    assert_eq!(server.delete(&path).await.status, 202);
    let discard = Command::ConflictCopy(ConflictCopyChange::Discard { id: 2 });
    assert_eq!(server.fake.world().commands, [discard]);
}
