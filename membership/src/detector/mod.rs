//! The failure detector, which turns many observers' probes into one verdict shared by all nodes.
//!
//! A node probes the members that it observes (`schedule`, `probes`) and keeps the last ten results for each (`edge`).
//! It publishes the edges that are down ([`report`]). Every node computes the same verdicts from all reports
//! (`verdict`). Before accusing others, a node checks whether it may be at fault itself (`suspicion`), and
//! an overloaded node slows down (`health`). [`SilenceWatch`] gives an early warning of a verdict.
//!
//! [`Detector`] holds one node's own observations, and [`ReportAggregator`] holds all reports and the resulting
//! verdicts. The driver supplies messages and the time, and [`Detector::tick`] returns the messages to send. After each
//! input, check [`Detector::take_changed_report`], [`ReportAggregator::verdicts`] and [`Detector::refute_needed`].

mod aggregator;
mod confirmation;
mod edge;
mod flaps;
mod health;
mod orphans;
mod probes;
pub mod report;
mod responses;
mod schedule;
mod silence;
mod suspicion;
pub mod timing;
mod update;
mod verdict;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use rand::{Rng, RngExt};

use confirmation::Confirmations;
use edge::EdgeHistory;
use health::LocalHealth;
use probes::Probes;
use schedule::ProbeSchedule;
use suspicion::SelfSuspicion;

pub use aggregator::ReportAggregator;
pub use health::MAX_HEALTH_SCORE;
pub use report::{Edge, EdgeReport, EdgeState};
pub use silence::{SilenceWatch, WATCH_SEQ, WatchAction};
pub use timing::Timing;

use crate::id::{Incarnation, NodeId};
use crate::time::{Instant, Millis};

/// A message for the driver to send once. Later probes compensate for losses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeAction {
    /// `Message::Ping { seq }` to `to`.
    Ping { to: NodeId, seq: u64 },
    /// `Message::PingFor { seq, target }` to `helper`.
    PingFor { helper: NodeId, seq: u64, target: NodeId },
    /// `Message::IndirectAck { seq, target }` to `to`, which requested the probe.
    IndirectAck { to: NodeId, seq: u64, target: NodeId },
    /// A check of `target`'s port outside QUIC. Pass the result to [`Detector::on_host_answer`], or to
    /// [`Detector::on_port_open`].
    AskHost { target: NodeId },
}

/// The result of checking an unresponsive member's port outside QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortStatus {
    /// The port is closed: the host is up, but its shoal process is not running.
    Refused,
    /// The kernel accepted a connection: the host is up and the process exists, but may be stalled.
    Open,
    /// No response: the host is down, partitioned or dropping packets.
    Silent,
}

/// A member's state according to the cluster's reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Up,
    /// The member is not down, but so many of its counted edges are that it should get no new replicas.
    Unstable {
        down_edges: usize,
        of: usize,
    },
    /// The host responds but its shoal process is gone or stalled, so its containers are still serving. Becomes [`Verdict::Down`]
    /// after [`Timing::gone_grace`]. A member that is already down never returns to this state, since its host may have
    /// rebooted.
    ProcessGone {
        since: Instant,
    },
    Down,
}

/// One node's own probes and observations of other members.
#[derive(Clone, Debug)]
pub struct Detector {
    me: NodeId,
    /// The configured timing, with the probe timeout adjusted to this node's health.
    timing: Timing,
    base_probe_timeout: Millis,
    health: LocalHealth,
    incarnation: Incarnation,
    /// The aggregator's membership version that was last applied.
    applied_membership_version: u64,
    /// The aggregator's evaluation count that was last applied.
    applied_evaluations: u64,
    /// The members that the rings assign to this node.
    assigned: BTreeSet<NodeId>,
    /// The witnesses that this node probes as a stand-in; see [`verdict`].
    stand_in_targets: BTreeSet<NodeId>,
    /// The members that this node probes because they have no other observer; see [`orphans`].
    orphans: BTreeSet<NodeId>,
    observed: BTreeMap<NodeId, EdgeHistory>,
    probes: Probes,
    confirmations: Confirmations,
    schedule: ProbeSchedule,
    /// A member that another observer found unresponsive while this node was idle. It gets an extra probe to make up
    /// for the skipped one.
    catch_up_probe: Option<NodeId>,
    next_round: Option<Instant>,
    suspicion: SelfSuspicion,
    published: EdgeReport,
    published_at: Instant,
    /// Accusations of removed members, and the time until which they stay published (`None` until the next update sets
    /// it).
    removed_accusations: BTreeMap<NodeId, (Edge, Option<Instant>)>,
    is_report_new: bool,
    /// An input since the last tick requires an early tick.
    needs_tick: bool,
    /// The other members have declared this node down.
    is_declared_down: bool,
    must_refute: bool,
    refuted_at: VecDeque<Instant>,
}

