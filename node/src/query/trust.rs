//! Queries about token rotations and revocations.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::record::{Digest, Kind};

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
