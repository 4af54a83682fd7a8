//! Core factories and run results that tests of several topics use.

use simulations::checks::Violation;
use simulations::checks::mutants::{Mutation, mutant};
use simulations::models::node_core::CoreFactory;
use simulations::models::node_factory;
use simulations::run::Run;

/// The expected result of a run in which no check fails.
pub(crate) const NONE: [&str; 0] = [];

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

/// Ends all faults, requires the cluster to converge, and returns the names of the violated checks.
pub(crate) fn heal_and_check(mut run: Run) -> Vec<&'static str> {
    run.heal();
    run.require_liveness();
    check_names(&run.finish().violations)
}
