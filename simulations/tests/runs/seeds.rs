//! Random runs: a few fixed seeds with all checks enabled, one of them twice. `tests/run` runs 400 more in an optimised
//! build.

use simulations::workloads::schedule::random;

use crate::harness::real;

fn assert_clean(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        let outcome = random(seed, false, real());
        assert!(
            outcome.count == 0,
            "{:#?}\nreplay: cargo run --release -p simulations -- random --seed {seed} --verbose",
            outcome.violations
        );
    }
}

#[test]
fn same_seed_gives_same_trace() {
    let trace = |seed| random(seed, false, real()).trace;
    assert_eq!(trace(17), trace(17));
    assert_ne!(trace(17), trace(18));
}

#[test]
fn seeds_1_to_4_are_clean() {
    assert_clean(1..5);
}

#[test]
fn seeds_5_to_8_are_clean() {
    assert_clean(5..9);
}

#[test]
fn members_rebalance_although_a_restricted_host_has_just_failed() {
    assert_eq!(simulations::run::run_with_pools(845_413_836, false, real()).violations, []);
}
