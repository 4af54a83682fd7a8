//! Backups of the local volumes and bind mounts of a pinned service.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_core::{hold_for_restore, read_restore_progress};
use shoal_model::io::backups::BackupSource;
use shoal_model::io::command::Command;
use shoal_model::io::restore::RestorePlan;
use shoal_model::spec::backup::{LIVE_PATHS, PATHS, PinnedData};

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

#[test]
fn named_mounts_are_backed_up_also_while_the_service_is_stopped() {
    let mut host = host_with_photos(&json!({}));
    assert_eq!(Vec::from_iter(complete_all(&mut host).into_keys()), ["cluster"]);
    assert_eq!(uncovered(&host), ["/srv/photos", "index"]);
    host.update(|spec| {
        spec["Labels"] = json!({ PATHS: "/index/", LIVE_PATHS: " /photos" });
        spec["Mode"] = json!({ "Replicated": { "Replicas": 0 } });
    });
    let jobs = complete_all(&mut host);
    for (series, source, is_live) in
        [("pinned/photos", "index", false), ("live/photos", "/srv/photos", true)]
    {
        let data = PinnedData { sources: [source.to_owned()].into(), is_live };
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
    for (paths, saved, starts) in [
        ("/index", &index, true),
        ("/index", &BTreeSet::new(), false),
        ("/index,/photos", &index, false),
    ] {
        let mut records = host_with_photos(&json!({ PATHS: paths })).node.live_records();
        let plan = RestorePlan { until: wall, volumes: saved.clone(), keeps_holds: false };
        hold_for_restore(&mut records, &plan, wall).unwrap();
        let progress = read_restore_progress(&records, wall);
        assert_eq!((progress.starts_services, &progress.pending), (starts, &index), "{paths}");
        assert_eq!(progress.groups["index"], index);
    }
}

#[test]
fn the_labels_wait_for_the_last_upgrade() {
    let create =
        || Command::CreateService { spec: photos("a", &json!({ PATHS: "/index" })), auth: None };
    let refusal = |protocol| crate::older_members::refusal(protocol, create()).unwrap();
    assert!(refusal(19).contains("upgrade host-1"), "{}", refusal(19));
    assert!(refusal(20).contains("no backup target applies"), "{}", refusal(20));
}
