//! The hosts of one view and their loads, indexed for planning.
//!
//! The index is built when hosts join. After that, load changes and hosts opening or closing update all aggregates
//! incrementally. Building it for 5,000 hosts takes about two milliseconds.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use membership::id::{NodeId, ServiceId};
use membership::member::Resources;

use crate::generic::Amounts;
use crate::hash::{name_key, node_key};
use crate::host::{Accepts, Host};
use crate::request::{HostPorts, Request};

/// A host's total load across all services: the sum of its published claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub reserved: Resources,
    /// The number of claims, including those that reserve nothing.
    pub tasks: u32,
    pub host_ports: HostPorts,
    pub generic: Amounts,
}

impl Load {
    /// Adds one replica.
    pub fn add(&mut self, request: &Request) {
        self.reserved = add_scaled(self.reserved, request.resources, 1);
        self.tasks = self.tasks.saturating_add(1);
        self.count_generic(request, 1);
        for port in &request.host_ports {
            *self.host_ports.entry(*port).or_insert(0) += 1;
        }
    }

    /// Removes one replica, saturating at zero.
    pub fn remove(&mut self, request: &Request) {
        self.reserved = add_scaled(self.reserved, request.resources, -1);
        self.tasks = self.tasks.saturating_sub(1);
        self.count_generic(request, -1);
        for port in &request.host_ports {
            if let Some(users) = self.host_ports.get_mut(port) {
                *users = users.saturating_sub(1);
                if *users == 0 {
                    self.host_ports.remove(port);
                }
            }
        }
    }

    fn count_generic(&mut self, request: &Request, replicas: i64) {
        for (kind, each) in &request.generic {
            let used = add_scaled_amount(self.generic.remove(kind).unwrap_or(0), *each, replicas);
            if used > 0 {
                self.generic.insert(kind.clone(), used);
            }
        }
    }
}

/// Returns `base + count * each`, saturating. `count` may be negative.
pub(crate) fn add_scaled(base: Resources, each: Resources, count: i64) -> Resources {
    Resources {
        cpu_milli: add_scaled_amount(base.cpu_milli, each.cpu_milli, count),
        memory_bytes: add_scaled_amount(base.memory_bytes, each.memory_bytes, count),
    }
}

pub(crate) fn add_scaled_amount(base: u64, each: u64, count: i64) -> u64 {
    let change = each.saturating_mul(count.unsigned_abs());
    if count < 0 { base.saturating_sub(change) } else { base.saturating_add(change) }
}

/// A host's position within one [`Cluster`], in id order.
pub(crate) type HostIndex = u32;

/// The hosts, their loads, and aggregates over both.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Sorted by id.
    hosts: Vec<Host>,
    loads: Vec<Load>,
    ids: Vec<NodeId>,
    /// For each id prefix, the index of the first host with that prefix or a greater one.
    prefix_starts: Vec<HostIndex>,
    /// Dense copies of host fields that planning reads for every host of a zone.
    capacities: Vec<Resources>,
    open: Vec<bool>,
    pub(crate) keys: Vec<u64>,
    pub(crate) weights: Vec<u32>,
    /// Index into `zones`.
    pub(crate) zone_of: Vec<u32>,
    pub(crate) zones: Vec<Zone>,
    pub(crate) totals: Totals,
    /// Hosts that accept no new replicas but still run some.
    pub(crate) closed_and_loaded: BTreeSet<HostIndex>,
    /// Hosts whose engine is slow.
    pub(crate) slow: BTreeSet<HostIndex>,
    /// Replicas with a replicated volume ([`Request::volume`]) on each host that has any.
    stateful: BTreeMap<NodeId, u32>,
    /// The replicas on each host of the services that have constraints on [`Neighbors`](crate::Neighbors).
    neighbors: BTreeMap<(NodeId, ServiceId), u32>,
}

