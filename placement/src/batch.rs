//! The state of planning one service's batch of slots: the running counts and the choice of candidates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::buckets::{BucketKey, Finalist, HostBuckets};
use crate::cluster::{Cluster, HostIndex, Totals};
use crate::eligible::{BatchUsage, check_host, has_capacity, is_suitable};
use crate::fair::FairShare;
use crate::hash::slot_seed;
use crate::pending::Pending;
use crate::plan::CHOICES;
use crate::request::{MaxPerNode, Request};
use crate::roster::Roster;
use crate::spread::Spread;

/// The work for one slot of the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchStep {
    /// This host has claimed the slot and is starting it.
    Holder(HostIndex),
    Orphan,
}

#[derive(Debug)]
pub(crate) struct Batch<'c> {
    pub(crate) cluster: &'c Cluster,
    pub(crate) request: &'c Request,
    roster: &'c Roster,
    /// The remaining slots, in order.
    pub(crate) steps: BTreeMap<u32, BatchStep>,
    pub(crate) spread: Spread<'c>,
    /// The bucketed hosts of each leaf, built lazily.
    buckets: Vec<Option<HostBuckets>>,
    counts: CountStore,
    pub(crate) fair: FairShare,
    /// Scratch buffer for the leaves in priority order.
    order: Vec<usize>,
    /// The cached reason that no host was available, valid until another replica is counted.
    cached_pending: Option<Arc<Pending>>,
}

/// The running counts per host.
#[derive(Debug)]
enum CountStore {
    /// Only the hosts whose counts differ from the roster. Cheap when few hosts are examined.
    Sparse(BTreeMap<HostIndex, BatchUsage>),
    /// A dense array, for plans that examine all hosts.
    Dense(Vec<BatchUsage>),
}

impl<'c> Batch<'c> {
    /// Creates a batch. `orphans` may be in any order; any that the roster lists as starting are treated as claimed.
    pub(crate) fn new(
        cluster: &'c Cluster,
        request: &'c Request,
        roster: &'c Roster,
        orphans: &[u32],
    ) -> Self {
        let plain = request.constraints.is_empty() && request.platforms.is_empty();
        let (mut spread, mut totals) = if plain && request.preferences.is_empty() {
            (Spread::over_zones(cluster, request), cluster.totals)
        } else {
            let suitable: Vec<HostIndex> =
                cluster.indexes().filter(|idx| is_suitable(cluster, request, *idx)).collect();
            let mut totals = Totals::default();
            for idx in &suitable {
                totals.add_host(cluster.host_at(*idx), cluster.weight(*idx), cluster.load_at(*idx));
            }
            (Spread::over(cluster, request, &suitable), totals)
        };
        spread.count_roster(cluster, roster);
        let mut steps: BTreeMap<u32, BatchStep> =
            orphans.iter().map(|orphan| (*orphan, BatchStep::Orphan)).collect();
        let mut changed = BTreeMap::new();
        for (slot, node) in roster.starting() {
            let Some(idx) = cluster.index(node) else {
                // Claimed by a node outside the view, so it is neither counted nor placed.
                steps.remove(&slot);
                continue;
            };
            steps.insert(slot, BatchStep::Holder(idx));
            let usage: &mut BatchUsage = changed
                .entry(idx)
                .or_insert_with(|| BatchUsage { count: roster.on(node), ..BatchUsage::default() });
            usage.shift -= 1;
            if spread.leaf_of(idx).is_some() && cluster.is_open(idx) {
                totals.remove_replica(request);
            }
        }
        let batch = u32::try_from(steps.len()).unwrap_or(u32::MAX);
        let fair = FairShare::new(&totals, request, batch, roster.settled() + u64::from(batch));
        let buckets = vec![None; spread.leaves()];
        let counts = CountStore::Sparse(changed);
        let order = Vec::new();
        Self {
            cluster,
            request,
            roster,
            steps,
            spread,
            buckets,
            counts,
            fair,
            order,
            cached_pending: None,
        }
    }

