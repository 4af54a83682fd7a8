//! Aggregation of all edge reports into one verdict per member. The same reports give the same verdicts on every node.
//!
//! Nothing here depends on a node's own probes, so nodes that have received the same reports can share one aggregator.
//! A node's own probes, edges and self-suspicion are in [`super::Detector`].
//!
//! A new or restarted observer has not probed yet, so for a few seconds its empty report is no evidence that a member
//! has recovered.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::flaps::{recent_flaps, record_flap};
use super::orphans::assign_orphans;
use super::report::EdgeReport;
use super::verdict::{Evidence, ReceivedReport, Tally};
use super::{Timing, Verdict};
use crate::id::{Incarnation, NodeId};
use crate::observers::Rings;
use crate::time::{Instant, Millis};

/// Maximum stored reports, including those of unknown nodes (facts may arrive before their owner is known). Beyond it,
/// reports of unknown nodes are dropped.
const MAX_REPORTS: usize = 4096;

/// Probe rounds before a new observer's lack of an accusation counts as evidence that a member is up. This is enough
/// for an edge to go down and for the report to arrive.
const OBSERVER_WARMUP_ROUNDS: u64 = 20;

/// In clusters larger than this, reports are evaluated in batches. A mass failure produces many at once, and a node
/// that fell behind would itself be declared down.
const BATCHING_THRESHOLD: usize = 16;

/// The members, their edge reports and the resulting verdicts.
#[derive(Clone, Debug)]
pub struct ReportAggregator {
    /// The local node, whose reports count immediately and which is never down. `None` if several nodes share this
    /// aggregator.
    local_node: Option<NodeId>,
    gone_grace: Millis,
    pub(super) members: BTreeMap<NodeId, Incarnation>,
    /// Incremented when a member joins, leaves or raises its incarnation.
    pub(super) membership_version: u64,
    pub(super) rings: Rings,
    /// Cached ring observers of every member that has been accused. After a membership change, members that are down
    /// keep their previous observers for a while.
    observers: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// The time that new observers need to detect and report an unresponsive member.
    observer_warmup: Millis,
    /// The time until which members that are down keep their previous observers. `Some(None)` starts the period at the
    /// next evaluation.
    retain_observers_until: Option<Option<Instant>>,
    reports: BTreeMap<NodeId, ReceivedReport>,
    pub(super) verdicts: BTreeMap<NodeId, Verdict>,
    /// Members that can be asked for indirect probes.
    pub(super) up: Vec<NodeId>,
    /// Incremented when the verdicts change.
    version: u64,
    /// Incremented at each evaluation of the reports.
    pub(super) evaluations: u64,
    /// The verdicts are older than the reports.
    is_stale: bool,
    /// Members have joined or left since the last evaluation.
    is_urgent: bool,
    last_evaluated: Instant,
    pub(super) batch_interval: Millis,
    gone_since: BTreeMap<NodeId, Instant>,
    /// Members that are declared down, either by the observers that this view trusts or by all observers.
    pub(super) declared_down: BTreeSet<NodeId>,
    /// Members that do not respond although their hosts do.
    responding_hosts: BTreeSet<NodeId>,
    /// The witnesses that each member must probe as a stand-in.
    pub(super) stand_in_targets: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// Whether a tenth of the members are down or unstable, and their hosts are silent.
    pub(super) has_mass_failure: bool,
    /// The orphans that each member must probe.
    pub(super) orphans: BTreeMap<NodeId, BTreeSet<NodeId>>,
    flaps: BTreeMap<NodeId, VecDeque<Instant>>,
}

