//! The hosts of one zone, grouped into buckets in placement priority order.
//!
//! Hosts in one bucket differ only in rendezvous hash and load. They have the same soft limit status, level, soft bound
//! status and weight. A host's *level* is its replicas of the service divided by its weight (Adams' method: every host
//! gets one before any gets two, then in proportion to weight), so equal hosts never differ by more than one. Hosts
//! without capacity are in no bucket; loads only grow within a plan, so they never return.
//!
//! A bucket's hash keys are contiguous in memory, because hashing them dominates the time of a large plan.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::cluster::HostIndex;
use crate::hash::{Race, draw};
use crate::plan::CHOICES;

/// The key of a bucket. Keys sort in placement priority order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BucketKey {
    /// The host has reached the soft per-node limit.
    pub(crate) at_limit: bool,
    /// The host is over the soft bound and not entitled to a first replica. All such hosts share one level and are
    /// ordered by load.
    pub(crate) full: bool,
    pub(crate) level: u64,
    /// One more replica would put the host over the soft bound.
    pub(crate) over: bool,
    /// Heavier hosts come first, because they set the hash cutoff for the others.
    pub(crate) weight: Reverse<u32>,
}

impl BucketKey {
    /// Returns replicas / weight in units of 2^-32. Equal fractions give equal levels.
    pub(crate) fn level(count: u32, weight: u32) -> u64 {
        (u64::from(count) << 32) / u64::from(weight.max(1))
    }

    /// Returns the key without the weight. Buckets of one tier compete in one rendezvous ranking.
    pub(crate) fn tier(&self) -> (bool, bool, u64, bool) {
        (self.at_limit, self.full, self.level, self.over)
    }
}

#[derive(Clone, Debug, Default)]
struct Bucket {
    keys: Vec<u64>,
    indexes: Vec<HostIndex>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct HostBuckets {
    buckets: BTreeMap<BucketKey, Bucket>,
}

/// A host that is among the first of its tier in rendezvous order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Finalist {
    pub(crate) race: Race,
    pub(crate) idx: HostIndex,
}

impl HostBuckets {
    /// Builds the buckets. Fastest if hosts with equal keys are adjacent.
    pub(crate) fn new(hosts: impl Iterator<Item = (BucketKey, u64, HostIndex)>) -> Self {
        let mut result = Self::default();
        let mut run = Bucket::default();
        let mut current = None;
        for (bucket, key, idx) in hosts {
            if current != Some(bucket) {
                result.append(current, &mut run);
                current = Some(bucket);
            }
            run.push(key, idx);
        }
        result.append(current, &mut run);
        result
    }

    /// Moves the hosts in `run` into a bucket.
    fn append(&mut self, bucket: Option<BucketKey>, run: &mut Bucket) {
        if let Some(bucket) = bucket {
            let hosts = self.buckets.entry(bucket).or_default();
            hosts.keys.append(&mut run.keys);
            hosts.indexes.append(&mut run.indexes);
        }
    }

    pub(crate) fn insert(&mut self, bucket: BucketKey, key: u64, idx: HostIndex) {
        self.buckets.entry(bucket).or_default().push(key, idx);
    }

    /// Removes a host from its bucket, if present.
    pub(crate) fn remove(&mut self, bucket: BucketKey, idx: HostIndex) {
        let Some(hosts) = self.buckets.get_mut(&bucket) else { return };
        if let Some(position) = hosts.indexes.iter().position(|other| *other == idx) {
            hosts.indexes.swap_remove(position);
            hosts.keys.swap_remove(position);
        }
        if hosts.keys.is_empty() {
            self.buckets.remove(&bucket);
        }
    }

    /// Calls `visit` with the first [`CHOICES`] hosts in rendezvous order of each tier that matches `at_limit`, lowest
    /// tier first, until it returns false. Hosts in `skip` are excluded.
    pub(crate) fn finalists(
        &self,
        seed: u64,
        at_limit: bool,
        skip: &[HostIndex],
        mut visit: impl FnMut(&mut Vec<Finalist>) -> bool,
    ) -> bool {
        let mut first = Vec::with_capacity(2 * CHOICES);
        let mut current = None;
        for (bucket, hosts) in &self.buckets {
            if bucket.at_limit != at_limit {
                continue;
            }
            if current.is_some_and(|tier| tier != bucket.tier()) && !first.is_empty() {
                if !visit(&mut first) {
                    return false;
                }
                first.clear();
            }
            current = Some(bucket.tier());
            hosts.merge_finalists(seed, bucket.weight.0, skip, &mut first);
        }
        first.is_empty() || visit(&mut first)
    }
}

impl Bucket {
    fn push(&mut self, key: u64, idx: HostIndex) {
        self.keys.push(key);
        self.indexes.push(idx);
    }

    /// Merges this bucket's best hosts into the first [`CHOICES`] of its tier. For equal weights the rendezvous order
    /// is the hash order, so the logarithm is computed only for those best hosts.
    fn merge_finalists(
        &self,
        seed: u64,
        weight: u32,
        skip: &[HostIndex],
        first: &mut Vec<Finalist>,
    ) {
        let mut best = [(0u64, 0u32); CHOICES];
        let mut found = 0;
        let mut cutoff = match first.get(CHOICES - 1) {
            Some(last) => last.race.cutoff(weight),
            None => 0,
        };
        for (position, key) in self.keys.iter().enumerate() {
            let hash = draw(seed, *key);
            if hash < cutoff || !skip.is_empty() && skip.contains(&self.indexes[position]) {
                continue;
            }
            // Insertion into a short sorted list, which is rare once the cutoff has risen.
            let mut hole = found.min(CHOICES - 1);
            if found == CHOICES && hash <= best[hole].0 {
                continue;
            }
            while hole > 0 && best[hole - 1].0 < hash {
                best[hole] = best[hole - 1];
                hole -= 1;
            }
            best[hole] = (hash, position as u32);
            found = (found + 1).min(CHOICES);
            if found == CHOICES {
                cutoff = cutoff.max(best[CHOICES - 1].0);
            }
        }
        for (hash, position) in &best[..found] {
            let idx = self.indexes[*position as usize];
            let finalist = Finalist { race: Race::from_hash(*hash, weight), idx };
            let position =
                first.partition_point(|other| (other.race, other.idx) < (finalist.race, idx));
            if position >= CHOICES {
                break;
            }
            first.insert(position, finalist);
            first.truncate(CHOICES);
        }
    }
}
