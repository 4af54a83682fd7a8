//! A volume without a standby causes an alert only once the cluster has had a second host.

use membership::record::{Key, Kind, Record};
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::io::problem::ProblemKind;

use crate::backups::database;
use crate::harness::{SERVICE, id, now, records};
use crate::host::Host;
use crate::restore::restore;

#[track_caller]
fn has_alert(host: &Host) -> bool {
    let problems = host.node.problems(now(host.at), |kind| kind == ProblemKind::NoStandby);
    let has_hint = host.node.protection_hint().is_some_and(|hint| hint.contains("second host"));
    assert_eq!(problems.is_empty(), has_hint, "{problems:?}");
    !has_hint
}

pub(crate) fn admissions_of(host: usize) -> Vec<Record> {
    let mut admissions = records(host + 1, 1);
    admissions.retain(|record| record.key == Key { kind: Kind::Admission, id: id(host).0 });
    admissions
}

fn add_and_remove_host(host: &mut Host) {
    host.receive_records(2, admissions_of(2));
    assert!(has_alert(host));
    host.command(Command::RemoveNode { id: id(2), force: true, allow_partition: false });
    assert_eq!(host.replies.last().map(String::as_str), Some("done"));
}

#[test]
fn a_cluster_that_has_removed_its_second_host_keeps_the_alert_after_a_restart() {
    let mut host = Host::new(&database("db", &json!({}))).restart();
    assert!(!has_alert(&host));
    add_and_remove_host(&mut host);
    assert!(has_alert(&host));
    assert!(has_alert(&host.restart()));
}

#[test]
fn the_host_that_a_restore_replaces_is_no_second_host() {
    for had_two in [false, true] {
        let mut old = Host::new(&database("db", &json!({})));
        if had_two {
            add_and_remove_host(&mut old);
        }
        let mut new = restore(old);
        assert!(has_alert(&new), "the data is still on the old host");
        new.command(Command::ResumeService { id: SERVICE });
        new.command(Command::TakeVolume { name: "db_data".into() });
        assert_eq!(new.running().len(), 1, "{:?}", new.replies);
        assert_eq!(has_alert(&new), had_two);
    }
}
