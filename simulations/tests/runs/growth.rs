//! Default partition policies, in a cluster that grows from one or two hosts.

use serde_json::{Value, json};
use shoal_model::spec::one_off::ORIGIN_LABEL;
use shoal_model::spec::{LONE_WORKER_LABEL, PARTITION_LABEL};
use simulations::checks::mutants::Mutation;
use simulations::models::node_core::CoreFactory;
use simulations::models::volumes::mount;
use simulations::run::operators::service;
use simulations::run::run_with_growth;
use simulations::workloads::script::{Script, h};

use crate::harness::{assert_detected, check_names, mutated, real};

fn failed_checks(factory: impl Fn() -> CoreFactory) -> Vec<&'static str> {
    let runs = [(1, 1), (2, 2), (3, 1), (4, 2)].into_iter();
    let outcomes = runs.map(|(seed, hosts)| run_with_growth(seed, hosts, false, factory()));
    outcomes.flat_map(|outcome| check_names(&outcome.violations)).collect()
}

#[test]
fn a_growing_cluster_keeps_its_writer_and_runs_its_worker_once() {
    assert_eq!(failed_checks(real), [""; 0]);
}

#[test]
fn checker_detects_a_standby_that_replaces_an_unfenced_writer_and_a_second_worker() {
    let failed = failed_checks(|| mutated(Mutation::IgnoresPartitionPolicy));
    assert_detected(failed.clone(), "kept writer");
    assert_detected(failed, "lone workers");
}

#[test]
fn checker_detects_a_copy_that_outlasts_the_isolation_of_its_host() {
    assert_detected(failed_checks(|| mutated(Mutation::IgnoresRaisedEpochs)), "majority tasks");
}

fn worker() -> Value {
    let mut spec = service("worker", "sim/web", 1);
    spec["Labels"] = json!({ LONE_WORKER_LABEL: "true" });
    spec
}

#[test]
fn of_two_hosts_the_older_one_runs_the_worker_unless_it_was_drained_before() {
    // The host that is lost, whether the older one is drained before and after that, and the tasks that remain.
    for (lost, drained_before, drained_after, expected) in
        [(1, false, false, 1), (0, false, false, 0), (0, true, false, 1), (0, false, true, 0)]
    {
        let mut script = Script::of(3, 2);
        if drained_before {
            script.availability(h(0), h(0), "drain");
            script.pass(10);
        }
        script.crash(h(lost));
        script.pass(15);
        if drained_after {
            script.availability(h(1), h(0), "drain");
        }
        let id = script.create(h(1 - lost), worker());
        script.pass(60);
        assert_eq!(script.ready(id), expected, "{lost} {drained_before} {drained_after}");
    }
}

#[test]
fn a_job_that_may_run_on_both_sides_does_not_let_a_standby_take_over() {
    for labels in [
        json!({ PARTITION_LABEL: "available" }),
        json!({ PARTITION_LABEL: "fenced", ORIGIN_LABEL: "db" }),
    ] {
        let mut script = Script::of(5, 2);
        let mut spec = service("db", "sim/web", 1);
        mount(&mut spec, 1);
        spec["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["Source"] = "db-1".into();
        let db = script.create(h(0), spec.clone());
        script.pass(40);
        (spec["Name"], spec["Labels"]) = ("dump".into(), labels);
        spec["Mode"] = json!({ "ReplicatedJob": {} });
        script.create(h(0), spec);
        script.pass(5);
        let writer = script.host_of(db);
        script.isolate(&[writer]);
        script.pass(60);
        assert_eq!((script.ready(db), script.host_of(db)), (1, writer));
    }
}
