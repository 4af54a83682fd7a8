//! Local health: how much this node's own delays should make it distrust its observations (Lifeguard: Dadgar, Phillips,
//! Currey, 2017).
//!
//! The score rises when the node's loop is late, when it has to refute a verdict, and when many members respond late. It
//! falls while none of this happens. A node with a high score probes less and waits longer, so that a shortage of CPU
//! does not create more work. The score is bounded, so the last survivor still makes progress.
//!
//! The score ranges from 0 to 8. It is one of several measures that make the recovery from a stall cost less CPU time
//! than an overloaded cluster has to spare, because the recovery would otherwise cause the next stall:
//!
//! - A helper that has relayed an indirect probe is asked again. One host can then bridge a partial partition.
//! - A late ack clears an edge's failures, so a slow member gets no indirect probes and no extra ones.
//! - A stall is reported only after 8 s, because each of the ten reports is a broadcast.
//! - Late responses on a new edge do not alert the other observers, and in a larger cluster a helper does not dial for
//!   an indirect probe. One slow member therefore does not busy the others.
//! - An overloaded node that accuses more than ten members reports at most once per probe timeout.
//! - After a stall, a node asks three peers for the facts that it lacks, by a checksum per member. A node that is often
//!   late does this only after longer stalls.
//! - Facts are forwarded per batch of inputs, so a node that falls behind sends fewer messages.
//! - A token bucket limits takeovers that are in doubt, which bounds the damage of false verdicts.

use crate::time::{Instant, Millis};

/// The score of a node that is constantly late.
pub const MAX_HEALTH_SCORE: u32 = 8;
/// The score falls by one in this time.
const RECOVERY_STEP: Millis = Millis(5_000);
/// Events within this time have the same cause and count once.
const SAME_CAUSE: Millis = Millis(250);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LocalHealth {
    /// The score right after the last event, and the time of that event.
    last_event: Option<(u32, Instant)>,
}

impl LocalHealth {
    /// Returns the score, from 0 (healthy) to [`MAX_HEALTH_SCORE`].
    pub(super) fn score(&self, now: Instant) -> u32 {
        self.last_event.map_or(0, |(score, at)| {
            let recovery_steps = now.since(at).0 / RECOVERY_STEP.0;
            score.saturating_sub(u32::try_from(recovery_steps).unwrap_or(u32::MAX))
        })
    }

    pub(super) fn worsen(&mut self, now: Instant) {
        if self.last_event.is_none_or(|(_, at)| now.since(at) >= SAME_CAUSE) {
            self.last_event = Some(((self.score(now) + 1).min(MAX_HEALTH_SCORE), now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn score_is_bounded_and_recovers() {
        let mut health = LocalHealth::default();
        health.worsen(Instant(0));
        health.worsen(Instant(100));
        assert_eq!(health.score(Instant(100)), 1, "one stall counts once");
        (1..=20).for_each(|second| health.worsen(Instant(second * 1_000)));
        let scores = [20_000, 25_000, 59_999, 60_000].map(|at| health.score(Instant(at)));
        assert_eq!(scores, [MAX_HEALTH_SCORE, 7, 1, 0]);
    }
}
