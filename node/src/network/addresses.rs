//! Addresses for tasks that are about to start: one on each network, from this node's blocks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::NetworkId;

use crate::desired::apart::Apart;
use crate::io::network::engine::ApartNetwork;
use crate::node::Node;
use crate::tasks::addresses::{Handout, Pool};
use crate::tasks::start::Recipe;

/// Why a task cannot keep its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// Its block is another node's: it is replaced by one with another address, which starts beside it.
    Lost,
    /// The engine's network has to be made anew: it has to go first.
    Remade,
}

impl Node {
    pub(crate) fn handout(&self) -> Handout {
        if !self.peers.profile().has_networks() {
            let why = "this node runs plain processes (the process runtime), which cannot be on networks of the cluster or publish ports on every node: run the service on nodes with Docker, or leave networks and ports out";
            return Handout { none: Some(why.to_owned()), ..Handout::default() };
        }
        // Tasks keep their addresses when their service has left its last network, until they are replaced: what is ordered
        // again may have been made with them at the first order.
        if self.view.attached().is_empty() && self.networking.taken.is_empty() {
            return Handout::default();
        }
        let ids = self.view.networks().iter().map(|network| network.id);
        Handout {
            pools: ids.map(|id| (id, self.pool(id))).collect(),
            ingress: self.view.networks().ingress().map(|network| network.id),
            apart: self.apart_networks(),
            none: None,
        }
    }

    fn apart_networks(&self) -> BTreeMap<NetworkId, ApartNetwork> {
        let all = self.view.networks().apart().values();
        let ordered = |apart: &Apart| ApartNetwork {
            id: apart.id,
            name: apart.name.clone(),
            spec: Arc::clone(&apart.spec),
        };
        all.map(|apart| (apart.id, ordered(apart))).collect()
    }

    fn pool(&self, id: NetworkId) -> Result<Pool, String> {
        let network =
            self.view.networks().get(id).ok_or_else(|| format!("network {id} not found"))?;
        if let Some(why) = &network.unusable {
            return Err(why.clone());
        }
        if self.networking.remade.contains(&id) {
            return Err(format!("network {} is being made anew on this node", network.name));
        }
        let engine = self.engine_network(id).ok_or_else(|| {
            let none = self.networking.without.get(&id).cloned();
            none.unwrap_or_else(|| format!("network {} is being set up on this node", network.name))
        })?;
        let blocks = self.networking.here.get(&id).into_iter().flatten().enumerate();
        let settled = blocks.filter(|(_, block)| block.is_settled());
        let all = settled.flat_map(|(n, block)| network.cut.for_tasks(block.index, n == 0));
        let free = all.filter(|address| self.is_free(id, *address)).collect();
        let all = self.networking.without.get(&id).cloned();
        Ok(Pool { engine, free, all, other: self.other_gateway(id) })
    }

    /// Whether a network that a task is to be on has no address left for this node, and no block that it could take.
    pub(crate) fn has_no_address_for(&self, recipe: &Recipe) -> bool {
        let ingress = self.view.networks().ingress().filter(|_| recipe.published);
        let wanted = recipe.networks.iter().copied().chain(ingress.map(|network| network.id));
        let mut full = wanted.filter(|id| self.networking.without.contains_key(id));
        full.any(|id| self.pool(id).map_or(true, |pool| pool.free.is_empty()))
    }

    /// The address of another live node on the network: the next one in the order of ids, so that not all ask one.
    fn other_gateway(&self, id: NetworkId) -> Option<Ipv4Addr> {
        let cut = self.view.networks().get(id)?.cut;
        let said = self.view.blocks().get(&id)?;
        let live = |node: &membership::id::NodeId| {
            *node != self.me && self.view.members().holds_claims(*node)
        };
        let after = said.range((std::ops::Bound::Excluded(self.me), std::ops::Bound::Unbounded));
        let next = after.chain(said.range(..self.me)).find(|(node, _)| live(node));
        let first = next.and_then(|(_, blocks)| blocks.first().filter(|b| b.since.is_some()))?;
        cut.gateway(first.index)
    }

    /// Whether a task may keep the addresses that it has.
    pub(crate) fn trouble(&self, addresses: &[(NetworkId, Ipv4Addr)]) -> Option<Trouble> {
        let one = |(id, address): &(NetworkId, Ipv4Addr)| {
            let network = self.view.networks().get(*id)?;
            if self.networking.remade.contains(id) {
                return Some(Trouble::Remade);
            }
            let mine = self.networking.here.get(id)?;
            let index = network.cut.block_of(*address);
            let kept = mine.iter().any(|block| Some(block.index) == index);
            (!kept).then_some(Trouble::Lost)
        };
        let all: Vec<Trouble> = addresses.iter().filter_map(one).collect();
        let remade = all.contains(&Trouble::Remade).then_some(Trouble::Remade);
        remade.or(all.first().copied())
    }
}
