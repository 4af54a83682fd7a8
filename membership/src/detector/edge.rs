//! Edge state: a sliding window of this node's probe results for one member.

use super::Timing;
use super::report::EdgeState;
use crate::id::{Incarnation, NodeId};
use crate::time::{Instant, Millis};

/// After this many port checks without a response, the host counts as silent again. More than one is needed because
/// Linux sends only about one "port unreachable" per second to each source.
const SILENT_AFTER_CHECKS: u32 = 4;

/// Maximum consecutive probes that are discarded because this node was late. A loop that is always late must still
/// detect failures.
const MAX_CONSECUTIVE_DISCARDS: u32 = 3;

/// Failures that mark a stand-in's edge down. It can be low because a stand-in adds only one vote against ten observers
/// that report nothing. It must be low because a partition is detected one layer of witnesses at a time.
const STAND_IN_DOWN_AT: u32 = 3;

/// The number of results that fit in the bit mask.
const MAX_WINDOW: u32 = 31;

/// A flapping edge needs up to 2^5 windows of successes before it is up again.
const MAX_PROBATION_DOUBLINGS: u32 = 5;
/// This many consecutive good results reset the flap count.
const FLAP_RESET_AFTER: u32 = 1_000;

/// The probe history of one observed member.
#[derive(Clone, Debug, Default)]
pub(super) struct EdgeHistory {
    pub(super) incarnation: Incarnation,
    is_stand_in: bool,
    /// The latest results, newest in the lowest bit, 1 for a failure.
    results: u32,
    samples: u32,
    is_down: bool,
    /// Consecutive results for which the window met the threshold for being up.
    good_streak: u32,
    /// The number of recent recoveries.
    recoveries: u32,
    discards: u32,
    /// Port checks since the host last responded to one, or `None` if it never did.
    checks_since_response: Option<u32>,
    /// Since when the host has accepted connections on the port while the process has not responded.
    stalled_since: Option<Instant>,
    /// The number of timely responses that are needed before the member no longer counts as slow.
    timely_responses_needed: u32,
    /// The highest sequence number that the member has acknowledged.
    highest_acked_seq: u64,
    /// The first sequence number that was used after the member had stopped responding.
    pub(super) silent_from: Option<u64>,
    /// The member that relayed the latest indirect response.
    pub(super) helper: Option<NodeId>,
}

impl EdgeHistory {
    pub(super) fn new(incarnation: Incarnation, is_stand_in: bool) -> Self {
        Self { incarnation, is_stand_in, ..Self::default() }
    }

    pub(super) fn record(&mut self, has_failed: bool, timing: &Timing) {
        let window = timing.window.clamp(1, MAX_WINDOW);
        self.results = (self.results << 1 | u32::from(has_failed)) & ((1 << window) - 1);
        self.samples = (self.samples + 1).min(window);
        self.discards = 0;
        if !has_failed {
            self.stalled_since = None;
            self.timely_responses_needed = self.timely_responses_needed.saturating_sub(1);
        }
        let failures = self.results.count_ones();
        let down_at = match self.is_stand_in {
            true => STAND_IN_DOWN_AT.min(timing.edge_down_at),
            false => timing.edge_down_at,
        };
        self.good_streak =
            if failures <= timing.edge_up_at { self.good_streak.saturating_add(1) } else { 0 };
        // The thresholds for going down and for coming up are far apart, so that a lossy link does not flap.
        if failures >= down_at {
            self.is_down = true;
        } else if self.is_down && self.good_streak >= self.probation(timing) {
            self.is_down = false;
            self.recoveries += 1;
            self.checks_since_response = None;
        } else if !self.is_down && self.good_streak >= FLAP_RESET_AFTER {
            self.recoveries = 0;
        }
    }

    /// Notes an acknowledgement. Returns false for a duplicate, or one that a later one has overtaken.
    pub(super) fn note_ack(&mut self, seq: u64) -> bool {
        let is_new = seq > self.highest_acked_seq;
        self.highest_acked_seq = self.highest_acked_seq.max(seq);
        self.silent_from.take_if(|_| is_new);
        is_new
    }