impl Detector {
    pub fn new(me: NodeId, timing: Timing) -> Self {
        Self {
            me,
            timing,
            base_probe_timeout: timing.probe_timeout,
            health: LocalHealth::default(),
            incarnation: Incarnation::default(),
            applied_membership_version: 0,
            applied_evaluations: 0,
            assigned: BTreeSet::new(),
            stand_in_targets: BTreeSet::new(),
            orphans: BTreeSet::new(),
            observed: BTreeMap::new(),
            probes: Probes::default(),
            confirmations: Confirmations::default(),
            schedule: ProbeSchedule::default(),
            catch_up_probe: None,
            next_round: None,
            suspicion: SelfSuspicion::default(),
            published: EdgeReport::default(),
            published_at: Instant(0),
            removed_accusations: BTreeMap::new(),
            is_report_new: true,
            needs_tick: false,
            is_declared_down: false,
            must_refute: false,
            refuted_at: VecDeque::new(),
        }
    }

    /// Applies the aggregator's current membership to the probe targets and accusations. Cheap if nothing changed.
    pub fn follow(&mut self, aggregator: &mut ReportAggregator) {
        if self.applied_membership_version == aggregator.membership_version {
            return;
        }
        self.applied_membership_version = aggregator.membership_version;
        let incarnation = aggregator.members.get(&self.me).copied().unwrap_or_default();
        if incarnation != self.incarnation {
            // The verdict was about the previous incarnation.
            self.incarnation = incarnation;
            self.is_declared_down = false;
            self.must_refute = false;
        }
        self.assigned = aggregator.rings.observed_by(self.me);
        let members = &aggregator.members;
        self.observed.retain(|id, _| members.contains_key(id));
        for (id, edge) in &mut self.observed {
            if let Some(incarnation) = members.get(id).filter(|latest| **latest != edge.incarnation)
            {
                edge.reset(*incarnation);
            }
        }
        self.removed_accusations.retain(|id, _| !members.contains_key(id));
        self.published.edges.retain(|id, edge| {
            // Keep the accusation: nodes that do not know of the removal yet would take its absence to mean that the
            // member is up.
            if !members.contains_key(id) {
                self.removed_accusations.entry(*id).or_insert((*edge, None));
                return true;
            }
            let is_current = members.get(id) == Some(&edge.incarnation);
            self.is_report_new |= !is_current;
            is_current
        });
        self.update_targets(aggregator);
        aggregator.set_local_report(self.me, &self.published);
    }

