//! The network facts that a node publishes: its address blocks and the addresses of its tasks.

use std::net::Ipv4Addr;

use membership::id::{NetworkId, TaskId};
use membership::time::Wall;
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_model::slot::Slot;

/// The value of a [`membership::fact::FactKey::Blocks`] fact: the node's blocks of one network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocks {
    /// The first block contains the node's own address.
    pub blocks: Vec<Block>,
}

impl Versioned for Blocks {
    const TAG: u8 = b'b';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// One block of a network's subnet, as published by its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Block {
    /// The index of the block within the subnet.
    pub index: u32,
    /// Since when its addresses are in use; `None` while the node waits for competing claims.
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

/// The value of a [`membership::fact::FactKey::Containers`] fact: the node's standalone containers on a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Containers {
    pub containers: Vec<NamedContainer>,
}

impl Versioned for Containers {
    const TAG: u8 = b'n';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// A standalone container with its address and names on a network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedContainer {
    pub address: Ipv4Addr,
    /// The container's name, followed by its aliases.
    pub names: Vec<String>,
}

/// The lifecycle phase of a task with an address. Append only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndpointPhase {
    Starting,
    /// The task is ready to serve.
    Ready,
    /// The task is about to stop. Existing connections continue, but it gets no new ones.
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

#[cfg(test)]
mod tests {
    use membership::id::NodeId;
    use membership::wire;
    use shoal_model::io::network::config::Wireguard;

    use super::*;

    #[test]
    fn wire_layouts_are_stable() {
        let blocks = Blocks {
            blocks: vec![
                Block { index: 9, since: Some(Wall(700)) },
                Block { index: 300, since: None },
            ],
        };
        let bytes = wire::encode(&blocks).unwrap();
        assert_eq!(hex::encode(&bytes), "6201020901fbbc02fb2c0100");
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
        assert_eq!(hex::encode(&bytes), "6501020100020101030a0500090401050200");
        assert_eq!(wire::decode::<Endpoints>(&bytes).unwrap(), endpoints);
        let wireguard = Wireguard { public_key: [7; 32], port: 4792 };
        let bytes = wire::encode(&wireguard).unwrap();
        assert_eq!(hex::encode(&bytes), format!("7701{}fbb812", "07".repeat(32)));
        assert_eq!(wire::decode::<Wireguard>(&bytes).unwrap(), wireguard);
        let named =
            NamedContainer { address: Ipv4Addr::new(10, 5, 0, 9), names: vec!["db".to_owned()] };
        let containers = Containers { containers: vec![named] };
        let bytes = wire::encode(&containers).unwrap();
        assert_eq!(hex::encode(&bytes), "6e01010a05000901026462");
        assert_eq!(wire::decode::<Containers>(&bytes).unwrap(), containers);
    }
}
