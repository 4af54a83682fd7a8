//! A restored service that could do harm before its data is back waits for the operator.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use shoal_core::{hold_for_restore, read_restore_progress};
use shoal_model::io::command::Command;
use shoal_model::io::problem::ProblemKind;
use shoal_model::io::restore::RestorePlan;
use shoal_model::spec::files::RedactedBytes;

use crate::harness::{SERVICE, id, now};
use crate::host::Host;

const DAY: u64 = 86_400_000;

fn spec(mode: &str, mounts: Value) -> Value {
    json!({ "Name": "app", "Mode": { mode: {} }, "TaskTemplate": { "ContainerSpec": { "Image": "x", "Mounts": mounts } } })
}

/// Restores the host's records on another host, a day later.
pub(crate) fn restore(old: Host) -> Host {
    let records = old.disk.into_values().collect();
    let records =
        shoal_core::restored_records(records, id(1), &RedactedBytes::default(), now(DAY).wall)
            .expect("the host is new");
    Host::boot(
        1,
        records.into_iter().map(|record| (record.key, record)).collect(),
        BTreeMap::new(),
        DAY,
        1,
    )
}

fn hold(host: &Host) -> String {
    let outages = host.node.outages(now(host.at).wall).into_iter();
    outages
        .filter(|outage| outage.kind == ProblemKind::Held)
        .map(|outage| outage.to_string())
        .collect()
}

#[test]
fn a_hold_outlasts_updates_and_rollbacks_and_ends_with_a_resume() {
    let volume = json!([{ "Type": "volume", "Source": "files", "Target": "/d" }]);
    for (spec, reason) in [
        (spec("Replicated", volume.clone()), "volume files may be empty"),
        (spec("Global", volume.clone()), "volume files may be empty"),
        (spec("GlobalJob", volume), "volume files may be empty"),
        (spec("ReplicatedJob", Value::Null), "may have run since"),
    ] {
        let mut host = restore(Host::new(&spec));
        host.update(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("rebuilt"));
        host.command(Command::RollbackService { id: SERVICE, version: host.view().version });
        assert_eq!(host.replies, ["done", "done"]);
        assert!(host.starts.is_empty() && hold(&host).contains(reason), "{spec}: {}", hold(&host));
        host.command(Command::ResumeService { id: SERVICE });
        assert_eq!((host.starts.len(), hold(&host).as_str()), (1, ""), "{spec}");
    }
}

#[test]
fn a_restore_from_a_target_holds_every_service_and_then_only_those_that_could_do_harm() {
    let local = json!([{ "Type": "volume", "Source": "files", "Target": "/d" }]);
    let replicated = |name: &str| {
        let options = json!({ "Labels": { "shoal.copies": "1" } });
        json!([{ "Type": "volume", "Source": name, "Target": "/d", "VolumeOptions": options }])
    };
    let wall = now(DAY).wall;
    let mut opted_out = spec("Replicated", replicated("db"));
    opted_out["Labels"] = json!({ "shoal.backup": "none" });
    let per_member = json!([{ "Type": "volume", "Source": "db-{{.Task.Slot}}", "Target": "/d" }]);
    let mut group = spec("Replicated", per_member);
    group["Labels"] = json!({ "shoal.group": "true" });
    group["Mode"]["Replicated"]["Replicas"] = json!(3);
    for (spec, keeps_holds, reason) in [
        (group, false, "only the member with volume db-1"),
        (opted_out, false, "volume db may be empty"),
        (spec("Replicated", Value::Null), false, ""),
        (spec("Replicated", Value::Null), true, "--hold"),
        (spec("Replicated", replicated("db")), false, ""),
        (spec("Replicated", replicated("other")), false, "volume other may be empty"),
        (spec("Replicated", local), false, "volume files may be empty"),
        (spec("ReplicatedJob", Value::Null), false, "may have run since"),
    ] {
        let mut old = Host::new(&spec);
        let mut records = Vec::from_iter(old.disk.values().cloned());
        let plan = RestorePlan {
            until: wall,
            volumes: ["db", "db-1"].map(str::to_owned).into(),
            keeps_holds,
        };
        hold_for_restore(&mut records, &plan, wall).unwrap();
        old.disk = records.into_iter().map(|record| (record.key, record)).collect();
        let mut host = restore(old);
        let progress = |host: &Host| read_restore_progress(&host.node.live_records(), wall);
        assert!(host.starts.is_empty() && hold(&host).contains("being restored"), "{spec}");
        assert_eq!(
            (progress(&host).held, progress(&host).until),
            (vec![SERVICE.to_string()], Some(wall))
        );
        host.command(Command::ResumeService { id: SERVICE });
        let text = hold(&host);
        assert!(text.contains(reason) && text.is_empty() == reason.is_empty(), "{spec}: {text}");
        assert!(progress(&host).held.is_empty());
    }
}

#[test]
fn a_stateless_service_starts_unless_admission_refuses_it() {
    let mut spec = spec("Replicated", Value::Null);
    assert_eq!(restore(Host::new(&spec)).starts.len(), 1);
    spec["Labels"] = json!({ "shoal.priority": "?" });
    let host = restore(Host::new(&spec));
    assert!(
        host.starts.is_empty() && hold(&host).contains("label shoal.priority"),
        "{}",
        hold(&host)
    );
}

#[test]
fn a_resumed_schedule_drops_the_times_that_it_has_missed() {
    let mut old = Host::new(&spec("ReplicatedJob", Value::Null));
    old.update(|spec| spec["Labels"] = json!({ "shoal.schedule": "*/2 * * * *" }));
    let mut host = restore(old);
    host.advance(120_000);
    assert!(hold(&host).contains("schedule"));
    host.command(Command::ResumeService { id: SERVICE });
    host.advance(30_000);
    assert_eq!(host.starts.len(), 0);
    host.advance(120_000);
    assert_eq!(host.starts.len(), 1);
}
