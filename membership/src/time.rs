//! Time types for the sans-IO crates, which receive the time as an argument.
//!
//! Nothing in `membership`, `placement` or `shoal-core` reads a clock. The daemon passes the operating system's clocks
//! and the simulator passes virtual ones. [`Instant`] is monotonic and measures durations. [`Wall`] may jump, and is used
//! for stamps and for displaying ages, never for timers.

use std::fmt;
use std::ops::{Add, AddAssign, Mul, Sub};

use serde::{Deserialize, Serialize};

/// A duration in milliseconds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Millis(pub u64);

impl Millis {
    pub const ZERO: Self = Self(0);

    pub const fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1000))
    }

    /// Converts a Docker API duration in nanoseconds, rounding up. Negative values, which Docker clients use for
    /// "none", become zero.
    pub fn from_nanos(nanos: i64) -> Self {
        Self(u64::try_from(nanos).map_or(0, |n| n.div_ceil(1_000_000)))
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 < 1000 {
            write!(f, "{} ms", self.0)
        } else {
            write!(f, "{}.{} s", self.0 / 1000, self.0 % 1000 / 100)
        }
    }
}

impl Add for Millis {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Mul<u64> for Millis {
    type Output = Self;
    fn mul(self, factor: u64) -> Self {
        Self(self.0.saturating_mul(factor))
    }
}

/// A point on this process's monotonic clock, in milliseconds since an origin of the driver's choice.
/// Never stored and never sent: it means nothing to another process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(pub u64);

impl Instant {
    /// Returns the time elapsed since `earlier`, or zero if it is in the future.
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Millis> for Instant {
    type Output = Self;
    fn add(self, span: Millis) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}

impl AddAssign<Millis> for Instant {
    fn add_assign(&mut self, span: Millis) {
        *self = *self + span;
    }
}

impl Sub<Millis> for Instant {
    type Output = Self;
    fn sub(self, span: Millis) -> Self {
        Self(self.0.saturating_sub(span.0))
    }
}

/// Milliseconds since the Unix epoch on this host's wall clock. May jump either way.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Wall(pub u64);

impl Wall {
    /// Returns the wall-clock time elapsed since `earlier`, or zero if it is in the future.
    pub fn since(self, earlier: Self) -> Millis {
        Millis(self.0.saturating_sub(earlier.0))
    }
}

/// How far a host's wall clock can be trusted, from least to most. The order is part of the wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClockState {
    /// The host has just booted, and NTP may still step its clock.
    Settling,
    /// Nothing confirms the time. This is also assumed if the state is unknown.
    #[default]
    Unsynchronised,
    /// The kernel reports the clock as synchronised.
    Synchronised,
}

/// Both clocks at the moment an input is handled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    pub at: Instant,
    pub wall: Wall,
}
