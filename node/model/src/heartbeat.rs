//! Tells a slow container engine from one that has stopped responding.
//!
//! A driver calls [`Heartbeat::tick`] once a second, and reports everything that it hears from the engine. Only one ping
//! is open at a time. Time is counted in ticks rather than read from a clock, so that a pause of this process or of its
//! virtual machine does not count as the engine's silence.

use membership::time::Millis;

/// The interval between two calls of [`Heartbeat::tick`]. The other constants count such ticks.
pub const TICK: Millis = Millis(1_000);

const PING_INTERVAL: u32 = 2;
/// An engine is slow if two consecutive pings take this long, or one takes twice as long.
const LATE_PING: u32 = 3;
/// An engine counts as slow for this long after the last evidence, so that the state does not flap.
const RECOVERY: u32 = 30;
/// The silence limit is this many times the duration of recent pings, within the bounds below.
const SILENCE_FACTOR: u32 = 3;
const MIN_SILENCE_LIMIT: u32 = 20;
const MAX_SILENCE_LIMIT: u32 = 120;

/// A driver abandons a ping after this time, because only its connection may be broken.
pub const PING_TIMEOUT: Millis = Millis(TICK.0 * MAX_SILENCE_LIMIT as u64);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Responsiveness {
    #[default]
    Normal,
    /// It responds late. Its calls continue, and new tasks prefer other hosts.
    Slow,
    /// It has sent neither a response nor an event for its whole silence limit.
    Silent,
}

/// The recent history of one engine's responses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heartbeat {
    /// Ticks since the last response or event.
    silence: u32,
    /// Ticks since the last ping was sent.
    ping_age: u32,
    is_ping_open: bool,
    was_last_ping_late: bool,
    /// The longest duration of a recent ping. It shrinks by a quarter with each quicker one.
    recent_latency: u32,
    /// Ticks until the engine no longer counts as slow.
    recovery_left: u32,
}

impl Heartbeat {
    /// Advances the time by one [`TICK`]. Returns whether a ping must be sent now.
    pub fn tick(&mut self) -> bool {
        self.silence = self.silence.saturating_add(1);
        self.ping_age = self.ping_age.saturating_add(1);
        self.recovery_left = self.recovery_left.saturating_sub(1);
        if self.responsiveness() == Responsiveness::Silent {
            // A hang says nothing about the engine's speed after it.
            self.recovery_left = 0;
            self.was_last_ping_late = false;
        } else if self.is_ping_open && self.ping_age >= 2 * LATE_PING {
            self.recovery_left = RECOVERY;
        }
        let is_due = !self.is_ping_open && self.ping_age >= PING_INTERVAL;
        if is_due {
            self.is_ping_open = true;
            self.ping_age = 0;
        }
        is_due
    }

    /// Records the response to the open ping.
    pub fn on_pong(&mut self) {
        let is_late = self.ping_age >= LATE_PING;
        if is_late && self.was_last_ping_late {
            self.recovery_left = RECOVERY;
        }
        self.was_last_ping_late = is_late;
        let latency = self.ping_age.min(MAX_SILENCE_LIMIT / SILENCE_FACTOR);
        self.recent_latency = latency.max(self.recent_latency * 3 / 4);
        self.is_ping_open = false;
        self.on_response();
    }

    /// Records that the open ping has reached [`PING_TIMEOUT`].
    pub fn on_ping_abandoned(&mut self) {
        self.is_ping_open = false;
    }

    /// Records an event, or the response to any other call.
    pub fn on_response(&mut self) {
        self.silence = 0;
    }

    /// Records that a call takes longer than its usual limit. Pings need no disk, so they can be quick while all else is slow.
    pub fn on_overdue_call(&mut self) {
        self.recovery_left = RECOVERY;
    }

    pub fn responsiveness(&self) -> Responsiveness {
        if self.silence >= (self.recent_latency * SILENCE_FACTOR).max(MIN_SILENCE_LIMIT) {
            Responsiveness::Silent
        } else if self.recovery_left > 0 {
            Responsiveness::Slow
        } else {
            Responsiveness::Normal
        }
    }

    /// The time since the engine was last heard.
    pub fn silence(&self) -> Millis {
        TICK * u64::from(self.silence)
    }

    /// How long the open ping has been waiting, if there is one.
    pub fn ping_wait(&self) -> Option<Millis> {
        self.is_ping_open.then(|| TICK * u64::from(self.ping_age))
    }
}

#[cfg(test)]
mod tests {
    use super::Responsiveness::{Normal, Silent, Slow};
    use super::*;

    const NEVER: u64 = u64::MAX;

    /// Runs an engine that answers each ping after `latency` seconds, and returns its state in each second.
    fn run(heartbeat: &mut Heartbeat, latency: u64, seconds: usize) -> Vec<Responsiveness> {
        let second = |_| {
            heartbeat.tick();
            if heartbeat.ping_wait().is_some_and(|wait| wait.0 / 1_000 >= latency) {
                heartbeat.on_pong();
            }
            heartbeat.responsiveness()
        };
        (0..seconds).map(second).collect()
    }

    fn first(states: &[Responsiveness], state: Responsiveness) -> Option<usize> {
        states.iter().position(|other| *other == state).map(|index| index + 1)
    }

    #[test]
    fn an_engine_that_keeps_answering_is_slow_and_recovers() {
        let mut heartbeat = Heartbeat::default();
        assert_eq!(run(&mut heartbeat, 2, 600), [Normal; 600]);
        for latency in [4, 15, 40, 100] {
            assert_eq!(run(&mut heartbeat, latency, 600)[15..], [Slow; 585], "{latency} s");
        }
        assert_eq!(run(&mut heartbeat, 0, 60)[31..], [Normal; 29]);
    }

    #[test]
    fn a_single_late_ping_changes_nothing() {
        let mut heartbeat = Heartbeat::default();
        assert_eq!(run(&mut heartbeat, 5, 7), [Normal; 7]);
        assert_eq!(run(&mut heartbeat, 0, 60), [Normal; 60]);
    }

    #[test]
    fn each_hang_is_noticed_within_the_shortest_limit_and_leaves_no_trace() {
        let mut heartbeat = Heartbeat::default();
        for _ in 0..3 {
            assert_eq!(run(&mut heartbeat, 0, 20), [Normal; 20]);
            let states = run(&mut heartbeat, NEVER, 100);
            assert!(matches!(first(&states, Slow), Some(7..=8)), "{states:?}");
            assert!(matches!(first(&states, Silent), Some(19..=20)), "{states:?}");
            assert_eq!(states[20..], [Silent; 80]);
        }
    }

    #[test]
    fn an_engine_that_is_suddenly_slower_than_the_limit_is_lost_only_once() {
        let states = run(&mut Heartbeat::default(), 30, 600);
        assert_eq!(states[25], Silent);
        assert_eq!(states[40..], [Slow; 560]);
    }

    #[test]
    fn events_keep_an_engine_alive_and_no_second_ping_is_sent() {
        let mut heartbeat = Heartbeat::default();
        let mut pings = 0;
        for second in 0..100 {
            pings += u32::from(heartbeat.tick());
            assert_ne!(heartbeat.responsiveness(), Silent);
            if second % 15 == 0 {
                heartbeat.on_response();
            }
        }
        assert_eq!((pings, heartbeat.responsiveness()), (1, Slow));
        heartbeat.on_ping_abandoned();
        assert!(heartbeat.tick());
    }
}
