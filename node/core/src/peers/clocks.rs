//! The effective wall time: this host's clock, unless it runs ahead of the cluster's median.
//!
//! Stamps come from wall clocks, so a host whose clock is an hour ahead would win against every concurrent edit for an
//! hour. Members therefore exchange their wall times. If this host's clock is ahead of the median of the live members,
//! the node uses the median until the clock is corrected, and warns the operator. With two clocks the lower one is the
//! median, so a fast clock cannot vouch for itself. A clock that is behind is never advanced: stamps increase anyway,
//! and only times in the future cause harm.
//!
//! Peers' clocks are stored as offsets from this host's monotonic clock, which cannot be set. A jump of the local wall
//! clock is thus detected immediately, without contacting any peer.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::message::Message;
use membership::time::{Millis, Now, Wall};
use shoal_model::io::{Effect, Notice};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::view::View;

/// A wall clock this far ahead of the median is ignored. It is a third of [`membership::clock::MAX_AHEAD`], so that a
/// clock this far ahead and one this far behind still accept each other's stamps.
const MAX_SKEW_MS: i128 = 10_000;
/// A wall clock that jumped this much between two inputs was set. Peers are notified immediately.
const JUMP_MS: i128 = 1_000;

/// The members' wall clocks, as offsets from this host's monotonic clock in milliseconds.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clocks {
    own: i128,
    others: BTreeMap<NodeId, i128>,
    /// The skew of the local clock that was last reported to operators.
    reported_skew: Option<Millis>,
}

fn offset(wall: Wall, now: Now) -> i128 {
    i128::from(wall.0) - i128::from(now.at.0)
}

impl Clocks {
    pub(crate) fn new(now: Now) -> Self {
        Self { own: offset(now.wall, now), ..Self::default() }
    }

    /// Records another member's wall time.
    fn on_time(&mut self, from: NodeId, wall: Wall, now: Now) {
        self.others.insert(from, offset(wall, now));
    }

    /// Updates the offset of the local clock. Returns `true` if the clock has jumped.
    fn detect_jump(&mut self, now: Now) -> bool {
        let before = std::mem::replace(&mut self.own, offset(now.wall, now));
        (self.own - before).abs() >= JUMP_MS
    }

    /// The median offset of this clock and those of the `live` members. If no live member has reported its time, the last
    /// known offsets of all members are used.
    fn median_offset(&self, now: Now, live: impl Iterator<Item = NodeId>) -> i128 {
        let own = offset(now.wall, now);
        if self.others.is_empty() {
            return own;
        }
        let mut all: Vec<i128> = live.filter_map(|id| self.others.get(&id)).copied().collect();
        if all.is_empty() {
            all.extend(self.others.values());
        }
        all.push(own);
        let index = (all.len() - 1) / 2;
        *all.select_nth_unstable(index).1
    }

    /// The median offset, if this clock is too far ahead of it.
    fn median(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Option<i128> {
        let is_far_behind = |other: &i128| offset(now.wall, now) - other >= MAX_SKEW_MS;
        // This runs for every message with records, and rarely needs to look up the members.
        if !self.others.values().any(is_far_behind) {
            return None;
        }
        Some(self.median_offset(now, live)).filter(is_far_behind)
    }

    /// The effective wall time.
    fn wall(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Wall {
        let median = self.median(now, live);
        let median = median.and_then(|m| u64::try_from(i128::from(now.at.0) + m).ok());
        median.map_or(now.wall, Wall)
    }

    fn ahead(&self, now: Now, live: impl Iterator<Item = NodeId>) -> Option<Millis> {
        let by = offset(now.wall, now) - self.median(now, live)?;
        Some(Millis(u64::try_from(by).unwrap_or(u64::MAX)))
    }
}

impl Peers {
    /// The wall time used to generate and validate stamps.
    pub(crate) fn wall(&self, env: &Env, now: Now) -> Wall {
        self.clocks.wall(now, env.view.members().other_live(env.me))
    }

    /// The time that schedules follow. Unlike [`Self::wall`], it also replaces a clock that is too far behind.
    pub(crate) fn schedule_time(&self, env: &Env, now: Now) -> Wall {
        let median = self.clocks.median_offset(now, env.view.members().other_live(env.me));
        let is_wrong = (offset(now.wall, now) - median).abs() >= MAX_SKEW_MS;
        let time = u64::try_from(i128::from(now.at.0) + median).ok();
        if is_wrong { time.map_or(now.wall, Wall) } else { now.wall }
    }

    /// The distance between this host's clock and the median, if it is too large in either direction.
    pub(crate) fn clock_skew(&self, env: &Env, now: Now) -> Option<Millis> {
        let skew = self.schedule_time(env, now).0.abs_diff(now.wall.0);
        (skew > 0).then_some(Millis(skew))
    }

    /// Detects a jump of this host's clock and sends the new time to the connected peers.
    pub(crate) fn check_clock_jump(&mut self, env: &mut Env, now: Now) {
        if self.clocks.detect_jump(now) {
            for peer in self.connected.clone() {
                send_time(env, peer, false, now);
            }
            self.report_clock_skew(env, now);
        }
    }

    pub(crate) fn on_time(
        &mut self,
        env: &mut Env,
        from: NodeId,
        wall: Wall,
        wants_reply: bool,
        now: Now,
    ) {
        if wants_reply {
            send_time(env, from, false, now);
        }
        self.clocks.on_time(from, wall, now);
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

pub(crate) fn send_time(env: &mut Env, to: NodeId, wants_reply: bool, now: Now) {
    // A peer is sent the time only once its profile is known.
    let profile = env.view.members().profile(to);
    if profile.is_some() {
        env.send(to, Message::Time { wall: now.wall, asks: wants_reply });
    }
}

#[cfg(test)]
mod tests {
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
            clocks.on_time(id, Wall(*wall), now);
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
        clocks.on_time(NodeId(0), Wall(8 * HOUR), now);
        clocks.on_time(NodeId(1), Wall(9 * HOUR), now);
        clocks.on_time(NodeId(2), Wall(9 * HOUR), now);
        assert_eq!(clocks.wall(now, ids(1)), Wall(8 * HOUR));
        assert_eq!(clocks.wall(now, ids(0)), Wall(9 * HOUR));
    }

    #[test]
    fn clock_jump_and_its_correction_are_detected_immediately() {
        let mut clocks = Clocks::new(now(0, HOUR));
        clocks.on_time(NodeId(0), Wall(HOUR + 5), now(0, HOUR));
        assert!(!clocks.detect_jump(now(500, HOUR + 500)));
        assert!(clocks.detect_jump(now(1_000, 2 * HOUR)));
        let later = now(1_200, 2 * HOUR + 200);
        assert_eq!(clocks.wall(later, ids(1)), Wall(HOUR + 1_205));
        assert_eq!(clocks.ahead(later, ids(1)), Some(Millis(HOUR - 1_005)));
        assert!(clocks.detect_jump(now(2_000, HOUR + 2_000)));
        assert_eq!(clocks.wall(now(2_000, HOUR + 2_000), ids(1)), Wall(HOUR + 2_000));
    }
}
