//! Notices steps of the wall clock, after which a timestamp does not show how long ago a write began.

use std::time::{Duration, Instant, SystemTime};

/// A smaller difference between the clocks may be a delay between their readings, and matters little.
const MIN_STEP: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct ClockSteps {
    wall: SystemTime,
    monotonic: Instant,
    noticed_at: Option<Instant>,
}

impl ClockSteps {
    pub(crate) fn new(wall: SystemTime) -> Self {
        Self { wall, monotonic: Instant::now(), noticed_at: None }
    }

    /// Takes a current reading of the wall clock, and returns whether a step has been noticed within `span`.
    pub(crate) fn has_stepped(&mut self, wall: SystemTime, span: Duration) -> bool {
        let now = Instant::now();
        if distance(self.wall + (now - self.monotonic), wall) > MIN_STEP {
            self.noticed_at = Some(now);
        }
        (self.wall, self.monotonic) = (wall, now);
        self.noticed_at.is_some_and(|noticed_at| now - noticed_at <= span)
    }
}

pub(crate) fn distance(one: SystemTime, other: SystemTime) -> Duration {
    one.duration_since(other).unwrap_or_else(|ahead| ahead.duration())
}
