//! The hybrid logical clock that timestamps records.
//!
//! A stamp is a wall-clock millisecond plus a counter, and is greater than every stamp that its writer has seen. An
//! edit made after reading another therefore sorts after it, regardless of clock skew (Kulkarni et al., "Logical
//! Physical Clocks", 2014). Stamps far ahead of the local clock do not advance it, so that one bad clock cannot drag
//! all others forward.

use serde::{Deserialize, Serialize};

use crate::time::{Millis, Wall};

/// How far ahead of the local clock a stamp may be before it is refused.
pub const MAX_AHEAD: Millis = Millis(30_000);

const COUNTER_BITS: u32 = 12;
/// 2024-01-01T00:00:00Z, the origin of indexes. It keeps them below 2^53 until the year 2093.
const INDEX_ORIGIN_MS: u64 = 1_704_067_200_000;

/// A record's timestamp: wall-clock milliseconds, then a counter below 4096.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Stamp {
    pub ms: u64,
    pub counter: u16,
}

impl Stamp {
    /// Returns the stamp as one monotonic number, used for Docker's `Version.Index` and for epochs. It fits in 53 bits
    /// because clients read it as a JSON number.
    pub fn index(self) -> u64 {
        (self.ms.saturating_sub(INDEX_ORIGIN_MS) << COUNTER_BITS)
            | u64::from(self.counter & ((1 << COUNTER_BITS) - 1))
    }

    fn next(self) -> Self {
        if u32::from(self.counter) + 1 < (1 << COUNTER_BITS) {
            Self { ms: self.ms, counter: self.counter + 1 }
        } else {
            Self { ms: self.ms + 1, counter: 0 }
        }
    }
}

/// A stamp that was rejected because it is too far ahead of the local clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "its stamp is {ahead} ahead of this host's clock (more than {MAX_AHEAD}): one of the two clocks is wrong; nothing was changed"
)]
pub struct TooFarAhead {
    pub ahead: Millis,
}

/// The clock of one node.
#[derive(Clone, Debug, Default)]
pub struct Clock {
    last: Stamp,
    /// The last stamp issued from the wall clock alone, while `last` is too far ahead of it.
    fallback: Stamp,
}

impl Clock {
    /// Creates a clock that continues after `last`, the greatest stamp on disk. See [`tick`](Self::tick) for the
    /// handling of stamps from the future.
    pub fn starting_after(last: Stamp) -> Self {
        Self { last, fallback: Stamp::default() }
    }

    /// Returns a stamp greater than all issued or observed so far, ignoring those more than [`MAX_AHEAD`] ahead of
    /// `wall`. Such stamps date from a time when the wall clock was wrong. Peers would reject their successors, so
    /// following them would block all writes until the wall clock caught up.
    pub fn tick(&mut self, wall: Wall) -> Stamp {
        let physical = Stamp { ms: wall.0, counter: 0 };
        let after = |last: Stamp| if physical > last { physical } else { last.next() };
        let is_future = |stamp: &Stamp| Millis(stamp.ms.saturating_sub(wall.0)) > MAX_AHEAD;
        let next = after(self.last);
        if is_future(&next) {
            // The wall clock may have been set back again.
            let next = after(self.fallback);
            self.fallback = if is_future(&next) { physical } else { next };
            return self.fallback;
        }
        self.last = next;
        next
    }

    /// Returns a new stamp that also sorts after `present`. An overwrite must, even if the wall clock has jumped back
    /// far behind it.
    pub fn tick_after(&mut self, present: Stamp, wall: Wall) -> Stamp {
        let stamp = self.tick(wall);
        if stamp > present { stamp } else { present.next() }
    }

    /// Returns an index greater than that of every stamp issued or observed, however far ahead. Used for epochs, which
    /// must only increase.
    pub fn next_epoch(&mut self, wall: Wall) -> u64 {
        let physical = Stamp { ms: wall.0, counter: 0 };
        self.last = if physical > self.last { physical } else { self.last.next() };
        self.last.index()
    }
    /// Advances the clock past a remote stamp.
    ///
    /// # Errors
    /// [`TooFarAhead`] if the stamp is more than [`MAX_AHEAD`] ahead of `wall`. The clock is then unchanged.
    pub fn observe(&mut self, stamp: Stamp, wall: Wall) -> Result<(), TooFarAhead> {
        let ahead = Millis(stamp.ms.saturating_sub(wall.0));
        if ahead > MAX_AHEAD {
            return Err(TooFarAhead { ahead });
        }
        (self.last, self.fallback) = (self.last.max(stamp), self.fallback.max(stamp));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        // Start at the first millisecond whose index differs from that of the default stamp.
        #[test]
        fn stamps_and_indexes_are_monotonic(walls in proptest::collection::vec(1 + INDEX_ORIGIN_MS..INDEX_ORIGIN_MS + 10_000, 1..200)) {
            let mut clock = Clock::default();
            let mut before = Stamp::default();
            for wall in walls {
                let stamp = clock.tick(Wall(wall));
                prop_assert!(stamp > before);
                prop_assert!(stamp.index() > before.index());
                prop_assert!(stamp.index() < 1 << 53);
                before = stamp;
            }
        }
    }

    #[test]
    fn a_stamp_too_far_ahead_is_refused_and_changes_nothing() {
        let mut clock = Clock::default();
        let bad = Stamp { ms: 2_000_000_000_000, counter: 0 };
        assert!(clock.observe(bad, Wall(1_900_000_000_000)).is_err());
        assert!(clock.tick(Wall(1_900_000_000_000)) < bad);
    }

    #[test]
    fn future_stamp_can_be_overwritten_but_is_not_followed() {
        let (wall, hour) = (1_900_000_000_000, 3_600_000);
        let future = Stamp { ms: wall + hour, counter: 0 };
        let mut clock = Clock::starting_after(future);
        let mut before = Stamp::default();
        for step in [0, 0, 5, 5, 4, 20_000] {
            let stamp = clock.tick(Wall(wall + step));
            assert!(before < stamp && stamp < Stamp { ms: wall + 30_000, counter: 0 }, "{stamp:?}");
            before = stamp;
        }
        assert!(clock.tick_after(future, Wall(wall)) > future);
        assert!(clock.next_epoch(Wall(wall)) > future.index());
        // Once the wall clock is close enough, the future stamp applies again.
        let near = clock.tick(Wall(wall + hour - 10_000));
        assert!(near > future && near > before);
    }

    #[test]
    fn stamps_follow_a_wall_clock_that_is_set_back_twice() {
        let (wall, hour) = (1_900_000_000_000, 3_600_000);
        let mut clock = Clock::starting_after(Stamp { ms: wall + 2 * hour, counter: 0 });
        assert_eq!(clock.tick(Wall(wall + hour)).ms, wall + hour);
        assert_eq!(clock.tick(Wall(wall)).ms, wall);
        let seen = Stamp { ms: wall + 5_000, counter: 3 };
        clock.observe(seen, Wall(wall)).unwrap();
        assert_eq!(clock.tick(Wall(wall)), seen.next());
    }

    #[test]
    fn counter_overflow_carries_into_milliseconds() {
        let mut clock = Clock::starting_after(Stamp { ms: 5, counter: 4095 });
        assert_eq!(clock.tick(Wall(5)), Stamp { ms: 6, counter: 0 });
    }
}
