//! Handles the responses to probes and port checks, and other members' requests for indirect probes.

use super::edge::EdgeHistory;
use super::{Detector, ProbeAction, ReportAggregator};
use crate::id::NodeId;
use crate::time::Instant;

impl Detector {
    /// Handles `Message::Ack`. If it answers an indirect probe, returns the action that relays it to the requester. An
    /// ack that arrives after the timeout still shows that the member is alive, and clears its failures.
    pub fn on_ack(
        &mut self,
        aggregator: &mut ReportAggregator,
        from: NodeId,
        seq: u64,
        now: Instant,
    ) -> Option<ProbeAction> {
        let is_new = self.probes.was_sent(seq)
            && self.observed.get_mut(&from).is_some_and(|edge| edge.note_ack(seq));
        if self.probes.complete(from, seq) {
            self.record_success(aggregator, from, now);
            return None;
        }
        let relayed_ack = self.probes.complete_relay(from, seq);
        // The probe is no longer in flight, but its ack still shows that the member is alive.
        let is_late_ack = is_new && relayed_ack.is_none();
        if is_late_ack && let Some(edge) = self.observed.get_mut(&from) {
            let was_failing = edge.is_down() || edge.is_failing();
            edge.forgive(&self.timing);
            self.note_slow_member(aggregator, now);
            if was_failing {
                self.update(aggregator, now);
            }
        }
        relayed_ack
    }

    /// Handles `Message::PingFor` and returns the probe to send. Returns `None` for unknown nodes, or if too many
    /// indirect probes are in flight. May [require an early tick](Self::needs_tick).
    pub fn on_ping_for(
        &mut self,
        aggregator: &ReportAggregator,
        requester: NodeId,
        seq: u64,
        target: NodeId,
        now: Instant,
    ) -> Option<ProbeAction> {
        let are_members =
            aggregator.members.contains_key(&requester) && aggregator.members.contains_key(&target);
        if !are_members || target == self.me {
            return None;
        }
        if self.expects_response(target) && self.wake(now) {
            self.catch_up_probe = Some(target);
        }
        self.probes.relay(requester, seq, target, now)
    }

    /// Notes the sender of a `Message::IndirectAck`. It is asked again for the next indirect probe of `target`, because a
    /// random choice would mostly miss the only member that reaches both sides of a partial partition.
    pub fn note_helper(&mut self, helper: NodeId, target: NodeId) {
        if let Some(edge) = self.observed.get_mut(&target) {
            edge.helper = Some(helper);
        }
    }

    /// Handles `Message::IndirectAck` from a helper.
    pub fn on_indirect_ack(
        &mut self,
        aggregator: &mut ReportAggregator,
        target: NodeId,
        seq: u64,
        now: Instant,
    ) {
        if self.probes.complete(target, seq) {
            // The direct ack may still arrive, and is then not late.
            self.observed.get_mut(&target).map(|edge| edge.note_ack(seq));
            self.record_success(aggregator, target, now);
        }
    }

    fn record_success(&mut self, aggregator: &mut ReportAggregator, target: NodeId, now: Instant) {
        if let Some(edge) = self.observed.get_mut(&target) {
            let old_state = (edge.is_down(), edge.is_failing());
            edge.record(false, &self.timing);
            // Most responses do not change the edge's state.
            if old_state != (edge.is_down(), edge.is_failing()) {
                self.update(aggregator, now);
            }
        }
    }

    /// Handles the result of [`ProbeAction::AskHost`]. `refused` means that the host reported the port closed. Timeouts
    /// need not be reported.
    pub fn on_host_answer(
        &mut self,
        aggregator: &mut ReportAggregator,
        target: NodeId,
        refused: bool,
        now: Instant,
    ) {
        // One timeout proves nothing, since the response may be lost. A host counts as silent only after several checks
        // without a refusal.
        if refused && let Some(edge) = self.observed.get_mut(&target) {
            edge.note_port_refused();
            self.update(aggregator, now);
        }
    }

    /// Handles a port check in which `target`'s kernel accepted the connection, so the process exists.
    pub fn on_port_open(
        &mut self,
        aggregator: &mut ReportAggregator,
        target: NodeId,
        now: Instant,
    ) {
        if let Some(edge) = self.observed.get_mut(&target) {
            edge.note_port_open(now, &self.timing);
            self.note_slow_member(aggregator, now);
            self.update(aggregator, now);
        }
    }

    /// Worsens this node's health if many members seem slow. Either its own inputs are queueing up, which no late tick
    /// reveals, or the whole cluster is overloaded.
    fn note_slow_member(&mut self, aggregator: &ReportAggregator, now: Instant) {
        let is_slow =
            |(id, edge): &(&NodeId, &EdgeHistory)| edge.is_slow() && aggregator.is_live(**id);
        let slow_count = self.observed.iter().filter(is_slow).count();
        let are_many_slow = slow_count >= 2 && 5 * slow_count >= self.observed.len();
        if are_many_slow {
            self.health.worsen(now);
        }
    }
}
