//! When a node gossips: the intervals of rounds, the queue of exchanges and the byte budget.
//!
//! [`Pacer`] is sans-IO, so the guard and the simulator's gossip model make the same decisions. Times are durations
//! since any fixed origin.
//!
//! In a round, a node sends its [`Summary`] to a few peers. A peer whose summary differs queues an exchange of digests
//! and deltas. A node has one such exchange in flight, so a backlog is compressed and sent once, not by every peer at
//! the same time. Deltas are charged to a budget, and gossip pauses while it is overdrawn. Updates are pushed as well,
//! so a pause only delays repairs.
//!
//! On the `lan` profile, the budget for sent and received deltas is 1 KiB/s per member and at least 32 KiB/s, with a
//! burst of 8 s. Queued exchanges are skipped once the summaries match. New connections cause at most three summaries
//! per 0.5 s, and beyond 32 members that interval grows with the cluster.

use std::collections::VecDeque;
use std::time::Duration;

use crate::facts::summary::Summary;

/// Up to this many members, the interval between active rounds is the base interval.
pub(crate) const FULL_RATE_MEMBERS: usize = 32;

/// The maximum factor by which the interval grows.
pub(crate) const MAX_SLOWDOWN: usize = 30;

/// Rounds that run at full rate after an update. Each node passes it to three others per round, so ten rounds are ample
/// for the largest group.
const ACTIVE_ROUNDS: u32 = 10;

/// A node that took part in no exchange for this many base intervals (10 minutes on `lan`) asks for one, in case
/// summaries hide a difference.
const REFRESH_INTERVALS: u32 = 1_200;

/// A received delta this large means that this node is lagging, so its next round is not delayed.
const CATCH_UP_BYTES: usize = 8 * 1024;

/// The budget for deltas, sent and received together, in bytes per member and base interval. Groups smaller than
/// [`FULL_RATE_MEMBERS`] get the budget of that size: 32 KiB/s on `lan`.
const BUDGET_BYTES: usize = 512;

/// The number of base intervals of budget that may be spent at once.
const BURST_INTERVALS: u32 = 16;

/// Maximum number of queued exchanges. The oldest is dropped, since any peer can supply the same updates.
const MAX_QUEUED: usize = 4;

/// Maximum number of new connections per active round that get a summary. Rounds cover the others.
const MAX_INITIAL_SUMMARIES: u32 = 3;

/// Returns the interval between rounds. An exchange carries two digests that list every member, so the interval of an
/// `active` node, one with recent updates, is `base` times members / 32, between 1 and 30 times `base`. Without updates
/// it is `base` times members / 2, between 4 and 30 times `base`.
pub fn round_interval(base: Duration, members: usize, active: bool) -> Duration {
    // Both factors are below 1000.
    if active {
        let factor = members.clamp(FULL_RATE_MEMBERS, FULL_RATE_MEMBERS * MAX_SLOWDOWN);
        base * factor as u32 / FULL_RATE_MEMBERS as u32
    } else {
        base * (members / 2).clamp(4, MAX_SLOWDOWN) as u32
    }
}

/// Returns how long a node stays active after an update.
pub fn active_period(base: Duration, members: usize) -> Duration {
    round_interval(base, members, true) * ACTIVE_ROUNDS
}

/// Returns the longest time for which a node relies on summaries alone.
pub fn refresh_interval(base: Duration) -> Duration {
    base * REFRESH_INTERVALS
}

/// An exchange with `peer`, which is unnecessary if this node's summary is `unless`.
#[derive(Clone, Copy, Debug)]
struct Exchange<P> {
    peer: P,
    unless: Option<Summary>,
}

/// The gossip schedule of one node. `P` identifies a peer.
#[derive(Clone, Debug)]
pub struct Pacer<P> {
    base: Duration,
    members: usize,
    last_round: Option<Duration>,
    /// When an update was last published, sent or received.
    last_update: Option<Duration>,
    last_exchange: Duration,
    lagging: bool,
    /// The start of the current interval for initial summaries, and their number in it.
    initial_summaries: (Duration, u32),
    queue: VecDeque<Exchange<P>>,
    /// The exchange in flight and its deadline.
    in_flight: Option<(Exchange<P>, Duration)>,
    /// When the budget will have paid for all deltas so far.
    paid_at: Duration,
}

impl<P: Copy + Eq> Pacer<P> {
    /// Creates the schedule of a node whose gossip ticks once per `base`.
    pub fn new(base: Duration, now: Duration) -> Self {
        Self {
            base,
            members: 1,
            last_round: None,
            last_update: None,
            last_exchange: now,
            lagging: false,
            initial_summaries: (now, 0),
            queue: VecDeque::new(),
            in_flight: None,
            paid_at: now,
        }
    }

    /// Sets the size of the group, including this node.
    pub fn set_members(&mut self, members: usize) {
        self.members = members;
    }

