//! The effective wall time: this host's clock, unless it runs ahead of the cluster's median.
//!
//! Stamps come from wall clocks, so a host whose clock is an hour ahead would win against every concurrent edit for an
//! hour. Members therefore exchange their wall times. If this host's clock is ahead of the median of the live members,
//! the node uses the median until the clock is corrected, and warns the operator. With two clocks the lower one is the
//! median, so a fast clock cannot vouch for itself. A clock that is behind is advanced only to a synchronised one: stamps
//! increase anyway, and only times in the future cause harm.
//!
//! Only the clocks in the most trusted [`ClockState`] count for the median. A host that boots with a stale clock
//! therefore follows the others, even if there is only one.
//!
//! Peers' clocks are stored as offsets from this host's monotonic clock, which cannot be set. A jump of the local wall
//! clock is thus detected immediately, without contacting any peer.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::message::Message;
use membership::time::{ClockState, Millis, Now, Wall};
use shoal_model::io::{Effect, Notice};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::view::View;

/// A wall clock this far ahead of the median is ignored. It is a third of [`membership::clock::MAX_AHEAD`], so that a
/// clock this far ahead and one this far behind still accept each other's stamps.
const MAX_SKEW_MS: i128 = 10_000;
/// A wall clock that jumped this much between two inputs was set. Peers are notified immediately.
const JUMP_MS: i128 = 1_000;

/// A wall clock, as an offset from this host's monotonic clock in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Reading {
    offset: i128,
    state: ClockState,
}

/// The members' wall clocks.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clocks {
    own: Reading,
    others: BTreeMap<NodeId, Reading>,
    /// The skew of the local clock that was last reported to operators.
    reported_skew: Option<Millis>,
}

fn offset(wall: Wall, now: Now) -> i128 {
    i128::from(wall.0) - i128::from(now.at.0)
}

impl Clocks {
    pub(crate) fn new(now: Now) -> Self {
        let own = Reading { offset: offset(now.wall, now), state: ClockState::default() };
        Self { own, ..Self::default() }
    }

    /// Records another member's wall time.
    fn on_time(&mut self, from: NodeId, wall: Wall, state: ClockState, now: Now) {
        self.others.insert(from, Reading { offset: offset(wall, now), state });
    }

    /// Updates the offset of the local clock. Returns `true` if the clock has jumped.
    fn detect_jump(&mut self, now: Now) -> bool {
        let before = std::mem::replace(&mut self.own.offset, offset(now.wall, now));
        let has_jumped = (self.own.offset - before).abs() >= JUMP_MS;
        if has_jumped {
            // The kernel's last report was about the time before the jump.
            self.own.state = self.own.state.min(ClockState::Unsynchronised);
        }
        has_jumped
    }

