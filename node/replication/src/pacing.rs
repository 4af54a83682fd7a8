//! Decides when the next round for one standby begins, and for how long the writers of the volume may be frozen.
//!
//! A crash loses the writes of one interval, plus those during the next round. The interval is [`QUICK_INTERVAL`] while that costs
//! little, and otherwise [`ROUND_INTERVAL`]:
//!
//! | the last comparison found | the next one is early unless |
//! | --- | --- |
//! | changes | rounds are slow, large or need long freezes, or every comparison ends in a freeze |
//! | nothing | comparisons are slow, or the volume is idle |
//!
//! Both also need room in the host's [`Budget`]. The duration of a round does not suffice to recognise a busy volume, because on a slow
//! disk the syncs of the smallest round take nearly as long.
//!
//! A bundle's freezes and comparisons may take as long as those of its volumes together, so that cheap volumes make a cheap bundle.
//!
//! A volume's label may set a longer interval than either. It delays only regular rounds.
//!
//! Every freeze, whether it succeeds or not, is followed by a pause in proportion to its length. A volume that needs long
//! freezes is therefore replicated less often, at the same cost to its service.

use membership::time::{Instant, Millis};

use super::HEARTBEAT;
use super::budget::Budget;

/// The usual interval, from the end of a snapshot to the beginning of the next.
pub const ROUND_INTERVAL: Millis = Millis(5_000);
/// The interval from the beginning of a cheap round or comparison to that of the next.
const QUICK_INTERVAL: Millis = Millis(800);
/// A cheap round is confirmed within this time from its beginning.
const CHEAP_ROUND: Millis = Millis(500);
/// The bound on the loss allows a single round to take this much longer.
const ROUND_JITTER: Millis = Millis(200);
/// The most changes of a cheap round, in bytes for each second that it covers.
const CHEAP_RATE: u64 = 2 << 20;
/// The same for a round that needs a freeze. A database under full load changes little more than its log, which may be 1 MB per second.
const CHEAP_RATE_WITH_FREEZE: u64 = 256 << 10;
const CHEAP_FREEZE: Millis = Millis(25);
const CHEAP_COMPARISON: Millis = Millis(25);
/// The last two limits apply to each volume of a bundle, up to this many.
const MAX_COUNTED_VOLUMES: u64 = 4;
/// Rounds or comparisons count as costly when this many in a row were not cheap. Fewer may only have waited for the disk.
const COSTLY_STREAK: u32 = 3;
/// A volume is busy when this many comparisons in a row have ended in a freeze. A burst of five seconds is too short for that.
const BUSY_STREAK: u32 = 8;
/// At the usual interval, occasional writes look like constant ones. One in this many cheap rounds of a busy volume is therefore
/// followed by an early comparison, which adds less than 8% to its freezes.
const PROBE_PERIOD: u32 = 12;
/// A time without a round counts as a pause from this length on. Until then, the standby hears of every comparison. Later ones
/// replace heartbeats, but add none.
const MIN_PAUSE: Millis = Millis(60_000);
/// A volume is idle during a pause. If its previous pause was shorter than this, it is idle only after this time.
const RECURRING_PAUSE: Millis = Millis(600_000);
/// The interval of heartbeats between reported comparisons: longer than three quick intervals, and than half of the usual one.
const QUIET_HEARTBEAT: Millis = Millis(3_000);
/// The budget of a host for the rounds that it sends and receives, each of which syncs its disk several times: 8 per second.
pub(super) const ROUND_SPACING: Millis = Millis(125);
/// The budget of a host for cheap comparisons that find nothing: 10 per second.
pub(super) const COMPARISON_SPACING: Millis = Millis(100);
/// A burst of changes that takes longer than this to read is sent without a freeze.
const USUAL_FREEZE: Millis = Millis(450);
/// Containers are frozen for at most 1/`FREEZE_SHARE` of the time, for all standbys together.
const FREEZE_SHARE: u64 = 20;

