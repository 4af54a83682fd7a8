//! Which members reach each other only through a relay.

use std::collections::BTreeSet;

use membership::id::NodeId;
use shoal_model::io::paths::Obstacle;

use crate::view::View;

/// The exceptions from a full mesh of direct connections.
#[derive(Clone, Debug, Default)]
pub struct RelayMap {
    /// The pairs without a direct connection, with the lower id first.
    pub(crate) indirect: BTreeSet<(NodeId, NodeId)>,
    not_relaying: BTreeSet<NodeId>,
}

impl RelayMap {
    pub(crate) fn of(view: &View) -> Self {
        let mut map = Self::default();
        for (id, report) in view.path_reports() {
            // A translated address is still a direct connection.
            let indirect =
                report.obstacles.iter().filter(|(_, obstacle)| **obstacle != Obstacle::Translated);
            map.indirect.extend(indirect.map(|(peer, _)| (*id.min(peer), *id.max(peer))));
            if report.refuses_relaying {
                map.not_relaying.insert(*id);
            }
        }
        map
    }

    fn is_direct(&self, first: NodeId, second: NodeId) -> bool {
        !self.indirect.contains(&(first.min(second), first.max(second)))
    }

    pub(crate) fn can_relay(&self, relay: NodeId, first: NodeId, second: NodeId) -> bool {
        !self.not_relaying.contains(&relay)
            && self.is_direct(relay, first)
            && self.is_direct(relay, second)
    }

    /// Splits members into the connected components of their direct connections.
    pub(crate) fn components(&self, mut members: BTreeSet<NodeId>) -> Vec<Vec<NodeId>> {
        let mut components = Vec::new();
        while let Some(first) = members.pop_first() {
            let mut component = Vec::new();
            let mut pending = vec![first];
            while let Some(member) = pending.pop() {
                let (neighbors, remaining_members): (BTreeSet<_>, _) =
                    members.into_iter().partition(|other| self.is_direct(member, *other));
                members = remaining_members;
                pending.extend(neighbors);
                component.push(member);
            }
            components.push(component);
        }
        components
    }
}
