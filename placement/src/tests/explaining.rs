//! Explanations agree with plans and are formatted as expected.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::worlds::{GIB, equal_hosts, request, worlds};
use crate::*;

proptest! {
    #[test]
    fn explanation_lists_the_plans_candidates(world in worlds(), which in 0..30usize) {
        prop_assume!(!world.orphans.is_empty());
        let slot = world.orphans[which % world.orphans.len()];
        let cluster = world.cluster();
        let plan = world.plan();
        let explanation = explain(&cluster, &world.request, &world.held, &world.orphans, slot);
        prop_assert_eq!(explanation.hosts.len(), world.hosts.len());
        let ranked: Vec<_> = explanation.hosts.iter()
            .filter(|host| matches!(host.verdict, Verdict::Candidate { .. }))
            .map(|host| host.node).collect();
        prop_assert_eq!(plan.choices.get(&slot).cloned().unwrap_or_default(), ranked);
        if plan.pending.contains_key(&slot) {
            let refused = |host: &HostVerdict| matches!(host.verdict, Verdict::Refused(_));
            prop_assert!(explanation.hosts.iter().all(refused));
        }
    }

    #[test]
    fn a_held_slot_can_be_explained(world in worlds()) {
        let cluster = world.cluster();
        for (slot, holder) in &world.held {
            let explanation = explain(&cluster, &world.request, &world.held, &world.orphans, *slot);
            prop_assert_eq!(explanation.holder, Some(*holder));
            prop_assert!(!explanation.to_string().is_empty());
        }
    }
}

#[test]
fn explanation_is_formatted_as_expected() {
    let mut hosts = equal_hosts(4);
    hosts[2].accepts = Accepts::No(Closed::Draining);
    let mut cluster = Cluster::new(hosts.clone());
    let mut request = request(1);
    request.resources.memory_bytes = 2 * GIB;
    let held = BTreeMap::from([(0, Holder { node: hosts[0].id, settled: true })]);
    for _ in 0..4 {
        cluster.add_load(hosts[3].id, &request);
    }
    cluster.add_load(hosts[0].id, &request);
    let explanation = explain(&cluster, &request, &held, &[], 0).to_string();
    let lines: Vec<&str> = explanation.lines().collect();
    assert_eq!(lines[0], "slot 0 runs on host-0 and stays there");
    assert_eq!(lines[1], "if it had to be placed now:");
    assert_eq!(
        lines[2],
        "  host-1 is first: runs 0 of this service, would run 1 task, \
         0% of its cores reserved, 25% of its memory reserved, hash rank 2"
    );
    assert!(lines[3].starts_with("  host-0 is backup 1: "), "{explanation}");
    assert!(explanation.contains("  host-2 is draining"), "{explanation}");
    assert!(explanation.contains("  host-3 has 0 B of 2 GiB free"), "{explanation}");
}
