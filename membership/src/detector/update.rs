//! Updates a detector from its own edges, its self-suspicion and the aggregated verdicts.

use super::edge::EdgeHistory;
use super::flaps::{recent_flaps, record_flap};
use super::report::{Edge, EdgeReport, MAX_REPORTED_EDGES};
use super::{Detector, ReportAggregator, Verdict};
use crate::id::NodeId;
use crate::observers::K;
use crate::time::Instant;

/// A node that is repeatedly declared down refutes at intervals of up to 2^5 times
/// [`super::Timing::self_suspect_hold`].
const MAX_REFUTE_DOUBLINGS: usize = 5;

/// Probe rounds for which a node keeps reporting a removed member as down. By then, every reachable node knows of the
/// removal.
const REMOVAL_LINGER_ROUNDS: u64 = 40;

impl Detector {
    /// Updates the probe targets, self-suspicion and the published report after edges may have changed.
    pub(super) fn update(&mut self, aggregator: &mut ReportAggregator, now: Instant) {
        self.needs_tick = true;
        self.apply_verdicts(aggregator, now);
        let mut failing_count = 0;
        let mut target_count = 0;
        for id in &self.assigned {
            // A member that is down is expected to fail, which says nothing about this node.
            if aggregator.verdicts.get(id) != Some(&Verdict::Down) {
                target_count += 1;
                failing_count +=
                    usize::from(self.observed.get(id).is_some_and(EdgeHistory::is_failing));
            }
        }
        self.suspicion.observe(failing_count, target_count, now, &self.timing);
        self.publish(aggregator, now);
    }

    /// Updates the published report. New accusations are withheld while this node suspects itself, and during a short stall of
    /// the member.
    fn publish(&mut self, aggregator: &mut ReportAggregator, now: Instant) {
        // An overloaded node that accuses many members changes its mind constantly, and all members process each change.
        let is_erratic = self.slowdown(now) > 1 && self.published.edges.len() > K;
        if is_erratic && now < self.published_at + self.timing.probe_timeout {
            return;
        }
        let is_suspended = self.is_failover_suspended(now);
        let accusations = self.observed.iter().filter_map(|(id, edge)| {
            // The lack of an accusation would clear a member that the other observers have given up on.
            let is_up = aggregator.verdicts.get(id) == Some(&Verdict::Up);
            let is_brief_stall = is_up && edge.is_briefly_stalled(now, &self.timing);
            let is_withheld =
                (is_suspended || is_brief_stall) && !self.published.edges.contains_key(id);
            if is_withheld {
                return None;
            }
            Some((*id, Edge { incarnation: edge.incarnation, state: edge.state()? }))
        });
        let linger_until = now + self.timing.probe_interval * REMOVAL_LINGER_ROUNDS;
        self.removed_accusations
            .retain(|_, (_, expires_at)| now < *expires_at.get_or_insert(linger_until));
        let removed_accusations =
            self.removed_accusations.iter().map(|(id, (edge, _))| (*id, *edge));
        let accusations = accusations.chain(removed_accusations).take(MAX_REPORTED_EDGES);
        let report = EdgeReport { edges: accusations.collect() };
        if report != self.published {
            self.published = report;
            self.published_at = now;
            self.is_report_new = true;
            aggregator.set_local_report(self.me, &self.published);
        }
    }

    /// Selects the members to probe: assigned ones, witnesses, orphans, and any whose edge is still down, since no other
    /// node may be left to notice their recovery.
    pub(super) fn update_targets(&mut self, aggregator: &ReportAggregator) {
        let target_sets = [&self.assigned, &self.stand_in_targets, &self.orphans];
        let is_required = |id: &NodeId| target_sets.iter().any(|targets| targets.contains(id));
        self.observed.retain(|id, edge| is_required(id) || edge.is_down());
        for id in target_sets.into_iter().flatten() {
            if let Some(incarnation) = aggregator.members.get(id) {
                let is_stand_in = !self.assigned.contains(id) && self.stand_in_targets.contains(id);
                self.observed
                    .entry(*id)
                    .or_insert_with(|| EdgeHistory::new(*incarnation, is_stand_in))
                    .set_stand_in(is_stand_in);
            }
        }
    }

    /// Applies the verdicts to this node: whether it is declared down, and which witnesses it must probe.
    fn apply_verdicts(&mut self, aggregator: &mut ReportAggregator, now: Instant) {
        aggregator.judge(now);
        if self.applied_evaluations != aggregator.evaluations {
            self.applied_evaluations = aggregator.evaluations;
            self.is_declared_down = aggregator.declared_down.contains(&self.me);
            let orphans = aggregator.orphans.get(&self.me).cloned().unwrap_or_default();
            if orphans != self.orphans {
                self.orphans = orphans;
                self.update_targets(aggregator);
            }
        }
        let witnesses = match aggregator.stand_in_targets.get(&self.me) {
            Some(witnesses) if self.should_stand_in(aggregator) => Some(witnesses),
            _ => None,
        };
        if !witnesses.into_iter().flatten().eq(&self.stand_in_targets) {
            self.stand_in_targets = witnesses.cloned().unwrap_or_default();
            self.update_targets(aggregator);
        }
        // The refutation backoff may have expired.
        self.consider_refuting(now);
    }

    /// Returns whether a quarter of the assigned members fail to respond, or any of them during a mass failure. If all nodes
    /// stood in, one member that accuses all others would make them probe each other.
    fn should_stand_in(&self, aggregator: &ReportAggregator) -> bool {
        let edges = self.assigned.iter().filter_map(|id| self.observed.get(id));
        let failing_count = edges.filter(|edge| edge.is_failing() || edge.is_down()).count();
        let is_quarter_failing = 4 * failing_count >= self.assigned.len();
        let sees_mass_failure = failing_count > 0 && aggregator.has_mass_failure;
        is_quarter_failing || sees_mass_failure
    }

    /// Requests a refutation if this node is declared down: immediately the first time, then with exponential backoff.
    /// A node that reaches few peers does not refute, since it would only flap.
    fn consider_refuting(&mut self, now: Instant) {
        if !self.is_declared_down {
            self.must_refute = false;
        } else if !self.must_refute && !self.suspicion.is_isolated() {
            let recent_refutations = recent_flaps(&self.refuted_at, &self.timing, now);
            let last_refuted_at = self.refuted_at.back();
            let backoff =
                self.timing.self_suspect_hold * (1 << recent_refutations.min(MAX_REFUTE_DOUBLINGS));
            let is_backoff_over = last_refuted_at.is_none_or(|at| now >= *at + backoff);
            if recent_refutations == 0 || is_backoff_over {
                self.must_refute = true;
                // A node that had to refute a verdict may have been too slow to answer its probes.
                self.health.worsen(now);
                record_flap(&mut self.refuted_at, now);
            }
        }
    }
}
