//! Positive evidence that an observed member is reachable, for decisions that need a majority.
//!
//! The absence of failures proves little: an overloaded node probes rarely, and discards probes when it is late. A member
//! is therefore *confirmed* only while it has answered a recent probe, sent after the latest loss of a member.

use std::collections::VecDeque;

use super::{Detector, Timing};
use crate::id::NodeId;
use crate::time::Instant;

#[derive(Clone, Debug, Default)]
pub(super) struct Confirmations {
    /// Probes from this sequence number on were sent after the latest loss of a member.
    after_loss: u64,
    /// The time and the first sequence number of the latest rounds, oldest first.
    rounds: VecDeque<(Instant, u64)>,
    /// Whether the next round probes all unconfirmed members.
    is_requested: bool,
}

impl Confirmations {
    /// Notes a round that starts with the probe `seq`. If confirmation was requested, returns the first probe that counts.
    pub(super) fn begin_round(&mut self, seq: u64, now: Instant, timing: &Timing) -> Option<u64> {
        if self.rounds.len() > timing.window as usize {
            self.rounds.pop_front();
        }
        self.rounds.push_back((now, seq));
        std::mem::take(&mut self.is_requested).then(|| self.first_valid(now, timing))
    }

    /// Returns the first probe whose response confirms a member. An idle node probes each member twice per window.
    fn first_valid(&self, now: Instant, timing: &Timing) -> u64 {
        let max_age = timing.probe_interval * u64::from(timing.window);
        let oldest_recent_round = self.rounds.iter().find(|(at, _)| now.since(*at) <= max_age);
        // Without a recent round, no response confirms a member.
        oldest_recent_round.map_or(u64::MAX, |(_, seq)| self.after_loss.max(*seq))
    }
}

impl Detector {
    /// Notes that `member` was declared down. Other members may have been lost with it.
    pub fn note_loss(&mut self, member: NodeId) {
        let silent_from = self.observed.get(&member).and_then(|edge| edge.silent_from);
        let after_loss = &mut self.confirmations.after_loss;
        *after_loss = silent_from.unwrap_or(self.probes.next_seq()).max(*after_loss);
    }

    /// Returns whether this node observes `target`, and has no response to a probe that is recent and was sent after the
    /// [latest loss](Self::note_loss).
    pub fn is_unconfirmed(&self, target: NodeId, now: Instant) -> bool {
        let first_valid_seq = self.confirmations.first_valid(now, &self.timing);
        self.observed.get(&target).is_some_and(|edge| !edge.has_acked(first_valid_seq))
    }

    /// Makes the next round probe the [unconfirmed](Self::is_unconfirmed) members, even if this node is overloaded.
    pub fn request_confirmation(&mut self) {
        self.confirmations.is_requested = true;
    }
}
