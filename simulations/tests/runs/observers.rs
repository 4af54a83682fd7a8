//! Verdicts in clusters that are too large for all-to-all probing. `OBSERVER_RUNS` sets the number of seeds.

use simulations::checks::mutants::Mutation;
use simulations::run::ObserverFault;

use crate::harness::{mutated, real};

#[test]
fn members_with_observers_agree_through_each_fault() {
    let count = std::env::var("OBSERVER_RUNS").map_or(8, |count| count.parse().unwrap());
    let violations = |seed| ObserverFault::of_seed(seed).run(seed, false, real()).violations;
    let failures = (0..count).filter_map(|seed| Some((seed, violations(seed).into_iter().next()?)));
    assert_eq!(Vec::from_iter(failures), []);
}

#[test]
fn the_check_of_observers_detects_its_mutants() {
    for (fault, mutation, text) in [
        (ObserverFault::OrphanCrash, Mutation::IgnoresStandIns, "not as Down"),
        (ObserverFault::StuckMembers, Mutation::AsksAllToProbe, "probe messages per second"),
    ] {
        let violations = fault.run(1, false, mutated(mutation)).violations;
        let is_detected = violations.iter().any(|violation| violation.text.contains(text));
        assert!(is_detected, "{mutation:?}: {violations:#?}");
    }
}
