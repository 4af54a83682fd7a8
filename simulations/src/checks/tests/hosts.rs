//! Hosts provisioned beyond the maximum or deprovisioned too early.

use super::*;

#[test]
fn hosts_are_provisioned_within_bounds_and_deleted_empty() {
    let found = |observed: Observation| {
        let mut script = Script::new();
        script.feed([observed]);
        script.violated()
    };
    assert_eq!(found(Observation::HostProvisioned { total: 9, max: 8 }), ["hosts"]);
    assert!(found(Observation::HostProvisioned { total: 8, max: 8 }).is_empty());
    assert_eq!(found(Observation::HostDeleted { host: B, runs: 1 }), ["hosts"]);
    assert!(found(Observation::HostDeleted { host: B, runs: 0 }).is_empty());
}
