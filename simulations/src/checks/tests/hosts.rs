//! Hosts provisioned beyond the maximum or deprovisioned too early.

use super::*;

#[test]
fn hosts_are_provisioned_within_bounds_and_deleted_empty() {
    let violated = |observed: Observation| Script::new().feed([observed]).violated();
    assert_eq!(violated(Observation::HostProvisioned { total: 9, max: 8 }), ["hosts"]);
    assert!(violated(Observation::HostProvisioned { total: 8, max: 8 }).is_empty());
    assert_eq!(violated(Observation::HostDeleted { host: B, runs: 1 }), ["hosts"]);
    assert!(violated(Observation::HostDeleted { host: B, runs: 0 }).is_empty());
}