    /// Like [`Self::new`], for a plan that will examine most hosts.
    pub(crate) fn new_dense(
        cluster: &'c Cluster,
        request: &'c Request,
        roster: &'c Roster,
        orphans: &[u32],
    ) -> Self {
        let mut batch = Self::new(cluster, request, roster, orphans);
        batch.densify();
        batch
    }

    /// Switches to dense counts, in preparation for examining most hosts.
    pub(crate) fn densify(&mut self) {
        let CountStore::Sparse(changed) = &self.counts else { return };
        let mut all = vec![BatchUsage::default(); self.cluster.keys.len()];
        for (idx, count) in self.roster.hosts(self.cluster) {
            all[idx as usize].count = count;
        }
        for (idx, usage) in changed {
            all[*idx as usize] = *usage;
        }
        self.counts = CountStore::Dense(all);
    }

    /// Returns a host's running counts.
    pub(crate) fn usage(&self, idx: HostIndex) -> BatchUsage {
        match &self.counts {
            CountStore::Dense(all) => all[idx as usize],
            CountStore::Sparse(changed) => changed.get(&idx).copied().unwrap_or_else(|| {
                BatchUsage { count: self.roster.on(self.cluster.id(idx)), ..BatchUsage::default() }
            }),
        }
    }

    /// Counts one replica of the batch on a host.
    pub(crate) fn count_replica(&mut self, idx: HostIndex) {
        let before = self.bucket(idx);
        let usage = self.usage(idx);
        let usage = BatchUsage { count: usage.count + 1, shift: usage.shift + 1 };
        match &mut self.counts {
            CountStore::Dense(all) => all[idx as usize] = usage,
            CountStore::Sparse(changed) => _ = changed.insert(idx, usage),
        }
        if !self.cluster.is_open(idx) {
            return;
        }
        self.spread.count(idx);
        self.cached_pending = None;
        let Some(leaf) = self.spread.leaf_of(idx) else { return };
        let after = self.bucket(idx);
        if let Some(buckets) = &mut self.buckets[leaf] {
            if let Some(before) = before {
                buckets.remove(before, idx);
            }
            if let Some(after) = after {
                buckets.insert(after, self.cluster.keys[idx as usize], idx);
            }
        }
    }

    /// Returns a host's current bucket, or `None` if it has no capacity.
    pub(crate) fn bucket(&self, idx: HostIndex) -> Option<BucketKey> {
        let usage = self.usage(idx);
        if !has_capacity(self.cluster, self.request, idx, usage) {
            return None;
        }
        let weight = self.cluster.weight(idx);
        let over = self.fair.is_over(self.cluster, self.request, idx, usage);
        let full = over && (usage.count > 0 || !self.fair.entitles(weight));
        Some(BucketKey {
            at_limit: matches!(self.request.max_per_node,
                Some(MaxPerNode::Soft(limit)) if usage.count >= limit),
            full,
            level: if full { 0 } else { BucketKey::level(usage.count, weight) },
            over,
            weight: Reverse(weight),
        })
    }

