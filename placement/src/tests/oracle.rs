//! A naive reference planner that re-sorts all hosts for every orphan. It has no buckets, running sums or shortcuts,
//! and shares only the hash and the averages with the real planner.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use membership::id::NodeId;

use crate::cluster::{HostIndex, Totals};
use crate::eligible::{BatchUsage, check_host, is_suitable};
use crate::fair::FairShare;
use crate::hash::{Purpose, draw, mix, name_key, seed};
use crate::host::round_to_four_bits;
use crate::*;

struct NaivePlanner<'w> {
    cluster: &'w Cluster,
    request: &'w Request,
    suitable: Vec<HostIndex>,
    usage: BTreeMap<HostIndex, BatchUsage>,
    fair: FairShare,
}

/// Plans the orphans. Pending slots get an empty candidate list.
pub(crate) fn naive_plan(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    orphans: &[u32],
) -> BTreeMap<u32, Vec<NodeId>> {
    let suitable: Vec<HostIndex> =
        cluster.indexes().filter(|idx| is_suitable(cluster, request, *idx)).collect();
    let mut usage: BTreeMap<HostIndex, BatchUsage> =
        cluster.indexes().map(|idx| (idx, BatchUsage::default())).collect();
    let mut starting = BTreeMap::new();
    let mut totals = Totals::default();
    for idx in &suitable {
        totals.add_host(cluster.host_at(*idx), cluster.weight(*idx), cluster.load_at(*idx));
    }
    for (slot, holder) in held {
        let idx = cluster.index(holder.node).unwrap();
        if holder.settled {
            usage.get_mut(&idx).unwrap().count += 1;
        } else {
            starting.insert(*slot, idx);
            usage.get_mut(&idx).unwrap().shift -= 1;
            if suitable.contains(&idx) {
                totals.remove_replica(request);
            }
        }
    }
    let mut slots: Vec<u32> = starting.keys().chain(orphans).copied().collect();
    slots.sort_unstable();
    let settled = held.values().filter(|held| held.settled).count();
    let replicas = (settled + slots.len()) as u64;
    let fair = FairShare::new(&totals, request, slots.len() as u32, replicas);
    let mut naive = NaivePlanner { cluster, request, suitable, usage, fair };
    let mut plan = BTreeMap::new();
    for slot in slots {
        let owner = match starting.get(&slot) {
            Some(idx) => Some(*idx),
            None => {
                let candidates = naive.candidates(slot);
                let first = candidates.first().copied();
                plan.insert(slot, candidates.iter().map(|idx| cluster.id(*idx)).collect());
                first
            }
        };
        if let Some(usage) = owner.and_then(|idx| naive.usage.get_mut(&idx)) {
            usage.count += 1;
            usage.shift += 1;
        }
    }
    plan
}

impl NaivePlanner<'_> {
    fn candidates(&self, slot: u32) -> Vec<HostIndex> {
        let mut remaining: Vec<HostIndex> = self.suitable.clone();
        remaining.retain(|idx| {
            let passed = self.request.passed_over.contains(&(slot, self.cluster.id(*idx)));
            !passed && check_host(self.cluster, self.request, *idx, self.usage[idx]).is_ok()
        });
        let mut found = Vec::new();
        while found.len() < CHOICES && !remaining.is_empty() {
            let next = *remaining.iter().min_by(|a, b| self.compare(**a, **b)).unwrap();
            let mut tier = remaining.clone();
            tier.retain(|idx| self.compare(*idx, next) == Ordering::Equal);
            remaining.retain(|idx| !tier.contains(idx));
            let race = |idx: &HostIndex| {
                race(self.request.service, slot, self.cluster.id(*idx), self.cluster.weight(*idx))
            };
            tier.sort_by_key(race);
            tier.truncate(CHOICES);
            tier.sort_by_key(|idx| {
                (
                    self.fair.utilisation(self.cluster, self.request, *idx, self.usage[idx]),
                    race(idx),
                )
            });
            found.extend(tier);
        }
        found
    }

    /// Compares the priority of two hosts, ignoring the rendezvous hash.
    fn compare(&self, a: HostIndex, b: HostIndex) -> Ordering {
        let at_limit = |idx| {
            let count = self.usage[&idx].count;
            matches!(self.request.max_per_node, Some(MaxPerNode::Soft(max)) if count >= max)
        };
        let over = |idx| self.fair.is_over(self.cluster, self.request, idx, self.usage[&idx]);
        let (count, weight) =
            (|idx| u128::from(self.usage[&idx].count), |idx| u128::from(self.cluster.weight(idx)));
        let full = |idx| {
            let entitled = count(idx) == 0 && self.fair.entitles(self.cluster.weight(idx));
            over(idx) && !entitled
        };
        at_limit(a)
            .cmp(&at_limit(b))
            .then_with(|| self.compare_groups(a, b))
            .then_with(|| full(a).cmp(&full(b)))
            .then_with(|| {
                if full(a) {
                    Ordering::Equal
                } else {
                    (count(a) * weight(b)).cmp(&(count(b) * weight(a)))
                }
            })
            .then_with(|| over(a).cmp(&over(b)))
    }

    fn path(&self, idx: HostIndex) -> Vec<String> {
        let host = self.cluster.host_at(idx);
        let mut path: Vec<String> =
            self.request.preferences.iter().map(|p| p.value(host).to_owned()).collect();
        path.push(host.zone.clone());
        path
    }

    fn compare_groups(&self, a: HostIndex, b: HostIndex) -> Ordering {
        let (one, other) = (self.path(a), self.path(b));
        let Some(depth) = (0..one.len()).find(|depth| one[*depth] != other[*depth]) else {
            return Ordering::Equal;
        };
        let group_stats = |path: &[String]| {
            let members: Vec<HostIndex> = self
                .suitable
                .iter()
                .copied()
                .filter(|idx| self.path(*idx)[..=depth] == *path)
                .collect();
            let count: u128 = members.iter().map(|idx| u128::from(self.usage[idx].count)).sum();
            let weight: u64 = members.iter().map(|idx| u64::from(self.cluster.weight(*idx))).sum();
            let mut key = 0;
            for (position, name) in path.iter().enumerate() {
                key = if position == 0 { 0 } else { mix(key) } ^ name_key(name);
            }
            let hash = draw(seed(self.request.service, Purpose::Group, 0), key);
            (count, u128::from(weight), Race::from_hash(hash, round_to_four_bits(weight) as u32))
        };
        let (one, other) = (group_stats(&one[..=depth]), group_stats(&other[..=depth]));
        let counts = if depth == self.request.preferences.len() {
            (one.0 * other.1).cmp(&(other.0 * one.1))
        } else {
            one.0.cmp(&other.0)
        };
        counts.then(one.2.cmp(&other.2))
    }
}