    /// The median of the most trusted among this clock and those of the `live` members. If no live member has reported its
    /// time, the last known clocks of all members are used.
    fn median(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Reading {
        let own = Reading { offset: offset(now.wall, now), ..self.own };
        if self.others.is_empty() {
            return own;
        }
        let mut all: Vec<Reading> = live.filter_map(|id| self.others.get(&id)).copied().collect();
        if all.is_empty() {
            all.extend(self.others.values());
        }
        all.push(own);
        let state = all.iter().map(|reading| reading.state).fold(own.state, ClockState::max);
        let trusted = all.iter().filter(|reading| reading.state == state);
        let mut offsets: Vec<i128> = trusted.map(|reading| reading.offset).collect();
        let index = (offsets.len() - 1) / 2;
        Reading { offset: *offsets.select_nth_unstable(index).1, state }
    }

    /// The median's offset, if this clock is too far ahead of it, or too far behind a synchronised one.
    fn correction(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Option<i128> {
        let overrules = |other: &Reading| {
            let lead = offset(now.wall, now) - other.offset;
            lead >= MAX_SKEW_MS || lead <= -MAX_SKEW_MS && other.state == ClockState::Synchronised
        };
        // This runs for every message with records, and rarely needs to look up the members.
        if !self.others.values().any(overrules) {
            return None;
        }
        let median = self.median(now, live);
        overrules(&median).then_some(median.offset)
    }

    /// The effective wall time.
    fn wall(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Wall {
        let median = self.correction(now, live);
        let median = median.and_then(|m| u64::try_from(i128::from(now.at.0) + m).ok());
        median.map_or(now.wall, Wall)
    }

    /// How far this host's clock is ahead of the median. `None` unless it is so far ahead that it is ignored.
    fn ahead(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Option<Millis> {
        let by = offset(now.wall, now) - self.correction(now, live)?;
        u64::try_from(by).ok().map(Millis)
    }
}

impl Peers {
    /// The wall time used to generate and validate stamps.
    pub(crate) fn wall(&self, env: &Env, now: Now) -> Wall {
        self.clocks.wall(now, env.view.members().other_live(env.me))
    }

    /// The time that schedules follow. Unlike [`Self::wall`], it replaces any clock that is too far behind.
    pub(crate) fn schedule_time(&self, env: &Env, now: Now) -> Wall {
        let median = self.clocks.median(now, env.view.members().other_live(env.me)).offset;
        let is_wrong = (offset(now.wall, now) - median).abs() >= MAX_SKEW_MS;
        let time = u64::try_from(i128::from(now.at.0) + median).ok();
        if is_wrong { time.map_or(now.wall, Wall) } else { now.wall }
    }

    /// How far [`Self::schedule_time`] can be trusted.
    pub(crate) fn schedule_clock(&self, env: &Env, now: Now) -> ClockState {
        self.clocks.median(now, env.view.members().other_live(env.me)).state
    }

    /// The distance between this host's clock and the median, if it is too large in either direction.
    pub(crate) fn clock_skew(&self, env: &Env, now: Now) -> Option<Millis> {
        let skew = self.schedule_time(env, now).0.abs_diff(now.wall.0);
        (skew > 0).then_some(Millis(skew))
    }

    /// Detects a jump of this host's clock and sends the new time to the connected peers.
    pub(crate) fn check_clock_jump(&mut self, env: &mut Env, now: Now) {
        if self.clocks.detect_jump(now) {
            self.announce_time(env, now);
        }
    }

    /// Returns whether the state has changed.
    pub(crate) fn set_clock_state(&mut self, env: &mut Env, state: ClockState, now: Now) -> bool {
        let has_changed = std::mem::replace(&mut self.clocks.own.state, state) != state;
        if has_changed {
            self.announce_time(env, now);
        }
        has_changed
    }

    fn announce_time(&mut self, env: &mut Env, now: Now) {
        for peer in self.connected.clone() {
            self.send_time(env, peer, false, now);
        }
        self.report_clock_skew(env, now);
    }

    /// Sends this host's uncorrected wall time to a peer. With `asks`, the peer replies with its own.
    pub(crate) fn send_time(&self, env: &mut Env, to: NodeId, asks: bool, now: Now) {
        // A peer is sent the time only once its profile is known.
        if env.view.members().profile(to).is_none() {
            return;
        }
        let (wall, state) = (now.wall, self.clocks.own.state);
        let message = if state != ClockState::default() {
            Message::Clock { wall, state, asks }
        } else {
            Message::Time { wall, asks }
        };
        env.send(to, message);
    }

    pub(crate) fn on_time(
        &mut self,
        env: &mut Env,
        from: NodeId,
        (wall, state): (Wall, ClockState),
        wants_reply: bool,
        now: Now,
    ) {
        if wants_reply {
            self.send_time(env, from, false, now);
        }
        self.clocks.on_time(from, wall, state, now);
        self.report_clock_skew(env, now);
    }

    /// Drops the clocks of nodes that are no longer members.
    pub(crate) fn forget_clocks(&mut self, view: &View) {
        let members = view.members();
        let belongs =
            |id: NodeId| members.get(id).is_some_and(crate::view::members::MemberEntry::is_member);
        self.clocks.others.retain(|id, _| belongs(*id));
    }

    fn report_clock_skew(&mut self, env: &mut Env, now: Now) {
        let ahead = self.clocks.ahead(now, env.view.members().other_live(env.me));
        // Only the start and the end of a skew are reported. An empty list withdraws the warning.
        let texts = match (self.clocks.reported_skew, ahead) {
            (None, Some(by)) => vec![format!(
                "this host's clock is {by} ahead of the cluster's median. Changes use the median until you correct the clock: check NTP"
            )],
            (Some(_), None) => Vec::new(),
            _ => return,
        };
        self.clocks.reported_skew = ahead;
        let about = "this host's clock".to_owned();
        env.out.push(Effect::Notice(Notice::Problems { about, texts }));
    }
}

#[cfg(test)]
mod tests {
    use membership::time::ClockState::{Settling, Synchronised, Unsynchronised};
    use membership::time::Instant;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn now(at: u64, wall: u64) -> Now {
        Now { at: Instant(at), wall: Wall(wall) }
    }

    fn ids(count: usize) -> impl Iterator<Item = NodeId> {
        (0..count).map(|n| NodeId(n as u128))
    }

    /// The effective time at 1 s on a host whose clock shows `own`, given the clocks of the others.
    fn effective_time(own: u64, others: &[u64]) -> u64 {
        let now = now(1_000, own);
        let mut clocks = Clocks::new(now);
        for (id, wall) in ids(others.len()).zip(others) {
            clocks.on_time(id, Wall(*wall), Unsynchronised, now);
        }
        clocks.wall(now, ids(others.len())).0
    }

    #[test]
    fn local_clock_is_used_unless_it_is_ahead_of_the_median() {
        assert_eq!(effective_time(9 * HOUR, &[]), 9 * HOUR);
        assert_eq!(effective_time(9 * HOUR, &[9 * HOUR - 9_000]), 9 * HOUR);
        assert_eq!(effective_time(9 * HOUR, &[9 * HOUR, 8 * HOUR]), 9 * HOUR);
        assert_eq!(effective_time(7 * HOUR, &[8 * HOUR, 8 * HOUR]), 7 * HOUR);
    }

    #[test]
    fn fast_clock_uses_the_median_or_the_only_peer() {
        assert_eq!(effective_time(9 * HOUR, &[8 * HOUR, 8 * HOUR + 20]), 8 * HOUR + 20);
        assert_eq!(effective_time(9 * HOUR, &[8 * HOUR]), 8 * HOUR);
    }

    #[test]
    fn down_members_count_only_if_no_live_member_has_reported() {
        let now = now(1_000, 9 * HOUR);
        let mut clocks = Clocks::new(now);
        clocks.on_time(NodeId(0), Wall(8 * HOUR), Unsynchronised, now);
        clocks.on_time(NodeId(1), Wall(9 * HOUR), Unsynchronised, now);
        clocks.on_time(NodeId(2), Wall(9 * HOUR), Unsynchronised, now);
        assert_eq!(clocks.wall(now, ids(1)), Wall(8 * HOUR));
        assert_eq!(clocks.wall(now, ids(0)), Wall(9 * HOUR));
    }

    #[test]
    fn clock_jump_and_its_correction_are_detected_immediately() {
        let mut clocks = Clocks::new(now(0, HOUR));
        clocks.on_time(NodeId(0), Wall(HOUR + 5), Unsynchronised, now(0, HOUR));
        assert!(!clocks.detect_jump(now(500, HOUR + 500)));
        assert!(clocks.detect_jump(now(1_000, 2 * HOUR)));
        let later = now(1_200, 2 * HOUR + 200);
        assert_eq!(clocks.wall(later, ids(1)), Wall(HOUR + 1_205));
        assert_eq!(clocks.ahead(later, ids(1)), Some(Millis(HOUR - 1_005)));
        assert!(clocks.detect_jump(now(2_000, HOUR + 2_000)));
        assert_eq!(clocks.wall(now(2_000, HOUR + 2_000), ids(1)), Wall(HOUR + 2_000));
    }

    #[test]
    fn only_the_most_trusted_clocks_count() {
        // Each clock is an hour and a state. The results are the hours for schedules and for stamps.
        for (own, others, expected) in [
            ((9, Synchronised), vec![(1, Unsynchronised), (1, Settling)], (9, 9)),
            ((9, Unsynchronised), vec![(1, Settling)], (9, 9)),
            ((1, Settling), vec![(9, Synchronised), (1, Settling)], (9, 9)),
            ((1, Settling), vec![(9, Unsynchronised)], (9, 1)),
            ((9, Settling), vec![(1, Synchronised), (9, Settling)], (1, 1)),
        ] {
            let now = now(0, own.0 * HOUR);
            let mut clocks = Clocks::new(now);
            clocks.own.state = own.1;
            for (id, (hour, state)) in ids(2).zip(&others) {
                clocks.on_time(id, Wall(*hour * HOUR), *state, now);
            }
            let median = u64::try_from(clocks.median(now, ids(2)).offset).unwrap();
            let found = (median / HOUR, clocks.wall(now, ids(2)).0 / HOUR);
            assert_eq!(found, expected, "{own:?} and {others:?}");
        }
    }

    #[test]
    fn a_synchronised_clock_that_is_set_does_not_overrule_the_others() {
        let mut clocks = Clocks::new(now(0, HOUR));
        clocks.own.state = Synchronised;
        clocks.on_time(NodeId(0), Wall(HOUR), Unsynchronised, now(0, HOUR));
        assert!(clocks.detect_jump(now(0, 9 * HOUR)));
        assert_eq!(clocks.wall(now(0, 9 * HOUR), ids(1)), Wall(HOUR));
    }
}
