//! The algorithm that derives one verdict per member from all edge reports.
//!
//! A member is down if at least 90% of its counted edges are down. Reports from members that are themselves down are
//! stale and do not count. The definition is recursive, so it is solved in two steps, starting from the set of all
//! accused members.
//!
//! 1. Clear each member that enough unaccused or cleared observers vouch for, even if every accusation against it were
//!    true. Each cleared member can then vouch for others, so the step is monotonic and order-independent, and yields
//!    the greatest consistent set. Trust spreads from the local node, which is never in the set.
//! 2. Of the rest, clear each member that is not accused by 90% of its observers outside the set, for example one
//!    accused only by members that are down.
//!
//! This gives the right result when observers crash together with their targets, down to a single survivor. It is a
//! pure function of the reports.
//!
//! Clusters too large for all-to-all probing need one more rule. A small partition still holds stale reports from
//! members that none of its nodes observes, and those reports vouch for others. Such *witnesses* are also probed by
//! *stand-ins*: the nodes that would observe them if only unaccused members existed. A node acts as one only while
//! enough of its regular targets fail to respond.
//!
//! The threshold is a quarter of those targets, or a single one while a tenth of all hosts are silent. A stand-in that
//! is accused itself makes no member unstable, because a host that reaches almost nobody stands in for all others.

use std::collections::{BTreeMap, BTreeSet};

use super::report::{EdgeReport, EdgeState};
use crate::id::{Incarnation, NodeId};
use crate::observers::Rings;

/// Maximum number of not yet accused witnesses that one node probes as a stand-in. The rest follow once these are
/// accused. Accused witnesses stay probed, because their accusations would otherwise lapse and they would vouch for
/// others again.
const MAX_NEW_STAND_IN_TARGETS: usize = 64;

/// A report with the incarnation of its sender.
#[derive(Clone, Debug)]
pub(super) struct ReceivedReport {
    pub(super) incarnation: Incarnation,
    pub(super) report: EdgeReport,
}

/// The number of a member's counted edges, and how many of them are down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) total: usize,
    pub(super) down: usize,
    /// The number of down edges whose host responds.
    pub(super) refused: usize,
}

impl Tally {
    /// Returns true if there are counted edges and at least 90% of them, rounded up, are down.
    pub(super) fn is_down(self) -> bool {
        self.total > 0 && self.down >= (9 * self.total).div_ceil(10)
    }

    /// Returns true if at least 30% of the edges, rounded up, are down (Rapid's lower threshold).
    pub(super) fn is_unstable(self) -> bool {
        self.down > 0 && self.down >= (3 * self.total).div_ceil(10)
    }

    pub(super) fn is_refused(self) -> bool {
        2 * self.refused > self.down
    }
}

/// All current accusations, with the observers of each accused member.
#[derive(Debug)]
pub(super) struct Evidence<'a> {
    local_node: Option<NodeId>,
    rings: &'a Rings,
    /// Indexed by the accused member, then by the accuser.
    accusations: BTreeMap<NodeId, BTreeMap<NodeId, EdgeState>>,
    /// The regular observers of currently accused members, and of some formerly accused ones.
    observers: BTreeMap<NodeId, BTreeSet<NodeId>>,
}

impl<'a> Evidence<'a> {
    /// Collects accusations between current members that name the target's current or a later incarnation. `observers`
    /// is the cache from an earlier [`Self::into_observers`] for the same rings.
    pub(super) fn gather(
        local_node: Option<NodeId>,
        members: &BTreeMap<NodeId, Incarnation>,
        rings: &'a Rings,
        mut observers: BTreeMap<NodeId, BTreeSet<NodeId>>,
        reports: &BTreeMap<NodeId, ReceivedReport>,
    ) -> Self {
        let mut accusations: BTreeMap<NodeId, BTreeMap<NodeId, EdgeState>> = BTreeMap::new();
        for (owner, received) in reports.iter().filter(|(owner, _)| members.contains_key(owner)) {
            for (target, edge) in &received.report.edges {
                // A later incarnation than we know also counts: the accuser has newer information.
                let is_current = members
                    .get(target)
                    .is_some_and(|known_incarnation| edge.incarnation >= *known_incarnation);
                if target != owner && is_current {
                    accusations.entry(*target).or_default().insert(*owner, edge.state);
                }
            }
        }
        for target in accusations.keys() {
            observers.entry(*target).or_insert_with(|| rings.observers_of(*target));
        }
        Self { local_node, rings, accusations, observers }
    }