    /// Returns whether the member has acknowledged the probe `seq` or a later one.
    pub(super) fn has_acked(&self, seq: u64) -> bool {
        self.highest_acked_seq >= seq
    }

    /// Clears the failures after a response that came too late for its probe. The member is slow but the link works, so
    /// this does not count as a flap.
    pub(super) fn forgive(&mut self, timing: &Timing) {
        self.results = 0;
        self.is_down = false;
        self.checks_since_response = None;
        self.stalled_since = None;
        self.good_streak = self.good_streak.max(timing.window);
        self.timely_responses_needed = timing.window;
    }

    /// Returns the number of consecutive good windows needed before the edge is up again: one at first, then
    /// exponentially more per recovery. Flap damping is applied to the published edge, which all nodes see alike, and
    /// not to verdicts, where nodes could diverge.
    ///
    /// If the host responds, the probation ends well within the grace period. The member would otherwise be declared
    /// down while it answers every probe.
    fn probation(&self, timing: &Timing) -> u32 {
        match self.recoveries {
            0 => 1,
            _ if self.state() == Some(EdgeState::Refused) => timing.window << 1,
            recoveries => timing.window << recoveries.min(MAX_PROBATION_DOUBLINGS),
        }
    }

    /// Notes that this node was late, so a probe's response may still be unread. Returns true if the probe should be
    /// discarded.
    pub(super) fn try_discard(&mut self) -> bool {
        self.discards += 1;
        self.discards <= MAX_CONSECUTIVE_DISCARDS
    }

    /// Resets the history after the member refutes or restarts. Only the flap count and the helper are kept.
    pub(super) fn reset(&mut self, incarnation: Incarnation) {
        let recoveries = self.recoveries;
        let helper = self.helper;
        *self = Self { recoveries, helper, ..Self::new(incarnation, self.is_stand_in) };
    }

    /// Sets whether this node is a stand-in or a regular observer of the member.
    pub(super) fn set_stand_in(&mut self, is_stand_in: bool) {
        self.is_stand_in = is_stand_in;
    }

    pub(super) fn note_port_check(&mut self) {
        self.checks_since_response =
            self.checks_since_response.map(|checks| checks.saturating_add(1));
        let missed_previous_check = self.checks_since_response.is_none_or(|checks| checks > 1);
        if missed_previous_check && self.is_failing() {
            // The host did not respond to the previous check either, so the member is not merely slow.
            self.timely_responses_needed = 0;
        }
    }

    pub(super) fn note_port_refused(&mut self) {
        self.checks_since_response = Some(0);
        self.stalled_since = None;
        self.timely_responses_needed = 0;
    }

    pub(super) fn note_port_open(&mut self, now: Instant, timing: &Timing) {
        self.checks_since_response = Some(0);
        // After a single failure, an open port only shows that a packet was lost.
        if self.is_failing() {
            self.stalled_since.get_or_insert(now);
            self.timely_responses_needed = timing.window;
        }
    }

    /// Returns true if the member has recently been stalled or late. More probes would only add to its load.
    pub(super) fn is_slow(&self) -> bool {
        self.timely_responses_needed > 0
    }

    /// Returns true if the process has been stalled for too short a time to report. Every report is broadcast, which
    /// costs more CPU than an overloaded cluster has to spare.
    pub(super) fn is_briefly_stalled(&self, now: Instant, timing: &Timing) -> bool {
        let max_stall = Millis(timing.gone_grace.0 * 2 / 5);
        self.state() == Some(EdgeState::Refused)
            && self.stalled_since.is_some_and(|since| now < since + max_stall)
    }

    pub(super) fn is_down(&self) -> bool {
        self.is_down
    }

    /// Returns true if the last two probes failed. A single failure is treated as packet loss.
    pub(super) fn is_failing(&self) -> bool {
        self.samples >= 2 && self.results & 0b11 == 0b11
    }

    /// Returns true if the last probe failed and the edge is down or the process is stalled, so it can be probed less
    /// often.
    pub(super) fn is_silent(&self) -> bool {
        let is_stalled = self.stalled_since.is_some() && self.checks_since_response == Some(0);
        (self.is_down || is_stalled) && self.results & 1 == 1
    }

