//! Finds a host for a replica that cannot go to any host that has its data, so that the data can be copied there first.
//!
//! The member of a group has no standby copy. The standby of another service with a limit per host may be on a host that is full.

use std::collections::BTreeSet;

use membership::id::NodeId;
use placement::{Request, admits, plan};
use shoal_model::slot::Slot;

use crate::desired::services::Service;
use crate::view::View;
use crate::view::volume_placement::require;

impl View {
    /// Keeps each member of a group off the hosts that have the data of the others, even while those are not running.
    pub(super) fn keep_members_apart(&self, service: &Service, request: &mut Request) {
        let Some(spec) = service.active().filter(|spec| spec.is_member_group) else { return };
        let homes: BTreeSet<NodeId> = service.slot_writers().map(|(_, writer)| writer).collect();
        if homes.is_empty() {
            return;
        }
        for index in spec.gaps.slots(spec.replicas) {
            let own = service.writer_terms.get(&index).map(|term| term.writer);
            require(self.cluster(), request, index, |id| own == Some(id) || !homes.contains(&id));
        }
    }

    /// The host that would take a slot from `from` if it had the data. A host that is already getting a copy is preferred.
    pub(crate) fn move_target(
        &self,
        service: &Service,
        index: u32,
        from: NodeId,
        is_excluded: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let holders = self.occupancy(service.id)?.other_holders(index);
        let mut request = self.request(service.id, service.active()?);
        self.keep_members_apart(service, &mut request);
        require(self.cluster(), &mut request, index, |id| id != from && !is_excluded(id));
        let can_take = |id: &NodeId| {
            let count = holders.values().filter(|holder| holder.node == *id).count();
            admits(self.cluster(), &request, *id, index, count as u32).is_ok()
        };
        // The record of the volume's writer lists the hosts that have, or are getting, a standby copy.
        let term = service.bundle_of(Slot::Index(index)).and_then(|bundle| bundle.term());
        let standbys = term.into_iter().flat_map(|term| term.in_sync.iter().chain(&term.copies));
        if let Some(standby) = standbys.copied().find(can_take) {
            return Some(standby);
        }
        plan(self.cluster(), &request, &holders, &[index]).owners().next()
    }
}
