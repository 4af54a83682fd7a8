//! Polls a condition with a timeout.
//!
//! Tests never rely on fixed sleeps. They name the condition and a timeout; on timeout, the error includes the last
//! observed state, which almost always explains the failure.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

/// Initial polling interval. A poll costs a few engine calls or a docker command, and many tests wait concurrently, so
/// long waits back off; see [`pause`].
pub const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Upper limit of the polling interval.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a test should run all its repetitions, as in `tests/run --long`.
pub fn is_long_run() -> bool {
    std::env::var_os("SHOAL_LONG").is_some()
}

/// Shorthand for [`Duration::from_secs`].
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Polls `check` until it returns `Ok`, and returns the value. An `Err` describes the current state and is included in
/// the timeout error.
pub fn wait_for<T>(
    description: &str,
    timeout: Duration,
    mut check: impl FnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        let poll = Instant::now();
        let state = match check() {
            Ok(found) => return Ok(found),
            Err(state) => state,
        };
        if start.elapsed() >= timeout {
            bail!("waited {:.1} s for {description}; last seen: {state:#}", timeout.as_secs_f64());
        }
        std::thread::sleep(pause(start.elapsed(), poll.elapsed()).min(timeout));
    }
}

/// Polls `read` until its output contains `text`, and returns that output.
pub fn wait_for_text(
    text: &str,
    timeout: Duration,
    mut read: impl FnMut() -> Result<String>,
) -> Result<String> {
    wait_for(&format!("the text {text:?}"), timeout, || {
        let output = read()?;
        ensure!(output.contains(text), output);
        Ok(output)
    })
}

/// The result of a poll: an error that describes `state`, unless the condition is met.
pub fn require(is_met: bool, state: impl Display) -> Result<()> {
    ensure!(is_met, "{state}");
    Ok(())
}

/// Returns 5% of the time waited so far, so that measured waits are accurate to 5% or 100 ms. A slow `poll` gets a
/// longer pause, because it competes for the CPU with the work that it waits for.
fn pause(waited: Duration, poll: Duration) -> Duration {
    (waited / 20).max(poll * 2).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
}

/// Polls `check` for the whole `duration` and fails on the first `Err`.
pub fn holds_for(
    description: &str,
    duration: Duration,
    mut check: impl FnMut() -> Result<()>,
) -> Result<()> {
    let start = Instant::now();
    while start.elapsed() < duration {
        let poll = Instant::now();
        if let Err(state) = check() {
            bail!(
                "{description} held for {:.1} s only, not {:.1} s: {state:#}",
                start.elapsed().as_secs_f64(),
                duration.as_secs_f64()
            );
        }
        std::thread::sleep(pause(Duration::ZERO, poll.elapsed()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_error_includes_last_state() {
        let mut polls = 0;
        let failed = wait_for::<()>("the fourth poll", Duration::from_millis(250), || {
            polls += 1;
            bail!("poll {polls}")
        });
        let message = failed.expect_err("never Ok").to_string();
        assert!(message.contains("the fourth poll"), "{message}");
        assert!(message.ends_with(&format!("last seen: poll {polls}")), "{message}");
    }

    #[test]
    fn poll_interval_backs_off_up_to_a_limit() {
        assert_eq!(pause(Duration::ZERO, Duration::ZERO), MIN_POLL_INTERVAL);
        assert_eq!(pause(secs(4), Duration::ZERO), Duration::from_millis(200));
        assert_eq!(pause(secs(4), Duration::from_millis(150)), Duration::from_millis(300));
        assert_eq!(pause(secs(600), Duration::ZERO), MAX_POLL_INTERVAL);
    }

    #[test]
    fn retries_until_condition_is_met() -> Result<()> {
        let mut polls = 0;
        let found = wait_for("the third poll", secs(10), || {
            polls += 1;
            if polls == 3 { Ok(polls) } else { bail!("{polls}") }
        })?;
        assert_eq!(found, 3);
        Ok(())
    }
}
