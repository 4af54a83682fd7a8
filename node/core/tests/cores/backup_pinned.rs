//! Backups of the local volumes and bind mounts of a pinned service.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_core::{hold_for_restore, read_restore_progress};
use shoal_model::io::backups::BackupSource;
use shoal_model::io::command::Command;
use shoal_model::io::restore::RestorePlan;
use shoal_model::spec::backup::{EXCLUDE, LIVE_PATHS, PATHS, PinnedData};
use shoal_model::spec::written_data::PROJECT_DIRECTORIES;

use crate::backups::{HOUR, add_target, complete_all, problems};
use crate::harness::{id, now};
use crate::host::Host;

fn photos(name: &str, labels: &Value) -> Value {
    let replicated = json!({ "Labels": { "shoal.copies": "1" } });
    let device = json!({ "DriverConfig": { "Options": { "device": "/srv", "o": "bind" } } });
    let mut mounts = vec![
        json!({ "Type": "volume", "Source": "index", "Target": "/index" }),
        json!({ "Type": "bind", "Source": "/srv/photos/", "Target": "/photos" }),
    ];
    if name == "odd" {
        mounts.extend([
            json!({ "Type": "volume", "Target": "/anonymous" }),
            json!({ "Type": "tmpfs", "Target": "/tmp" }),
            json!({ "Type": "volume", "Source": "a{{.Task.Slot}}", "Target": "/slot" }),
            json!({ "Type": "volume", "Source": "b", "Target": "/copied", "VolumeOptions": replicated }),
            json!({ "Type": "volume", "Source": "c", "Target": "/device", "VolumeOptions": device }),
        ]);
    }
    let placement = json!({ "Constraints": [format!("node.id=={}", id(0))] });
    let task =
        json!({ "ContainerSpec": { "Image": "x", "Mounts": mounts }, "Placement": placement });
    json!({ "Name": name, "Labels": labels, "TaskTemplate": task })
}

fn host_with_photos(labels: &Value) -> Host {
    let mut host = Host::new(&photos("photos", labels));
    host.command(add_target());
    host
}

fn uncovered(host: &Host) -> Vec<String> {
    host.node.uncovered_volumes().into_iter().map(|volume| volume.name).collect()
}

/// Completes the backups that are due, and returns the sources of each series of pinned data.
fn list_saved(host: &mut Host) -> Vec<String> {
    let saved = complete_all(host).into_iter().filter_map(|(series, job)| {
        let BackupSource::Pinned(data) = &job.source else { return None };
        Some(format!("{series}: {}", Vec::from_iter(data.sources.clone()).join(" ")))
    });
    saved.collect()
}

fn with_volumes(name: &str, volumes: &[&str]) -> Value {
    let mut spec = photos(name, &json!({}));
    let mount = |name| json!({ "Type": "volume", "Source": name, "Target": format!("/{name}") });
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = volumes.iter().map(mount).collect();
    spec
}

#[test]
fn the_labels_decide_which_data_is_saved_and_none_is_missing() {
    for (labels, expected) in [
        (json!({ PROJECT_DIRECTORIES: "/photos" }), "pinned/photos: /srv/photos index"),
        (json!({ PATHS: "/photos" }), "pinned/photos: /srv/photos index"),
        (json!({ PROJECT_DIRECTORIES: "/photos", EXCLUDE: "/photos/" }), "pinned/photos: index"),
        (json!({ EXCLUDE: "/photos, /index" }), ""),
        (json!({ "shoal.backup": "none" }), ""),
    ] {
        let mut host = host_with_photos(&labels);
        let found = (list_saved(&mut host).concat(), problems(&host));
        assert_eq!(found, (expected.to_owned(), String::new()), "{labels}");
    }
}

#[test]
fn services_that_share_pinned_data_get_one_backup() {
    let mut host = Host::new(&with_volumes("db", &["rows"]));
    let mut slots = with_volumes("queue", &["jobs-{{.Task.Slot}}"]);
    slots["Mode"] = json!({ "Replicated": { "Replicas": 2 } });
    for spec in [with_volumes("web", &["media"]), with_volumes("worker", &["media", "rows"]), slots]
    {
        host.advance(1_000);
        host.command(Command::CreateService { spec, auth: None });
    }
    host.advance(1_000);
    host.command(add_target());
    assert_eq!(list_saved(&mut host), ["pinned/db: media rows", "pinned/queue: jobs-1 jobs-2"]);
    let progress = read_restore_progress(&host.node.live_records(), now(host.at).wall);
    assert_eq!(Vec::from_iter(&progress.bundles["media"]), ["media", "rows"]);
}

#[test]
fn a_scale_up_adds_volumes_and_a_shared_volume_does_not_fail_the_others() {
    let mut host = Host::new(&with_volumes("db", &["rows-{{.Task.Slot}}", "media"]));
    let spec = json!({ "Name": "media", "DriverOpts": { "type": "nfs", "device": ":/a" } });
    host.command(Command::CreateVolume { spec });
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": 2 } }));
    host.command(add_target());
    assert_eq!(list_saved(&mut host), ["pinned/db: rows-1 rows-2"]);
    assert!(problems(&host).contains("no backup has media"), "{}", problems(&host));
}