    pub(super) fn into_observers(self) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        self.observers
    }

    /// Returns the members that are down. The local node is never included.
    pub(super) fn down(&self) -> BTreeSet<NodeId> {
        let mut down = self.suspects();
        // Step 2. A member that is cleared counts as an observer again, so the others are tallied again.
        loop {
            let still_down: BTreeSet<NodeId> =
                down.iter().copied().filter(|id| self.tally(*id, &down).is_down()).collect();
            if still_down.len() == down.len() {
                return down;
            }
            down = still_down;
        }
    }

    /// Step 1: returns the greatest set of accused members that too few observers outside the set vouch for.
    fn suspects(&self) -> BTreeSet<NodeId> {
        let mut suspects: BTreeSet<NodeId> = self.accusations.keys().copied().collect();
        if let Some(local_node) = self.local_node {
            suspects.remove(&local_node);
        }
        let mut vouchers: BTreeMap<NodeId, usize> =
            suspects.iter().map(|id| (*id, self.count_vouchers(*id, &suspects))).collect();
        // The targets that each suspect would vouch for if cleared. Precomputed, because large partitions are cleared
        // in many small steps.
        let mut vouches_for: BTreeMap<NodeId, Vec<NodeId>> = BTreeMap::new();
        for target in &suspects {
            let observers = self.observers.get(target).into_iter().flatten();
            for observer in
                observers.filter(|id| suspects.contains(id) && !self.accuses(**id, *target))
            {
                vouches_for.entry(*observer).or_default().push(*target);
            }
        }
        let is_cleared = |id: &NodeId, vouchers: &BTreeMap<NodeId, usize>| {
            let accusers = self.accusations.get(id).map_or(0, BTreeMap::len);
            let total = accusers + vouchers.get(id).copied().unwrap_or_default();
            !Tally { total, down: accusers, refused: 0 }.is_down()
        };
        let mut worklist: Vec<NodeId> =
            suspects.iter().copied().filter(|id| is_cleared(id, &vouchers)).collect();
        while let Some(id) = worklist.pop() {
            // A member can be in the worklist twice, but must vouch only once.
            if !suspects.remove(&id) {
                continue;
            }
            for target in vouches_for.remove(&id).unwrap_or_default() {
                *vouchers.entry(target).or_default() += 1;
                if suspects.contains(&target) && is_cleared(&target, &vouchers) {
                    worklist.push(target);
                }
            }
        }
        suspects
    }

    fn accuses(&self, observer: NodeId, target: NodeId) -> bool {
        self.accusations.get(&target).is_some_and(|accusers| accusers.contains_key(&observer))
    }

    /// Counts the regular observers of `target` outside `down` that do not accuse it.
    fn count_vouchers(&self, target: NodeId, down: &BTreeSet<NodeId>) -> usize {
        let observers = self.observers.get(&target).into_iter().flatten();
        observers.filter(|id| !down.contains(id) && !self.accuses(**id, target)).count()
    }

    /// Tallies the edges of `target` whose observers are not in `down`.
    pub(super) fn tally(&self, target: NodeId, down: &BTreeSet<NodeId>) -> Tally {
        self.tally_accusers(target, down, |_| true)
    }

    /// Like [`Self::tally`], without the stand-ins that are accused themselves. A member that reaches almost nobody stands
    /// in for all others, so a few such members would make the whole cluster unstable.
    pub(super) fn tally_credible(&self, target: NodeId, down: &BTreeSet<NodeId>) -> Tally {
        let observers = self.observers.get(&target);
        self.tally_accusers(target, down, |accuser| {
            self.is_unaccused(accuser)
                || observers.is_some_and(|regular| regular.contains(&accuser))
        })
    }

    /// The local node counts as unaccused, because it knows that it is up.
    fn is_unaccused(&self, id: NodeId) -> bool {
        Some(id) == self.local_node || !self.accusations.contains_key(&id)
    }

    fn tally_accusers(
        &self,
        target: NodeId,
        down: &BTreeSet<NodeId>,
        is_credible: impl Fn(NodeId) -> bool,
    ) -> Tally {
        let mut tally = Tally::default();
        let Some(accusers) = self.accusations.get(&target) else { return tally };
        for (_, state) in accusers.iter().filter(|(id, _)| !down.contains(id) && is_credible(**id))
        {
            tally.total += 1;
            tally.down += 1;
            tally.refused += usize::from(*state == EdgeState::Refused);
        }
        tally.total += self.count_vouchers(target, down);
        tally
    }

    pub(super) fn accused(&self) -> impl Iterator<Item = NodeId> + use<'_> {
        self.accusations.keys().copied()
    }

    /// Returns the witnesses that each member must probe as a stand-in. If there is a local node, only its entry is
    /// returned.
    pub(super) fn stand_in_targets(
        &self,
        down: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, BTreeSet<NodeId>> {
        // A witness is an observer that vouches for an accused member, possibly with a stale report.
        let mut witnesses = BTreeSet::new();
        for (target, accusers) in self.accusations.iter().filter(|(id, _)| !down.contains(id)) {
            let observers = self.observers.get(target).into_iter().flatten();
            witnesses.extend(observers.filter(|id| {
                Some(**id) != self.local_node && !accusers.contains_key(id) && !down.contains(id)
            }));
        }
        let mut stand_in_targets: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        if witnesses.is_empty() {
            return stand_in_targets;
        }
        let mut new_target_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        let stand_ins = self.rings.restricted_to(|id| self.is_unaccused(id));
        let isolated_members = self.isolated_members();
        for witness in witnesses {
            let mut probers = stand_ins.observers_of(witness);
            probers.extend(isolated_members.iter().copied().filter(|id| *id != witness));
            for stand_in in probers {
                if self.local_node.is_some_and(|local_node| local_node != stand_in) {
                    continue;
                }
                // Accused witnesses are exempt from the limit, because their accusations would otherwise lapse.
                if !self.accuses(stand_in, witness) {
                    let new_target_count = new_target_counts.entry(stand_in).or_default();
                    if *new_target_count == MAX_NEW_STAND_IN_TARGETS {
                        continue;
                    }
                    *new_target_count += 1;
                }
                stand_in_targets.entry(stand_in).or_default().insert(witness);
            }
        }
        stand_in_targets
    }

    /// Returns the unaccused members that accuse most of their targets. They may be the only survivors, so they cannot
    /// rely on other unaccused members and stand in for every witness.
    fn isolated_members(&self) -> Vec<NodeId> {
        let mut accusation_counts: BTreeMap<NodeId, usize> = BTreeMap::new();
        for accuser in self.accusations.values().flat_map(BTreeMap::keys) {
            *accusation_counts.entry(*accuser).or_default() += 1;
        }
        let candidates = accusation_counts.into_iter().filter(|(id, accusation_count)| match self
            .local_node
        {
            Some(local_node) => *id == local_node,
            // When checking all members, filter cheaply first: few accuse enough targets to need the exact check.
            None => {
                !self.accusations.contains_key(id) && 2 * accusation_count > self.rings.load_of(*id)
            }
        });
        candidates
            .map(|(id, _)| id)
            .filter(|id| {
                let targets = self.rings.observed_by(*id);
                let accused_count =
                    targets.iter().filter(|target| self.accuses(*id, **target)).count();
                2 * accused_count > targets.len()
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detector::Edge;
    use proptest::prelude::*;

    fn members(n: u128) -> BTreeMap<NodeId, Incarnation> {
        (1..=n).map(|id| (NodeId(id), Incarnation(1))).collect()
    }

    fn reports(down_edges: &[(u128, u128)]) -> BTreeMap<NodeId, ReceivedReport> {
        let mut reports = BTreeMap::new();
        for (owner, target) in down_edges {
            let edge = Edge { incarnation: Incarnation(1), state: EdgeState::Down };
            reports
                .entry(NodeId(*owner))
                .or_insert(ReceivedReport {
                    incarnation: Incarnation(1),
                    report: EdgeReport::default(),
                })
                .report
                .edges
                .insert(NodeId(*target), edge);
        }
        reports
    }

    /// Returns the down members as seen by `me` in a cluster of `n`.
    fn down(me: u128, n: u128, down_edges: &[(u128, u128)]) -> Vec<u128> {
        let members = members(n);
        let rings = Rings::new(&members.keys().copied().collect());
        let reports = reports(down_edges);
        let evidence =
            Evidence::gather(Some(NodeId(me)), &members, &rings, BTreeMap::new(), &reports);
        evidence.down().iter().map(|id| id.0).collect()
    }

    #[test]
    fn in_small_clusters_all_must_agree() {
        assert_eq!(down(1, 2, &[(1, 2)]), [2]);
        assert_eq!(down(1, 3, &[(1, 3)]), [0; 0]);
        assert_eq!(down(1, 3, &[(1, 3), (2, 3)]), [3]);
        assert_eq!(down(1, 5, &[(1, 5), (2, 5), (3, 5)]), [0; 0]);
    }

    #[test]
    fn reports_of_down_members_are_ignored() {
        // 2 and 3 crash at once; the last survivor decides alone.
        assert_eq!(down(1, 3, &[(1, 2), (1, 3)]), [2, 3]);
        // 1 is partitioned from 2 and 3. Each side declares the other down and ignores its accusations.
        let partitioned = [(1, 2), (1, 3), (2, 1), (3, 1)];
        assert_eq!(down(1, 3, &partitioned), [2, 3]);
        assert_eq!(down(2, 3, &partitioned), [1]);
    }

    #[test]
    fn of_ten_observers_nine_suffice() {
        let all: Vec<(u128, u128)> = (2..=11).map(|owner| (owner, 1)).collect();
        assert_eq!(down(2, 11, &all[..9]), [1]);
        assert_eq!(down(2, 11, &all[..8]), [0; 0]);
    }

    #[test]
    fn a_raised_incarnation_refutes() {
        let mut members = members(2);
        members.insert(NodeId(2), Incarnation(2));
        let rings = Rings::new(&members.keys().copied().collect());
        let reports = reports(&[(1, 2)]);
        assert!(
            Evidence::gather(Some(NodeId(1)), &members, &rings, BTreeMap::new(), &reports)
                .down()
                .is_empty()
        );
    }

    #[test]
    fn accusation_of_a_later_incarnation_counts() {
        // 3 raised its incarnation and died after only 2 had learned of it.
        let members = members(3);
        let rings = Rings::new(&members.keys().copied().collect());
        let mut reports = reports(&[(1, 3), (2, 3)]);
        let accused = reports.get_mut(&NodeId(2)).and_then(|r| r.report.edges.get_mut(&NodeId(3)));
        accused.unwrap().incarnation = Incarnation(2);
        let evidence =
            Evidence::gather(Some(NodeId(1)), &members, &rings, BTreeMap::new(), &reports);
        assert_eq!(evidence.down(), BTreeSet::from([NodeId(3)]));
    }

    proptest! {
        /// Checks step 1 against a naive oracle: the union of all self-consistent sets.
        #[test]
        fn suspects_are_the_greatest_consistent_set((n, edges) in accusations()) {
            let accusers = |target| edges.iter().filter(|(_, t)| *t == target).count();
            let mut greatest = BTreeSet::new();
            for bits in 0u32..1 << n {
                let set: Vec<u128> = (2..=n).filter(|id| bits >> (id - 1) & 1 == 1).collect();
                let consistent = set.iter().all(|target| {
                    let vouchers = (1..=n)
                        .filter(|o| o != target && !set.contains(o) && !edges.contains(&(*o, *target)))
                        .count();
                    let accused = accusers(*target);
                    accused > 0 && 10 * accused >= 9 * (accused + vouchers)
                });
                if consistent {
                    greatest.extend(set.into_iter().map(NodeId));
                }
            }
            let members = members(n);
            let reports = reports(&edges);
            let rings = Rings::new(&members.keys().copied().collect());
            let evidence = Evidence::gather(Some(NodeId(1)), &members, &rings, BTreeMap::new(), &reports);
            prop_assert_eq!(evidence.suspects(), greatest);
        }

        /// Every down member is accused by all members that are not down, including this node.
        #[test]
        fn down_set_is_self_consistent((n, edges) in accusations()) {
            let result = down(1, n, &edges);
            for target in &result {
                let mut counted = (1..=n).filter(|o| o != target && !result.contains(o));
                // With so few observers, 90% means all of them.
                prop_assert!(counted.all(|observer| edges.contains(&(observer, *target))));
                prop_assert!(edges.contains(&(1, *target)));
            }
        }
    }

    fn accusations() -> impl Strategy<Value = (u128, Vec<(u128, u128)>)> {
        (2u128..7, proptest::collection::btree_set((1u128..7, 1u128..7), 0..25)).prop_map(
            |(n, set)| {
                let edges = set.into_iter().filter(|(a, b)| a != b && *a <= n && *b <= n);
                (n, edges.collect())
            },
        )
    }

    /// Returns the number of rounds until all survivors agree that every other member is down. In each round, a node
    /// accuses exactly the dead members that it observes or stands in for.
    fn rounds_to_agree(n: u128, survivors: &[u128], rounds: usize) -> Option<usize> {
        let members = members(n);
        let rings = Rings::new(&members.keys().copied().collect());
        let is_dead = |id: &NodeId| !survivors.contains(&id.0);
        let mut stand_in_targets: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        for round in 0..rounds {
            let mut edges = Vec::new();
            for me in survivors {
                let mut probed = rings.observed_by(NodeId(*me));
                probed.extend(stand_in_targets.remove(&NodeId(*me)).unwrap_or_default());
                edges.extend(probed.into_iter().filter(is_dead).map(|target| (*me, target.0)));
            }
            let reports = reports(&edges);
            let all_agree = survivors.iter().all(|me| {
                let local_node = Some(NodeId(*me));
                let evidence =
                    Evidence::gather(local_node, &members, &rings, BTreeMap::new(), &reports);
                let down = evidence.down();
                stand_in_targets.extend(
                    evidence.stand_in_targets(&down).into_iter().filter(|(of, _)| of.0 == *me),
                );
                down.len() + survivors.len() == members.len()
            });
            if all_agree {
                return Some(round);
            }
        }
        None
    }

    #[test]
    fn few_survivors_agree_that_all_others_are_down() {
        for (n, survivors) in [
            (30, vec![7]),
            (78, vec![5, 20, 40, 60, 78]),
            (100, vec![1]),
            (100, vec![17, 18, 19]),
            (300, vec![150]),
            (300, vec![1, 100, 200, 300]),
        ] {
            let agreed = rounds_to_agree(n, &survivors, 40);
            assert!(agreed.is_some(), "{} of {n} never agree", survivors.len());
        }
    }

    #[test]
    fn one_false_accuser_changes_nothing() {
        // 12 falsely accuses all other members; only 1 has really crashed.
        let n = 12;
        let members: BTreeSet<NodeId> = (1..=n).map(NodeId).collect();
        let observers = Rings::new(&members).observers_of(NodeId(1));
        let mut edges: Vec<(u128, u128)> = observers.iter().map(|o| (o.0, 1)).collect();
        edges.extend((1..n).map(|target| (12, target)));
        for me in 2..=11 {
            assert_eq!(down(me, n, &edges), [1]);
        }
    }
}
