//! The records of conflict copies, from their creation to their deletion.

use membership::record::Kind;
use membership::time::Wall;
use serde_json::json;
use shoal_core::Input;
use shoal_model::io::CommandId;
use shoal_model::io::command::{Command, ConflictCopyChange as Change};

use crate::harness::SERVICE;
use crate::host::Host;

fn host(index: usize) -> Host {
    let template = json!({ "ContainerSpec": { "Image": "db" } });
    let mode = json!({ "Replicated": { "Replicas": 0 } });
    let mut host =
        Host::with_index(index, &json!({ "Name": "db", "TaskTemplate": template, "Mode": mode }));
    host.advance(10_000);
    host
}

fn run(host: &mut Host, command: Command) {
    host.feed(Input::Command { id: CommandId(1), command });
    host.advance(10_000);
    assert_eq!(host.replies.pop().as_deref(), Some("done"));
}

fn change(host: &mut Host, change: Change) {
    run(host, Command::ConflictCopy(change));
}

/// A host with one conflict copy, and that copy's id.
fn with_copy() -> (Host, u128) {
    let mut host = host(0);
    change(&mut host, Change::Imported { volume: "data".into(), name: "data.kept-1".into() });
    let id = host.node.conflicts()[0].id;
    (host, id)
}

#[test]
fn a_discarded_copy_stays_on_record_until_its_host_has_deleted_it() {
    let (mut host, id) = with_copy();
    change(&mut host, Change::Discard { id });
    change(&mut host, Change::Measured { id, bytes: Some(7), expires: Some(Wall(9)) });
    let mut host = host.restart();
    host.advance(10_000);
    let copy = host.node.volume_catalog().conflict_copies.remove(0);
    assert_eq!((copy.discarded, copy.bytes, copy.expires), (true, Some(7), Some(Wall(9))));
    assert_eq!(host.node.conflicts(), []);
    change(&mut host, Change::Deleted { id });
    assert_eq!(host.node.volume_catalog().conflict_copies, []);
}

#[test]
fn dismissing_a_copy_unprotects_it_without_deleting_it() {
    let (mut host, id) = with_copy();
    assert!(host.node.volume_catalog().protects("data.kept-1"));
    run(&mut host, Command::DismissConflict { id });
    assert_eq!(host.node.volume_catalog().conflict_copies, []);
    assert!(!host.node.volume_catalog().protects("data.kept-1"));
}

#[test]
fn copies_do_not_keep_a_host_from_joining_a_cluster() {
    let (mut host, id) = with_copy();
    assert!(host.node.check_can_switch_cluster().is_err(), "it has a service");
    run(&mut host, Command::RemoveService { id: SERVICE });
    host.node.check_can_switch_cluster().unwrap();
    change(&mut host, Change::Discard { id });
    host.node.check_can_switch_cluster().unwrap();
}

#[test]
fn discarding_a_copy_on_a_non_member_deletes_its_record() {
    let mut stranger = host(5);
    change(&mut stranger, Change::Imported { volume: "data".into(), name: "data.kept-1".into() });
    let records =
        stranger.disk.into_values().filter(|record| record.key.kind == Kind::Volume).collect();
    let mut host = host(0);
    host.receive_records(1, records);
    host.advance(1_000);
    let id = host.node.volume_catalog().conflict_copies[0].id;
    change(&mut host, Change::Discard { id });
    assert_eq!(host.node.volume_catalog().conflict_copies, []);
}