impl ReportAggregator {
    /// Creates an aggregator for `local_node`, or a shared one if that is `None`.
    pub fn new(local_node: Option<NodeId>, timing: &Timing) -> Self {
        Self {
            local_node,
            gone_grace: timing.gone_grace,
            members: BTreeMap::new(),
            membership_version: 0,
            rings: Rings::default(),
            observers: BTreeMap::new(),
            observer_warmup: timing.probe_interval * OBSERVER_WARMUP_ROUNDS,
            retain_observers_until: None,
            reports: BTreeMap::new(),
            verdicts: BTreeMap::new(),
            up: Vec::new(),
            version: 0,
            evaluations: 0,
            is_stale: true,
            is_urgent: true,
            last_evaluated: Instant::default(),
            batch_interval: timing.gathers,
            gone_since: BTreeMap::new(),
            declared_down: BTreeSet::new(),
            responding_hosts: BTreeSet::new(),
            stand_in_targets: BTreeMap::new(),
            has_mass_failure: false,
            orphans: BTreeMap::new(),
            flaps: BTreeMap::new(),
        }
    }

    /// Sets all members that have not left. This includes those that are down, which are probed indefinitely so that
    /// partitions can heal. A higher incarnation invalidates earlier accusations against the member. Cheap if nothing
    /// changed.
    pub fn set_members(&mut self, members: &BTreeMap<NodeId, Incarnation>) {
        if self.members == *members {
            return;
        }
        let departed_ids = self.members.keys().filter(|id| !members.contains_key(id));
        let mut has_departures = false;
        for id in departed_ids {
            self.rings.remove(*id);
            self.reports.remove(id);
            self.flaps.remove(id);
            has_departures = true;
        }
        let joined_ids: BTreeSet<NodeId> =
            members.keys().copied().filter(|id| !self.members.contains_key(id)).collect();
        if self.members.is_empty() {
            self.rings = Rings::new(&joined_ids);
        } else {
            joined_ids.iter().for_each(|id| self.rings.insert(*id));
        }
        // A member with a new incarnation may have restarted and lost its probe results, so it is not retained.
        let unchanged_members =
            members.iter().filter(|(id, incarnation)| self.members.get(id) == Some(incarnation));
        self.retain_observers_of_down_members(&unchanged_members.map(|(id, _)| *id).collect());
        self.members.clone_from(members);
        self.is_urgent |= has_departures || !joined_ids.is_empty();
        self.membership_version += 1;
        self.is_stale = true;
    }

    /// Marks members that are observed, but are never observers or helpers. Call it after [`Self::set_members`], and pass
    /// no reports of theirs to [`Self::on_report`].
    pub fn set_passive(&mut self, passive: impl IntoIterator<Item = NodeId>) {
        for id in passive.into_iter().filter(|id| self.members.contains_key(id)) {
            if self.rings.set_passive(id) {
                self.membership_version += 1;
                self.is_stale = true;
            }
        }
    }

    /// Retains the observers of members that are down across a membership change. Observers that are newly assigned
    /// or have just restarted have not probed yet. Their lack of accusations would clear those members for a few
    /// seconds, and a minority would take itself for a majority.
    fn retain_observers_of_down_members(&mut self, unchanged_members: &BTreeSet<NodeId>) {
        let verdicts = &self.verdicts;
        self.observers.retain(|id, observers| {
            observers.retain(|observer| unchanged_members.contains(observer));
            verdicts.get(id) == Some(&Verdict::Down) && !observers.is_empty()
        });
        self.retain_observers_until = (!self.observers.is_empty()).then_some(None);
    }

    /// Stores a member's report. A report from an outdated incarnation is ignored.
    pub fn on_report(&mut self, owner: NodeId, incarnation: Incarnation, report: EdgeReport) {
        let member_incarnation = self.members.get(&owner);
        let is_outdated = member_incarnation.is_some_and(|current| incarnation < *current)
            || self.reports.get(&owner).is_some_and(|stored| incarnation < stored.incarnation);
        let exceeds_limit = member_incarnation.is_none()
            && self.reports.len() >= MAX_REPORTS
            && !self.reports.contains_key(&owner);
        // The local node's report comes from `set_local_report`, never from a peer.
        if Some(owner) == self.local_node || is_outdated || exceeds_limit {
            return;
        }
        let has_changed = self.reports.get(&owner).is_none_or(|stored| stored.report != report);
        self.is_stale |= has_changed;
        self.reports.insert(owner, ReceivedReport { incarnation, report });
    }