/// The hosts of one zone that accept new replicas.
#[derive(Clone, Debug, Default)]
pub(crate) struct Zone {
    pub(crate) key: u64,
    /// Sorted by (weight, id), so that hosts of equal weight are adjacent.
    pub(crate) open: Vec<HostIndex>,
    /// Sum of the weights of `open`.
    pub(crate) weight: u64,
}

/// Sums over a set of hosts, for averages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) hosts: u64,
    pub(crate) weight: u64,
    pub(crate) capacity: Resources,
    pub(crate) reserved: Resources,
    pub(crate) tasks: u64,
}

impl Totals {
    pub(crate) fn add_host(&mut self, host: &Host, weight: u32, load: &Load) {
        self.hosts += 1;
        self.weight = self.weight.saturating_add(u64::from(weight));
        self.capacity = add_scaled(self.capacity, host.capacity, 1);
        self.add_load(load);
    }

    fn remove_host(&mut self, host: &Host, weight: u32, load: &Load) {
        self.hosts -= 1;
        self.weight = self.weight.saturating_sub(u64::from(weight));
        self.capacity = add_scaled(self.capacity, host.capacity, -1);
        self.remove_load(load);
    }

    /// Subtracts one replica.
    pub(crate) fn remove_replica(&mut self, request: &Request) {
        self.reserved = add_scaled(self.reserved, request.resources, -1);
        self.tasks = self.tasks.saturating_sub(1);
    }

    fn add_load(&mut self, load: &Load) {
        self.reserved = add_scaled(self.reserved, load.reserved, 1);
        self.tasks = self.tasks.saturating_add(u64::from(load.tasks));
    }

    fn remove_load(&mut self, load: &Load) {
        self.reserved = add_scaled(self.reserved, load.reserved, -1);
        self.tasks = self.tasks.saturating_sub(u64::from(load.tasks));
    }
}

impl Cluster {
    /// Builds a cluster with no load from the members of a view, in any order. If two hosts have the same id, the later
    /// one wins.
    pub fn new(hosts: impl IntoIterator<Item = Host>) -> Self {
        let hosts: BTreeMap<NodeId, Host> = hosts.into_iter().map(|host| (host.id, host)).collect();
        Self::build(hosts)
    }

    fn build(hosts: BTreeMap<NodeId, Host>) -> Self {
        let mut names: Vec<String> = hosts.values().map(|host| host.zone.clone()).collect();
        names.sort();
        names.dedup();
        let hosts: Vec<Host> = hosts.into_values().collect();
        let mut cluster = Self {
            ids: hosts.iter().map(|host| host.id).collect(),
            prefix_starts: prefix_starts(&hosts),
            capacities: hosts.iter().map(|host| host.capacity).collect(),
            open: hosts.iter().map(|host| host.accepts == Accepts::Yes).collect(),
            loads: vec![Load::default(); hosts.len()],
            keys: hosts.iter().map(|host| node_key(host.id)).collect(),
            weights: hosts.iter().map(Host::weight).collect(),
            zone_of: hosts.iter().map(|host| position_of(&names, &host.zone)).collect(),
            zones: names.iter().map(|n| Zone { key: name_key(n), ..Zone::default() }).collect(),
            totals: Totals::default(),
            closed_and_loaded: BTreeSet::new(),
            slow: BTreeSet::new(),
            stateful: BTreeMap::new(),
            neighbors: BTreeMap::new(),
            hosts,
        };
        cluster.recount();
        cluster.indexes().for_each(|idx| cluster.note_speed(idx));
        cluster
    }

    fn note_speed(&mut self, idx: HostIndex) {
        if self.host_at(idx).engine_labels.contains_key(crate::host::ENGINE_SLOW) {
            self.slow.insert(idx);
        } else {
            self.slow.remove(&idx);
        }
    }

