//! The rule for whether a service has converged, which a release and the `shoal service` commands share.
//!
//! A service has converged when all its replicas are ready, and the same tasks have stayed ready for a period. It is in a crash loop
//! when a task fails, at least two others have failed before, and [`CRASH_LOOP_LIMIT`] has passed.

use membership::time::{Instant, Millis, Wall};

/// How long tasks may keep failing. Many applications exit until their database has initialised itself.
pub const CRASH_LOOP_LIMIT: Millis = Millis::from_secs(60);
const CRASH_LOOP_FAILURES: u32 = 3;

/// The observations of a service's tasks since a change.
#[derive(Clone, Debug, Default)]
pub struct Convergence {
    /// The time at which the tasks became ready by their own report, and when that was first seen.
    ready: Option<(Wall, Instant)>,
    failures: u32,
}

impl Convergence {
    /// Records that all replicas are ready, and returns how much longer they must stay so. The service has converged at zero.
    ///
    /// The period begins again whenever `ready_since` changes. A caller that does not know that time passes a constant, and calls
    /// [`Self::restart_period`] when a replica is not ready.
    pub fn observe_ready(&mut self, now: Instant, ready_since: Wall, period: Millis) -> Millis {
        self.ready.take_if(|(since, _)| *since != ready_since);
        let (_, seen) = *self.ready.get_or_insert((ready_since, now));
        Millis(period.0.saturating_sub(now.since(seen).0))
    }

    pub fn restart_period(&mut self) {
        self.ready = None;
    }

    /// Records `count` tasks that have just failed, and returns whether the service is in a crash loop after the time `waited`.
    pub fn observe_failures(&mut self, count: u32, waited: Millis) -> bool {
        self.failures = self.failures.saturating_add(count);
        // Without a new failure, the latest attempt may succeed.
        count > 0 && self.failures >= CRASH_LOOP_FAILURES && waited > CRASH_LOOP_LIMIT
    }

    pub(crate) fn forget_failures(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_period_begins_again_with_other_tasks() {
        let mut convergence = Convergence::default();
        for (now, ready_since, remaining) in
            [(0, 1, 5), (3, 1, 2), (4, 2, 5), (9, 2, 0), (20, 2, 0)]
        {
            let actual = convergence.observe_ready(Instant(now), Wall(ready_since), Millis(5));
            assert_eq!(actual, Millis(remaining), "at {now}");
        }
        convergence.restart_period();
        assert_eq!(convergence.observe_ready(Instant(21), Wall(2), Millis(5)), Millis(5));
    }

    #[test]
    fn a_crash_loop_needs_three_failures_of_which_one_is_late() {
        let late = CRASH_LOOP_LIMIT + Millis(1);
        assert!(!Convergence::default().observe_failures(2, late));
        let mut convergence = Convergence::default();
        assert!(!convergence.observe_failures(3, CRASH_LOOP_LIMIT));
        assert!(!convergence.observe_failures(0, late));
        assert!(convergence.observe_failures(1, late));
    }
}
