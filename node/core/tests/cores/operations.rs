//! The records of clients' operations: what `shoal status` says after an interruption, and how each report ends.

use membership::id::NodeId;
use serde_json::json;
use shoal_model::io::command::{Command, Maintenance};
use shoal_model::io::notifications::AlertKind;
use shoal_model::io::operations::{Ending, LEASE, Operation, OperationChange};
use shoal_model::io::problem::{ProblemKind, texts};
use shoal_model::spec::one_off::NODE_LABEL;

use crate::backups::{add_target, database};
use crate::harness::now;
use crate::host::Host;

const NAME: &str = "restore:data";

fn scale(host: &mut Host, replicas: u64) {
    host.update(|spec| spec["Mode"] = json!({ "Replicated": { "Replicas": replicas } }));
}

/// Returns whether the change was accepted.
fn send(host: &mut Host, change: OperationChange) -> bool {
    host.command(Command::Operation(change));
    host.replies.last().is_some_and(|reply| reply == "done")
}

fn begin(host: &mut Host, run: &str, stopped: &[(&str, u64)]) -> bool {
    let operation = Operation {
        name: NAME.into(),
        subject: "data".into(),
        description: "the restore".into(),
        remedy: "Repeat it".into(),
        is_outage: false,
        stopped: stopped.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
        earlier_copies: Some([format!("before the {run} run")].into()),
    };
    send(host, OperationChange::Begin { run: run.into(), operation })
}

fn renew(host: &mut Host, run: &str) -> bool {
    send(host, OperationChange::Renew { name: NAME.into(), run: run.into() })
}

fn end(host: &mut Host, run: &str, ending: Ending) -> bool {
    send(host, OperationChange::End { name: NAME.into(), run: run.into(), ending })
}

fn dismiss(host: &mut Host) -> bool {
    send(host, OperationChange::Dismiss { name: NAME.into() })
}

/// The texts of the outages and of the warnings.
fn status(host: &Host) -> (String, String) {
    let wall = now(host.at).wall;
    let outages = host.node.outages(wall).into_iter();
    let unfinished = outages.filter(|outage| outage.kind == ProblemKind::Unfinished);
    (
        unfinished.map(|outage| outage.to_string()).collect(),
        texts(&host.node.operation_warnings(wall)).concat(),
    )
}

/// A host on which the run `first` has stopped the service `db`.
fn host_during_restore() -> Host {
    let spec = json!({ "Name": "db", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } });
    let mut host = Host::new(&spec);
    assert!(begin(&mut host, "first", &[("db", 2)]), "{:?}", host.replies);
    scale(&mut host, 0);
    host
}

#[test]
fn a_run_that_renews_its_lease_is_in_progress_and_excludes_others() {
    let mut host = host_during_restore();
    for _ in 0..4 {
        host.advance(LEASE.0 / 2);
        assert!(renew(&mut host, "first"));
    }
    assert_eq!(status(&host), (String::new(), "the restore is in progress".to_owned()));
    assert!(!begin(&mut host, "second", &[]) && !dismiss(&mut host));
    assert!(end(&mut host, "first", Ending::Finished));
    assert!(!renew(&mut host, "first"), "a late renewal must not bring the record back");
    assert_eq!(status(&host), Default::default());
}

#[test]
fn an_interruption_is_an_outage_while_its_services_are_stopped_and_then_a_warning() {
    let mut host = host_during_restore().restart();
    host.advance(LEASE.0);
    let (outage, warning) = status(&host);
    for part in ["Repeat it", "`shoal service scale db=2`", "--dismiss restore:data`"] {
        assert!(outage.contains(part) && warning.is_empty(), "{outage}{warning}");
    }
    let alerts = host.node.problems(now(host.at), ProblemKind::is_recorded);
    let alerts = Vec::from_iter(alerts.iter().filter_map(|problem| problem.recorded_alert()));
    assert!(alerts.iter().any(|alert| alert.key.kind == AlertKind::Unfinished));
    scale(&mut host, 2);
    let (outage, warning) = status(&host);
    assert!(outage.is_empty() && warning.contains("unfinished") && !warning.contains("scale"));
    assert!(dismiss(&mut host) && !dismiss(&mut host));
    assert_eq!(status(&host), Default::default());
}