    /// Recomputes the zones and totals.
    fn recount(&mut self) {
        self.totals = Totals::default();
        for zone in &mut self.zones {
            (zone.open, zone.weight) = (Vec::new(), 0);
        }
        let mut order: Vec<HostIndex> = self.indexes().filter(|idx| self.is_open(*idx)).collect();
        order.sort_by_key(|idx| (self.weight(*idx), *idx));
        for idx in order {
            let (i, weight) = (idx as usize, self.weight(idx));
            let zone = &mut self.zones[self.zone_of[i] as usize];
            zone.open.push(idx);
            zone.weight += u64::from(weight);
            self.totals.add_host(&self.hosts[i], weight, &self.loads[i]);
        }
    }

    /// Adds one replica of `request` to the load of `node`. Returns false if there is no such host.
    pub fn add_load(&mut self, node: NodeId, request: &Request) -> bool {
        self.count_stateful(node, request, 1);
        self.count_neighbor(node, request, 1);
        self.change_load(node, |load| load.add(request))
    }

    /// Removes one replica of `request` from the load of `node`. Returns false if there is no such host.
    pub fn remove_load(&mut self, node: NodeId, request: &Request) -> bool {
        self.count_stateful(node, request, -1);
        self.count_neighbor(node, request, -1);
        self.change_load(node, |load| load.remove(request))
    }

