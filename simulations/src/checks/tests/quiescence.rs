//! Activity in a converged cluster.

use std::collections::BTreeSet;

use super::*;

fn converged() -> Observation {
    Observation::Converged { excluded: BTreeSet::new() }
}

#[test]
fn converged_cluster_starts_nothing() {
    let mut script = Script::new();
    script.feed(runs(A, 1)).feed([converged()]).advance(10);
    assert!(script.violated().is_empty());
    script.feed([start(B, 2, view())]);
    assert_eq!(script.violated(), ["silence"]);
}

#[test]
fn only_excluded_services_may_rebalance_after_convergence() {
    let excluded =
        |service| Observation::Converged { excluded: BTreeSet::from([ServiceId(service)]) };
    for (service, expected) in [(1, vec![]), (2, vec!["silence"])] {
        let mut script = Script::new();
        script.feed(runs(A, 1)).feed([excluded(service)]).advance(10);
        script.feed([start(B, 2, view())]);
        assert_eq!(script.violated(), expected);
    }
}

#[test]
fn converged_cluster_sends_and_writes_nothing() {
    let mut script = Script::new();
    script.feed([converged(), Observation::Announced { host: A, subject: "facts" }, written(B)]);
    assert_eq!(script.violated(), ["silence"; 2]);
}
