//! The times at which the two sides of a network partition stop and start `fenced` replicas.
//!
//! Members can have different timing profiles, because operators change them host by host. A node stops its replicas
//! by the fastest profile of any member, and takes over by the slowest. Each rule alone would do if all members knew all
//! profiles. Together they also cover a host that is cut off before its new profile is known.

use std::collections::BTreeMap;

use membership::detector::Verdict;
use membership::id::NodeId;
use membership::time::Instant;
use shoal_model::slot::{Epoch, Slot, SlotId};
use shoal_model::spec::ServiceSpec;
use shoal_model::timing::FenceTimeouts;

use crate::view::View;
use crate::view::members::Members;

/// When this node gained and lost the majority.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MajorityTimes {
    /// When this process last gained a majority; `None` if it has never had one.
    gained_at: Option<Instant>,
    /// Since when there has been no majority without the members whose shoal process is gone or stalled.
    in_doubt_since: Option<Instant>,
    /// In a minority: the start of the fencing timeout.
    lost_at: Option<Instant>,
}

impl MajorityTimes {
    /// Updates the times after a change of the member states.
    ///
    /// A member whose process seems to be gone counts towards the majority during its grace period, so that a restart
    /// fences nothing. If it does not return, it may have been on the other side of a partition all along, and the grace
    /// period counts towards the fencing timeout.
    pub(super) fn update(
        &mut self,
        me: Option<NodeId>,
        members: &Members,
        verdicts: &BTreeMap<NodeId, Verdict>,
        timeouts: FenceTimeouts,
        at: Instant,
    ) {
        let running_members = members.iter().filter(|(id, member)| {
            let is_me = Some(*id) == me;
            let is_gone = !is_me && matches!(verdicts.get(id), Some(Verdict::ProcessGone { .. }));
            member.counts_as_alive(is_me) && !is_gone
        });
        let is_certain = members.is_majority(running_members.map(|(id, _)| id));
        let in_doubt_since = self.in_doubt_since.unwrap_or(at);
        self.in_doubt_since = if is_certain { None } else { Some(in_doubt_since) };
        if !members.has_majority() {
            // The timeout never ends in the past, so that tasks have time to stop before they are killed.
            let earliest_start = Instant(at.0.saturating_sub(timeouts.fence_after.0));
            self.lost_at.get_or_insert(in_doubt_since.max(earliest_start));
        } else if self.lost_at.is_some() || self.gained_at.is_none() {
            self.lost_at = None;
            self.gained_at = Some(at);
        }
    }
}

impl View {
    /// The timeouts after which this node stops its own replicas and writers.
    pub(crate) fn shortest_timeouts(&self) -> FenceTimeouts {
        self.membership.shortest_timeouts()
    }

    /// The timeouts after which this node assumes that another node has stopped.
    pub(crate) fn longest_timeouts(&self) -> FenceTimeouts {
        self.membership.longest_timeouts()
    }

    pub(crate) fn set_has_seeds(&mut self, has_seeds: bool) {
        self.membership.set_has_seeds(has_seeds);
    }

    /// Whether this node has yet to receive the records of the cluster that it was told to join. Until then it appears to be
    /// a majority by itself.
    pub(crate) fn is_joining(&self) -> bool {
        self.membership.is_joining()
    }

    pub(crate) fn minority_since(&self) -> Option<Instant> {
        self.membership.majority().lost_at
    }

    /// The time by which unreachable members have stopped a fenced slot that has been open here since `open_since`.
    ///
    /// While this node was in a minority, the slot's owner may have had the majority. The wait therefore starts again
    /// when this node gains one.
    pub(super) fn fenced_until(
        &self,
        slot_id: SlotId,
        spec: &ServiceSpec,
        open_since: Instant,
    ) -> Instant {
        let wait = self.longest_timeouts().fence_wait;
        // A job's slots open again with every run, which must not wait each time for a member that has long been unreachable.
        let lost = self
            .members()
            .iter()
            .filter(|(_, member)| member.is_member() && !member.state.holds_claims());
        let last_loss = lost.map(|(_, member)| member.since).max();
        let unknown_since = match last_loss {
            Some(last_loss) if spec.mode.is_job() => last_loss.min(open_since),
            _ => open_since,
        };
        let gained_at = self.membership.majority().gained_at.unwrap_or(unknown_since);
        let may_run = self.may_run_partitioned(slot_id);
        // A slot that has been claimed before may still run on its old node, so the full wait applies from when it
        // opened.
        if may_run && self.claims.highest(slot_id) > Epoch(0) {
            return open_since.max(unknown_since.max(gained_at) + wait);
        }
        // The other side may have claimed the slot while this node was cut off or not running. A node that has just
        // started sees that side as unstable until its own probes fail.
        let mut verdicts = self.aggregator().verdicts().values();
        if may_run || verdicts.any(|verdict| matches!(verdict, Verdict::Unstable { .. })) {
            return open_since.max(gained_at + wait);
        }
        open_since
    }

    /// Whether an unreachable member may be running the slot on the other side of a network partition.
    fn may_run_partitioned(&self, slot_id: SlotId) -> bool {
        let terms = self.services.get(slot_id.service).map(|service| &service.writer_terms);
        let writer = match slot_id.slot {
            Slot::Index(index) => terms.and_then(|terms| Some(terms.get(&index)?.writer)),
            Slot::Node(_) => None,
        };
        // Only the recorded writer of a volume can be running the slot.
        writer.map_or_else(
            || {
                self.members()
                    .iter()
                    .any(|(_, member)| member.is_member() && !member.state.holds_claims())
            },
            |writer| !self.members().holds_claims(writer),
        )
    }
}
