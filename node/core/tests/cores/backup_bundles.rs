//! The backups of a stack whose services a label has joined into one bundle.

use serde_json::{Value, json};
use shoal_model::io::backups::{BackupSource, TargetChange};
use shoal_model::io::command::Command;
use shoal_model::io::operations::{Operation, OperationChange};

use crate::backups::{HOUR, add_target, complete_all, database, problems};
use crate::host::Host;

/// Starts the stack `shop`, whose service `web` has these labels, and the service `other`.
fn start(mut labels: Value) -> Host {
    let common = json!({"com.docker.stack.namespace": "shop", "shoal.copies.with": "shop"});
    let mut host = Host::new(&database("db", &common));
    host.command(add_target());
    for (name, value) in common.as_object().into_iter().flatten() {
        labels[name] = value.clone();
    }
    for spec in [database("web", &labels), database("other", &json!({}))] {
        host.command(Command::CreateService { spec, auth: None });
    }
    host.advance(30_000);
    complete_all(&mut host);
    host.at += HOUR;
    host
}

#[test]
fn a_service_that_has_opted_out_gains_no_backup_from_its_bundle() {
    let mut host = start(json!({"shoal.backup": "none"}));
    let jobs = complete_all(&mut host);
    let names = ["db_data", "db_wal"].map(String::from).to_vec();
    assert_eq!(
        jobs["volume/db_data,db_wal"].source,
        BackupSource::Volumes { names, is_standby: false }
    );
    let uncovered = host.node.uncovered_volumes().into_iter().map(|volume| volume.name);
    assert_eq!(Vec::from_iter(uncovered), ["web_data", "web_wal"]);
}

#[test]
fn the_schedule_of_one_service_applies_to_its_bundle_beside_that_of_the_target() {
    let mut host =
        start(json!({"shoal.backup.schedule": "*/10 * * * *", "shoal.backup.keep": "30"}));
    complete_all(&mut host);
    host.at += HOUR / 6;
    let (jobs, series) = (complete_all(&mut host), "volume/db_data,db_wal,web_data,web_wal");
    assert_eq!(Vec::from_iter(jobs.keys()), ["cluster", series]);
    let current = jobs["cluster"].volume_series.iter().find(|one| one.name == series).unwrap();
    assert_eq!((current.volumes.len(), current.rules.len()), (4, 2));
}

#[test]
fn one_stack_is_backed_up_on_request_but_not_during_its_restore() {
    let mut host = start(json!({}));
    complete_all(&mut host);
    let series = "volume/db_data,db_wal,web_data,web_wal";
    let request = || {
        Command::BackupTarget(TargetChange::RunSeries {
            name: "s3".into(),
            series: vec![series.into()],
        })
    };
    for _ in 0..2 {
        host.command(request());
        assert_eq!(Vec::from_iter(complete_all(&mut host).keys()), ["cluster", series]);
    }
    let operation = Operation {
        name: Operation::stack_restore_name("shop"),
        description: "d".into(),
        remedy: "r".into(),
        ..Operation::default()
    };
    host.command(Command::Operation(OperationChange::Begin { run: "a".into(), operation }));
    host.command(request());
    assert!(complete_all(&mut host).is_empty());
    assert!(problems(&host).contains("its restore has not been finished"), "{}", problems(&host));
}

#[test]
fn the_earlier_series_of_a_bundle_are_not_pruned_during_its_restore() {
    let mut host = start(json!({}));
    let operation = crate::restore_exclusion::restore_of_stack(&[]);
    host.command(Command::Operation(OperationChange::Begin { run: "a".into(), operation }));
    let jobs = complete_all(&mut host);
    let successors = jobs["cluster"].volume_series.iter().map(|series| series.name.as_str());
    assert_eq!(Vec::from_iter(successors), ["volume/other_data,other_wal"]);
}
