//! Observed state: the facts that a node publishes about itself.
//!
//! A fact is one value under one key, written only by the node that it describes. It is pushed over open connections as
//! soon as it changes, and chitchat repairs missed pushes. chitchat lets any member write any key, so each fact has an
//! increasing sequence number and is signed by its owner; relays forward the signature.
//!
//! Values must be small: chitchat silently stops delivering a node's later keys after a value that exceeds one message.
//! Data that can grow (claims) is split across several keys.

use serde::{Deserialize, Serialize};
use serde_bytes::Bytes;

use crate::id::{CellId, Incarnation, NetworkId, NodeId, ServiceId};
use crate::record::{Key, Kind};
use crate::wire;

/// Maximum size of a fact's value in bytes, before text encoding.
pub const MAX_FACT_BYTES: usize = 12 * 1024;

const SIGNING_DOMAIN: &[u8] = b"shoal fact 1\0";

/// The subject of a fact. Append only: the order is part of the wire format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FactKey {
    /// [`crate::member::Profile`]: name, address, capacity, labels, versions. Changes rarely.
    Profile,
    /// [`crate::member::Health`]: engine state, leaving, record root. Changes occasionally.
    Health,
    /// [`crate::detector::EdgeReport`]: the observed members that do not respond to this node.
    Edges,
    /// The node's claims on slots of one service, in parts of at most [`MAX_FACT_BYTES`].
    Claims { service: ServiceId, part: u16 },
    /// Tasks of one service that ended on this node, newest first.
    History { service: ServiceId },
    /// The address blocks of a network that the node owns.
    Blocks { network: NetworkId },
    /// The addresses of the node's tasks of one service, split into the same parts as its claims.
    Endpoints { service: ServiceId, part: u16 },
    /// The node's WireGuard endpoint, if its kernel supports WireGuard.
    Wireguard,
    /// The node's standalone containers (not started by a service) on one network.
    Containers { network: NetworkId },
    /// The status of each container of the node's pods of one service.
    Pods { service: ServiceId, part: u16 },
    /// The floating addresses that the node holds or could hold.
    Addresses,
    /// Whether the node is behind NAT, and the members that it does not reach at their advertised addresses.
    Paths,
    /// The subnets and routes of the node's host, and the MTU of its link.
    Subnets,
    /// The node's tasks of one service that pass its primary probe.
    Primaries { service: ServiceId },
}

impl FactKey {
    /// Returns the key of the service or network that the fact refers to, if any.
    pub fn about(&self) -> Option<Key> {
        match self {
            Self::Claims { service, .. }
            | Self::History { service }
            | Self::Pods { service, .. }
            | Self::Primaries { service }
            | Self::Endpoints { service, .. } => Some(Key { kind: Kind::Service, id: service.0 }),
            Self::Blocks { network } | Self::Containers { network } => {
                Some(Key { kind: Kind::Network, id: network.0 })
            }
            Self::Profile
            | Self::Health
            | Self::Edges
            | Self::Addresses
            | Self::Wireguard
            | Self::Subnets
            | Self::Paths => None,
        }
    }
}

/// A fact with its owner's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedFact {
    pub cell: CellId,
    pub owner: NodeId,
    pub incarnation: Incarnation,
    /// Incremented at every publication within one incarnation, across all keys.
    pub seq: u64,
    pub key: FactKey,
    /// `None` withdraws the key.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
    /// Ed25519 over [`SignedFact::signed_bytes`]; empty only inside the simulator.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl SignedFact {
    /// Returns true if this fact is newer than `other`, which must have the same owner and key.
    pub fn supersedes(&self, other: &Self) -> bool {
        (self.incarnation, self.seq) > (other.incarnation, other.seq)
    }
    /// Returns the bytes that the signature covers: a domain separation prefix, then every other field.
    pub fn signed_bytes(&self) -> Vec<u8> {
        let value = self.value.as_deref().map(Bytes::new);
        let covered = (self.cell, self.owner, self.incarnation, self.seq, self.key, value);
        let mut bytes = SIGNING_DOMAIN.to_vec();
        bytes.extend(wire::canonical_bytes(&covered));
        bytes
    }
}