    /// Returns an orphan's candidates in rank order (at least one), or the reason that there are none.
    pub(crate) fn choose(&mut self, slot: u32) -> Result<Vec<HostIndex>, Arc<Pending>> {
        let skip = self.skipped(slot);
        if skip.is_empty()
            && let Some(pending) = &self.cached_pending
        {
            return Err(Arc::clone(pending));
        }
        let seed = slot_seed(self.request.service, slot);
        let mut order = std::mem::take(&mut self.order);
        self.spread.order(&mut order);
        let mut chosen = Vec::with_capacity(2 * CHOICES);
        'search: for at_limit in [false, true] {
            for leaf in &order {
                if !self.collect_candidates(*leaf, seed, at_limit, &skip, &mut chosen) {
                    break 'search;
                }
            }
        }
        if self.request.volume.is_some() {
            self.fewest_stateful_first(&order, &mut chosen);
        }
        if !self.cluster.slow.is_empty() {
            chosen.sort_by_key(|idx| self.cluster.slow.contains(idx));
        }
        self.order = order;
        if chosen.is_empty() {
            let pending = Arc::new(self.pending(&skip));
            if skip.is_empty() {
                self.cached_pending = Some(Arc::clone(&pending));
            }
            return Err(pending);
        }
        Ok(chosen)
    }

    /// Appends the candidates of one leaf. Returns false once there are enough.
    fn collect_candidates(
        &mut self,
        leaf: usize,
        seed: u64,
        at_limit: bool,
        skip: &[HostIndex],
        chosen: &mut Vec<HostIndex>,
    ) -> bool {
        let buckets = match self.buckets[leaf].take() {
            Some(buckets) => buckets,
            None => self.build_buckets(leaf),
        };
        let more = buckets.finalists(seed, at_limit, skip, |tier| {
            self.least_loaded_first(tier);
            chosen.extend(tier.iter().map(|finalist| finalist.idx));
            chosen.len() < CHOICES
        });
        self.buckets[leaf] = Some(buckets);
        more
    }

    fn build_buckets(&self, leaf: usize) -> HostBuckets {
        let members = self.spread.members(leaf).iter();
        HostBuckets::new(members.filter_map(|idx| {
            self.bucket(*idx).map(|bucket| (bucket, self.cluster.keys[*idx as usize], *idx))
        }))
    }

    /// Sorts a tier's finalists by load, breaking ties by rendezvous order.
    fn least_loaded_first(&self, tier: &mut [Finalist]) {
        tier.sort_by_cached_key(|finalist| {
            let usage = self.usage(finalist.idx);
            let fullness = self.fair.utilisation(self.cluster, self.request, finalist.idx, usage);
            (fullness, finalist.race, finalist.idx)
        });
    }

    /// Among the candidates that keep the service itself equally even, prefers the hosts with the fewest replicas that have a
    /// replicated volume. A host failure then interrupts as few databases as possible.
    fn fewest_stateful_first(&self, leaves: &[usize], candidates: &mut [HostIndex]) {
        let Some(first) = candidates.first().and_then(|idx| self.spread.leaf_of(*idx)) else {
            return;
        };
        candidates.sort_by_cached_key(|idx| {
            let leaf = self.spread.leaf_of(*idx).filter(|leaf| !self.spread.is_tied(*leaf, first));
            let later = leaf.and_then(|leaf| leaves.iter().position(|other| *other == leaf));
            let usage = self.usage(*idx);
            let at_limit = self.bucket(*idx).is_some_and(|bucket| bucket.at_limit);
            let level = BucketKey::level(usage.count, self.cluster.weight(*idx));
            let stateful = i64::from(self.cluster.stateful(self.cluster.id(*idx))) + usage.shift;
            (at_limit, later, level, stateful)
        });
    }

    fn skipped(&self, slot: u32) -> Vec<HostIndex> {
        let nodes = (slot, membership::id::NodeId(0))..=(slot, membership::id::NodeId(u128::MAX));
        let passed_over: &BTreeSet<_> = &self.request.passed_over;
        passed_over.range(nodes).filter_map(|(_, node)| self.cluster.index(*node)).collect()
    }

    /// Summarises why every host was refused.
    fn pending(&self, skip: &[HostIndex]) -> Pending {
        let mut pending = Pending::default();
        for idx in self.cluster.indexes() {
            let usage = self.usage(idx);
            let refusal = check_host(self.cluster, self.request, idx, usage).err();
            // A host with capacity can only be missing from the candidates because it was skipped.
            debug_assert!(refusal.is_some() || skip.contains(&idx));
            let name = &self.cluster.host_at(idx).name;
            pending.add(name, refusal.unwrap_or_else(|| self.request.exclusion_reason()));
        }
        pending
    }
}