    /// Returns the time from which a tick starts a round. It may be in the past.
    pub fn next_round(&self) -> Duration {
        let Some(last) = self.last_round else { return self.budget_at() };
        // Subtract half a tick so that a slightly early tick is not skipped.
        let after = |interval| last + interval - self.base / 2;
        let soon = after(round_interval(self.base, self.members, true));
        let period = active_period(self.base, self.members);
        let due = if self.lagging {
            after(self.base)
        } else if self.last_update.is_some_and(|update| soon < update + period) {
            soon
        } else {
            after(round_interval(self.base, self.members, false))
        };
        due.max(self.budget_at())
    }

    /// Starts a round if one is due.
    pub fn start_round(&mut self, now: Duration) -> bool {
        let due = now >= self.next_round();
        if due {
            self.last_round = Some(now);
            self.lagging = false;
        }
        due
    }

    /// Returns whether a newly connected peer gets a summary now, and counts it.
    pub fn allow_initial_summary(&mut self, now: Duration) -> bool {
        if now >= self.initial_summaries.0 + round_interval(self.base, self.members, true) {
            self.initial_summaries = (now, 0);
        }
        self.initial_summaries.1 = self.initial_summaries.1.saturating_add(1);
        self.initial_summaries.1 <= MAX_INITIAL_SUMMARIES && self.has_budget(now)
    }

    /// Returns the summary to send: `ours`, or `None` to ask for an exchange in any case.
    pub fn summary_to_send(&mut self, now: Duration, ours: Option<Summary>) -> Option<Summary> {
        if now < self.last_exchange + refresh_interval(self.base) {
            return ours;
        }
        self.last_exchange = now;
        None
    }

    /// Queues an exchange with `peer`. It is skipped if this node's summary equals `unless` by its turn.
    pub fn request(&mut self, peer: P, unless: Option<Summary>) {
        self.queue.retain(|queued| queued.peer != peer);
        if self.queue.len() >= MAX_QUEUED {
            self.queue.pop_front();
        }
        self.queue.push_back(Exchange { peer, unless });
    }

    /// Returns the time from which [`Pacer::start_exchange`] succeeds, if an exchange is queued.
    pub fn next_exchange(&self) -> Option<Duration> {
        let free_at = self.in_flight.map_or(Duration::ZERO, |(_, deadline)| deadline);
        (!self.queue.is_empty()).then(|| free_at.max(self.budget_at()))
    }

    /// Starts the next exchange if it is due, and returns its peer. It times out after one base interval. Call
    /// [`Pacer::confirm_exchange`] before sending the digest.
    pub fn start_exchange(&mut self, now: Duration) -> Option<P> {
        self.next_exchange().filter(|due| *due <= now)?;
        let exchange = self.queue.pop_front()?;
        self.in_flight = Some((exchange, now + self.base));
        Some(exchange.peer)
    }

    /// Returns whether the exchange with `peer` is still needed, given this node's current summary. If not, it ends.
    pub fn confirm_exchange(&mut self, peer: P, ours: Summary) -> bool {
        let needless =
            |(queued, _): &mut (Exchange<P>, _)| queued.peer == peer && queued.unless == Some(ours);
        self.in_flight.take_if(needless).is_none()
    }

    /// Returns whether to respond to a peer's digest.
    pub fn accept_exchange(&mut self, now: Duration) -> bool {
        self.last_exchange = now;
        self.has_budget(now)
    }

    /// Records the response of `peer` to this node's digest.
    pub fn finish_exchange(&mut self, now: Duration, peer: P) {
        self.last_exchange = now;
        self.in_flight.take_if(|(exchange, _)| exchange.peer == peer);
    }

    /// Records that this node published an update, which switches to full-rate rounds for a while.
    pub fn note_update(&mut self, now: Duration) {
        self.last_update = Some(now);
    }

    /// Charges a delta that this node sent. Empty deltas have 0 `bytes`.
    pub fn note_sent(&mut self, now: Duration, bytes: usize) {
        if bytes > 0 {
            self.note_update(now);
            let per_interval = BUDGET_BYTES * self.members.max(FULL_RATE_MEMBERS);
            // A delta has less than 128 KiB, and a group far fewer than a million members.
            self.paid_at = self.paid_at.max(now) + self.base * bytes as u32 / per_interval as u32;
        }
    }

    /// Charges a delta that this node received. Empty deltas have 0 `bytes`.
    pub fn note_received(&mut self, now: Duration, bytes: usize) {
        self.note_sent(now, bytes);
        self.lagging |= bytes >= CATCH_UP_BYTES;
    }

    fn has_budget(&self, now: Duration) -> bool {
        now >= self.budget_at()
    }

