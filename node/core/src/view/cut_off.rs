//! Finds the members that would lose the cluster if another one were removed for good.
//!
//! Hosts behind different NAT routers find each other only through a member that both can reach. A punched hole outlasts
//! that member, but not the next restart. A member that is cut off also never learns of a revocation.

use membership::id::NodeId;
use membership::paths::redial::newcomer_delay;
use membership::time::{Instant, Millis};
use shoal_model::io::network::encryption::is_private;
use shoal_model::io::paths::Obstacle;

use crate::view::View;
use crate::view::members::MemberEntry;
use crate::view::paths::UNREACHABLE_AFTER;

impl View {
    /// Returns the sorted names of the members, live or down, that need `removed` to reach this node's part of the cluster.
    pub(crate) fn cut_off_without(&self, removed: NodeId, at: Instant) -> Vec<String> {
        if !self.has_nat() || !self.members().get(removed).is_some_and(MemberEntry::is_member) {
            return Vec::new();
        }
        // A host behind NAT can relay, for example through a forwarded port. Only the current paths show that.
        let is_public = !self.may_be_behind_nat(removed);
        let mut unreached: Vec<NodeId> = self
            .members()
            .iter()
            .filter(|(id, member)| *id != removed && member.belongs())
            .map(|(id, _)| id)
            .filter(|id| is_public || self.is_responding(*id))
            .collect();
        // A restricted host cannot act as a relay.
        let connects_others = |id: &NodeId| self.is_responding(*id) && self.pool_of(*id).is_none();
        let me = self.owner.filter(|me| *me != removed);
        let Some(origin) = me.or(unreached.iter().copied().find(connects_others)) else {
            return Vec::new();
        };
        unreached.retain(|id| *id != origin);
        // A search from this node: whichever members it does not reach depend on the removed one.
        let mut pending = vec![origin];
        while let Some(from) = pending.pop() {
            let reached_members = unreached.extract_if(.., |to| {
                let is_direct = self.obstacle(from, *to) == Some(Obstacle::Translated);
                self.can_reconnect(from, *to, at) || (is_direct && !is_public)
            });
            pending.extend(reached_members.filter(connects_others));
        }
        let mut names = Vec::from_iter(unreached.into_iter().map(|id| self.node_name(id)));
        names.sort();
        names
    }

    /// Whether a live member and another one can open a connection without the help of a third.
    fn can_reconnect(&self, live: NodeId, other: NodeId, at: Instant) -> bool {
        if !self.may_be_behind_nat(other) {
            return true;
        }
        // `other` may be behind NAT, so it must be able to dial `live`, or they must be on one local network.
        match self.obstacle(live, other).or(self.obstacle(other, live)) {
            Some(Obstacle::Translated) => !self.may_be_behind_nat(live),
            Some(Obstacle::Relayed | Obstacle::Unreachable) => false,
            None if self.share_router(live, other) => true,
            // A member that is down may never have heard of the live one.
            None if !self.is_responding(other) => false,
            None => {
                !self.may_be_behind_nat(live)
                    || [live, other].iter().all(|id| self.has_reported_paths(*id, at))
            }
        }
    }

    /// Whether a member has been responding for so long that it would have reported a missing path.
    fn has_reported_paths(&self, id: NodeId, at: Instant) -> bool {
        let first_dial = newcomer_delay(self.members().count(), u16::MAX);
        let delay = Millis::from_secs(first_dial.as_secs()) + UNREACHABLE_AFTER * 2;
        self.members().get(id).is_some_and(|member| at >= member.since + delay)
    }

    /// This node may have no report from a member that went down before this node started.
    fn may_be_behind_nat(&self, id: NodeId) -> bool {
        let addr = self.members().get(id).and_then(MemberEntry::addr);
        let has_private_address = addr.is_none_or(|addr| is_private(addr.ip()));
        self.is_behind_nat(id) || (has_private_address && !self.path_reports().contains_key(&id))
    }

    fn share_router(&self, first: NodeId, second: NodeId) -> bool {
        let router = |id: NodeId| self.members().get(id)?.recorded_fingerprint()?.router;
        router(first).is_some() && router(first) == router(second)
    }
}
