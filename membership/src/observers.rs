//! Assignment of observers to members.
//!
//! Every member has a position on each of [`K`] rings, computed by hashing its id with the ring number, and is observed
//! by its successor on each ring. Observers are therefore a pure function of the member set and evenly distributed, and
//! a join or leave changes only a few of them (Suresh et al., "Stable and Consistent Membership at Scale with Rapid",
//! ATC 2018). In Rapid, one member can be the successor on several rings, which leaves fewer distinct observers; here
//! the walk continues until there are [`K`] distinct ones. Small clusters probe all-to-all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use crate::id::NodeId;

/// The number of observers per member, if the cluster is large enough.
pub const K: usize = 10;

/// The rings for one member set, sorted once and reused across queries.
#[derive(Clone, Debug, Default)]
pub struct Rings {
    /// Each ring, sorted by hash.
    rings: Vec<Vec<(u64, NodeId)>>,
    members: BTreeSet<NodeId>,
    /// Nodes that are observed, but observe no member. They have no position on the rings.
    passive: BTreeSet<NodeId>,
    /// The number of targets per observer, computed lazily.
    loads: OnceLock<BTreeMap<NodeId, usize>>,
}

impl Rings {
    pub fn new(members: &BTreeSet<NodeId>) -> Self {
        let rings = (0..K).map(|ring| {
            let mut positions: Vec<_> = members.iter().map(|m| (position(ring, *m), *m)).collect();
            positions.sort_unstable();
            positions
        });
        Self { rings: rings.collect(), members: members.clone(), ..Self::default() }
    }

    /// Adds one member. Much cheaper than rebuilding the rings.
    pub fn insert(&mut self, id: NodeId) {
        if self.members.insert(id) {
            self.loads.take();
            self.rings.resize_with(K, Vec::new);
            for (ring, positions) in self.rings.iter_mut().enumerate() {
                let here = (position(ring, id), id);
                positions.insert(positions.partition_point(|p| *p < here), here);
            }
        }
    }

    /// Removes one member.
    pub fn remove(&mut self, id: NodeId) {
        self.passive.remove(&id);
        if self.members.remove(&id) {
            self.loads.take();
            self.rings.iter_mut().for_each(|positions| positions.retain(|(_, m)| *m != id));
        }
    }

    /// Stops a member from observing others, while it is still observed. Returns whether that is a change.
    pub(crate) fn set_passive(&mut self, id: NodeId) -> bool {
        let was_active = self.members.contains(&id);
        self.remove(id);
        self.passive.insert(id);
        was_active
    }

    pub(crate) fn is_passive(&self, id: NodeId) -> bool {
        self.passive.contains(&id)
    }

    /// Returns true if the cluster is so small that each member observes all others.
    pub fn is_all_to_all(&self) -> bool {
        self.members.len() <= K + 1
    }

    /// Returns the rings with only the `eligible` members. Used to find stand-ins for unreachable observers.
    pub fn restricted_to(&self, eligible: impl Fn(NodeId) -> bool) -> Self {
        let members = self.members.iter().copied().filter(|id| eligible(*id)).collect();
        let keep = |positions: &Vec<(u64, NodeId)>| {
            positions.iter().copied().filter(|(_, id)| eligible(*id)).collect()
        };
        let rings = self.rings.iter().map(keep).collect();
        Self { rings, members, ..Self::default() }
    }

    /// Returns the members that probe `target`: exactly min([`K`], others) distinct ones, excluding `target`, which
    /// need not be a member.
    pub fn observers_of(&self, target: NodeId) -> BTreeSet<NodeId> {
        if self.is_all_to_all() {
            return self.members.iter().copied().filter(|id| *id != target).take(K).collect();
        }
        // Walk all rings in lockstep, starting after the target, until there are enough observers or every ring is
        // exhausted.
        let mut walkers: Vec<_> = self
            .rings
            .iter()
            .enumerate()
            .map(|(ring, positions)| {
                let here = (position(ring, target), target);
                let start = positions.partition_point(|p| *p <= here);
                let (before, after) = positions.split_at(start);
                after.iter().chain(before).map(|(_, id)| *id).filter(|id| *id != target)
            })
            .collect();
        let mut observers = BTreeSet::new();
        loop {
            let mut idle = true;
            for walker in &mut walkers {
                if observers.len() == K {
                    return observers;
                }
                if let Some(next) = walker.next() {
                    observers.insert(next);
                    idle = false;
                }
            }
            if idle {
                return observers;
            }
        }
    }

    /// Returns the number of members that `me` probes. Computed for all members at once and cached until the membership
    /// changes.
    pub fn load_of(&self, me: NodeId) -> usize {
        let loads = self.loads.get_or_init(|| {
            let mut loads = BTreeMap::new();
            for observer in self.members.iter().flat_map(|target| self.observers_of(*target)) {
                *loads.entry(observer).or_default() += 1;
            }
            loads
        });
        loads.get(&me).copied().unwrap_or_default()
    }