/// The most that a crash loses of a volume whose rounds are cheap, if neither its writer's host nor the standby's sends and receives
/// more than `streams` streams. Returns `None` if so many streams can exceed a host's budget.
pub fn max_loss_of_cheap_rounds(streams: u64) -> Option<Millis> {
    (ROUND_SPACING * streams <= QUICK_INTERVAL)
        .then_some(QUICK_INTERVAL + CHEAP_ROUND + ROUND_JITTER)
}

/// The number of consecutive times that a condition has held.
#[derive(Clone, Copy, Debug, Default)]
struct Streak(u32);

impl Streak {
    /// Returns the new length.
    fn record(&mut self, holds: bool) -> u32 {
        self.0 = if holds { self.0.saturating_add(1) } else { 0 };
        self.0
    }
}

/// The cost of a round that has not been confirmed yet.
#[derive(Clone, Copy, Debug)]
struct Round {
    /// `None` if the method needs no freeze.
    frozen: Option<Millis>,
    bytes: u64,
    /// Further bytes that were read from snapshots, after the freeze for other volumes.
    unfrozen_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The size of the bundle, up to [`MAX_COUNTED_VOLUMES`].
    volumes: u64,
    /// The freeze of the last round, or the limit of a later one that failed. `None` if changes were sent without a freeze since then.
    last_freeze: Option<Millis>,
    /// When the interval allows the next comparison.
    round_at: Instant,
    /// When the pause after the last freeze ends.
    freeze_at: Instant,
    /// The next comparison follows after `QUICK_INTERVAL` instead of the usual interval.
    is_quick: bool,
    /// When the last comparison began.
    began_at: Instant,
    /// The time of the state that it has found, which is earlier for a shared snapshot.
    state_at: Instant,
    /// The time between that state and the one before.
    covered: Millis,
    round: Option<Round>,
    /// When the last comparison began that led to a round.
    changed_at: Option<Instant>,
    /// The last pause was shorter than [`RECURRING_PAUSE`].
    has_recurring_writes: bool,
    /// When the standby was last told of a comparison that found nothing. `None` if a round has followed.
    reported_at: Option<Instant>,
    costly_rounds: Streak,
    costly_comparisons: Streak,
    /// The comparisons in a row that have ended in a freeze.
    freezes: Streak,
}

impl Pacing {
    pub(super) fn new(volumes: usize) -> Self {
        Self { volumes: (volumes as u64).min(MAX_COUNTED_VOLUMES), ..Self::default() }
    }

    /// When the next round of a running task may be read. A forced round does not wait for the interval.
    pub(super) fn next_round(&self, is_forced: bool, min_interval: Millis) -> Instant {
        let regular = self.round_at.max(self.state_at + min_interval);
        if is_forced { self.freeze_at } else { self.freeze_at.max(regular) }
    }

    /// The interval between the last comparison and the next.
    pub(super) fn interval(&self, min_interval: Millis) -> Millis {
        min_interval.max(if self.is_quick { QUICK_INTERVAL } else { ROUND_INTERVAL })
    }

    pub(super) fn heartbeat_interval(&self) -> Millis {
        if self.reported_at.is_some() { QUIET_HEARTBEAT } else { HEARTBEAT }
    }

    /// The limit for the next freeze. What remains after a catch-up can only be read in a freeze, so it gets `max`.
    pub(super) fn limit(&self, max: Millis) -> Millis {
        self.last_freeze.map_or(max, |last| USUAL_FREEZE.max(last * 2).min(max))
    }

    pub(super) fn note_catch_up(&mut self) {
        self.last_freeze = None;
    }

    /// Schedules the next comparison after the usual interval, until the cost of this one is known. The interval counts from the
    /// snapshot, so that standbys that share snapshots fall into step.
    pub(super) fn note_comparison(&mut self, began_at: Instant, at: Instant, age: Millis) {
        let state_at = began_at - age;
        self.covered = state_at.since(self.state_at);
        (self.began_at, self.state_at) = (began_at, state_at);
        self.round_at = at + Millis(ROUND_INTERVAL.0.saturating_sub(age.0));
        self.is_quick = false;
    }

