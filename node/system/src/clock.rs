//! The monotonic and wall clocks that drive the core.
//!
//! The monotonic clock includes time spent suspended. To the rest of the cluster, a sleeping laptop or a saved virtual
//! machine was absent for that long, and the core must know it.

use std::time::{Duration, SystemTime};

use membership::time::{Instant, Now, Wall};
use shoal_files::since_boot;

/// Clocks whose monotonic time starts at zero when they are created.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    origin: Duration,
}

impl Clocks {
    pub fn start() -> Self {
        Self { origin: since_boot() }
    }

    pub fn now(&self) -> Now {
        let at = since_boot().saturating_sub(self.origin);
        Now { at: Instant(millis(at)), wall: wall_now() }
    }

    /// The value of [`shoal_files::since_boot`] at `at`.
    pub fn since_boot(&self, at: Instant) -> Duration {
        self.origin.saturating_add(Duration::from_millis(at.0))
    }

    /// Converts `at` to a tokio deadline, rounded up so that a timer never fires early. Timers pause while the machine
    /// is suspended, so call this again after each wake-up.
    pub fn deadline(&self, at: Instant) -> tokio::time::Instant {
        let due = self.origin + Duration::from_millis(at.0);
        tokio::time::Instant::now() + due.saturating_sub(since_boot())
    }
}

pub fn wall_now() -> Wall {
    Wall(millis(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()))
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_passes_and_a_timer_is_not_early() {
        let clocks = Clocks::start();
        let at = Instant(clocks.now().at.0 + 20);
        let wake = clocks.deadline(at);
        while tokio::time::Instant::now() < wake {
            std::thread::yield_now();
        }
        assert!(clocks.now().at >= at);
    }
}

#[cfg(all(test, feature = "kernel-tests"))]
mod as_root {
    use std::process::Command;

    use super::*;

    const SUSPENDED: Duration = Duration::from_secs(40_000_000);

    /// Runs itself again in a time namespace that simulates a suspend: the boot clock is ahead of the monotonic clock.
    #[test]
    fn suspended_time_counts() {
        if std::env::var_os("SHOAL_TEST_SUSPENDED").is_some() {
            return assert!(since_boot() > SUSPENDED, "{:?}", since_boot());
        }
        let ahead = SUSPENDED.as_secs().to_string();
        let output = Command::new("unshare")
            .args(["--time", "--boottime", &ahead, "--fork"])
            .arg(std::env::current_exe().unwrap())
            .args(["--exact", "clock::as_root::suspended_time_counts"])
            .env("SHOAL_TEST_SUSPENDED", "1")
            .output();
        // A filter that matches no test also succeeds.
        let output = String::from_utf8(output.unwrap().stdout).unwrap();
        assert!(output.contains("ok. 1 passed"), "{output}");
    }
}
