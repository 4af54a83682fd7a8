//! Spreading across groups: picks the most under-represented zone before a host is chosen.
//!
//! Hosts form a tree with one level per spread preference of the service, then one for zones. An orphan descends to the
//! most under-represented group, and the order of the remaining groups gives its backups.
//!
//! The two kinds of level have different targets. A *preference* is explicit, so it gives every value the same number
//! of replicas, as in Swarm. *Zones* are implicit, so a zone gets replicas in proportion to its weight, but every zone
//! gets one before any gets two (Adams' method of apportionment: the lowest replicas/weight is next). Equal zones
//! therefore differ by at most one, and so do equal hosts, even in zones of different sizes.
//!
//! Only suitable hosts and their replicas are counted. Ties are broken by rendezvous hashing between the groups, so
//! that small services are distributed over the groups in proportion to weight.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::cluster::{Cluster, HostIndex};
use crate::hash::{Purpose, Race, draw, mix, name_key, seed};
use crate::host::round_to_four_bits;
use crate::request::Request;
use crate::roster::Roster;

/// Marks a host that is in no group, because it does not suit the request.
const NO_LEAF: u32 = u32::MAX;

/// One group of one level.
#[derive(Clone, Debug)]
struct Group {
    count: u64,
    weight: u64,
    /// The tie-breaker, derived from the service, the group's name and its weight.
    race: Race,
    is_zone: bool,
}

/// The tree for one request.
#[derive(Clone, Debug)]
pub(crate) struct Spread<'c> {
    groups: Vec<Group>,
    /// For each leaf, the groups from the root down to its zone.
    paths: Vec<Vec<u32>>,
    members: Vec<Cow<'c, [HostIndex]>>,
    leaf_of: Cow<'c, [u32]>,
}

impl<'c> Spread<'c> {
    /// Builds the tree for a request that every open host suits, with the cluster's zones as leaves. Linear in the
    /// number of zones.
    pub(crate) fn over_zones(cluster: &'c Cluster, request: &Request) -> Self {
        let seed = seed(request.service, Purpose::Group, 0);
        let groups = cluster.zones.iter().map(|zone| Group::new(seed, zone.key, zone.weight, true));
        Self {
            groups: groups.collect(),
            paths: (0..cluster.zones.len() as u32).map(|zone| vec![zone]).collect(),
            members: cluster.zones.iter().map(|zone| Cow::Borrowed(&zone.open[..])).collect(),
            leaf_of: Cow::Borrowed(&cluster.zone_of),
        }
    }

    /// Builds the tree for a request that has preferences or suits only some hosts.
    pub(crate) fn over(cluster: &'c Cluster, request: &Request, suitable: &[HostIndex]) -> Self {
        let mut leaves: BTreeMap<Vec<u64>, Vec<HostIndex>> = BTreeMap::new();
        for idx in suitable {
            let host = cluster.host_at(*idx);
            let mut path: Vec<u64> =
                request.preferences.iter().map(|p| name_key(p.value(host))).collect();
            path.push(cluster.zones[cluster.zone_of[*idx as usize] as usize].key);
            leaves.entry(path).or_default().push(*idx);
        }
        let mut spread = Self {
            groups: Vec::new(),
            paths: Vec::new(),
            members: Vec::new(),
            leaf_of: Cow::Owned(vec![NO_LEAF; cluster.keys.len()]),
        };
        let mut known: BTreeMap<Vec<u64>, u32> = BTreeMap::new();
        let mut keys: Vec<u64> = Vec::new();
        for (leaf, (path, mut members)) in leaves.into_iter().enumerate() {
            members.sort_by_key(|idx| (cluster.weight(*idx), *idx));
            let weight: u64 = members.iter().map(|idx| u64::from(cluster.weight(*idx))).sum();
            let mut ids = Vec::with_capacity(path.len());
            for depth in 0..path.len() {
                let id = *known.entry(path[..=depth].to_vec()).or_insert_with(|| {
                    // Include the parent in the key, so that zone "a" is a different group under each rack.
                    let parent = ids.last().map_or(0, |parent: &u32| mix(keys[*parent as usize]));
                    keys.push(parent ^ path[depth]);
                    spread.groups.push(Group::new(0, 0, 0, depth + 1 == path.len()));
                    keys.len() as u32 - 1
                });
                spread.groups[id as usize].weight += weight;
                ids.push(id);
            }
            for idx in &members {
                spread.leaf_of.to_mut()[*idx as usize] = leaf as u32;
            }
            spread.paths.push(ids);
            spread.members.push(Cow::Owned(members));
        }
        let seed = seed(request.service, Purpose::Group, 0);
        for (group, key) in spread.groups.iter_mut().zip(keys) {
            *group = Group::new(seed, key, group.weight, group.is_zone);
        }
        spread
    }

    /// Counts the roster's ready replicas on open hosts.
    pub(crate) fn count_roster(&mut self, cluster: &Cluster, roster: &Roster) {
        if matches!(self.leaf_of, Cow::Owned(_)) {
            for (idx, count) in roster.hosts(cluster) {
                if cluster.is_open(idx)
                    && let Some(leaf) = self.leaf_of(idx)
                {
                    self.count_in(leaf, u64::from(count));
                }
            }
            return;
        }
        for (group, zone) in self.groups.iter_mut().zip(&cluster.zones) {
            group.count = roster.in_zone(zone.key);
        }
        // This set is small, because failed hosts have no load.
        for idx in &cluster.closed_and_loaded {
            let count = u64::from(roster.on(cluster.id(*idx)));
            let group = &mut self.groups[cluster.zone_of[*idx as usize] as usize];
            group.count = group.count.saturating_sub(count);
        }
    }