    /// Stores the local node's report as published, so that all nodes evaluate the same input. A shared aggregator
    /// ignores it until it arrives through `on_report`.
    pub(super) fn set_local_report(&mut self, owner: NodeId, report: &EdgeReport) {
        if self.local_node == Some(owner) {
            let incarnation = self.members.get(&owner).copied().unwrap_or_default();
            self.reports.insert(owner, ReceivedReport { incarnation, report: report.clone() });
            self.is_stale = true;
        }
    }

    /// Removes a report after its owner withdrew it or left permanently.
    pub fn forget(&mut self, owner: NodeId) {
        if Some(owner) != self.local_node && self.reports.remove(&owner).is_some() {
            self.is_stale = true;
        }
    }

    /// Returns the members that `accuser` accuses under an outdated incarnation. These accusations do not count until
    /// the accuser learns of the newer one.
    pub fn stale_accusations(&self, accuser: NodeId) -> impl Iterator<Item = NodeId> {
        let edges = self.reports.get(&accuser).into_iter().flat_map(|stored| &stored.report.edges);
        let known_incarnation = |id| self.members.get(id).copied().unwrap_or_default();
        edges.filter(move |(id, edge)| edge.incarnation < known_incarnation(id)).map(|(id, _)| *id)
    }
    /// Returns the verdict on every member as of the last [`Self::judge`]. The local node is always up.
    pub fn verdicts(&self) -> &BTreeMap<NodeId, Verdict> {
        &self.verdicts
    }

    pub(super) fn is_live(&self, member: NodeId) -> bool {
        matches!(self.verdicts.get(&member), Some(Verdict::Up | Verdict::Unstable { .. }))
    }

    /// Returns whether most observers that cannot reach `member` get a response from its host.
    pub fn is_host_responding(&self, member: NodeId) -> bool {
        self.responding_hosts.contains(&member)
    }

    /// Returns when the batched reports will be evaluated, or `None` if evaluation is not being deferred.
    pub fn next_evaluation(&self) -> Option<Instant> {
        let is_batching = self.local_node.is_some() && self.members.len() > BATCHING_THRESHOLD;
        let is_deferred = self.is_stale && !self.is_urgent && is_batching;
        is_deferred.then(|| self.last_evaluated + self.batch_interval)
    }
    /// Returns the next time at which a grace period expires and may change a verdict.
    pub fn next_wake(&self) -> Option<Instant> {
        let in_grace = self.gone_since.iter();
        let in_grace = in_grace.filter(|(id, _)| self.verdicts.get(id) != Some(&Verdict::Down));
        let grace_ends = in_grace.map(|(_, since)| *since + self.gone_grace);
        grace_ends.chain(self.retain_observers_until.flatten()).min()
    }

