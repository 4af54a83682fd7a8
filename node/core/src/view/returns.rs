//! Decides which facts of a member that was down still describe running tasks.
//!
//! The facts of a member's earlier incarnation stay valid for some seconds after it restarts, because containers outlive
//! shoal. If the member was down, they have probably died with its host, so they get no traffic until it publishes them again.
//!
//! After a network partition a member can return in the same incarnation, and then publishes nothing. A rebooted host
//! looks the same at first, because its acks can overtake its facts. The old facts therefore count again only after a delay.

use std::collections::BTreeMap;

use membership::fact::FactKey;
use membership::id::{Incarnation, NodeId};
use membership::member::MemberState;
use membership::time::Instant;

use crate::view::View;
use crate::view::members::StateChange;

/// The time, in takeover delays, in which the new incarnation of a returned member becomes known.
const SETTLE_DELAYS: u64 = 2;

#[derive(Clone, Debug, Default)]
pub(super) struct Returns {
    /// For each member that has been down, the first incarnation whose tasks may be running.
    floors: BTreeMap<NodeId, Incarnation>,
    /// The members that have just returned, and when their incarnation counts as known.
    settling: BTreeMap<NodeId, Instant>,
}

impl Returns {
    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.settling.values().copied().min()
    }
}

impl View {
    /// Whether a member published this fact before it was down, and may have lost its containers since.
    pub(crate) fn predates_outage(&self, member: NodeId, key: FactKey) -> bool {
        let Some(mut floor) = self.returns.floors.get(&member).copied() else { return false };
        if self.returns.settling.contains_key(&member) {
            floor = floor.max(self.incarnation_of(member));
        }
        self.facts.get(member, key).is_some_and(|fact| fact.incarnation < floor)
    }

    /// The process of a member that has published a fact.
    pub(crate) fn reporter_of(&self, member: NodeId, key: FactKey) -> Incarnation {
        self.facts.get(member, key).map_or(Incarnation(0), |fact| fact.incarnation)
    }

    pub(super) fn track_return(&mut self, change: &StateChange, at: Instant) {
        if change.to == MemberState::Down {
            let next_incarnation = Incarnation(self.incarnation_of(change.id).0.saturating_add(1));
            self.returns.floors.insert(change.id, next_incarnation);
            self.returns.settling.remove(&change.id);
        } else if change.from == MemberState::Down {
            self.returns.settling.insert(change.id, at + self.takeover_delay * SETTLE_DELAYS);
        }
    }

    pub(super) fn settle_returns(&mut self, at: Instant) {
        let settled_members = self.returns.settling.iter().filter(|(_, until)| **until <= at);
        for member in Vec::from_iter(settled_members.map(|(member, _)| *member)) {
            self.returns.settling.remove(&member);
            // If the member has returned without a restart, this lowers the floor, and its facts count again.
            self.returns.floors.insert(member, self.incarnation_of(member));
            self.network_changed = true;
        }
    }

    pub(crate) fn incarnation_of(&self, member: NodeId) -> Incarnation {
        self.members.get(member).map(|member| member.incarnation).unwrap_or_default()
    }
}