    /// The comparison has found nothing. Returns whether the standby is to be told at once.
    pub(super) fn note_unchanged(&mut self, at: Instant, comparisons: &mut Budget) -> bool {
        self.freezes = Streak::default();
        let quiet_for = self.quiet_for(at);
        let idle_after = if self.has_recurring_writes { RECURRING_PAUSE } else { MIN_PAUSE };
        let is_slow = at.since(self.began_at) > CHEAP_COMPARISON * self.volumes;
        let costly = self.costly_comparisons.record(is_slow);
        // The next comparison is early while comparisons are cheap, the volume is not idle, and the host has the
        // budget.
        if costly < COSTLY_STREAK && quiet_for < idle_after && comparisons.spend(at) {
            self.shorten_interval();
        }
        let is_reported = self.is_quick && quiet_for < MIN_PAUSE
            || self.reported_at.is_none_or(|last| at.since(last) >= HEARTBEAT);
        if is_reported {
            self.reported_at = Some(at);
        }
        is_reported
    }

    /// The comparison has led to a round. `frozen` is `None` if the method needs no freeze.
    pub(super) fn note_round(&mut self, frozen: Option<Millis>) {
        self.last_freeze = Some(frozen.unwrap_or_default());
        self.round = Some(Round { frozen, bytes: 0, unfrozen_bytes: 0 });
        let pause = self.quiet_for(self.began_at);
        if pause >= MIN_PAUSE {
            self.has_recurring_writes = pause < RECURRING_PAUSE;
        }
        (self.changed_at, self.reported_at) = (Some(self.began_at), None);
    }

    pub(super) fn note_sent(&mut self, bytes: u64, unfrozen_bytes: u64) {
        if let Some(round) = &mut self.round {
            (round.bytes, round.unfrozen_bytes) = (bytes, unfrozen_bytes);
        }
    }

    /// The last round has been sent and confirmed. Only the first call for each round has an effect.
    pub(super) fn note_confirmed(&mut self, at: Instant, rounds: &mut Budget) {
        let Some(Round { frozen, bytes, unfrozen_bytes }) = self.round.take() else { return };
        let covered = self.covered.clamp(QUICK_INTERVAL, ROUND_INTERVAL);
        let max_bytes = |rate: u64| rate * covered.0 / 1_000;
        let rate = if frozen.is_some() { CHEAP_RATE_WITH_FREEZE } else { CHEAP_RATE };
        let is_large = bytes > max_bytes(rate);
        let has_large_snapshots = unfrozen_bytes > max_bytes(CHEAP_RATE);
        let has_long_freeze = frozen.is_some_and(|frozen| frozen > CHEAP_FREEZE * self.volumes);
        // A standby syncs the volumes one after the other, so a bundle gets all the time that the bound on the loss allows.
        let max_time = if self.volumes > 1 { CHEAP_ROUND + ROUND_JITTER } else { CHEAP_ROUND };
        let is_slow = at.since(self.began_at) > max_time;
        let costly = self
            .costly_rounds
            .record(is_slow || is_large || has_large_snapshots || has_long_freeze);
        // Many changes are no chance delay, so the next comparison would end in another freeze.
        let is_costly = costly >= COSTLY_STREAK || is_large && frozen.is_some();
        let freezes = self.freezes.record(frozen.is_some());
        let is_within_budget = rounds.spend(at);
        let is_busy = freezes >= BUSY_STREAK && !freezes.is_multiple_of(PROBE_PERIOD);
        if !is_costly && !is_busy && is_within_budget {
            self.shorten_interval();
        }
    }

    /// Doubles the limit, of which the containers have a part to become frozen. A process in a slow `fsync` needs longer.
    pub(super) fn note_failed_freeze(&mut self, limit: Millis) {
        self.last_freeze = Some(limit);
    }

    pub(super) fn note_freeze(&mut self, frozen: Millis, standbys: u64, at: Instant) {
        self.freeze_at = at + frozen * (FREEZE_SHARE * standbys);
    }

    fn quiet_for(&self, at: Instant) -> Millis {
        self.changed_at.map_or(Millis::ZERO, |changed_at| at.since(changed_at))
    }

    fn shorten_interval(&mut self) {
        (self.is_quick, self.round_at) = (true, self.state_at + QUICK_INTERVAL);
    }
}
