//! The trials of Kubernetes' controllers. `CONTROLLER_RUNS` sets the number of seeds.

use simulations::checks::mutants::Mutation;
use simulations::run::Trial;

use crate::harness::{mutated, real};

#[test]
fn the_trials_pass() {
    // By default each trial runs with an odd and an even seed.
    let runs = std::env::var("CONTROLLER_RUNS").map_or(22, |count| count.parse().unwrap());
    let mut failures = Vec::new();
    for seed in 0..runs {
        let violations = Trial::of_seed(seed).run(seed, false, real()).violations;
        failures.extend(violations.first().map(|violation| format!("seed {seed}: {violation}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn the_trials_detect_their_mutants() {
    for (trial, mutation, text) in [
        (Trial::Drain, Mutation::IgnoresControllers, "a member runs twice"),
        (Trial::Budget, Mutation::IgnoresBudgets, "working pods are ready instead of 7"),
        (Trial::ScaleDown, Mutation::IgnoresControllers, "before the next higher one is gone"),
        (
            Trial::BrokenDeployment,
            Mutation::IgnoresControllers,
            "working pods are ready instead of 3",
        ),
        (
            Trial::BrokenStatefulSet,
            Mutation::IgnoresControllers,
            "working pods are ready instead of 2",
        ),
        (Trial::OverlappingRuns, Mutation::IgnoresControllers, "waiting for runs to overlap"),
        (Trial::Recreate, Mutation::IgnoresControllers, "an old and a new pod run"),
        (Trial::OnDelete, Mutation::IgnoresControllers, "working pods are ready instead of 3"),
    ] {
        let violations = trial.run(2, false, mutated(mutation)).violations;
        assert!(
            violations.iter().any(|violation| violation.text.contains(text)),
            "{trial:?}: {violations:#?}"
        );
    }
}
