//! The nodes that were refused because they are older than the previous release.
//!
//! Both sides keep dialling, so each node is logged once, and listed until it connects or stops answering.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use membership::id::NodeId;
use tokio::time::Instant;
use tracing::warn;

use crate::dial_error::DialError;

/// Longer than the delay between two dials, even in the largest cluster.
const EXPIRY: Duration = Duration::from_secs(180);
/// More nodes would only repeat the same advice.
const MAX_NODES: usize = 20;

/// The latest refusal of each node, and its time.
#[derive(Debug, Default)]
pub(crate) struct OutdatedNodes(BTreeMap<NodeId, (DialError, Instant)>);

impl OutdatedNodes {
    /// `addr` is the node's advertised address, and `protocol` its highest version.
    pub(crate) fn note(&mut self, node: NodeId, addr: SocketAddr, protocol: u16, now: Instant) {
        self.0.retain(|_, (_, at)| now < *at + EXPIRY);
        let error = DialError::Outdated { addr, protocol };
        if !self.0.contains_key(&node) {
            if self.0.len() >= MAX_NODES {
                return;
            }
            warn!(%node, "{error}");
        }
        self.0.insert(node, (error, now));
    }

    pub(crate) fn forget(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    pub(crate) fn list(&self, now: Instant) -> Vec<DialError> {
        let current = self.0.values().filter(|(_, at)| now < *at + EXPIRY);
        current.map(|(error, _)| error.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_listed_for_as_long_as_it_is_refused() {
        let (mut nodes, start) = (OutdatedNodes::default(), Instant::now());
        let addr = SocketAddr::from(([10, 0, 0, 1], 7946));
        (0..100).for_each(|node| nodes.note(NodeId(node), addr, 21, start));
        assert_eq!(nodes.list(start).len(), MAX_NODES);
        nodes.note(NodeId(0), addr, 21, start + EXPIRY / 2);
        assert_eq!(nodes.list(start + EXPIRY), [DialError::Outdated { addr, protocol: 21 }]);
        assert_eq!(nodes.list(start + EXPIRY * 2), []);
    }
}
