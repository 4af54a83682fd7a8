//! Queries about token rotations, revocations and users.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::id::NodeId;
use membership::record::{Digest, Kind, Record};
use shoal_model::access::Access;

use crate::node::Node;

/// The token rotations and revocations that a node has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustInfo {
    pub rotations: usize,
    /// The revoked nodes and their names.
    pub revoked: Vec<(NodeId, String)>,
    /// The ids of the immutable records. A member that has all of them enforces every revocation that this node knows.
    pub records: BTreeSet<Digest>,
}

impl Node {
    /// The current users and namespaces. Every change replaces the `Arc`.
    pub fn access(&self) -> &Arc<Access> {
        self.env.view.access()
    }

    /// The records of a backup: all but the tombstones.
    pub fn live_records(&self) -> Vec<Record> {
        self.env.view.registers().iter().filter(|record| !record.is_tombstone()).cloned().collect()
    }

    pub fn trust(&self) -> TrustInfo {
        let view = &self.env.view;
        let entries = view.registers().live(Kind::Entry);
        let immutable = entries.filter(|(_, record)| record.key.is_immutable());
        TrustInfo {
            rotations: view.trust().rotations(),
            revoked: view.trust().revoked().iter().map(|id| (*id, view.node_name(*id))).collect(),
            records: immutable.map(|(id, _)| Digest(id)).collect(),
        }
    }
}