    /// Returns the time from which the budget is not overdrawn.
    fn budget_at(&self) -> Duration {
        self.paid_at.saturating_sub(self.base * BURST_INTERVALS)
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use membership::id::{Incarnation, NodeId};

    use super::*;

    const BASE: Duration = Duration::from_millis(500);

    fn pacer(members: usize) -> Pacer<u8> {
        let mut pacer = Pacer::new(BASE, Duration::ZERO);
        pacer.set_members(members);
        pacer
    }

    fn rounds(pacer: &mut Pacer<u8>, ticks: Range<u32>) -> usize {
        ticks.filter(|tick| pacer.start_round(BASE * *tick)).count()
    }

    fn summary(version: u64) -> Summary {
        Summary::of([(NodeId(1), Incarnation(1), version)])
    }

    #[test]
    fn a_larger_group_sends_fewer_initial_summaries() {
        for (members, expected) in [(32, 20), (320, 6)] {
            let mut pacer = pacer(members);
            let sent = (0..20).filter(|tick| pacer.allow_initial_summary(BASE * *tick));
            assert_eq!(sent.count(), expected);
        }
    }

    #[test]
    fn interval_grows_with_group_size_up_to_a_cap() {
        let millis = |members, active| round_interval(BASE, members, active).as_millis();
        let sizes = [1, 32, 64, 960, 100_000];
        assert_eq!(sizes.map(|members| millis(members, true)), [500, 500, 1_000, 15_000, 15_000]);
        assert_eq!(sizes.map(|size| millis(size, false)), [2_000, 8_000, 15_000, 15_000, 15_000]);
    }

    #[test]
    fn rounds_slow_down_when_idle_and_speed_up_on_updates() {
        let mut pacer = pacer(3);
        assert_eq!(rounds(&mut pacer, 0..41), 11, "every fourth tick");
        pacer.note_update(BASE * 40);
        assert_eq!(rounds(&mut pacer, 41..51), 10, "every tick");
        pacer.note_received(BASE * 50, 0);
        assert_eq!(rounds(&mut pacer, 51..91), 10, "idle again");
    }

    #[test]
    fn only_the_receiver_of_a_large_delta_runs_an_early_round() {
        let mut pacer = pacer(128);
        assert!(pacer.start_round(Duration::ZERO));
        pacer.note_sent(Duration::ZERO, CATCH_UP_BYTES);
        assert_eq!(rounds(&mut pacer, 1..4), 0);
        assert!(pacer.start_round(BASE * 4));
        pacer.note_received(BASE * 4, CATCH_UP_BYTES);
        assert_eq!((rounds(&mut pacer, 4..5), rounds(&mut pacer, 5..9)), (0, 1));
    }

    #[test]
    fn one_exchange_is_in_flight_and_those_that_it_satisfies_are_skipped() {
        let (mut pacer, now) = (pacer(8), Duration::ZERO);
        (0..=4).for_each(|peer| pacer.request(peer, Some(summary(2))));
        assert_eq!(pacer.start_exchange(now), Some(1), "the oldest request was dropped");
        assert!(pacer.confirm_exchange(1, summary(1)));
        pacer.finish_exchange(now, 7);
        assert_eq!((pacer.start_exchange(now), pacer.next_exchange()), (None, Some(BASE)));
        assert_eq!(pacer.start_exchange(BASE), Some(2), "after the timeout");
        pacer.finish_exchange(BASE, 2);
        for peer in [3, 4] {
            assert_eq!(pacer.start_exchange(BASE), Some(peer));
            assert!(!pacer.confirm_exchange(peer, summary(2)));
        }
        assert_eq!(pacer.next_exchange(), None);
    }

    #[test]
    fn gossip_pauses_while_the_budget_is_overdrawn() {
        let (mut pacer, now) = (pacer(24), Duration::ZERO);
        pacer.note_received(now, 128 * 1024);
        pacer.note_sent(now, 128 * 1024);
        assert!(pacer.accept_exchange(now), "the burst");
        pacer.note_sent(now, 64 * 1024);
        pacer.request(1, None);
        assert!(!pacer.accept_exchange(now) && !pacer.allow_initial_summary(now));
        let paid = Duration::from_secs(2);
        assert_eq!((pacer.next_round(), pacer.next_exchange()), (paid, Some(paid)));
    }

    #[test]
    fn a_burst_of_connections_gets_few_initial_summaries() {
        let mut pacer = pacer(969);
        assert_eq!((0..968).filter(|_| pacer.allow_initial_summary(BASE)).count(), 3);
        assert!(pacer.allow_initial_summary(BASE + round_interval(BASE, 969, true)));
    }

    #[test]
    fn a_long_time_without_an_exchange_forces_one() {
        let (mut pacer, ours, long) = (pacer(3), Some(summary(1)), refresh_interval(BASE));
        pacer.finish_exchange(BASE, 1);
        assert_eq!(pacer.summary_to_send(long, ours), ours);
        assert_eq!(pacer.summary_to_send(long + BASE, ours), None);
        assert_eq!(pacer.summary_to_send(long + BASE, ours), ours);
    }
}
