//! Incrementally maintained counts of one service's replicas per host and zone, so that planning two lost slots out of
//! a hundred thousand does not recount the rest.

use std::collections::BTreeMap;

use membership::id::NodeId;

use crate::cluster::{Cluster, HostIndex};
use crate::hash::name_key;
use crate::host::Host;
use crate::plan::Holder;

/// The claimed slots of one service. Equal rosters give equal plans.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    /// The ready replicas of each host that has any.
    counts: BTreeMap<NodeId, HostCount>,
    /// The ready replicas per zone key.
    zones: BTreeMap<u64, u64>,
    settled: u64,
    /// Slots that are claimed and still starting.
    starting: BTreeMap<u32, NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct HostCount {
    replicas: u32,
    zone: u64,
}

impl Roster {
    /// Builds a roster from scratch, ignoring claims of nodes outside `cluster`.
    pub fn of(cluster: &Cluster, held: &BTreeMap<u32, Holder>) -> Self {
        let mut roster = Self::default();
        let mut counts = vec![0u32; cluster.keys.len()];
        for (slot, held) in held {
            match cluster.index(held.node) {
                Some(idx) if held.settled => counts[idx as usize] += 1,
                Some(_) => _ = roster.starting.insert(*slot, held.node),
                None => {}
            }
        }
        // Host indexes are in id order, which matches the map's order.
        let counts = cluster.indexes().zip(counts).filter(|(_, replicas)| *replicas > 0);
        roster.counts = counts
            .map(|(idx, replicas)| {
                let zone = cluster.zones[cluster.zone_of[idx as usize] as usize].key;
                *roster.zones.entry(zone).or_insert(0) += u64::from(replicas);
                roster.settled += u64::from(replicas);
                (cluster.id(idx), HostCount { replicas, zone })
            })
            .collect();
        roster
    }

    /// Records that `host` has claimed `slot`. Any previous claim must be removed first with [`Self::release`].
    pub fn hold(&mut self, slot: u32, host: &Host, settled: bool) {
        if !settled {
            self.starting.insert(slot, host.id);
            return;
        }
        let zone = name_key(&host.zone);
        // A host keeps the zone that it had when its first slot was counted.
        let count = self.counts.entry(host.id).or_insert(HostCount { replicas: 0, zone });
        count.replicas += 1;
        *self.zones.entry(count.zone).or_insert(0) += 1;
        self.settled += 1;
    }

    /// Removes the claim of `node` on `slot`. `settled` must be the value with which it was recorded.
    pub fn release(&mut self, slot: u32, node: NodeId, settled: bool) {
        if !settled {
            self.starting.remove(&slot);
            return;
        }
        let Some(count) = self.counts.get_mut(&node) else { return };
        let zone = count.zone;
        count.replicas -= 1;
        if count.replicas == 0 {
            self.counts.remove(&node);
        }
        if let Some(in_zone) = self.zones.get_mut(&zone) {
            *in_zone -= 1;
            if *in_zone == 0 {
                self.zones.remove(&zone);
            }
        }
        self.settled -= 1;
    }

    /// Returns the number of ready replicas.
    pub fn settled(&self) -> u64 {
        self.settled
    }

    /// Returns the number of ready replicas on one host.
    pub fn on(&self, node: NodeId) -> u32 {
        self.counts.get(&node).map_or(0, |count| count.replicas)
    }

    /// Returns the slots that are claimed but not ready, with their holders.
    pub fn starting(&self) -> impl Iterator<Item = (u32, NodeId)> + '_ {
        self.starting.iter().map(|(slot, node)| (*slot, *node))
    }

    /// Returns the hosts that have ready replicas, with their counts.
    pub(crate) fn hosts<'r>(
        &'r self,
        cluster: &'r Cluster,
    ) -> impl Iterator<Item = (HostIndex, u32)> + 'r {
        let counts = self.counts.iter();
        counts.filter_map(|(node, count)| Some((cluster.index(*node)?, count.replicas)))
    }

    /// Returns the number of ready replicas in the zone with this key.
    pub(crate) fn in_zone(&self, key: u64) -> u64 {
        self.zones.get(&key).copied().unwrap_or(0)
    }
}