    /// Returns the members that this node currently probes.
    pub fn observed(&self) -> impl Iterator<Item = NodeId> + use<'_> {
        self.observed.keys().copied()
    }

    /// Returns the actions due at `now`. Call it at [`Self::next_wake`] and, once that time has passed, before any
    /// other input. It detects late calls itself.
    pub fn tick(
        &mut self,
        aggregator: &mut ReportAggregator,
        now: Instant,
        rng: &mut impl Rng,
    ) -> Vec<ProbeAction> {
        self.follow(aggregator);
        let lateness = self.overdue(now);
        if lateness >= self.timing.loop_late {
            self.on_late(lateness, now);
        }
        let slowdown = self.slowdown(now);
        self.timing.probe_timeout = self.base_probe_timeout * slowdown;
        self.schedule.slowdown = slowdown - 1;
        aggregator.batch_interval = self.timing.gathers * slowdown;
        let mut actions = Vec::new();
        for target in self.probes.expire(now, &self.timing) {
            if let Some(edge) = self.observed.get_mut(&target) {
                edge.record(true, &self.timing);
                edge.silent_from.get_or_insert(self.probes.next_seq());
                edge.note_port_check();
                actions.push(ProbeAction::AskHost { target });
            }
        }
        self.request_indirect_probes(aggregator, now, rng, &mut actions);
        self.start_round(now, rng, &mut actions);
        self.update(aggregator, now);
        self.needs_tick = false;
        actions
    }

    /// Requests indirect probes for late responses. If this node was idle, the target's other observers may be too, so
    /// all of them are asked.
    fn request_indirect_probes(
        &mut self,
        aggregator: &ReportAggregator,
        now: Instant,
        rng: &mut impl Rng,
        actions: &mut Vec<ProbeAction>,
    ) {
        let mut late_probes = self.probes.take_late(now, &self.timing);
        late_probes
            .retain(|(_, target)| !self.observed.get(target).is_some_and(EdgeHistory::is_slow));
        if late_probes.is_empty() {
            return;
        }
        // A new edge is probed in every round anyway. A slow join would otherwise wake the observers of all ten targets.
        let is_unexpected = |edge: &EdgeHistory| !edge.is_down() && !edge.is_new(&self.timing);
        let mut edges = late_probes.iter().filter_map(|(_, target)| self.observed.get(target));
        let was_idle = edges.any(is_unexpected) && self.wake(now);
        let mut possible_helpers: Vec<NodeId> =
            aggregator.up.iter().copied().filter(|id| *id != self.me).collect();
        for (seq, target) in late_probes {
            // Also retry directly, so that one lost datagram is not decisive when there are few or no helpers.
            actions.push(ProbeAction::Ping { to: target, seq });
            let mut helpers: Vec<NodeId> = if was_idle {
                aggregator
                    .rings
                    .observers_of(target)
                    .into_iter()
                    .filter(|id| *id != self.me)
                    .collect()
            } else {
                probes::choose(&mut possible_helpers, self.timing.indirect_helpers, target, rng)
            };
            let last_helper = self.observed.get(&target).and_then(|edge| edge.helper);
            helpers.extend(
                last_helper.filter(|id| possible_helpers.contains(id) && !helpers.contains(id)),
            );
            actions.extend(helpers.into_iter().map(|helper| ProbeAction::PingFor {
                helper,
                seq,
                target,
            }));
        }
    }

    /// Switches to probing all targets for a while. If the node was idle, starts a round immediately and returns true.
    fn wake(&mut self, now: Instant) -> bool {
        let was_idle = self.schedule.wake(self.observed.len(), &self.timing);
        if was_idle {
            self.next_round = self.next_round.map(|next| next.min(now));
            self.needs_tick = true;
        }
        was_idle
    }

    /// Returns whether this node's last two probes of `target` have failed.
    pub fn is_failing(&self, target: NodeId) -> bool {
        self.observed.get(&target).is_some_and(EdgeHistory::is_failing)
    }

    /// Returns how overloaded this node is, from 0 (healthy) to [`MAX_HEALTH_SCORE`].
    pub fn health_score(&self, now: Instant) -> u32 {
        self.health.score(now)
    }

    /// Returns the factor, from 1 to 5, by which this node should stretch its timeouts and intervals. A single late
    /// tick changes nothing.
    pub fn slowdown(&self, now: Instant) -> u64 {
        1 + u64::from(self.health.score(now) / 2)
    }

    /// Returns whether this node observes `target`, and has no reason to expect a late response or none.
    fn expects_response(&self, target: NodeId) -> bool {
        self.observed.get(&target).is_some_and(|edge| !edge.is_down() && !edge.is_slow())
    }

    /// Returns the target and send time of the probes in flight that should be answered promptly.
    fn awaited_responses(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        self.probes.in_flight().filter(|(target, _)| self.expects_response(*target))
    }

    /// Returns whether an input requires calling [`Self::tick`] ahead of schedule.
    pub fn needs_tick(&self) -> bool {
        self.needs_tick
    }
    /// Returns whether probes are in flight. [`Self::next_wake`] moves later when the last response arrives.
    pub fn is_probing(&self) -> bool {
        self.probes.any_in_flight()
    }

    /// Sends the probes that are due, once per interval. Sending them together wakes an idle host four times per second
    /// instead of eighty. Each node has a random phase.
    fn start_round(&mut self, now: Instant, rng: &mut impl Rng, actions: &mut Vec<ProbeAction>) {
        if self.observed.is_empty() {
            self.next_round = None;
            return;
        }
        let interval = self.timing.probe_interval;
        let due_at = *self
            .next_round
            .get_or_insert_with(|| now + Millis(rng.random_range(0..interval.0.max(1))));
        if now < due_at {
            return;
        }
        self.schedule.begin_round();
        let next_due_at = due_at + interval;
        // Rounds that a late tick has missed are not made up for.
        self.next_round = Some(if next_due_at > now { next_due_at } else { now + interval });
        let confirm_from_seq =
            self.confirmations.begin_round(self.probes.next_seq(), now, &self.timing);
        actions.extend(self.catch_up_probe.take().map(|target| self.probes.send(target, now)));
        for (nth, (target, edge)) in self.observed.iter().enumerate() {
            let needs_confirmation =
                confirm_from_seq.is_some_and(|seq| !edge.has_acked(seq) && !edge.is_silent());
            if self.schedule.is_due(self.me, edge, nth, self.observed.len(), &self.timing)
                || needs_confirmation
            {
                actions.push(self.probes.send(*target, now));
            }
        }
    }

    /// Runs one probe round without sending messages: `fails` decides whether each due probe fails, including its
    /// indirect attempts. Edges, self-suspicion and reports are updated as by real probes and [`Self::tick`]. Intended
    /// for simulations spanning days, where real messages would be too expensive. The node never idles, as on a lossy
    /// network. Do not mix this with `tick`.
    pub fn simulate_round(
        &mut self,
        aggregator: &mut ReportAggregator,
        now: Instant,
        mut fails: impl FnMut(NodeId) -> bool,
    ) {
        self.follow(aggregator);
        self.schedule.begin_round();
        let target_count = self.observed.len();
        self.schedule.wake(target_count, &self.timing);
        let mut needs_update = false;
        for (nth, (target, edge)) in self.observed.iter_mut().enumerate() {
            if !self.schedule.is_due(self.me, edge, nth, target_count, &self.timing) {
                continue;
            }
            let has_failed = fails(*target);
            let old_state = (edge.is_down(), edge.is_failing());
            edge.record(has_failed, &self.timing);
            needs_update |= has_failed || old_state != (edge.is_down(), edge.is_failing());
        }
        if needs_update {
            self.update(aggregator, now);
        }
    }
    /// Returns when [`Self::tick`] should be called next.
    pub fn next_wake(&self) -> Instant {
        match self.due_at() {
            Some(due_at) => due_at,
            None if self.observed.is_empty() => Instant(u64::MAX),
            // The first round has not been scheduled yet.
            None => Instant(0),
        }
    }

    fn due_at(&self) -> Option<Instant> {
        [self.next_round, self.probes.due_at(&self.timing)].into_iter().flatten().min()
    }

    fn overdue(&self, now: Instant) -> Millis {
        self.due_at().map_or(Millis::ZERO, |due_at| now.since(due_at))
    }

    /// Handles the driver's loop running `late` (frozen or starved). At [`Timing::loop_late`] the probes in flight are
    /// discarded, and at [`Timing::freeze`] failover is suspended. [`Self::tick`] calls this automatically.
    pub fn on_late(&mut self, late: Millis, now: Instant) {
        // A stretched timeout already allows for some lateness.
        let tolerance = self.timing.loop_late * self.slowdown(now);
        if late >= self.timing.loop_late {
            self.health.worsen(now);
        }
        if late >= tolerance {
            let observed = &mut self.observed;
            self.probes
                .discard(|target| observed.get_mut(&target).is_none_or(EdgeHistory::try_discard));
        }
        if late >= self.timing.freeze {
            self.wake(now);
            self.suspicion.on_stall(late, now, &self.timing);
        }
    }

    /// Returns the report that this node publishes under `FactKey::Edges`.
    pub fn report(&self) -> &EdgeReport {
        &self.published
    }

    /// Returns the report if it has changed since the last call. The first call always returns it, so that the previous
    /// incarnation's report is replaced.
    pub fn take_changed_report(&mut self) -> Option<EdgeReport> {
        std::mem::take(&mut self.is_report_new).then(|| self.published.clone())
    }

    /// Returns true while this node suspects itself and must not take over any slots. Lasts at most
    /// [`Timing::self_suspect_hold`] per cause.
    pub fn is_failover_suspended(&self, now: Instant) -> bool {
        // The first condition covers a node that has resumed from a freeze but has not ticked yet.
        self.overdue(now) >= self.timing.freeze || self.suspicion.is_active(now, &self.timing)
    }
    /// Returns true if this node had been declared down as of the last tick. The caller must raise the incarnation,
    /// announce it and pass it to [`ReportAggregator::set_members`], which clears the flag. Refutation is suppressed
    /// while most probes fail, and backs off when it is needed repeatedly.
    pub fn refute_needed(&self) -> bool {
        self.must_refute
    }
}
