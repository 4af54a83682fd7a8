//! Rebalancing: moves without a failure, off hosts that are no longer suitable and onto underloaded hosts. In both
//! cases the target node takes the slot over, and starts its replica before the old one stops.
//!
//! Failover never moves running replicas, so a host that returns stays empty until it pulls some. [`pull`] returns one
//! move at a time, and only for the most underloaded host. There are three kinds of move. Rebalancing terminates
//! because each kind lowers a quantity that the later kinds do not raise:
//! 1. *evenness*: the service is unevenly spread, and the move reduces that (see `spread::gain`);
//! 2. *stateful*: the service stays as even as before, and a replica with a replicated volume moves to a host that has
//!    at least two fewer of those, counted over all services;
//! 3. *load*: the service stays as even as before, a host above the average load is unloaded, and the target stays
//!    below the source's previous load. The target must remain within 90% of the average even with two more tasks,
//!    since small differences are not worth a restart.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;

use crate::batch::Batch;
use crate::cluster::{Cluster, HostIndex};
use crate::constraint::Constraint;
use crate::eligible::{BatchUsage, check_constraints, failed_constraints, is_suitable};
use crate::hash::race;
use crate::host::{Accepts, Closed};
use crate::plan::{Holder, plan};
use crate::refusal::Refusal;
use crate::request::Request;
use crate::roster::Roster;
use crate::spread;

/// A host pulls replicas while it is below this fraction of the average load: 9/10.
const UNDERLOAD_RATIO: (u64, u64) = (9, 10);

/// A ready replica to take over from another host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pull {
    pub slot: u32,
    pub from: NodeId,
}

/// Returns why a slot must leave its holder `node`, or `None` if it may stay. A slot leaves a host that is draining or
/// no longer satisfies its constraints or platforms. It stays on a host that is paused, unstable, in initial sync, over
/// capacity, or whose engine is not responding. A slot on a host that is down or has left is an orphan, not misplaced.
/// If a draining host is also unsuitable, the latter is reported, since it outlasts the drain.
pub fn misplaced(cluster: &Cluster, request: &Request, node: NodeId) -> Option<Refusal> {
    let idx = cluster.index(node)?;
    let unsuited = check_constraints(cluster, request, idx).err().map(|refusal| {
        let is_dedicated = matches!(refusal, Refusal::Constraint { .. })
            && failed_constraints(cluster, request, idx).all(Constraint::is_undedicated);
        if is_dedicated { Refusal::Closed(Closed::Draining) } else { refusal }
    });
    match &cluster.host_at(idx).accepts {
        Accepts::No(Closed::Down | Closed::Left) => None,
        Accepts::No(Closed::Draining) => {
            Some(unsuited.unwrap_or(Refusal::Closed(Closed::Draining)))
        }
        _ => unsuited,
    }
}

/// Returns the slot of this service that `me` should take over now, if any.
///
/// `held` contains every slot. Pass a slot that is being moved as an unsettled claim of its new node, so that moves in
/// progress are counted and each further call returns the next move. Only ready slots are pulled, and only from
/// suitable hosts that accept new replicas; other hosts keep their replicas or are emptied through [`misplaced`]. The
/// loads in `cluster` include every claim, as for [`crate::plan()`]. The caller limits the number of concurrent moves.
pub fn pull(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    me: NodeId,
) -> Option<Pull> {
    let me = cluster.index(me)?;
    if !is_suitable(cluster, request, me) {
        return None;
    }
    let roster = all_settled(cluster, held);
    let rebalancer = Rebalancer::new(cluster, request, held, &roster);
    let targets = rebalancer.targets();
    let stateful = || rebalancer.stateful_move(held, None).filter(|(to, _)| *to == cluster.id(me));
    let pull = rebalancer.spread_move(&targets, me).or_else(|| stateful().map(|(_, pull)| pull));
    pull.or_else(|| rebalancer.load_move(&targets, me))
}

