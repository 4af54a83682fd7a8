//! The list of volumes without backups, and the hint about missing targets.

use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{NotificationChange, NotificationSettings};

use crate::backups::{add_target, database};
use crate::growth::admissions_of;
use crate::harness::SERVICE;
use crate::host::Host;

fn uncovered(host: &Host) -> Vec<String> {
    let volumes = host.node.uncovered_volumes().into_iter();
    volumes.map(|volume| format!("{}: {}", volume.name, volume.reason)).collect()
}

#[track_caller]
fn assert_uncovered(host: &Host, expected: &[&str]) {
    let found = uncovered(host);
    let matches = found.iter().zip(expected).all(|(line, start)| line.starts_with(start));
    assert!(matches && found.len() == expected.len(), "{found:?}");
}

fn unreplicated_service() -> Value {
    let mounts = json!([
        { "Type": "volume", "Source": "local", "Target": "/a" },
        { "Type": "volume", "Source": "read", "Target": "/b", "ReadOnly": true },
        { "Type": "volume", "Target": "/anonymous" },
    ]);
    let task = json!({ "ContainerSpec": { "Image": "x", "Mounts": mounts } });
    json!({ "Name": "unreplicated", "TaskTemplate": task })
}

#[test]
fn each_volume_that_no_target_covers_is_listed_with_the_reason() {
    let mut host = Host::new(&database("db", &json!({})));
    assert_uncovered(&host, &["db_data: there is no backup target", "db_wal: there is no"]);
    host.command(add_target());
    assert_uncovered(&host, &[]);
    host.command(Command::CreateService { spec: unreplicated_service(), auth: None });
    assert_uncovered(&host, &["local: it is not replicated"]);
    host.update(|spec| spec["Labels"] = json!({ "shoal.backup": "none" }));
    assert_uncovered(&host, &["db_data: no target applies", "db_wal: no target", "local"]);
    host.command(Command::RemoveService { id: SERVICE });
    assert_uncovered(&host, &["db_data: no service mounts it", "db_wal: no service", "local"]);
}

#[test]
fn the_hint_names_the_missing_targets_until_they_exist_or_it_is_dismissed() {
    let mut pinned = unreplicated_service();
    assert_eq!(Host::new(&pinned).node.protection_hint(), None);
    pinned["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.hostname==h0"] });
    assert!(Host::new(&pinned).node.protection_hint().unwrap().contains("backup target add"));
    let mut host = Host::new(&database("db", &json!({})));
    host.advance(2_000);
    let names = |host: &Host| {
        let hint = host.node.protection_hint().unwrap_or_default();
        ["backup target add", "notify add"].map(|command| hint.contains(command))
    };
    assert_eq!(names(&host), [true, true]);
    host.command(add_target());
    assert_eq!(names(&host), [false, true]);
    let settings = NotificationSettings { name: "ops".into(), ..NotificationSettings::default() };
    let add = NotificationChange::Add {
        settings,
        origin: String::new(),
        url: Default::default(),
        deploys: false,
    };
    host.command(Command::Notification(add));
    assert_eq!(names(&host), [false, false]);
    host.receive_records(1, admissions_of(1));
    assert_eq!(host.node.protection_hint(), None);
    host.command(Command::Notification(NotificationChange::Remove { name: "ops".into() }));
    assert_eq!(names(&host), [false, true]);
    host.command(Command::DismissHint);
    assert_eq!(host.restart().node.protection_hint(), None);
}
