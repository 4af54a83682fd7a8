//! Computes one node's share of a plan without computing the whole plan.
//!
//! After a failure, each survivor only needs the orphans for which it is a candidate. The result is exactly that part
//! of [`crate::plan()`], and three shortcuts make it cheap:
//! 1. *Other zones.* A slot's zone depends only on counts, not on hashes. Zones are independent as long as none runs
//!    out of capacity, which is checked first.
//! 2. *Other hosts.* This node is not a candidate if enough hosts in its zone rank before it: the number of candidates
//!    per slot, plus one for each earlier slot placed in the zone, since each of those displaces at most one host. For
//!    most slots a few dozen hashes find them, whatever the zone's size.
//! 3. Only if this node may be a candidate for some slot is its own zone planned, up to that slot.
//!
//! If the shortcuts do not apply (a zone has few hosts or little capacity), the whole plan is computed. That happens in
//! small clusters, where it is cheap.

use std::collections::BTreeMap;

use membership::id::NodeId;

use crate::batch::{Batch, BatchStep};
use crate::buckets::BucketKey;
use crate::cluster::{Cluster, HostIndex};
use crate::eligible::has_capacity;
use crate::hash::{Race, draw, slot_seed};
use crate::plan::{CHOICES, Holder, plan_orphans};
use crate::request::{MaxPerNode, Request};
use crate::roster::Roster;

/// Returns the slots for which `me` is a candidate, each with all its candidates in rank order. These are exactly the
/// choices of [`crate::plan()`] that include `me`. Pending slots are not reported.
pub fn plan_mine(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    orphans: &[u32],
    me: NodeId,
) -> BTreeMap<u32, Vec<NodeId>> {
    let settled = |slot: &u32| held.get(slot).is_some_and(|held| held.settled);
    let orphans: Vec<u32> = orphans.iter().copied().filter(|slot| !settled(slot)).collect();
    plan_my_orphans(cluster, request, &Roster::of(cluster, held), &orphans, me)
}

/// Like [`plan_mine`], using an incrementally maintained roster. The cost grows with the number of orphans, not with
/// the size of the cluster or service. See [`crate::plan::plan_orphans`] for `orphans`.
pub fn plan_my_orphans(
    cluster: &Cluster,
    request: &Request,
    roster: &Roster,
    orphans: &[u32],
    me: NodeId,
) -> BTreeMap<u32, Vec<NodeId>> {
    let none = BTreeMap::new();
    let Some(idx) = cluster.index(me).filter(|idx| cluster.is_open(*idx)) else { return none };
    if request.volume.is_some() {
        // Candidates of stateful services are reordered across zones, so the shortcuts do not apply.
        let mut choices = plan_orphans(cluster, request, roster, orphans).choices;
        choices.retain(|_, candidates| candidates.contains(&me));
        return choices;
    }
    let batch = Batch::new(cluster, request, roster, orphans);
    let Some(leaf) = batch.spread.leaf_of(idx) else { return none };
    // Loads only grow during a batch, so a host without capacity now has none later.
    let Some(bucket) = batch.bucket(idx) else { return none };
    let share = SharePlanner::new(batch, idx, leaf, bucket);
    match share.last_possible() {
        Ok(None) => none,
        Ok(Some(last)) => share.plan_up_to(last),
        Err(ZoneMayRunOut) => {
            let mut choices = plan_orphans(cluster, request, roster, orphans).choices;
            choices.retain(|_, candidates| candidates.contains(&me));
            choices
        }
    }
}

/// A zone may run out of capacity and affect the others, so the whole plan is needed.
struct ZoneMayRunOut;

struct SharePlanner<'c> {
    batch: Batch<'c>,
    me: HostIndex,
    leaf: usize,
    /// This node's bucket before the batch.
    bucket: BucketKey,
    /// The leaf, if any, to which each slot is assigned.
    leaves: BTreeMap<u32, Option<usize>>,
}

impl<'c> SharePlanner<'c> {
    fn new(batch: Batch<'c>, me: HostIndex, leaf: usize, bucket: BucketKey) -> Self {
        let mut spread = batch.spread.clone();
        let leaf_of = |(slot, step): (&u32, &BatchStep)| {
            let leaf = match step {
                BatchStep::Holder(idx) => {
                    if batch.cluster.is_open(*idx) {
                        spread.leaf_of(*idx)
                    } else {
                        None
                    }
                }
                BatchStep::Orphan => spread.first(),
            };
            if let Some(leaf) = leaf {
                spread.count_in(leaf, 1);
            }
            (*slot, leaf)
        };
        let leaves = batch.steps.iter().map(leaf_of).collect();
        Self { batch, me, leaf, bucket, leaves }
    }

    /// Returns the last slot for which this node may be a candidate.
    fn last_possible(&self) -> Result<Option<u32>, ZoneMayRunOut> {
        let mut placed = BTreeMap::new();
        for leaf in self.leaves.values().flatten() {
            *placed.entry(*leaf).or_insert(0usize) += 1;
        }
        let passed_over = self.batch.request.passed_over.len();
        for (leaf, placed) in placed {
            if !self.has_capacity_for(leaf, placed, CHOICES + passed_over) {
                return Err(ZoneMayRunOut);
            }
        }
        // Search backwards: in a large batch one of the last slots is likely to match, which ends the search.
        let mut before = self.leaves.values().filter(|leaf| **leaf == Some(self.leaf)).count();
        for (slot, leaf) in self.leaves.iter().rev() {
            if *leaf != Some(self.leaf) {
                continue;
            }
            before -= 1;
            if self.batch.steps.get(slot) == Some(&BatchStep::Orphan)
                && !self.is_beaten(*slot, CHOICES + passed_over + before)
            {
                return Ok(Some(*slot));
            }
        }
        Ok(None)
    }