/// Returns the next move in the cluster and its target: a stateful move if there is one, otherwise the result of
/// [`pull`] for the first host in id order that has one. Costs about as much as one call to [`pull`].
pub fn next_pull(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
) -> Option<(NodeId, Pull)> {
    let roster = all_settled(cluster, held);
    let rebalancer = Rebalancer::new(cluster, request, held, &roster);
    if let Some(next) = rebalancer.stateful_move(held, None) {
        return Some(next);
    }
    let targets = rebalancer.targets();
    // Only the most underloaded host of each group and the least loaded host overall can pull.
    let mut most_underloaded: BTreeMap<usize, ((u64, u64, HostIndex), HostIndex)> = BTreeMap::new();
    for target in &targets {
        let entry = (rebalancer.priority(target.idx), target.idx);
        let least = most_underloaded.entry(target.leaf).or_insert(entry);
        *least = (*least).min(entry);
    }
    let emptiest =
        targets.iter().min_by_key(|t| (rebalancer.utilisation(t.idx, 0), t.idx)).map(|t| t.idx);
    let possible: BTreeSet<HostIndex> =
        most_underloaded.into_values().map(|(_, idx)| idx).chain(emptiest).collect();
    possible.into_iter().find_map(|idx| {
        let pull = rebalancer
            .spread_move(&targets, idx)
            .or_else(|| rebalancer.load_move(&targets, idx))?;
        Some((cluster.id(idx), pull))
    })
}

/// The next move that takes a replica with a replicated volume from `from` to a host with at least two fewer of those, and that
/// host. Arguments are as for [`pull`].
pub fn next_stateful_move(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    from: NodeId,
) -> Option<(NodeId, Pull)> {
    let roster = all_settled(cluster, held);
    Rebalancer::new(cluster, request, held, &roster).stateful_move(held, Some(from))
}

/// Counts replicas that are still starting like those that are ready.
fn all_settled(cluster: &Cluster, held: &BTreeMap<u32, Holder>) -> Roster {
    let settled = held.iter().map(|(slot, held)| (*slot, Holder { settled: true, ..*held }));
    Roster::of(cluster, &settled.collect())
}

/// The distribution of one service's replicas, including those that are still starting.
struct Rebalancer<'c> {
    batch: Batch<'c>,
    /// The ready slots of each possible source host.
    sources: BTreeMap<HostIndex, Vec<u32>>,
}

/// A host that can take one more replica.
#[derive(Clone, Copy, Debug)]
struct Target {
    idx: HostIndex,
    leaf: usize,
}

impl<'c> Rebalancer<'c> {
    /// `roster` must count every claim as ready.
    fn new(
        cluster: &'c Cluster,
        request: &'c Request,
        held: &BTreeMap<u32, Holder>,
        roster: &'c Roster,
    ) -> Self {
        let batch = Batch::new_dense(cluster, request, roster, &[]);
        let mut sources: BTreeMap<HostIndex, Vec<u32>> = BTreeMap::new();
        for (slot, held) in held.iter().filter(|(_, held)| held.settled) {
            if let Some(idx) = cluster.index(held.node)
                && cluster.is_open(idx)
                && batch.spread.leaf_of(idx).is_some()
            {
                sources.entry(idx).or_default().push(*slot);
            }
        }
        Self { batch, sources }
    }

    /// Returns the hosts that have capacity, are below their limits and are not above their fair share. A plan would
    /// not place a replica on any other host either.
    fn targets(&self) -> Vec<Target> {
        let leaves = 0..self.batch.spread.leaves();
        leaves
            .flat_map(|leaf| self.batch.spread.members(leaf).iter().map(move |idx| (leaf, *idx)))
            .filter(|(_, idx)| self.batch.bucket(*idx).is_some_and(|s| !s.at_limit && !s.full))
            .filter(|(_, idx)| self.can_take_any(*idx))
            .map(|(leaf, idx)| Target { idx, leaf })
            .collect()
    }

