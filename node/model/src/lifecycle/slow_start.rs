//! Keeps a task running that is unhealthy before its health check has ever passed.
//!
//! Compose only marks such a container as unhealthy, so its files seldom have a `start_period`. A task with data may be in a crash
//! recovery or a migration, which would begin again after each replacement, and never end.

use membership::time::Millis;

use super::Problem;
use crate::reason::{Fault, Unready};

/// The container label that `shoal deploy` sets for this.
pub const LABEL: &str = "x-shoal.slow-start";
const LIMIT_HOURS: u64 = 24;

/// The problem of an unhealthy task that has the label, has never passed its check, and has run for `age`.
pub fn judge(age: Millis) -> Problem {
    if age < Millis::from_secs(LIMIT_HOURS * 3_600) {
        Problem::unready(Unready::SlowStart { hours: LIMIT_HOURS })
    } else {
        Problem::failed(Fault::SlowStart { hours: LIMIT_HOURS })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_start_fails_after_a_day() {
        assert!(matches!(judge(Millis::from_secs(86_399)), Problem::Unready(_)));
        assert!(matches!(judge(Millis::from_secs(86_400)), Problem::Failed(_)));
    }
}