    /// Returns the members that `me` probes: the inverse of [`Self::observers_of`].
    pub fn observed_by(&self, me: NodeId) -> BTreeSet<NodeId> {
        if !self.members.contains(&me) {
            return BTreeSet::new();
        }
        let passive =
            self.passive.iter().copied().filter(|id| self.observers_of(*id).contains(&me));
        if self.is_all_to_all() {
            return self.members.iter().copied().filter(|id| *id != me).chain(passive).collect();
        }
        // After n steps a single ring has yielded n distinct observers, so no observer is more than K positions after
        // its target on the ring that selected it.
        let mut candidates = BTreeSet::new();
        for (ring, positions) in self.rings.iter().enumerate() {
            let here = positions.partition_point(|p| *p < (position(ring, me), me));
            let (before, after) = positions.split_at(here);
            candidates.extend(before.iter().rev().chain(after.iter().rev()).take(K).map(|p| p.1));
        }
        candidates.retain(|target| *target != me && self.observers_of(*target).contains(&me));
        candidates.extend(passive);
        candidates
    }
}

/// Calls [`Rings::observers_of`] for a single query.
pub fn observers_of(target: NodeId, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    Rings::new(members).observers_of(target)
}

/// Calls [`Rings::observed_by`] for a single query.
pub fn observed_by(me: NodeId, members: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    Rings::new(members).observed_by(me)
}

/// Returns a member's position on a ring. This is part of the protocol and must be identical on all nodes.
fn position(ring: usize, id: NodeId) -> u64 {
    // Ids are hashes already; the finalizer of splitmix64 (Steele et al., 2014) makes the rings
    // independent of each other.
    let folded = (id.0 >> 64) as u64 ^ mix(id.0 as u64);
    mix(folded ^ mix(ring as u64 + 1))
}

fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn members(n: u128) -> BTreeSet<NodeId> {
        (1..=n).map(NodeId).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        fn every_member_has_k_distinct_observers(ids in proptest::collection::btree_set(any::<u128>(), 0..30)) {
            let members: BTreeSet<NodeId> = ids.into_iter().map(NodeId).collect();
            let rings = Rings::new(&members);
            // Build incrementally, with one member that joins and leaves again.
            let mut grown = Rings::default();
            members.iter().for_each(|id| grown.insert(*id));
            let transient = NodeId(u128::MAX / 2);
            if !members.contains(&transient) {
                grown.insert(transient);
                grown.remove(transient);
            }
            for target in &members {
                let observers = rings.observers_of(*target);
                prop_assert_eq!(observers.len(), K.min(members.len() - 1));
                prop_assert!(!observers.contains(target));
                prop_assert!(observers.is_subset(&members));
                for observer in &members {
                    let load = rings.observed_by(*observer).len();
                    prop_assert_eq!((rings.load_of(*observer), grown.load_of(*observer)), (load, load));
                    prop_assert_eq!(&rings.observed_by(*observer), &grown.observed_by(*observer));
                    prop_assert_eq!(
                        observers.contains(observer),
                        rings.observed_by(*observer).contains(target)
                    );
                }
            }
        }

        #[test]
        fn restricted_rings_equal_rings_of_the_subset(seed: u128, n in 12u128..60) {
            let fewer: BTreeSet<NodeId> =
                members(n).into_iter().filter(|m| seed >> m.0 & 1 == 1).collect();
            let restricted = Rings::new(&members(n)).restricted_to(|id| fewer.contains(&id));
            let fresh = Rings::new(&fewer);
            for target in members(n) {
                prop_assert_eq!(restricted.observers_of(target), fresh.observers_of(target));
            }
        }

        #[test]
        fn a_join_changes_few_observers(n in 13u128..80) {
            let (before, after) = (Rings::new(&members(n - 1)), Rings::new(&members(n)));
            let changed: usize = members(n - 1)
                .iter()
                .map(|t| before.observers_of(*t).difference(&after.observers_of(*t)).count())
                .sum();
            // The new member takes about K positions, each of which can displace one observer.
            prop_assert!(changed <= 3 * K, "{} of {} changed", changed, K as u128 * n);
        }
    }

    #[test]
    fn probe_load_is_balanced() {
        let rings = Rings::new(&members(200));
        let max = members(200).iter().map(|m| rings.observed_by(*m).len()).max();
        assert!(max.is_some_and(|max| max <= 3 * K), "{max:?}");
    }

    #[test]
    fn ring_positions_are_stable() {
        let observers: Vec<u128> =
            observers_of(NodeId(1), &members(100)).iter().map(|id| id.0).collect();
        assert_eq!(observers, [2, 6, 11, 22, 28, 42, 58, 61, 62, 82]);
    }
}
