//! Address pools for tasks that are about to start. A task gets one address per network from this node's blocks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::NetworkId;

use crate::desired::local_networks::LocalNetwork;
use crate::io::network::engine::EngineLocalNetwork;
use crate::node::Node;
use crate::tasks::addresses::{AddressAllocator, AddressPool};
use crate::tasks::start::TaskSpec;

/// Why a task cannot keep its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AddressConflict {
    /// Another node now owns the block. The task is replaced start-first by a task with a new address.
    BlockLost,
    /// The engine's network must be recreated, so the task has to stop first.
    NetworkRecreated,
}

impl Node {
    pub(crate) fn address_allocator(&self) -> AddressAllocator {
        if !self.peers.profile().has_networks() {
            let reason = "this node uses the process runtime, which does not support cluster networks or ports published on every node: run the service on nodes with Docker, or remove its networks and ports";
            return AddressAllocator {
                unsupported: Some(reason.to_owned()),
                ..AddressAllocator::default()
            };
        }
        // After a service leaves its last network, its tasks keep their addresses until they are replaced: a retried
        // start may find a container that the first request created with those addresses.
        if self.view.attached().is_empty() && self.networking.taken.is_empty() {
            return AddressAllocator::default();
        }
        let ids = self.view.networks().iter().map(|network| network.id);
        AddressAllocator {
            pools: ids.map(|id| (id, self.pool(id))).collect(),
            ingress: self.view.networks().ingress().map(|network| network.id),
            apart: self.apart_networks(),
            unsupported: None,
        }
    }

    fn apart_networks(&self) -> BTreeMap<NetworkId, EngineLocalNetwork> {
        let all = self.view.networks().engine_local().values();
        let to_engine_network = |apart: &LocalNetwork| EngineLocalNetwork {
            id: apart.id,
            name: apart.name.clone(),
            spec: Arc::clone(&apart.spec),
        };
        all.map(|apart| (apart.id, to_engine_network(apart))).collect()
    }

    fn pool(&self, id: NetworkId) -> Result<AddressPool, String> {
        let network =
            self.view.networks().get(id).ok_or_else(|| format!("network {id} not found"))?;
        if let Some(reason) = &network.unusable {
            return Err(reason.clone());
        }
        if self.networking.recreating.contains(&id) {
            return Err(format!("network {} is being recreated on this node", network.name));
        }
        let engine = self.engine_network(id).ok_or_else(|| {
            let none = self.networking.exhausted.get(&id).cloned();
            none.unwrap_or_else(|| format!("network {} is being set up on this node", network.name))
        })?;
        let blocks = self.networking.own_blocks.get(&id).into_iter().flatten().enumerate();
        let settled = blocks.filter(|(_, block)| block.is_confirmed());
        let all = settled.flat_map(|(n, block)| network.layout.task_addresses(block.index, n == 0));
        let free = all.filter(|address| self.is_free(id, *address)).collect();
        let all = self.networking.exhausted.get(&id).cloned();
        Ok(AddressPool { engine, free, exhausted: all, fallback_dns: self.other_gateway(id) })
    }

    /// Whether one of the task's networks has neither a free address on this node nor a block left to allocate.
    pub(crate) fn has_no_address_for(&self, task_spec: &TaskSpec) -> bool {
        let ingress = self.view.networks().ingress().filter(|_| task_spec.published);
        let required = task_spec.networks.iter().copied().chain(ingress.map(|network| network.id));
        let mut full = required.filter(|id| self.networking.exhausted.contains_key(id));
        full.any(|id| self.pool(id).map_or(true, |pool| pool.free.is_empty()))
    }

    /// The gateway of another live node on the network. Picks the next node in id order to spread the load.
    fn other_gateway(&self, id: NetworkId) -> Option<Ipv4Addr> {
        let layout = self.view.networks().get(id)?.layout;
        let blocks_by_node = self.view.blocks().get(&id)?;
        let live = |node: &membership::id::NodeId| {
            *node != self.me && self.view.members().holds_claims(*node)
        };
        let after =
            blocks_by_node.range((std::ops::Bound::Excluded(self.me), std::ops::Bound::Unbounded));
        let next = after.chain(blocks_by_node.range(..self.me)).find(|(node, _)| live(node));
        let first = next.and_then(|(_, blocks)| blocks.first().filter(|b| b.since.is_some()))?;
        layout.gateway(first.index)
    }

    /// Returns the reason, if any, why a task cannot keep its addresses.
    pub(crate) fn address_conflict(
        &self,
        addresses: &[(NetworkId, Ipv4Addr)],
    ) -> Option<AddressConflict> {
        let conflict_of = |(id, address): &(NetworkId, Ipv4Addr)| {
            let network = self.view.networks().get(*id)?;
            if self.networking.recreating.contains(id) {
                return Some(AddressConflict::NetworkRecreated);
            }
            let own_blocks = self.networking.own_blocks.get(id)?;
            let index = network.layout.block_of(*address);
            let kept = own_blocks.iter().any(|block| Some(block.index) == index);
            (!kept).then_some(AddressConflict::BlockLost)
        };
        let all: Vec<AddressConflict> = addresses.iter().filter_map(conflict_of).collect();
        let recreated = all
            .contains(&AddressConflict::NetworkRecreated)
            .then_some(AddressConflict::NetworkRecreated);
        recreated.or(all.first().copied())
    }
}