    fn count_stateful(&mut self, node: NodeId, request: &Request, change: i32) {
        if request.volume.is_none() || self.index(node).is_none() {
            return;
        }
        let count = self.stateful.remove(&node).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            self.stateful.insert(node, count);
        }
    }

    fn count_neighbor(&mut self, node: NodeId, request: &Request, change: i32) {
        if request.constraints.iter().all(|constraint| constraint.neighbors().is_none())
            || self.index(node).is_none()
        {
            return;
        }
        let key = (node, request.service);
        let count = self.neighbors.remove(&key).unwrap_or(0).saturating_add_signed(change);
        if count > 0 {
            self.neighbors.insert(key, count);
        }
    }

    /// The hosts of each service that has constraints on [`Neighbors`](crate::Neighbors).
    pub fn neighbors(&self) -> impl Iterator<Item = (NodeId, ServiceId)> + '_ {
        self.neighbors.keys().copied()
    }

    /// Whether the host has a replica of one of these services.
    pub(crate) fn has_any(&self, idx: HostIndex, services: &BTreeSet<ServiceId>) -> bool {
        let node = self.id(idx);
        let mut here = self.neighbors.range((node, ServiceId(0))..=(node, ServiceId(u128::MAX)));
        here.any(|((_, service), _)| services.contains(service))
    }

    /// The number of replicas with a replicated volume on `node`, over all services.
    pub fn stateful(&self, node: NodeId) -> u32 {
        self.stateful.get(&node).copied().unwrap_or(0)
    }

    /// Replaces the load of `node`. Returns false if there is no such host.
    pub fn set_load(&mut self, node: NodeId, load: Load) -> bool {
        self.change_load(node, |old| *old = load)
    }

    fn change_load(&mut self, node: NodeId, change: impl FnOnce(&mut Load)) -> bool {
        let Some(idx) = self.index(node) else { return false };
        let open = self.is_open(idx);
        let load = &mut self.loads[idx as usize];
        if open {
            self.totals.remove_load(load);
        }
        change(load);
        if open {
            self.totals.add_load(load);
        } else {
            self.note_closed(idx);
        }
        true
    }

    fn note_closed(&mut self, idx: HostIndex) {
        if !self.is_open(idx) && self.load_at(idx).tasks > 0 {
            self.closed_and_loaded.insert(idx);
        } else {
            self.closed_and_loaded.remove(&idx);
        }
    }

    /// Opens or closes one host incrementally. Returns false if there is no such host.
    pub fn set_accepts(&mut self, node: NodeId, accepts: Accepts) -> bool {
        let Some(idx) = self.index(node) else { return false };
        let i = idx as usize;
        let (was_open, is_open) = (self.open[i], accepts == Accepts::Yes);
        self.open[i] = is_open;
        self.hosts[i].accepts = accepts;
        if was_open == is_open {
            return true;
        }
        let weight = self.weights[i];
        let zone = &mut self.zones[self.zone_of[i] as usize];
        let weights = &self.weights;
        let position =
            zone.open.binary_search_by_key(&(weight, idx), |o| (weights[*o as usize], *o));
        match position {
            Ok(position) if !is_open => {
                zone.open.remove(position);
                zone.weight -= u64::from(weight);
                self.totals.remove_host(&self.hosts[i], weight, &self.loads[i]);
            }
            Err(position) if is_open => {
                zone.open.insert(position, idx);
                zone.weight += u64::from(weight);
                self.totals.add_host(&self.hosts[i], weight, &self.loads[i]);
            }
            _ => {}
        }
        self.note_closed(idx);
        true
    }

    /// Inserts or updates hosts. New hosts have no load, and existing ones keep theirs. Takes constant work per host,
    /// unless a host is new or its zone or capacity has changed, which rebuilds the whole index.
    pub fn put(&mut self, hosts: impl IntoIterator<Item = Host>) {
        let mut moved: BTreeMap<NodeId, Host> = BTreeMap::new();
        for host in hosts {
            let known = self.index(host.id).map(|idx| (idx, self.host_at(idx)));
            match known.filter(|(_, k)| k.zone == host.zone && k.capacity == host.capacity) {
                Some((idx, _)) => {
                    self.set_accepts(host.id, host.accepts.clone());
                    self.hosts[idx as usize] = host;
                    self.note_speed(idx);
                }
                None => _ = moved.insert(host.id, host),
            }
        }
        if moved.is_empty() {
            return;
        }
        let loads: BTreeMap<NodeId, Load> =
            self.ids.iter().copied().zip(std::mem::take(&mut self.loads)).collect();
        let mut hosts: BTreeMap<NodeId, Host> =
            self.ids.iter().copied().zip(std::mem::take(&mut self.hosts)).collect();
        hosts.append(&mut moved);
        let (stateful, neighbors) =
            (std::mem::take(&mut self.stateful), std::mem::take(&mut self.neighbors));
        *self = Self { stateful, neighbors, ..Self::build(hosts) };
        for (node, load) in loads {
            self.set_load(node, load);
        }
    }

    /// Returns all hosts in id order.
    pub fn hosts(&self) -> impl ExactSizeIterator<Item = &Host> {
        self.hosts.iter()
    }

    pub fn host(&self, node: NodeId) -> Option<&Host> {
        self.index(node).map(|idx| self.host_at(idx))
    }

    pub fn load(&self, node: NodeId) -> Option<&Load> {
        self.index(node).map(|idx| self.load_at(idx))
    }

    pub(crate) fn index(&self, node: NodeId) -> Option<HostIndex> {
        let first = id_prefix(node, self.prefix_starts.len().checked_sub(2)?);
        // Ids are uniformly distributed digests, so each prefix has about one host.
        let range = self.prefix_starts[first] as usize..self.prefix_starts[first + 1] as usize;
        let idx = self.ids[range.clone()].binary_search(&node).ok()?;
        HostIndex::try_from(range.start + idx).ok()
    }

    pub(crate) fn indexes(&self) -> Range<HostIndex> {
        // More than `u32::MAX` hosts would not fit in memory.
        0..HostIndex::try_from(self.hosts.len()).unwrap_or(HostIndex::MAX)
    }

    pub(crate) fn host_at(&self, idx: HostIndex) -> &Host {
        &self.hosts[idx as usize]
    }

    pub(crate) fn load_at(&self, idx: HostIndex) -> &Load {
        &self.loads[idx as usize]
    }

    pub(crate) fn capacity(&self, idx: HostIndex) -> Resources {
        self.capacities[idx as usize]
    }

    pub(crate) fn id(&self, idx: HostIndex) -> NodeId {
        self.ids[idx as usize]
    }

    pub(crate) fn weight(&self, idx: HostIndex) -> u32 {
        self.weights[idx as usize]
    }

    pub(crate) fn is_open(&self, idx: HostIndex) -> bool {
        self.open[idx as usize]
    }
}

