//! An incrementally maintained roster equals one built from scratch, and gives the same plans.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::worlds::{World, worlds};
use crate::*;

/// Applies a sequence of ownership changes to a roster.
fn apply_changes(world: &World, changes: &[(u32, usize, bool)]) -> (Roster, BTreeMap<u32, Holder>) {
    let cluster = world.cluster();
    let mut held = world.held.clone();
    let mut roster = Roster::of(&cluster, &held);
    for (slot, at, settled) in changes {
        if let Some(old) = held.remove(slot) {
            roster.release(*slot, old.node, old.settled);
        }
        if let Some(host) = world.hosts.get(*at) {
            roster.hold(*slot, host, *settled);
            held.insert(*slot, Holder { node: host.id, settled: *settled });
        }
    }
    (roster, held)
}

proptest! {
    #[test]
    fn incremental_roster_equals_rebuilt_roster(
        world in worlds(),
        changes in proptest::collection::vec((0..40u32, 0..14usize, any::<bool>()), 0..60),
    ) {
        let (roster, held) = apply_changes(&world, &changes);
        let world = World { held, ..world };
        let cluster = world.cluster();
        prop_assert_eq!(&roster, &Roster::of(&cluster, &world.held));
        let mut orphans = world.orphans.clone();
        orphans.retain(|slot| !world.held.contains_key(slot));
        let plan = plan_orphans(&cluster, &world.request, &roster, &orphans);
        prop_assert_eq!(&plan, &world.plan());
        for host in &world.hosts {
            let mut share = plan.choices.clone();
            share.retain(|_, candidates| candidates.contains(&host.id));
            let mine = plan_my_orphans(&cluster, &world.request, &roster, &orphans, host.id);
            prop_assert_eq!(mine, share);
        }
    }
}