#[test]
fn data_that_no_host_can_back_up_is_an_outage_until_a_label_leaves_it_out() {
    let share = json!({ "DriverConfig": { "Options": { "type": "nfs", "device": ":/a" } } });
    let unreplicated = json!({ "Labels": { "shoal.copies": "0" } });
    let elsewhere = json!({ "Constraints": ["node.hostname==other"] });
    for (mode, placement, options, reason) in [
        ("Replicated", json!({}), unreplicated, "it is not replicated"),
        ("Global", json!({}), json!({}), "each host has its own"),
        ("Replicated", json!({}), share, "cannot read its storage"),
        ("Replicated", elsewhere, json!({}), "db backs up that name on another host"),
    ] {
        let mut host = Host::new(&with_volumes("db", &["rows"]));
        host.command(add_target());
        host.advance(1_000);
        let mut spec = with_volumes("decided", &["rows"]);
        (spec["Mode"], spec["TaskTemplate"]["Placement"]) = (json!({ mode: {} }), placement);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"] = options;
        let mut undecided = spec.clone();
        (undecided["Name"], spec["Labels"]) = (json!("other"), json!({ EXCLUDE: "/rows" }));
        host.command(Command::CreateService { spec, auth: None });
        assert_eq!(problems(&host), "");
        host.command(Command::CreateService { spec: undecided, auth: None });
        let found = problems(&host);
        assert!(found.contains("missing/other") && found.contains(reason), "{reason}: {found}");
    }
}

#[test]
fn named_mounts_are_backed_up_also_while_the_service_is_stopped() {
    let mut host = host_with_photos(&json!({}));
    assert_eq!(list_saved(&mut host), ["pinned/photos: index"]);
    assert_eq!(uncovered(&host), ["/srv/photos"]);
    assert!(problems(&host).contains("no backup has /srv/photos"), "{}", problems(&host));
    host.update(|spec| {
        spec["Labels"] = json!({ PATHS: "/index/", LIVE_PATHS: " /photos" });
        spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
    });
    host.at += HOUR;
    let jobs = complete_all(&mut host);
    for (series, source, is_live) in
        [("pinned/photos", "index", false), ("live/photos", "/srv/photos", true)]
    {
        let data =
            PinnedData { sources: [source.to_owned()].into(), is_live, ..PinnedData::default() };
        assert_eq!(jobs[series].source, BackupSource::Pinned(data));
    }
    assert_eq!((uncovered(&host), problems(&host)), (Vec::new(), String::new()));
}

#[test]
fn no_other_host_stands_in_for_the_pinned_one() {
    let mut host = host_with_photos(&json!({ PATHS: "/photos" }));
    complete_all(&mut host);
    host.update(|spec| {
        spec["TaskTemplate"]["Placement"]["Constraints"] = json!(["node.hostname==gone"])
    });
    host.at += HOUR;
    assert_eq!(Vec::from_iter(complete_all(&mut host).into_keys()), ["cluster"]);
    assert!(problems(&host).contains("its host, gone, is down"), "{}", problems(&host));
}

#[test]
fn labels_that_would_not_back_up_the_named_data_are_refused() {
    let mut host = host_with_photos(&json!({ PATHS: "/photos" }));
    let with_constraints = |constraints: Value| {
        let mut spec = photos("other", &json!({ PATHS: "/photos" }));
        spec["TaskTemplate"]["Placement"]["Constraints"] = constraints;
        spec
    };
    let odd = |path: &str| photos("odd", &json!({ PATHS: path }));
    for (spec, expected) in [
        (odd("/srv/photos"), "in the container: /index, /photos"),
        (odd("/photos/2026"), "nothing is mounted"),
        (odd("/index,"), "nothing is mounted"),
        (odd("/anonymous"), "anonymous"),
        (odd("/tmp"), "neither a volume nor"),
        (odd("/slot"), "template"),
        (odd("/copied"), "is replicated"),
        (odd("/device"), "driver or options"),
        (photos("both", &json!({ PATHS: "/index", LIVE_PATHS: "/index" })), "only one of"),
        (photos("both", &json!({ PATHS: "/index", EXCLUDE: "/index" })), "is also in"),
        (photos("odd", &json!({ EXCLUDE: "/copied" })), "is replicated"),
        (photos("odd", &json!({ EXCLUDE: "/foto" })), "nothing is mounted"),
        (with_constraints(json!([])), "Pin it"),
        (with_constraints(json!(["node.hostname==other"])), "could not tell the two apart"),
    ] {
        host.command(Command::CreateService { spec, auth: None });
        let reply = host.replies.pop().unwrap_or_default();
        assert!(reply.contains(expected), "{expected}: {reply}");
    }
    host.update(|spec| spec["TaskTemplate"]["Placement"] = json!({}));
    assert!(host.replies.last().unwrap().contains("Pin it"), "{:?}", host.replies);
}

#[test]
fn a_restore_imports_named_volumes_and_holds_a_service_with_a_named_directory() {
    let (wall, index) = (now(HOUR).wall, BTreeSet::from(["index".to_owned()]));
    for (labels, saved, starts) in [
        (json!({}), &index, true),
        (json!({ PATHS: "/index" }), &index, true),
        (json!({}), &BTreeSet::new(), false),
        (json!({ PATHS: "/index,/photos" }), &index, false),
        (json!({ PROJECT_DIRECTORIES: "/photos" }), &index, false),
    ] {
        let mut records = host_with_photos(&labels).node.live_records();
        let plan = RestorePlan { until: wall, volumes: saved.clone(), keeps_holds: false };
        hold_for_restore(&mut records, &plan, wall).unwrap();
        let progress = read_restore_progress(&records, wall);
        assert_eq!((progress.starts_services, &progress.pending), (starts, &index), "{labels}");
        assert_eq!(progress.bundles["index"], index);
    }
}

#[test]
fn the_labels_need_a_target() {
    let mut host = Host::new(&with_volumes("db", &["rows"]));
    let spec = photos("a", &json!({ PATHS: "/index" }));
    host.command(Command::CreateService { spec, auth: None });
    assert!(host.replies.concat().contains("no backup target applies"), "{:?}", host.replies);
}