#[test]
fn a_repeat_inherits_the_replica_counts_and_only_its_success_ends_the_outage() {
    let mut host = host_during_restore();
    host.advance(LEASE.0);
    assert!(begin(&mut host, "second", &[]));
    assert!(!renew(&mut host, "first") && !end(&mut host, "first", Ending::Finished));
    assert!(end(&mut host, "second", Ending::Unchanged));
    assert!(status(&host).0.contains("db=2"));
    assert!(begin(&mut host, "third", &[]), "a run that has ended holds no lease");
    let Operation { stopped, earlier_copies, .. } = host.node.operation(NAME).unwrap().operation;
    assert_eq!(stopped["db"], 2);
    assert_eq!(earlier_copies, Some(["before the first run".to_owned()].into()));
    assert!(end(&mut host, "third", Ending::Finished));
    assert_eq!(status(&host), Default::default());
}

#[test]
fn another_operation_on_the_same_volume_is_refused_only_while_the_first_runs() {
    let mut host = host_during_restore();
    let restore = host.node.operation(NAME).unwrap().operation;
    let operation = Operation { name: "import:data".into(), ..restore };
    let import = OperationChange::Begin { run: "import".into(), operation };
    assert!(!send(&mut host, import.clone()));
    host.advance(LEASE.0);
    assert!(send(&mut host, import));
}

#[test]
fn a_bundle_is_not_backed_up_until_its_restore_has_finished() {
    let mut host = Host::new(&database("db", &json!({})));
    host.command(add_target());
    host.advance(20_000);
    // Completes all other backups, which would keep that of the volumes waiting.
    let backs_up_volumes = |host: &mut Host| {
        for _ in 0..10 {
            match host.backups.first().cloned() {
                Some(job) if job.series.starts_with("volume/") => return true,
                Some(job) => {
                    host.command(Command::BackupResult {
                        id: job.id,
                        result: Ok(Default::default()),
                    });
                }
                None => host.advance(60_000),
            }
        }
        false
    };
    assert!(backs_up_volumes(&mut host));
    let name = Operation::restore_name("db_data");
    let (description, remedy) = ("the restore".to_owned(), "Repeat it".to_owned());
    let operation = Operation { name: name.clone(), description, remedy, ..Operation::default() };
    assert!(send(&mut host, OperationChange::Begin { run: "first".into(), operation }));
    host.advance(20_000);
    assert!(!backs_up_volumes(&mut host));
    assert!(send(&mut host, OperationChange::Dismiss { name }));
    assert!(backs_up_volumes(&mut host));
}

#[test]
fn a_first_run_that_changed_nothing_leaves_no_record() {
    let mut host = host_during_restore();
    assert!(end(&mut host, "first", Ending::Unchanged));
    assert_eq!(host.node.operation(NAME), None);
}

#[test]
fn an_upgrade_waits_for_an_operation_only_while_its_command_runs() {
    let host = host_during_restore();
    let work = |at| host.node.work_in_progress(host.node.snapshot().me, now(at).wall);
    assert_eq!(work(host.at), ["the restore is in progress"]);
    assert!(work(host.at + LEASE.0).is_empty());
}

#[test]
fn a_drain_waits_for_an_operation_only_while_its_command_runs() {
    let mut host = host_during_restore();
    let waits = |host: &Host| {
        let pending = host.node.pending(Maintenance::Drain(host.node.snapshot().me));
        pending.concat().contains("the restore is in progress")
    };
    host.drain();
    assert!(waits(&host));
    assert!(end(&mut host, "first", Ending::Finished));
    assert!(!waits(&host));
}

#[test]
fn a_one_off_container_is_work_of_its_own_host_and_of_its_clients() {
    let (client_node, other) = (NodeId(77), NodeId(78));
    let host = Host::new(&json!({
        "Name": "web-run-1",
        "Labels": { NODE_LABEL: client_node.to_string() },
        "Mode": { "ReplicatedJob": {} },
        "TaskTemplate": { "ContainerSpec": { "Image": "x" } },
    }));
    let work = |node| host.node.work_in_progress(node, now(host.at).wall).concat();
    let running = "the one-off container web-run-1 is in progress";
    assert_eq!([host.node.snapshot().me, client_node, other].map(work), [running, running, ""]);
}
