//! Self-suspicion: a node considers its own health before accusing others (Lifeguard: Dadgar, Phillips, Currey, 2017).
//!
//! A node suspects itself if most of its probes fail or if its own loop has stalled. Either suspends accusations and
//! failover for a bounded time. The bound lets the last survivor of three continue alone, and keeps a host that is
//! always slightly late from being silenced permanently.

use super::Timing;
use crate::time::{Instant, Millis};

/// The cooldown after a suspension for a stall, as a multiple of its length. During the cooldown, only a stall at least
/// as long as a suspension starts another.
const COOLDOWN_FACTOR: u64 = 3;

#[derive(Clone, Debug, Default)]
pub(super) struct SelfSuspicion {
    /// The time since which most probes have been failing, ignoring brief recoveries.
    isolated_since: Option<Instant>,
    /// The time since which most probes have been succeeding; `None` while most fail.
    recovered_since: Option<Instant>,
    stall_hold_until: Option<Instant>,
}

impl SelfSuspicion {
    /// Records how many of the members that should respond are currently failing.
    pub(super) fn observe(
        &mut self,
        failing_count: usize,
        target_count: usize,
        now: Instant,
        timing: &Timing,
    ) {
        if 2 * failing_count > target_count {
            self.isolated_since.get_or_insert(now);
            self.recovered_since = None;
        } else {
            let since = *self.recovered_since.get_or_insert(now);
            // Members declared down no longer count, which looks like a recovery until the next ones fail. Wait, so
            // that one cause does not trigger two suspensions.
            if now >= since + timing.self_suspect_hold {
                self.isolated_since = None;
            }
        }
    }

    /// Returns true if most of the members that should respond are failing.
    pub(super) fn is_isolated(&self) -> bool {
        self.isolated_since.is_some() && self.recovered_since.is_none()
    }

    /// Records that the loop stalled for `late`.
    pub(super) fn on_stall(&mut self, late: Millis, now: Instant, timing: &Timing) {
        let hold = timing.self_suspect_hold;
        let has_cooled_down =
            self.stall_hold_until.is_none_or(|end| now >= end + hold * COOLDOWN_FACTOR);
        if has_cooled_down || late >= hold {
            self.stall_hold_until = Some(now + hold);
        }
    }

    pub(super) fn is_active(&self, now: Instant, timing: &Timing) -> bool {
        let is_recently_isolated =
            self.isolated_since.is_some_and(|since| now < since + timing.self_suspect_hold);
        is_recently_isolated || self.stall_hold_until.is_some_and(|end| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolation_suspends_failover_once_for_a_bounded_time() {
        let mut suspicion = SelfSuspicion::default();
        let timing = Timing::lan();
        suspicion.observe(1, 2, Instant(0), &timing);
        assert!(!suspicion.is_active(Instant(0), &timing), "one of two is not a majority");
        suspicion.observe(2, 2, Instant(1_000), &timing);
        assert!(suspicion.is_active(Instant(3_999), &timing));
        suspicion.observe(2, 2, Instant(3_999), &timing);
        assert!(!suspicion.is_active(Instant(4_000), &timing));
        // Two members are declared down and the third fails shortly after: the same cause.
        suspicion.observe(0, 1, Instant(4_100), &timing);
        suspicion.observe(1, 1, Instant(5_000), &timing);
        assert!(!suspicion.is_active(Instant(5_000), &timing));
        // A much later failure is a new cause.
        suspicion.observe(0, 1, Instant(6_000), &timing);
        suspicion.observe(0, 1, Instant(9_000), &timing);
        suspicion.observe(1, 1, Instant(9_500), &timing);
        assert!(suspicion.is_active(Instant(9_500), &timing));
    }

    #[test]
    fn chronically_late_host_is_rarely_suspended() {
        let mut suspicion = SelfSuspicion::default();
        let timing = Timing::lan();
        let suspended = (0..60_000)
            .step_by(1_000)
            .filter(|now| {
                suspicion.on_stall(timing.freeze, Instant(*now), &timing);
                suspicion.is_active(Instant(*now), &timing)
            })
            .count();
        assert!((10..=20).contains(&suspended), "{suspended} of 60");
    }
}
