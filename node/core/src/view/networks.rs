//! The network facts that a node publishes: its address blocks and the addresses of its tasks.

use std::net::Ipv4Addr;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use membership::wire::{self, Versioned, WireError};
use serde::{Deserialize, Serialize};
use shoal_model::io::network::config::Wireguard;
use shoal_model::slot::Slot;

use crate::desired::attached::AttachmentIndex;
use crate::view::View;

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

impl View {
    /// Applies the blocks that a member published for a network.
    ///
    /// # Errors
    /// Fails if the value cannot be decoded. The member's previous value then stays in effect.
    pub(crate) fn apply_blocks(
        &mut self,
        owner: NodeId,
        network: NetworkId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let blocks = value.map(wire::decode::<Blocks>).transpose()?;
        let blocks_by_owner = self.blocks.entry(network).or_default();
        match blocks {
            Some(blocks) => drop(blocks_by_owner.insert(owner, blocks.blocks)),
            None => drop(blocks_by_owner.remove(&owner)),
        }
        if blocks_by_owner.is_empty() {
            self.blocks.remove(&network);
        }
        self.network_changed = true;
        Ok(())
    }

    /// Applies a member's published WireGuard key and port.
    ///
    /// # Errors
    /// As [`Self::apply_blocks`].
    pub(crate) fn apply_wireguard(
        &mut self,
        owner: NodeId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        match value.map(wire::decode::<Wireguard>).transpose()? {
            Some(wireguard) => drop(self.wireguards.insert(owner, wireguard)),
            None => drop(self.wireguards.remove(&owner)),
        }
        self.network_changed = true;
        Ok(())
    }

    /// Applies the standalone containers that a member published for a network.
    ///
    /// # Errors
    /// As [`Self::apply_blocks`].
    pub(crate) fn apply_containers(
        &mut self,
        owner: NodeId,
        network: NetworkId,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        match value.map(wire::decode::<Containers>).transpose()? {
            Some(decoded) => drop(self.containers.insert((network, owner), decoded.containers)),
            None => drop(self.containers.remove(&(network, owner))),
        }
        self.network_changed = true;
        Ok(())
    }

    /// Applies one part of the endpoints that a member published for a service.
    ///
    /// # Errors
    /// As [`Self::apply_blocks`].
    pub(crate) fn apply_endpoints(
        &mut self,
        owner: NodeId,
        service: ServiceId,
        part: u16,
        value: Option<&[u8]>,
    ) -> Result<(), WireError> {
        let decoded = value.map(wire::decode::<Endpoints>).transpose()?;
        self.set_endpoints(owner, service, part, decoded.unwrap_or_default().endpoints);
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
        self.service_entries.invalidate(service);
        self.service_entries.needs_config = true;
    }

    /// Recomputes the attachments of services to networks if they are stale.
    pub(crate) fn refresh_attached(&mut self) {
        if std::mem::take(&mut self.attached_changed) {
            self.attached =
                AttachmentIndex::of(&self.services, &self.networks, self.assets.documents());
            self.network_changed = true;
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
    fn wire_layouts_are_stable() {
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
        let named =
            NamedContainer { address: Ipv4Addr::new(10, 5, 0, 9), names: vec!["db".to_owned()] };
        let containers = Containers { containers: vec![named] };
        let bytes = wire::encode(&containers).unwrap();
        assert_eq!(hex(&bytes), "6e01010a05000901026462");
        assert_eq!(wire::decode::<Containers>(&bytes).unwrap(), containers);
    }
}
