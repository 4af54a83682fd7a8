//! A monotonic clock that keeps running while the machine is suspended.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

#[cfg(target_os = "linux")]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_BOOTTIME;
/// On macOS, this clock keeps running during sleep.
#[cfg(not(target_os = "linux"))]
const BOOT_CLOCK: ClockId = ClockId::CLOCK_MONOTONIC;

/// Returns the time since boot. Unlike [`std::time::Instant`], it includes time spent suspended, such as a laptop's
/// sleep or the time a virtual machine was saved to disk.
pub fn since_boot() -> Duration {
    let clock = clock_gettime(BOOT_CLOCK);
    // Every kernel that shoal supports has `CLOCK_BOOTTIME`.
    clock
        .or_else(|_| clock_gettime(ClockId::CLOCK_MONOTONIC))
        .map_or(Duration::ZERO, Duration::from)
}