    /// Counts one replica on a host.
    pub(crate) fn count(&mut self, idx: HostIndex) {
        if let Some(leaf) = self.leaf_of(idx) {
            self.count_in(leaf, 1);
        }
    }

    /// Counts replicas on hosts of a leaf.
    pub(crate) fn count_in(&mut self, leaf: usize, replicas: u64) {
        for id in &self.paths[leaf] {
            self.groups[*id as usize].count += replicas;
        }
    }

    /// Returns the leaf that should get the next replica.
    pub(crate) fn first(&self) -> Option<usize> {
        self.non_empty_leaves().min_by(|a, b| self.compare(*a, *b))
    }

    /// Returns a host's leaf, or `None` if it does not suit the request.
    pub(crate) fn leaf_of(&self, idx: HostIndex) -> Option<usize> {
        let leaf = self.leaf_of[idx as usize];
        (leaf != NO_LEAF).then_some(leaf as usize)
    }

    pub(crate) fn members(&self, leaf: usize) -> &[HostIndex] {
        &self.members[leaf]
    }

    /// Returns the number of replicas counted in a leaf's zone.
    pub(crate) fn replicas(&self, leaf: usize) -> u64 {
        self.paths[leaf].last().map_or(0, |zone| self.groups[*zone as usize].count)
    }

    pub(crate) fn leaves(&self) -> usize {
        self.paths.len()
    }

    /// Fills `leaves` in priority order, most under-represented first.
    pub(crate) fn order(&self, leaves: &mut Vec<usize>) {
        leaves.clear();
        leaves.extend(self.non_empty_leaves());
        leaves.sort_unstable_by(|a, b| self.compare(*a, *b));
    }

    /// Returns the leaves that have at least one open host.
    fn non_empty_leaves(&self) -> impl Iterator<Item = usize> {
        (0..self.paths.len()).filter(|leaf| !self.members[*leaf].is_empty())
    }

    fn compare(&self, a: usize, b: usize) -> Ordering {
        for (x, y) in self.paths[a].iter().zip(&self.paths[b]) {
            if x != y {
                let (one, other) = (&self.groups[*x as usize], &self.groups[*y as usize]);
                return one.compare(other).then(x.cmp(y));
            }
        }
        Ordering::Equal
    }

    /// Returns whether moving a replica from leaf `from` to leaf `to` makes their groups more even (`Greater`), equally
    /// even (`Equal`) or less even (`Less`). The comparison is made at the level where their paths diverge, since
    /// higher levels are unaffected.
    pub(crate) fn gain(&self, from: usize, to: usize) -> Ordering {
        for (x, y) in self.paths[from].iter().zip(&self.paths[to]) {
            if x != y {
                let (from, to) = (&self.groups[*x as usize], &self.groups[*y as usize]);
                let (from_weight, to_weight) =
                    if from.is_zone { (from.weight, to.weight) } else { (1, 1) };
                return gain((from.count, from_weight), (to.count, to_weight));
            }
        }
        Ordering::Equal
    }

    /// Returns whether the groups of two leaves are equally filled, so that only the tie-breaker orders them.
    pub(crate) fn is_tied(&self, one: usize, other: usize) -> bool {
        let mut pairs = self.paths[one].iter().zip(&self.paths[other]);
        pairs.all(|(x, y)| {
            self.groups[*x as usize].compare_counts(&self.groups[*y as usize]).is_eq()
        })
    }
}

/// Returns the effect on evenness, by Adams' method, of a move between two (count, weight) pairs. It compares the
/// source's last replica, at `(count - 1) / weight`, with the target's next, at `count / weight`. Every gain lowers the
/// sum of `count * (count - 1) / weight`, so a sequence of gains terminates.
pub(crate) fn gain(from: (u64, u64), to: (u64, u64)) -> Ordering {
    let Some(last) = from.0.checked_sub(1) else { return Ordering::Less };
    (u128::from(last) * u128::from(to.1)).cmp(&(u128::from(to.0) * u128::from(from.1)))
}

impl Group {
    fn new(seed: u64, key: u64, weight: u64, is_zone: bool) -> Self {
        // Round, so that adding or removing one host rarely changes which zone wins a tie.
        let rounded = u32::try_from(round_to_four_bits(weight)).unwrap_or(u32::MAX);
        Self { count: 0, weight, race: Race::from_hash(draw(seed, key), rounded), is_zone }
    }

    fn compare(&self, other: &Self) -> Ordering {
        self.compare_counts(other).then(self.race.cmp(&other.race))
    }

    fn compare_counts(&self, other: &Self) -> Ordering {
        if self.is_zone {
            let (mine, theirs) = (u128::from(self.count), u128::from(other.count));
            (mine * u128::from(other.weight)).cmp(&(theirs * u128::from(self.weight)))
        } else {
            self.count.cmp(&other.count)
        }
    }
}