    /// Returns a counter that is incremented whenever a verdict changes.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Recomputes the verdicts if reports or members have changed, or a grace period has expired.
    pub fn judge(&mut self, now: Instant) {
        let grace = self.gone_grace;
        let is_grace_over = |id: &NodeId, since: &Instant| {
            now >= *since + grace && self.verdicts.get(id) != Some(&Verdict::Down)
        };
        let is_warmup_over =
            self.retain_observers_until.flatten().is_some_and(|until| now >= until);
        let has_timer_expired =
            is_warmup_over || self.gone_since.iter().any(|(id, since)| is_grace_over(id, since));
        let is_deferred = self.next_evaluation().is_some_and(|next| now < next);
        let has_reports_to_evaluate = self.is_stale && !is_deferred;
        if !has_reports_to_evaluate && !has_timer_expired {
            return;
        }
        self.is_urgent = false;
        self.last_evaluated = now;
        if is_warmup_over {
            self.observers.clear();
            self.retain_observers_until = None;
        }
        // `set_members` is not given the time, so the retention period that it has requested starts here.
        if self.retain_observers_until == Some(None) {
            self.retain_observers_until = Some(Some(now + self.observer_warmup));
        }
        self.is_stale = false;
        self.evaluations += 1;
        let observers = std::mem::take(&mut self.observers);
        let evidence =
            Evidence::gather(self.local_node, &self.members, &self.rings, observers, &self.reports);
        let down_members = evidence.down();
        let mut tallies: BTreeMap<NodeId, Tally> =
            evidence.accused().map(|id| (id, evidence.tally(id, &down_members))).collect();
        // Declared down either by the observers that this view trusts, or by all observers.
        let declared_down = evidence.accused().filter(|id| {
            tallies.get(id).is_some_and(|tally| tally.is_down())
                || evidence.tally(*id, &BTreeSet::new()).is_down()
        });
        self.declared_down = declared_down.collect();
        let refused_tallies = tallies.iter().filter(|(_, tally)| tally.is_refused());
        self.responding_hosts = refused_tallies.map(|(id, _)| *id).collect();
        // If all members probe each other, every witness is already probed directly.
        self.stand_in_targets = match self.rings.is_all_to_all() {
            true => BTreeMap::new(),
            false => evidence.stand_in_targets(&down_members),
        };
        // A host that reaches almost nobody stands in for all others, and must not make them unstable.
        for (id, tally) in &mut tallies {
            if tally.is_unstable() && !down_members.contains(id) {
                *tally = evidence.tally_credible(*id, &down_members);
            }
        }
        let silent_tallies =
            tallies.values().filter(|tally| tally.is_unstable() && !tally.is_refused());
        self.has_mass_failure = 10 * silent_tallies.count() >= self.members.len();
        self.observers = evidence.into_observers();
        self.gone_since.retain(|id, _| down_members.contains(id));
        let members: Vec<NodeId> = self.members.keys().copied().collect();
        let verdicts: BTreeMap<NodeId, Verdict> = members
            .into_iter()
            .map(|id| {
                let tally = tallies.get(&id).copied().unwrap_or_default();
                let verdict = match down_members.contains(&id) {
                    true => self.classify_down(id, tally, now),
                    false if Some(id) != self.local_node && tally.is_unstable() => {
                        Verdict::Unstable { down_edges: tally.down, of: tally.total }
                    }
                    false => Verdict::Up,
                };
                (id, verdict)
            })
            .collect();
        if self.retain_observers_until.is_some() {
            // A member that has recovered goes back to its ring observers.
            self.observers.retain(|id, _| verdicts.get(id) == Some(&Verdict::Down));
        }
        self.note_flaps(&verdicts, now);
        if self.verdicts != verdicts {
            self.version += 1;
            let is_live =
                |verdict: &Verdict| matches!(verdict, Verdict::Up | Verdict::Unstable { .. });
            self.up = verdicts
                .iter()
                .filter(|(_, verdict)| is_live(verdict))
                .map(|(id, _)| *id)
                .collect();
            // A passive member is never asked to help with an indirect probe.
            self.up.retain(|id| !self.rings.is_passive(*id));
            self.orphans = assign_orphans(&self.rings, &verdicts);
            self.verdicts = verdicts;
        }
    }

    /// Decides whether a member's host is down or only its process, which gets a grace period.
    fn classify_down(&mut self, id: NodeId, tally: Tally, now: Instant) -> Verdict {
        let was_down = self.verdicts.get(&id) == Some(&Verdict::Down);
        // A member that is already down gets no grace period, because its host may have rebooted.
        if was_down || !tally.is_refused() {
            self.gone_since.remove(&id);
            return Verdict::Down;
        }
        let since = *self.gone_since.entry(id).or_insert(now);
        if now >= since + self.gone_grace {
            return Verdict::Down;
        }
        Verdict::ProcessGone { since }
    }

    fn note_flaps(&mut self, verdicts: &BTreeMap<NodeId, Verdict>, now: Instant) {
        for (id, verdict) in verdicts {
            let was_down = self.verdicts.get(id) == Some(&Verdict::Down);
            if was_down && *verdict != Verdict::Down {
                record_flap(self.flaps.entry(*id).or_default(), now);
            }
        }
    }