    /// Returns false if the host is excluded for every slot. A host with no slot's data would otherwise block hosts
    /// that have some.
    fn can_take_any(&self, idx: HostIndex) -> bool {
        let passed_over = &self.batch.request.passed_over;
        let node = self.batch.cluster.id(idx);
        passed_over.is_empty()
            || self.sources.values().flatten().any(|slot| !passed_over.contains(&(*slot, node)))
    }

    fn count_and_weight(&self, idx: HostIndex) -> (u64, u64) {
        let count = self.batch.usage(idx).count;
        (u64::from(count), u64::from(self.batch.cluster.weight(idx)))
    }

    /// Returns a host's utilisation with `more` additional replicas.
    fn utilisation(&self, idx: HostIndex, more: i64) -> u64 {
        let Batch { cluster, request, fair, .. } = &self.batch;
        let usage = BatchUsage { shift: more, ..self.batch.usage(idx) };
        fair.fine_utilisation(cluster, request, idx, usage)
    }

    /// Returns a sort key that puts underloaded hosts first: level, then load, then id.
    fn priority(&self, idx: HostIndex) -> (u64, u64, HostIndex) {
        let (count, weight) = self.count_and_weight(idx);
        ((count << 32) / weight, self.utilisation(idx, 0), idx)
    }

    /// Finds a move that spreads the service more evenly: into the under-represented group, or within this node's
    /// group.
    fn spread_move(&self, targets: &[Target], me: HostIndex) -> Option<Pull> {
        let leaf = self.batch.spread.leaf_of(me)?;
        let most_underloaded =
            targets.iter().filter(|t| t.leaf == leaf).min_by_key(|t| self.priority(t.idx))?;
        if most_underloaded.idx != me {
            return None;
        }
        let mut order = Vec::new();
        self.batch.spread.order(&mut order);
        let behind = order.iter().find(|leaf| targets.iter().any(|t| t.leaf == **leaf))?;
        if *behind == leaf {
            for ahead in order.iter().rev() {
                if self.batch.spread.gain(*ahead, leaf) == Ordering::Greater
                    && let Some(pull) = self.pull_from(*ahead, me, |_| true)
                {
                    return Some(pull);
                }
            }
        }
        self.pull_from(leaf, me, |source| {
            spread::gain(self.count_and_weight(source), self.count_and_weight(me))
                == Ordering::Greater
        })
    }

    /// Finds a move from the fullest host of a leaf that satisfies `allowed`.
    fn pull_from(
        &self,
        leaf: usize,
        me: HostIndex,
        allowed: impl Fn(HostIndex) -> bool,
    ) -> Option<Pull> {
        let mut sources: Vec<HostIndex> = self.sources.keys().copied().collect();
        sources.retain(|idx| {
            *idx != me && self.batch.spread.leaf_of(*idx) == Some(leaf) && allowed(*idx)
        });
        // Rank sources by their last replica, as in `gain`.
        sources.sort_by_key(|idx| {
            let (count, weight) = self.count_and_weight(*idx);
            (
                Reverse((count.saturating_sub(1) << 32) / weight),
                Reverse(self.utilisation(*idx, 0)),
                *idx,
            )
        });
        sources.into_iter().find_map(|source| self.best_slot(source, me))
    }

    fn stateful(&self, idx: HostIndex) -> u32 {
        self.batch.cluster.stateful(self.batch.cluster.id(idx))
    }

