//! The times at which a member has recovered from being down.

use std::collections::VecDeque;

use super::Timing;
use crate::time::Instant;

/// Maximum number of recoveries remembered per member.
const MAX_FLAPS: usize = 32;

pub(super) fn record_flap(flaps: &mut VecDeque<Instant>, now: Instant) {
    flaps.push_back(now);
    if flaps.len() > MAX_FLAPS {
        flaps.pop_front();
    }
}

pub(super) fn recent_flaps(flaps: &VecDeque<Instant>, timing: &Timing, now: Instant) -> usize {
    flaps.iter().filter(|at| now.since(**at) < timing.flap_memory).count()
}