    /// Returns how often `member` recovered from down within [`Timing::flap_memory`], up to 32.
    pub fn flaps(&self, member: NodeId, timing: &Timing, now: Instant) -> usize {
        self.flaps.get(&member).map_or(0, |flaps| recent_flaps(flaps, timing, now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::detector::{Edge, EdgeState};

    const DEAD: std::ops::RangeInclusive<u128> = 6..=20;

    fn members(of: impl Iterator<Item = u128>) -> BTreeMap<NodeId, Incarnation> {
        of.map(|id| (NodeId(id), Incarnation(1))).collect()
    }

    /// Makes each live member report the dead members that it probes.
    fn report(
        aggregator: &mut ReportAggregator,
        observers: impl Fn(&ReportAggregator, NodeId) -> BTreeSet<NodeId>,
    ) {
        for me in 1..=5 {
            let probed =
                observers(aggregator, NodeId(me)).into_iter().filter(|id| DEAD.contains(&id.0));
            let edge = Edge { incarnation: Incarnation(1), state: EdgeState::Down };
            let report = EdgeReport { edges: probed.map(|id| (id, edge)).collect() };
            aggregator.on_report(NodeId(me), Incarnation(1), report);
        }
    }

    #[test]
    fn large_cluster_evaluates_reports_in_batches() {
        let mut aggregator = ReportAggregator::new(Some(NodeId(99)), &Timing::lan());
        aggregator.set_members(&members(1..=20));
        aggregator.judge(Instant(1_000));
        report(&mut aggregator, |_, _| DEAD.map(NodeId).collect());
        let next = aggregator.next_evaluation().unwrap();
        assert_eq!(next, Instant(1_000) + aggregator.batch_interval);
        aggregator.judge(Instant(next.0 - 1));
        assert!(aggregator.verdicts().values().all(|verdict| *verdict == Verdict::Up));
        aggregator.judge(next);
        let down = |aggregator: &ReportAggregator| {
            aggregator.verdicts().values().filter(|v| **v == Verdict::Down).count()
        };
        assert_eq!((down(&aggregator), aggregator.next_evaluation()), (DEAD.count(), None));
        // Membership changes are evaluated immediately.
        aggregator.set_members(&members(1..=19));
        aggregator.judge(next);
        assert_eq!(down(&aggregator), DEAD.count() - 1);
    }

    #[test]
    fn down_members_stay_down_during_observer_warmup() {
        let timing = Timing::lan();
        let mut aggregator = ReportAggregator::new(None, &timing);
        aggregator.set_members(&members(1..=20));
        report(&mut aggregator, |_, _| DEAD.map(NodeId).collect());
        aggregator.judge(Instant(1_000));
        let down = |aggregator: &ReportAggregator| -> Vec<u128> {
            let verdicts = aggregator.verdicts().iter();
            verdicts.filter(|(_, verdict)| **verdict == Verdict::Down).map(|(id, _)| id.0).collect()
        };
        assert_eq!(down(&aggregator), DEAD.collect::<Vec<_>>());
        // From here on, each node accuses only its original targets, while dead members are removed one by one.
        let before = aggregator.rings.clone();
        report(&mut aggregator, |_, me| before.observed_by(me));
        aggregator.judge(Instant(1_001));
        let all: Vec<u128> = down(&aggregator);
        for removed in 6..=12 {
            let at = Instant(1_000 + 100 * removed as u64);
            aggregator.set_members(&members((1..=20).filter(|id| !(6..=removed).contains(id))));
            aggregator.judge(at);
            let left: Vec<u128> = all.iter().copied().filter(|id| *id > removed).collect();
            assert_eq!(down(&aggregator), left, "{removed} was removed");
        }
        // Once the warm-up ends, members that the new observers have not accused count as up.
        aggregator.judge(Instant(60_000));
        assert!(aggregator.next_wake().is_none());
        let late: Vec<u128> = down(&aggregator);
        report(&mut aggregator, |aggregator, me| aggregator.rings.observed_by(me));
        aggregator.judge(Instant(60_001));
        assert!(late.len() < 8 && down(&aggregator).len() == 8, "{late:?} {:?}", down(&aggregator));
    }
}