    /// Returns true after a full window of successes on a regular edge with no recent flaps.
    pub(super) fn is_healthy(&self, timing: &Timing) -> bool {
        let is_flawless = self.results == 0 && self.good_streak >= timing.window;
        is_flawless && !self.is_down && self.recoveries == 0 && !self.is_stand_in
    }

    /// Returns true until the first window is full. The member may still be connecting or syncing.
    pub(super) fn is_new(&self, timing: &Timing) -> bool {
        self.samples < timing.window.min(MAX_WINDOW)
    }

    pub(super) fn is_stand_in(&self) -> bool {
        self.is_stand_in
    }

    /// Returns true if the edge is up and the last probe succeeded.
    pub(super) fn is_responsive(&self) -> bool {
        !self.is_down && self.samples > 0 && self.results & 1 == 0
    }

    /// Returns the state to report, or `None` if the edge is up.
    pub(super) fn state(&self) -> Option<EdgeState> {
        let does_host_respond =
            self.checks_since_response.is_some_and(|checks| checks < SILENT_AFTER_CHECKS);
        self.is_down.then_some(if does_host_respond { EdgeState::Refused } else { EdgeState::Down })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edge_with(results: &[bool]) -> EdgeHistory {
        let mut edge = EdgeHistory::new(Incarnation(1), false);
        results.iter().for_each(|failed| edge.record(*failed, &Timing::lan()));
        edge
    }

    #[test]
    fn six_failures_mark_down_and_nine_successes_mark_up() {
        assert!(!edge_with(&[true; 5]).is_down());
        assert!(edge_with(&[true; 6]).is_down());
        assert!(
            !edge_with(&[true, true, true, false, false, false, false, false, true, true])
                .is_down()
        );
        let mut edge = edge_with(&[true; 10]);
        for answered in 1..=9 {
            assert!(edge.is_down(), "after {answered} successes");
            edge.record(false, &Timing::lan());
        }
        assert!(!edge.is_down());
    }

    #[test]
    fn flapping_edge_has_exponentially_longer_probation() {
        let mut edge = edge_with(&[]);
        let mut waits = Vec::new();
        for _ in 0..8 {
            (0..10).for_each(|_| edge.record(true, &Timing::lan()));
            assert!(edge.is_down());
            let mut wait = 0;
            while edge.is_down() {
                edge.record(false, &Timing::lan());
                wait += 1;
            }
            waits.push(wait);
        }
        assert_eq!(waits, [9, 28, 48, 88, 168, 328, 328, 328]);
        (0..FLAP_RESET_AFTER).for_each(|_| edge.record(false, &Timing::lan()));
        (0..6).for_each(|_| edge.record(true, &Timing::lan()));
        (0..9).for_each(|_| edge.record(false, &Timing::lan()));
        assert!(!edge.is_down());
    }

    #[test]
    fn flapping_edge_of_a_responding_host_recovers_within_the_grace_period() {
        let mut edge = edge_with(&[]);
        let timing = Timing::lan();
        for _ in 0..8 {
            (0..10).for_each(|_| edge.record(true, &timing));
            edge.note_port_refused();
            let probes = timing.gone_grace.0 / timing.probe_interval.0;
            (0..probes / 2).for_each(|_| edge.record(false, &timing));
            assert!(!edge.is_down());
        }
    }

    #[test]
    fn old_results_fall_out_of_the_window() {
        let mut edge = edge_with(&[true; 5]);
        (0..10).for_each(|_| edge.record(false, &Timing::lan()));
        (0..5).for_each(|_| edge.record(true, &Timing::lan()));
        assert!(!edge.is_down());
    }

    #[test]
    fn refusal_expires_when_the_host_stops_responding() {
        let mut edge = edge_with(&[true; 6]);
        assert_eq!(edge.state(), Some(EdgeState::Down));
        edge.note_port_refused();
        assert_eq!(edge.state(), Some(EdgeState::Refused));
        (0..SILENT_AFTER_CHECKS).for_each(|_| edge.note_port_check());
        assert_eq!(edge.state(), Some(EdgeState::Down));
    }
}
