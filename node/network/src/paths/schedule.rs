//! Decides which paths a round probes, and when a failure is reported. This module performs no IO.
//!
//! A round takes the next few paths of each kind in turn, so its cost does not grow with the cluster. Every node starts
//! after its own id, which spreads the probes evenly: a host with a broken firewall is found in the first round.
//!
//! Every 30 s, a round checks DNS on one network, the unencrypted overlay to two peers, and the encrypted tunnel to
//! one. It also rechecks up to eight failing paths of each kind. A path is reported when it has failed three times in a
//! row, over at least 15 s. `shoal doctor` checks 24 paths of each kind at once, and its next run continues with the
//! rest.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use membership::id::NodeId;

use super::target::{Outcome, PathId, PathKind, Target};

/// The time between rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(30);
/// The time between rounds while a failure awaits confirmation.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// A path is reported once it has failed this often in a row, and for this long. By then, a crashed peer is no longer
/// considered alive, and a peer that has just started has set up its devices.
const MIN_FAILURES: u32 = 3;
const MIN_FAILURE_TIME: Duration = Duration::from_secs(15);
/// The number of failing paths of each kind that are remembered, and probed in every round.
const MAX_FAILING: usize = 8;

/// How many paths a round probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// As many as an idle node can afford.
    Sample,
    /// As many as can time out while a client waits.
    Thorough,
}

impl Depth {
    fn paths(self, kind: PathKind) -> usize {
        match (self, kind) {
            (Self::Thorough, _) => 24,
            (Self::Sample, PathKind::Plain) => 2,
            // These need calls to the engine, or possibly QUIC handshakes.
            (Self::Sample, PathKind::Dns | PathKind::Encrypted) => 1,
        }
    }
}

#[derive(Debug)]
pub(super) struct Schedule {
    /// The path of each kind whose turn was last.
    cursors: [PathId; 3],
    failing: BTreeMap<PathId, PathFailure>,
}

#[derive(Debug)]
struct PathFailure {
    since: Instant,
    count: u32,
    /// Set once the failure is confirmed.
    warning: Option<String>,
}

impl Schedule {
    pub(super) fn new(me: NodeId) -> Self {
        let cursors =
            [PathKind::Dns, PathKind::Plain, PathKind::Encrypted].map(|kind| (kind, me.0));
        Self { cursors, failing: BTreeMap::new() }
    }

    /// Returns the paths of the next round, and forgets the failures of paths that no longer exist.
    pub(super) fn select(
        &mut self,
        targets: &BTreeMap<PathId, Target>,
        depth: Depth,
    ) -> Vec<Target> {
        self.failing.retain(|id, _| targets.contains_key(id));
        let mut due = Vec::from_iter(self.failing.keys().copied());
        for cursor in &mut self.cursors {
            let others =
                targets.keys().filter(|id| id.0 == cursor.0 && !self.failing.contains_key(id));
            let (later, earlier): (Vec<PathId>, Vec<PathId>) =
                others.partition(|id| **id > *cursor);
            for id in later.into_iter().chain(earlier).take(depth.paths(cursor.0)) {
                due.push(id);
                *cursor = id;
            }
        }
        due.iter().filter_map(|id| targets.get(id).cloned()).collect()
    }

    pub(super) fn record(&mut self, target: &Target, outcome: &Outcome, now: Instant) {
        let Some(text) = target.problem(outcome) else {
            self.failing.remove(&target.id);
            return;
        };
        let others = self.failing.keys().filter(|id| id.0 == target.kind() && **id != target.id);
        if others.count() >= MAX_FAILING {
            return;
        }
        let failure = self.failing.entry(target.id).or_insert(PathFailure {
            since: now,
            count: 0,
            warning: None,
        });
        failure.count = failure.count.saturating_add(1);
        if failure.count >= MIN_FAILURES && now - failure.since >= MIN_FAILURE_TIME {
            failure.warning = Some(text);
        }
    }