    /// A move that leaves the service as even as it is and spreads the replicas with replicated volumes. Such a replica is
    /// released before it is claimed, so its target is the host that a plan then chooses.
    fn stateful_move(
        &self,
        held: &BTreeMap<u32, Holder>,
        from: Option<NodeId>,
    ) -> Option<(NodeId, Pull)> {
        let Batch { cluster, request, spread, .. } = &self.batch;
        request.volume.as_ref()?;
        let suitable = (0..spread.leaves()).flat_map(|leaf| spread.members(leaf));
        let fewest = suitable.map(|idx| self.stateful(*idx)).min()?;
        let mut sources: Vec<HostIndex> = self.sources.keys().copied().collect();
        sources.retain(|idx| from.is_none_or(|from| from == cluster.id(*idx)));
        sources.retain(|idx| self.stateful(*idx) > fewest + 1);
        sources.sort_by_key(|idx| (Reverse(self.stateful(*idx)), *idx));
        sources.into_iter().find_map(|source| {
            let from = cluster.id(source);
            let mut after = (*cluster).clone();
            after.remove_load(from, request);
            self.sources.get(&source)?.iter().find_map(|slot| {
                let mut others = held.clone();
                others.remove(slot);
                let to = plan(&after, request, &others, &[*slot]).owners().next()?;
                let target = cluster.index(to)?;
                let spreads = self.stateful(target) + 1 < self.stateful(source);
                (spreads && self.keeps_even(source, target, spread.leaf_of(target)?))
                    .then_some((to, Pull { slot: *slot, from }))
            })
        })
    }

    /// Finds a move that balances total host load without making the service less even.
    fn load_move(&self, targets: &[Target], me: HostIndex) -> Option<Pull> {
        let emptiest = targets.iter().min_by_key(|t| (self.utilisation(t.idx, 0), t.idx))?;
        if emptiest.idx != me {
            return None;
        }
        let average = self.average()?;
        let (numerator, denominator) = UNDERLOAD_RATIO;
        if self.utilisation(me, 2).saturating_mul(denominator) > average.saturating_mul(numerator) {
            return None;
        }
        let leaf = self.batch.spread.leaf_of(me)?;
        let is_stateful = self.batch.request.volume.is_some();
        let mut sources: Vec<(u64, HostIndex)> = self
            .sources
            .keys()
            .filter(|idx| **idx != me && self.keeps_even(**idx, me, leaf))
            .filter(|idx| !is_stateful || self.stateful(me) < self.stateful(**idx))
            .map(|idx| (self.utilisation(*idx, 0), *idx))
            // The target ends up below 90% of the average, and thus below the source's previous load.
            .filter(|(load, idx)| *load > average && self.utilisation(*idx, -1) < *load)
            .collect();
        sources.sort_by_key(|(load, idx)| (Reverse(*load), *idx));
        sources.into_iter().find_map(|(_, source)| self.best_slot(source, me))
    }

    fn keeps_even(&self, source: HostIndex, me: HostIndex, my_leaf: usize) -> bool {
        let Some(leaf) = self.batch.spread.leaf_of(source) else { return false };
        let groups = self.batch.spread.gain(leaf, my_leaf);
        // Across leaves the groups decide, but the target must not end up above the source's previous level.
        groups != Ordering::Less
            && spread::gain(self.count_and_weight(source), self.count_and_weight(me))
                != Ordering::Less
    }

    /// Returns the weighted mean utilisation of the suitable hosts.
    fn average(&self) -> Option<u64> {
        let (mut sum, mut weights) = (0u128, 0u128);
        for leaf in 0..self.batch.spread.leaves() {
            for idx in self.batch.spread.members(leaf) {
                let weight = u128::from(self.batch.cluster.weight(*idx));
                sum += u128::from(self.utilisation(*idx, 0)) * weight;
                weights += weight;
            }
        }
        u64::try_from(sum.checked_div(weights)?).ok()
    }

    /// Returns the source's slot for which `me` has the best rendezvous score.
    fn best_slot(&self, source: HostIndex, me: HostIndex) -> Option<Pull> {
        let Batch { cluster, request, .. } = &self.batch;
        let (node, weight) = (cluster.id(me), cluster.weight(me));
        let slots = self.sources.get(&source)?.iter().copied();
        let slot = slots
            .filter(|slot| !request.passed_over.contains(&(*slot, node)))
            .min_by_key(|slot| race(request.service, *slot, node, weight))?;
        Some(Pull { slot, from: cluster.id(source) })
    }
}
