//! How often each member is probed: in turn while all answer, all at once when one does not.
//!
//! A node at rest sends two probes a round however many members it observes, so an idle cluster of thirty costs each node what
//! one of three does. The observers of a member together still ask it twice a round. The first to miss an answer asks all the
//! others to help, which wakes them: a crash is found about as soon as if none had rested. One that this call does not reach
//! misses an answer itself within [`SLOWEST`] rounds.

use super::Timing;
use super::edge::Observed;
use crate::id::NodeId;

/// Probes in a round of a node at rest.
const AT_REST: usize = 2;
/// Every member is probed at least once in so many rounds.
const SLOWEST: usize = 5;

#[derive(Clone, Debug, Default)]
pub(super) struct Pace {
    round: u64,
    /// The last round in which everybody is probed.
    awake_until: u64,
}

impl Pace {
    pub(super) fn begin_round(&mut self) {
        self.round += 1;
    }

    /// Something may be wrong. Whether the node was leaving some of the members that it observes out until now.
    pub(super) fn wake(&mut self, observed: usize, timing: &Timing) -> bool {
        let rested = self.is_resting() && observed > AT_REST;
        self.awake_until = self.round + u64::from(timing.window);
        rested
    }

    fn is_resting(&self) -> bool {
        self.round > self.awake_until
    }

    /// Whether a member is probed in this round. It is the `nth` of those that `me` observes.
    pub(super) fn is_due(
        &self,
        me: NodeId,
        edge: &Observed,
        nth: usize,
        observed: usize,
        timing: &Timing,
    ) -> bool {
        let every = if edge.is_silent() {
            timing.down_probe_every.max(1)
        } else if self.is_resting() && edge.is_sound(timing) {
            observed.div_ceil(AT_REST).min(SLOWEST) as u64
        } else {
            1
        };
        // By its own id, so that nodes which started together do not ask the same member together.
        (u64::from(me.0 as u32) + self.round + nth as u64).is_multiple_of(every)
    }
}