    /// Returns whether at least `spare` hosts of a leaf still have capacity after any `placed` placements.
    fn has_capacity_for(&self, leaf: usize, placed: usize, spare: usize) -> bool {
        let members = self.batch.spread.members(leaf);
        let enough = placed.saturating_add(spare);
        let open = members.iter().filter(|idx| self.free_slots(**idx, 1) > 0).take(enough).count();
        if open >= enough {
            return true;
        }
        // With more placements than hosts, each host's capacity matters. In the worst case, the hosts with the least
        // capacity fill up first.
        let max = placed as u64 + 1;
        let mut free_counts: Vec<u64> =
            members.iter().map(|idx| self.free_slots(*idx, max)).collect();
        free_counts.sort_unstable();
        let mut left = placed as u64;
        let filled = free_counts.iter().take_while(|free| {
            let fills = **free <= left;
            left = left.saturating_sub(**free);
            fills
        });
        let filled = filled.count();
        free_counts.len() - filled >= spare
    }

    /// Returns how many more replicas a host can take within its limits, capped at `max`.
    fn free_slots(&self, idx: HostIndex, max: u64) -> u64 {
        let Batch { cluster, request, .. } = &self.batch;
        let usage = self.batch.usage(idx);
        if !has_capacity(cluster, request, idx, usage) {
            return 0;
        }
        let limit = match request.max_per_node {
            Some(MaxPerNode::Soft(limit) | MaxPerNode::Hard(limit)) => {
                u64::from(limit.saturating_sub(usage.count))
            }
            None => max,
        };
        let ports = if request.host_ports.is_empty() { max } else { 1 };
        let (capacity, resources) = (cluster.capacity(idx), request.resources);
        let reserved = crate::eligible::reserved(cluster, request, idx, usage);
        let fit = |capacity: u64, reserved: u64, requested: u64| {
            if capacity == 0 || requested == 0 {
                return max;
            }
            capacity.saturating_sub(reserved) / requested
        };
        let generic = request.generic.iter().filter_map(|(kind, each)| {
            crate::eligible::free_generic(cluster, idx, usage, kind, *each).checked_div(*each)
        });
        generic
            .fold(max, u64::min)
            .min(limit)
            .min(ports)
            .min(fit(capacity.cpu_milli, reserved.cpu_milli, resources.cpu_milli))
            .min(fit(capacity.memory_bytes, reserved.memory_bytes, resources.memory_bytes))
    }

    /// Returns whether `enough` hosts beat this node's score for a slot, either all in its tier or all in lower tiers.
    fn is_beaten(&self, slot: u32, enough: usize) -> bool {
        let Batch { cluster, request, spread, .. } = &self.batch;
        if enough >= spread.members(self.leaf).len() {
            return false;
        }
        let seed = slot_seed(request.service, slot);
        let hash = |idx: HostIndex| draw(seed, cluster.keys[idx as usize]);
        let my_hash = hash(self.me);
        let mine = (Race::from_hash(my_hash, self.bucket.weight.0), self.me);
        let (mut lower, mut same_tier) = (0, 0);
        for idx in spread.members(self.leaf) {
            let weight = cluster.weight(*idx);
            let hash = hash(*idx);
            // With equal weights the greater hash wins, which avoids most logarithms.
            if weight == self.bucket.weight.0 && hash < my_hash || *idx == self.me {
                continue;
            }
            if (Race::from_hash(hash, weight), *idx) > mine {
                continue;
            }
            let Some(bucket) = self.batch.bucket(*idx) else { continue };
            match bucket.tier().cmp(&self.bucket.tier()) {
                std::cmp::Ordering::Less => lower += 1,
                std::cmp::Ordering::Equal => same_tier += 1,
                std::cmp::Ordering::Greater => {}
            }
            if lower >= enough || same_tier >= enough {
                return true;
            }
        }
        false
    }

    /// Plans this node's leaf up to slot `last`. Other leaves are only counted.
    fn plan_up_to(self, last: u32) -> BTreeMap<u32, Vec<NodeId>> {
        let Self { mut batch, me, leaf, leaves, .. } = self;
        batch.densify();
        let mut choices = BTreeMap::new();
        let steps = std::mem::take(&mut batch.steps);
        for (slot, step) in steps.range(..=last) {
            match (step, leaves.get(slot).copied().flatten()) {
                (BatchStep::Holder(idx), _) => batch.count_replica(*idx),
                (BatchStep::Orphan, Some(other)) if other != leaf => {
                    batch.spread.count_in(other, 1)
                }
                (BatchStep::Orphan, Some(_)) => {
                    let Ok(candidates) = batch.choose(*slot) else { continue };
                    batch.count_replica(candidates[0]);
                    if candidates.contains(&me) {
                        let ids = candidates.iter().map(|idx| batch.cluster.id(*idx)).collect();
                        choices.insert(*slot, ids);
                    }
                }
                (BatchStep::Orphan, None) => {}
            }
        }
        choices
    }
}
