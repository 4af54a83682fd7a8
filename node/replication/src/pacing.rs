//! Decides when the writers of a volume may be frozen for one standby, and for how long.
//!
//! Every freeze, whether it succeeds or not, is followed by a pause in proportion to its length. A volume that needs long
//! freezes is therefore replicated less often, at the same cost to its service.

use membership::time::{Instant, Millis};

/// Minimum interval between rounds.
pub const ROUND_INTERVAL: Millis = Millis(5_000);
/// A burst of changes that takes longer than this to read is sent without a freeze.
const USUAL_FREEZE: Millis = Millis(450);
/// Containers are frozen for at most 1/`FREEZE_SHARE` of the time, for all standbys together.
const FREEZE_SHARE: u64 = 20;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The freeze of the last round, or the limit of a later one that failed. `None` if changes were sent without a freeze since then.
    last_freeze: Option<Millis>,
    round_at: Instant,
    freeze_at: Instant,
}

impl Pacing {
    /// When the next round of a running task may be read. A forced round does not wait for the usual interval.
    pub(super) fn next_round(&self, is_forced: bool) -> Instant {
        if is_forced { self.freeze_at } else { self.freeze_at.max(self.round_at) }
    }

    /// The limit for the next freeze. What remains after a catch-up can only be read in a freeze, so it gets `max`.
    pub(super) fn limit(&self, max: Millis) -> Millis {
        self.last_freeze.map_or(max, |last| USUAL_FREEZE.max(last * 2).min(max))
    }

    pub(super) fn note_catch_up(&mut self) {
        self.last_freeze = None;
    }

    /// The interval counts from the snapshot, so that standbys that share snapshots fall into step.
    pub(super) fn note_comparison(&mut self, at: Instant, age: Millis) {
        self.round_at = at + Millis(ROUND_INTERVAL.0.saturating_sub(age.0));
    }

    pub(super) fn note_round(&mut self, frozen: Millis) {
        self.last_freeze = Some(frozen);
    }

    /// Doubles the limit, of which the containers have a part to become frozen. A process in a slow `fsync` needs longer.
    pub(super) fn note_failed_freeze(&mut self, limit: Millis) {
        self.last_freeze = Some(limit);
    }

    pub(super) fn note_freeze(&mut self, frozen: Millis, standbys: u64, at: Instant) {
        self.freeze_at = at + frozen * (FREEZE_SHARE * standbys);
    }
}
