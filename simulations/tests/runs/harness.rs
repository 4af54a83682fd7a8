//! Core factories and run results that tests of several topics use.

use serde_json::{Value, json};
use simulations::checks::Violation;
use simulations::checks::mutants::{Mutation, mutant};
use simulations::kernel::time::At;
use simulations::models::links::HostIx;
use simulations::models::node_core::CoreFactory;
use simulations::models::node_factory;
use simulations::run::{Run, RunSpec};
use simulations::workloads::schedule::Schedule;
use simulations::world::host::Host;

/// The expected result of a run in which no check fails.
pub(crate) const NONE: [&str; 0] = [];

/// Whether a test should run all its repetitions, as in `tests/run --long`.
pub(crate) fn is_long_run() -> bool {
    std::env::var_os("SHOAL_LONG").is_some()
}

/// Creates unmodified nodes with the default settings.
pub(crate) fn real() -> CoreFactory {
    node_factory::real(node_factory::settings())
}

/// Creates nodes with one deliberate bug and the default settings.
pub(crate) fn mutated(mutation: Mutation) -> CoreFactory {
    mutant(mutation, node_factory::settings())
}

/// Returns the sorted names of the violated checks, each once.
#[expect(clippy::print_stdout, reason = "a failing test prints the violations")]
pub(crate) fn check_names(violations: &[Violation]) -> Vec<&'static str> {
    violations.iter().for_each(|violation| println!("{violation}"));
    let mut checks: Vec<_> = violations.iter().map(|violation| violation.check.name()).collect();
    checks.sort();
    checks.dedup();
    checks
}

#[track_caller]
pub(crate) fn assert_detected(violated: Vec<&str>, check: &str) {
    assert!(violated.contains(&check), "`{check}` is not among {violated:?}");
}

/// Ends all faults, requires the cluster to converge, and returns the names of the violated checks.
pub(crate) fn heal_and_check(mut run: Run) -> Vec<&'static str> {
    run.heal();
    run.require_liveness();
    check_names(&run.finish().violations)
}

/// A plain cluster that has had ten seconds to form.
pub(crate) fn formed_cluster(seed: u64, hosts: usize, factory: CoreFactory) -> Run {
    let mut run = Run::new(&RunSpec::plain(seed, hosts), factory);
    run.until(At(10_000_000));
    run
}

/// Asserts that the real node passes the schedule, and that each mutant causes a violation with the given text.
pub(crate) fn assert_mutants_detected(schedule: &Schedule, mutants: &[(Mutation, &str)]) {
    assert_eq!(schedule.run(false, real()).violations, []);
    for (mutation, text) in mutants {
        let violations = schedule.run(false, mutated(*mutation)).violations;
        let is_detected = violations.iter().any(|violation| violation.text.contains(text));
        assert!(is_detected, "{mutation:?}: {violations:#?}");
    }
}

/// An update that replaces a service's environment with one variable.
pub(crate) fn set_env(variable: &str) -> impl FnOnce(&mut Value) {
    move |spec| spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([variable])
}

pub(crate) fn force_update(counter: u64) -> impl FnOnce(&mut Value) {
    move |spec| spec["TaskTemplate"]["ForceUpdate"] = json!(counter)
}

pub(crate) fn reserve_cpu(spec: &mut Value, nano_cpus: u64) {
    spec["TaskTemplate"]["Resources"] = json!({ "Reservations": { "NanoCPUs": nano_cpus } });
}

/// The hosts on which a container of the service runs.
pub(crate) fn hosts_of(run: &Run, name: &str) -> Vec<HostIx> {
    let runs = |host: &&Host| host.engine.running().any(|container| container.service_name == name);
    run.world.hosts.iter().filter(runs).map(|host| host.ix).collect()
}