/// Returns the id's leading bits as a value in `0..=max`, where `max + 1` is a power of two.
fn id_prefix(node: NodeId, max: usize) -> usize {
    let bits = usize::BITS - max.leading_zeros();
    (node.0 >> 64).checked_shr(64 - bits).unwrap_or(0) as usize
}

fn prefix_starts(hosts: &[Host]) -> Vec<HostIndex> {
    let values = hosts.len().next_power_of_two();
    let mut prefix_starts = Vec::with_capacity(values + 1);
    for value in 0..=values {
        let idx = hosts.partition_point(|host| id_prefix(host.id, values - 1) < value);
        prefix_starts.push(idx as HostIndex);
    }
    prefix_starts
}

/// Returns the position of `name`, which must be in the sorted list.
fn position_of(names: &[String], name: &str) -> u32 {
    names.binary_search_by(|other| other.as_str().cmp(name)).map_or(0, |idx| idx as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Closed;
    use crate::tests::worlds::{GIB, host, request};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn index_finds_exactly_the_known_hosts(
            ids in proptest::collection::btree_set(any::<u128>(), 0..40),
            // Clustered ids, as a malicious peer might choose.
            close in proptest::collection::btree_set(0..20u128, 0..10),
            other: u128,
        ) {
            let ids: Vec<u128> = ids.union(&close).copied().collect();
            let host = |id: &u128| Host { id: NodeId(*id), ..host(0, "", 4, 8) };
            let cluster = Cluster::new(ids.iter().rev().map(host));
            for (idx, id) in ids.iter().enumerate() {
                prop_assert_eq!(cluster.index(NodeId(*id)), Some(idx as HostIndex));
            }
            prop_assert_eq!(cluster.index(NodeId(other)).is_some(), ids.contains(&other));
        }

        #[test]
        fn incremental_totals_equal_recomputed_totals(
            changes in proptest::collection::vec((0..6u32, 0..6u8, 0..3u64), 0..60),
        ) {
            let hosts: Vec<Host> = (0..6).map(|n| host(n, ["a", "b"][n as usize % 2], 4, 8)).collect();
            let mut cluster = Cluster::new(hosts.clone());
            for (idx, change, size) in changes {
                let node = hosts[idx as usize].id;
                let mut request = request(1);
                request.resources = Resources { cpu_milli: size * 100, memory_bytes: size * GIB };
                match change {
                    0 | 1 => prop_assert!(cluster.add_load(node, &request)),
                    2 => prop_assert!(cluster.remove_load(node, &request)),
                    3 => {
                        let zone = ["a", "b", "c"][size as usize];
                        cluster.put([Host { zone: zone.to_owned(), ..hosts[idx as usize].clone() }]);
                    }
                    _ if size == 0 => prop_assert!(cluster.set_accepts(node, Accepts::Yes)),
                    _ => prop_assert!(cluster.set_accepts(node, Accepts::No(Closed::Paused))),
                }
            }
            let mut recomputed = cluster.clone();
            recomputed.recount();
            prop_assert_eq!(recomputed.totals, cluster.totals);
            let closed = cluster.indexes().filter(|idx| !cluster.is_open(*idx));
            let loaded = closed.filter(|idx| cluster.load_at(*idx).tasks > 0).collect();
            prop_assert_eq!(&cluster.closed_and_loaded, &loaded);
            for (recomputed, incremental) in recomputed.zones.iter().zip(&cluster.zones) {
                prop_assert_eq!((&recomputed.open, recomputed.weight), (&incremental.open, incremental.weight));
            }
        }
    }
}
