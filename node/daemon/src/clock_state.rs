//! Reads from the kernel whether this host's wall clock is synchronised.

use std::time::Duration;

use membership::time::ClockState;
use nix::libc;

/// The interval at which the core is told the state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// NTP gets this long after a boot. A host that has none must not wait for it forever.
const SETTLING_TIME: Duration = Duration::from_secs(300);

#[allow(unsafe_code, reason = "neither nix nor rustix has this call")]
pub(super) fn read() -> ClockState {
    // SAFETY: `timex` consists of integers, so zero is a valid value. Without mode bits the call only fills it in.
    match unsafe { libc::adjtimex(&mut std::mem::zeroed()) } {
        libc::TIME_ERROR if shoal_files::since_boot() < SETTLING_TIME => ClockState::Settling,
        -1 | libc::TIME_ERROR => ClockState::Unsynchronised,
        _ => ClockState::Synchronised,
    }
}
