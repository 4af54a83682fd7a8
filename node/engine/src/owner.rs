//! The identity with which this node marks its containers, networks and processes.

use membership::id::{ClusterId, NodeId};

/// The two IDs that a container must carry for this node to manage it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster: ClusterId,
    pub node: NodeId,
}
