//! The probe schedule: round-robin while all members respond, and all at once when one does not.
//!
//! An idle node sends two probes per round regardless of how many members it observes, so a cluster of thirty costs
//! each node as much as a cluster of three. Together, a member's observers still probe it twice per round. The first to
//! miss a response requests indirect probes from all the others, which wakes them, so a crash is detected about as fast
//! as without idling. An observer that misses this request notices by itself within [`MAX_PROBE_GAP`] rounds.
//!
//! An overloaded node stays idle and probes responsive members less often. It still probes a failing member in every
//! round, so a crash is detected almost as fast. A stand-in can have hundreds of targets, so it also probes silent ones less often.

use super::Timing;
use super::edge::EdgeHistory;
use crate::id::NodeId;

/// Probes per round on an idle node.
const IDLE_PROBES: usize = 2;
/// Every member is probed at least once in this many rounds.
const MAX_PROBE_GAP: usize = 5;

#[derive(Clone, Debug, Default)]
pub(super) struct ProbeSchedule {
    round: u64,
    /// The last round in which all members are probed.
    awake_until: u64,
    /// The number of times that the interval for responsive members is added to itself, because this node is overloaded.
    pub(super) slowdown: u64,
}

impl ProbeSchedule {
    pub(super) fn begin_round(&mut self) {
        self.round += 1;
    }

    /// Switches to probing all members after a sign of trouble. Returns whether some were being skipped.
    pub(super) fn wake(&mut self, target_count: usize, timing: &Timing) -> bool {
        let was_idle = self.is_idle() && target_count > IDLE_PROBES;
        self.awake_until = self.round + u64::from(timing.window);
        was_idle
    }

    fn is_idle(&self) -> bool {
        self.round > self.awake_until
    }

    /// Returns whether the `nth` member that `me` observes is probed in this round.
    pub(super) fn is_due(
        &self,
        me: NodeId,
        edge: &EdgeHistory,
        nth: usize,
        target_count: usize,
        timing: &Timing,
    ) -> bool {
        let is_relaxed = self.is_idle() || self.slowdown > 0;
        let period_rounds = if edge.is_silent() {
            timing.down_probe_every.max(1)
        } else if is_relaxed && edge.is_healthy(timing) {
            target_count.div_ceil(IDLE_PROBES).min(MAX_PROBE_GAP) as u64
        } else if is_relaxed && edge.is_stand_in() && edge.is_responsive() {
            MAX_PROBE_GAP as u64
        } else {
            1
        };
        let is_settled = edge.is_responsive() || edge.is_silent() || edge.is_slow();
        // An overloaded node stretches only the periods that do not delay the detection of a failure much.
        let can_wait = edge.is_healthy(timing) || edge.is_stand_in() && is_settled;
        let period_rounds =
            if can_wait { period_rounds * (1 + self.slowdown) } else { period_rounds };
        // Offset by the node's id, so that nodes that started together do not probe the same member simultaneously.
        (u64::from(me.0 as u32) + self.round + nth as u64).is_multiple_of(period_rounds)
    }
}
