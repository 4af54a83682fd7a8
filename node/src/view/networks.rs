//! What a node says of itself about networks: which blocks of addresses it has, and which addresses its tasks.

use std::net::Ipv4Addr;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use membership::wire::{self, Versioned, WireError};
use serde::{Deserialize, Serialize};

use crate::desired::attached::Attached;
use crate::io::network::picture::Wireguard;
use crate::slot::Slot;
use crate::view::View;

/// The value of a [`membership::fact::FactKey::Blocks`] fact: what the node has of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    /// The first one has the node's own address in it.
    pub blocks: Vec<Block>,
}

impl Versioned for Blocks {
    const TAG: u8 = b'b';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// One block of a network's subnet, as its holder says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Block {
    /// Which one of the subnet's.
    pub index: u32,
    /// Since when its addresses are used; `None` while the node still waits for somebody with a better right.
    pub since: Option<Wall>,
}

/// The value of a [`membership::fact::FactKey::Endpoints`] fact: some of a service's tasks on the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoints {
    pub endpoints: Vec<Endpoint>,
}

impl Versioned for Endpoints {
    const TAG: u8 = b'e';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// The value of a [`membership::fact::FactKey::Containers`] fact: who is on a network without a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containers {
    pub containers: Vec<Named>,
}

impl Versioned for Containers {
    const TAG: u8 = b'n';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// A container with what it is called on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    pub address: Ipv4Addr,
    /// Its own name comes first.
    pub names: Vec<String>,
}

/// How far a task with an address is. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointPhase {
    Starting,
    /// It serves.
    Ready,
    /// It is about to stop: what is connected goes on, nothing new is sent there.
    Draining,
}

/// One task with its addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub task: TaskId,
    pub slot: Slot,
    pub phase: EndpointPhase,
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
}

impl View {
    /// Which blocks a member has of a network, as it says.
    ///
    /// # Errors
    /// When the value cannot be read; what the member said before stands.
    pub(crate) fn take_blocks(
        &mut self,
        owner: NodeId,
        network: NetworkId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let blocks = value.map(wire::decode::<Blocks>).transpose()?;
        let all = self.blocks.entry(network).or_default();
        match blocks {
            Some(blocks) => drop(all.insert(owner, blocks.blocks)),
            None => drop(all.remove(&owner)),
        }
        if all.is_empty() {
            self.blocks.remove(&network);
        }
        self.network_news = true;
        Ok(())
    }

    /// How a member is reached by WireGuard, as it says.
    ///
    /// # Errors
    /// As [`Self::take_blocks`].
    pub(crate) fn take_wireguard(
        &mut self,
        owner: NodeId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        match value.map(wire::decode::<Wireguard>).transpose()? {
            Some(wireguard) => drop(self.wireguards.insert(owner, wireguard)),
            None => drop(self.wireguards.remove(&owner)),
        }
        self.network_news = true;
        Ok(())
    }

    /// Which containers of a network on a member no service started, as it says.
    ///
    /// # Errors
    /// As [`Self::take_blocks`].
    pub(crate) fn take_containers(
        &mut self,
        owner: NodeId,
        network: NetworkId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        match value.map(wire::decode::<Containers>).transpose()? {
            Some(said) => drop(self.containers.insert((network, owner), said.containers)),
            None => drop(self.containers.remove(&(network, owner))),
        }
        self.network_news = true;
        Ok(())
    }

    /// Which of a service's tasks with addresses a member runs, as it says.
    ///
    /// # Errors
    /// As [`Self::take_blocks`].
    pub(crate) fn take_endpoints(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        part: u16,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let said = value.map(wire::decode::<Endpoints>).transpose()?;
        self.set_endpoints(owner, service, part, said.unwrap_or_default().endpoints);
        Ok(())
    }

    pub(crate) fn set_endpoints(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        part: u16,
        endpoints: Vec<Endpoint>,
    ) {
        let key = (service, owner, part);
        if endpoints.is_empty() {
            self.endpoints.remove(&key);
        } else {
            self.endpoints.insert(key, endpoints);
        }
        self.network_news = true;
    }

    /// Brings what services and networks have to do with each other up to date.
    pub(crate) fn refresh_attached(&mut self) {
        if std::mem::take(&mut self.attached_changed) {
            self.attached = Attached::of(&self.services, &self.networks);
            self.network_news = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use membership::id::NodeId;
    use membership::wire;

    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn layouts_are_what_they_were() {
        let blocks = Blocks {
            blocks: vec![
                Block { index: 9, since: Some(Wall(700)) },
                Block { index: 300, since: None },
            ],
        };
        let bytes = wire::encode(&blocks).unwrap();
        assert_eq!(hex(&bytes), "6201020901fbbc02fb2c0100");
        assert_eq!(wire::decode::<Blocks>(&bytes).unwrap(), blocks);
        let endpoints = Endpoints {
            endpoints: vec![
                Endpoint {
                    task: TaskId(1),
                    slot: Slot::Index(2),
                    phase: EndpointPhase::Ready,
                    addresses: vec![(NetworkId(3), Ipv4Addr::new(10, 5, 0, 9))],
                },
                Endpoint {
                    task: TaskId(4),
                    slot: Slot::Node(NodeId(5)),
                    phase: EndpointPhase::Draining,
                    addresses: Vec::new(),
                },
            ],
        };
        let bytes = wire::encode(&endpoints).unwrap();
        assert_eq!(hex(&bytes), "6501020100020101030a0500090401050200");
        assert_eq!(wire::decode::<Endpoints>(&bytes).unwrap(), endpoints);
        let wireguard = Wireguard { public_key: [7; 32], port: 4792 };
        let bytes = wire::encode(&wireguard).unwrap();
        assert_eq!(hex(&bytes), format!("7701{}fbb812", "07".repeat(32)));
        assert_eq!(wire::decode::<Wireguard>(&bytes).unwrap(), wireguard);
        let named = Named { address: Ipv4Addr::new(10, 5, 0, 9), names: vec!["db".to_owned()] };
        let containers = Containers { containers: vec![named] };
        let bytes = wire::encode(&containers).unwrap();
        assert_eq!(hex(&bytes), "6e01010a05000901026462");
        assert_eq!(wire::decode::<Containers>(&bytes).unwrap(), containers);
    }
}
