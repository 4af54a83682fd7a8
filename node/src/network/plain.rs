//! Containers that people start themselves on networks of the cluster: their names are known on every host.
//!
//! The engine of a host says which there are; the node tells the others by one fact for each network, and draws what it
//! hears of them into its own picture.

use std::collections::{BTreeMap, BTreeSet};

use membership::fact::FactKey;
use membership::id::{NetworkId, NodeId};
use membership::time::Now;
use membership::wire;

use crate::io::network::picture::{Network, Plain};
use crate::io::runtime::PlainContainer;
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::view::networks::{Containers, Named};

impl Node {
    /// The engine said who is there: all of them.
    pub(crate) fn plain_found(&mut self, containers: Vec<PlainContainer>, now: Now) {
        if containers == self.networking.plain {
            return;
        }
        let before = std::mem::replace(&mut self.networking.plain, containers);
        let all = before.iter().chain(&self.networking.plain);
        let networks: BTreeSet<NetworkId> =
            all.flat_map(|one| one.on.iter().map(|(network, ..)| *network)).collect();
        for network in networks {
            self.publish_containers(network);
        }
        self.networking.stale = true;
        self.networking.wake = Some(now.at);
    }

    fn publish_containers(&mut self, network: NetworkId) {
        let mut containers: Vec<Named> = self
            .plain_here(network)
            .map(|one| Named { address: one.address, names: one.names })
            .collect();
        let all = containers.len();
        let value = loop {
            if containers.is_empty() {
                break None;
            }
            match wire::encode(&Containers { containers: containers.clone() }) {
                Ok(bytes) => break Some(bytes),
                Err(_) => drop(containers.pop()),
            }
        };
        if containers.len() < all {
            let text = format!(
                "there are {all} containers without a service on one network here, and a node can tell the others of {} of them: the names of the rest are known on this host only",
                containers.len()
            );
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
        self.publish_bytes(FactKey::Containers { network }, value);
    }

    /// This host's own on a network.
    fn plain_here(&self, network: NetworkId) -> impl Iterator<Item = Plain> {
        self.networking.plain.iter().flat_map(move |one| {
            let on = one.on.iter().filter(move |(on, ..)| *on == network);
            on.map(|(network, address, further)| Plain {
                network: *network,
                address: *address,
                names: one.names.iter().chain(further).cloned().collect(),
                here: one.addresses.clone(),
                asks: one.asks.clone(),
            })
        })
    }

    pub(crate) fn pictured_containers(
        &self,
        networks: &BTreeMap<NetworkId, Network>,
    ) -> Vec<Plain> {
        let mut all = Vec::new();
        for network in networks.keys().copied() {
            all.extend(self.plain_here(network));
            let said =
                self.view.containers().range((network, NodeId(0))..=(network, NodeId(u128::MAX)));
            let others = said.filter(|((_, node), _)| *node != self.me && self.may_serve(*node));
            all.extend(others.flat_map(|(_, containers)| containers).map(|one| Plain {
                network,
                address: one.address,
                names: one.names.clone(),
                here: Vec::new(),
                asks: Vec::new(),
            }));
        }
        all
    }
}
