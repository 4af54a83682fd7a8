//! Limits concurrent dials by how promptly this node runs.
//!
//! Concurrent handshakes share the CPU, so on an overloaded node all of them would time out together. A low fixed limit
//! would make live peers wait for the timeouts of dead ones. Beyond a few, dials therefore start one at a time, and a
//! timer that fires late delays the next dial by as much.

use std::time::Duration;

use tokio::time::Instant;

/// Maximum concurrent dials, excluding seeds. Further dials wait.
pub(super) const MAX_DIALS: usize = 32;
/// The number of concurrent dials that start without a pause.
const UNPACED_DIALS: usize = 4;
const MIN_PAUSE: Duration = Duration::from_millis(5);
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct DialLimit {
    in_flight: usize,
    next_start: Option<Instant>,
}

impl DialLimit {
    /// Returns how many of the `waiting` dials start now, and counts them.
    pub(super) fn start(&mut self, waiting: usize, now: Instant) -> usize {
        let lateness = self.next_start.take_if(|at| *at <= now).map(|at| now - at);
        let unpaced = UNPACED_DIALS.saturating_sub(self.in_flight);
        let started = unpaced.max(usize::from(lateness.is_some())).min(waiting);
        self.in_flight += started;
        if started == waiting || self.in_flight >= MAX_DIALS {
            self.next_start = None;
        } else {
            let pause = lateness.unwrap_or_default().clamp(MIN_PAUSE, MAX_PAUSE);
            self.next_start.get_or_insert(now + pause);
        }
        started
    }

    pub(super) fn finish(&mut self) {
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Returns when a waiting dial can start even if none finishes.
    pub(super) fn next_start(&self) -> Option<Instant> {
        self.next_start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the dials of the first second, if none finishes and every timer is this late.
    fn count_dials(lateness_ms: u64) -> usize {
        let (mut limit, start) = (DialLimit::default(), Instant::now());
        let mut started = limit.start(100, start);
        assert_eq!(limit.start(100, start), 0, "other wakeups do not end a pause");
        while let Some(due) = limit.next_start().filter(|at| *at < start + Duration::from_secs(1)) {
            started += limit.start(100, due + Duration::from_millis(lateness_ms));
        }
        started
    }

    #[test]
    fn late_timers_slow_the_dials_down() {
        assert_eq!([0, 10, 100, 500].map(count_dials), [MAX_DIALS, MAX_DIALS, 9, 5]);
    }
}