    /// Whether all overlay paths of one kind in a round have failed, and those that are remembered keep failing.
    pub(super) fn is_isolated(&self, probed: &[(Target, Outcome)]) -> bool {
        [PathKind::Plain, PathKind::Encrypted].into_iter().any(|kind| {
            let mut outcomes = probed.iter().filter(|(target, _)| target.kind() == kind).peekable();
            let mut failures = self.failing.iter().filter(|(id, _)| id.0 == kind);
            outcomes.peek().is_some()
                && outcomes.all(|(_, outcome)| {
                    matches!(outcome, Outcome::Lost | Outcome::LargePacketsLost)
                })
                && failures.all(|(_, failure)| failure.warning.is_some())
        })
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.failing.is_empty()
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        self.failing.values().filter_map(|failure| failure.warning.clone()).collect()
    }

    pub(super) fn delay(&self) -> Duration {
        let is_unconfirmed = self.failing.values().any(|failure| failure.warning.is_none());
        if is_unconfirmed { RETRY_INTERVAL } else { ROUND_INTERVAL }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::Ipv4Addr;

    use super::super::target::Endpoints;
    use super::*;

    fn targets(count: u128) -> BTreeMap<PathId, Target> {
        let endpoints = Endpoints::Dns { server: Ipv4Addr::LOCALHOST };
        let target =
            |id| (id, Target { id, name: String::new(), network: String::new(), endpoints });
        (0..count).map(|number| target((PathKind::Dns, number))).collect()
    }

    #[test]
    fn rounds_stay_small_and_reach_every_path_even_if_all_fail() {
        for (outcome, limit) in [(Outcome::Answered, 1), (Outcome::Lost, 1 + MAX_FAILING)] {
            let (all, mut schedule, mut seen) =
                (targets(100), Schedule::new(NodeId(40)), BTreeSet::new());
            for _ in 0..100 {
                let due = schedule.select(&all, Depth::Sample);
                assert!(due.len() <= limit, "{due:?}");
                for target in due {
                    schedule.record(&target, &outcome, Instant::now());
                    seen.insert(target.id);
                }
            }
            assert_eq!(seen.len(), 100);
        }
    }

    #[test]
    fn a_host_is_isolated_once_the_failures_of_all_its_overlay_paths_are_confirmed() {
        let is_isolated = |outcomes: [Outcome; 2], seconds: &[u64]| {
            let paths = targets(2).into_values();
            let plain = paths.map(|target| Target { id: (PathKind::Plain, target.id.1), ..target });
            let probed = Vec::from_iter(plain.zip(outcomes));
            let (mut schedule, start) = (Schedule::new(NodeId(0)), Instant::now());
            for second in seconds {
                for (target, outcome) in &probed {
                    schedule.record(target, outcome, start + Duration::from_secs(*second));
                }
            }
            schedule.is_isolated(&probed)
        };
        assert!(is_isolated([Outcome::Lost, Outcome::Lost], &[0, 8, 16]));
        assert!(!is_isolated([Outcome::Lost, Outcome::Lost], &[0, 8]));
        assert!(!is_isolated([Outcome::Lost, Outcome::Answered], &[0, 8, 16]));
        assert!(!Schedule::new(NodeId(0)).is_isolated(&[]));
    }

    #[test]
    fn only_repeated_and_lasting_failures_of_existing_paths_are_reported() {
        let (target, start) = (&targets(1)[&(PathKind::Dns, 0)], Instant::now());
        let failed_at = |times: &[u64]| {
            let mut schedule = Schedule::new(NodeId(0));
            for seconds in times {
                schedule.record(target, &Outcome::Lost, start + Duration::from_secs(*seconds));
            }
            schedule
        };
        for unconfirmed in [failed_at(&[0, 1, 2, 14]), failed_at(&[0, 600])] {
            assert_eq!((unconfirmed.warnings().len(), unconfirmed.delay()), (0, RETRY_INTERVAL));
        }
        let [mut repaired, mut gone] = [failed_at(&[0, 8, 16]), failed_at(&[0, 8, 16])];
        assert_eq!((gone.warnings().len(), gone.delay()), (1, ROUND_INTERVAL));
        repaired.record(target, &Outcome::Answered, start);
        gone.select(&targets(0), Depth::Sample);
        assert!(!repaired.has_failures() && !gone.has_failures());
    }
}
