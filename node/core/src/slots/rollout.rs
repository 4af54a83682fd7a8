//! Rolling updates without a master.
//!
//! A record lists the slots that may be replaced with the new template. The service's coordinator (chosen by hash)
//! writes it, every node reads it, and each owner replaces its own slots once they are permitted. If the coordinator
//! dies midway, the next one resumes from the record and the claims. The timer of a delay is only in
//! memory, and then restarts.
//!
//! Parallelism, delay, order, monitor, failure action and failure ratio have the same meaning as in Swarm. A Kubernetes workload
//! also waits for `minReadySeconds`. Like a group, it counts the replicas that are unavailable for other reasons than the update.
//! An update of `shoal deploy` is also [watched](super::watch).

mod failures;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::record::Kind;
use membership::time::{Instant, Millis, Now};
use shoal_model::slot::{Claim, Slot, SlotId, TaskState, TaskStatus};
use shoal_model::spec::controller::Strategy;
use shoal_model::spec::{FailureAction, ServiceSpec, UpdateConfig};

pub(super) use self::failures::{
    describe_failure, failed_tasks, is_broken, is_periodic, on_failures,
};
use crate::desired::rollout::{Rollout, RolloutState, UPDATING};
use crate::desired::services::Service;
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::slots::gates::GateTimer;
use crate::slots::replace::can_overlap;
use crate::slots::watch::is_version_proven;
use crate::tasks::watch::{has_failed_watch, is_watched};
use crate::view::occupancy::{is_available, serves};

/// The best claim on each desired slot that is claimed, with its owner.
pub(crate) type BestClaims<'a> = BTreeMap<Slot, (NodeId, &'a Claim)>;

/// The coordinator's in-memory state for a rollout. Losing it only costs time.
#[derive(Clone, Debug, Default)]
pub(crate) struct RolloutTimer {
    /// Since when no permitted slot has been updating.
    idle_since: Option<Instant>,
    gates: GateTimer,
    /// The release that this node has last coordinated, and the slots that its record then permitted.
    permitted: (u64, Vec<Slot>),
}

impl RolloutTimer {
    /// Both sides of a network partition coordinate, and one record wins. Returns it with the slots that only this side had
    /// permitted, if there are any. They may still be updating.
    fn restore_permits(&mut self, rollout: &Rollout) -> Option<Rollout> {
        let (release, known) = &self.permitted;
        let current = BTreeSet::from_iter(&rollout.permitted);
        let lost = Vec::from_iter(known.iter().filter(|slot| !current.contains(slot)).copied());
        if *release == rollout.release() && !lost.is_empty() {
            let permitted = [&rollout.permitted[..], &lost].concat();
            return Some(Rollout { permitted, ..rollout.clone() });
        }
        self.permitted = (rollout.release(), rollout.permitted.clone());
        None
    }
}

/// The coordinator's next action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RolloutAction {
    /// Do nothing until the given time, if any.
    Wait(Option<Instant>),
    Write(Rollout),
    /// Roll back to the previous spec. The text gives the cause, and continues "update rolled back" or "update paused".
    RollBack(String),
}

/// The slots that affect the pace and the order of a rollout, apart from their claims.
#[derive(Debug, Default)]
pub(crate) struct NotableSlots {
    /// The unclaimed slots that count as unavailable.
    vacant_slots: BTreeSet<Slot>,
    /// The slots whose tasks pass the primary probe.
    primary_slots: BTreeSet<Slot>,
}

/// Decides the next step of a rollout.
/// `latest_failure` returns the latest failed task of this rollout in a slot, as reported by the slot's owner.
pub(crate) fn next_action(
    spec: &ServiceSpec,
    rollout: Option<&Rollout>,
    best_claims: &BestClaims,
    slots: &NotableSlots,
    latest_failure: impl Fn(Slot, NodeId) -> Option<TaskStatus>,
    timer: &mut RolloutTimer,
    now: Now,
) -> RolloutAction {
    let outdated_slots = outdated_slots(spec, best_claims);
    let Some(rollout) = rollout.filter(|rollout| rollout.template == spec.template.0) else {
        if outdated_slots.is_empty() {
            return RolloutAction::Wait(None);
        }
        timer.idle_since = None;
        return RolloutAction::Write(begin_missing_rollout(spec, best_claims, now));
    };
    let awaits_deletions = spec.strategy() == Strategy::OnDelete
        && !(outdated_slots.is_empty() && slots.vacant_slots.is_empty());
    if !rollout.state.is_running() || awaits_deletions {
        return RolloutAction::Wait(None);
    }
    if let Some(restored) = timer.restore_permits(rollout) {
        return RolloutAction::Write(restored);
    }
    let config = rollout.config(spec);
    let failed_tasks = failed_tasks(spec, rollout, best_claims, latest_failure);
    if let Some(action) = on_failures(rollout, config, best_claims.len(), &failed_tasks) {
        return action;
    }

    let update = RunningUpdate { spec, rollout, config, best_claims, slots, failed_tasks, now };
    if outdated_slots.is_empty()
        && let Some(action) = update.test_existing_replicas()
    {
        timer.idle_since = None;
        return action;
    }
    let updating_slots = update.updating_slots();
    let idle_since = updating_slots.is_empty().then(|| timer.idle_since.unwrap_or(now.at));
    timer.idle_since = idle_since;

    let mut waiting_slots = update.order_waiting_slots(outdated_slots);
    if waiting_slots.is_empty() {
        return update.finish_after_monitoring(idle_since);
    }
    if let Some(wait) = update.spare_last_serving_slot(&mut waiting_slots, idle_since) {
        return wait;
    }
    let broken_members = update.broken_members(&waiting_slots);
    if !broken_members.is_empty() {
        return update.permit(broken_members, timer);
    }
    if let Some(wait) = update.await_delay(idle_since) {
        return wait;
    }
    update.permit(update.next_batch(waiting_slots, &updating_slots), timer)
}

fn outdated_slots(spec: &ServiceSpec, best_claims: &BestClaims) -> Vec<Slot> {
    let outdated =
        best_claims.iter().filter(|(_, (_, claim))| claim.task.template != spec.template);
    outdated.map(|(slot, _)| *slot).collect()
}

/// The winning spec was written without its own rollout, most likely by a concurrent edit.
fn begin_missing_rollout(spec: &ServiceSpec, best_claims: &BestClaims, now: Now) -> Rollout {
    // A replica that runs the template shows that it was promoted, and that a later update has cleared that record.
    let has_run = |claim: &Claim| claim.task.template == spec.template && claim.task.has_started();
    let is_promoted =
        spec.canary().is_some() && best_claims.values().any(|(_, claim)| has_run(claim));
    // A repeated update must not go on past the slots that an earlier attempt has broken. Other services count them anyway.
    // Only a watch can tell whether one that is ready works.
    let broken_slots = best_claims.iter().filter(|(_, (_, claim))| {
        !counts_unavailable(spec)
            && claim.task.template == spec.template
            && (spec.update.is_watched
                || claim.failures > 0
                || !is_available(claim, spec, now.wall))
    });
    Rollout {
        is_promoted,
        permitted: broken_slots.map(|(slot, _)| *slot).collect(),
        ..Rollout::begin(spec.template, false, UPDATING, now.wall)
    }
}

/// Replaces the lost record of an update that has passed its gates and reached all replicas. It completes at once, without
/// another canary, unless a replica must still show that it works.
fn restore_lost_rollout(pass: ServicePass, best_claims: &BestClaims) -> Option<RolloutAction> {
    let ServicePass { service, spec, now } = pass;
    let is_updated = |claim: &Claim| claim.task.template == spec.template && serves(claim);
    let is_rolled_out = service.predeploy.is_none()
        && !best_claims.is_empty()
        && best_claims.values().all(|(_, claim)| is_updated(claim));
    (service.is_rollout_lost && is_rolled_out).then(|| {
        let rollout = begin_missing_rollout(spec, best_claims, now);
        match rollout.permitted.is_empty() {
            true => finish(&rollout, now.at, now),
            false => RolloutAction::Write(rollout),
        }
    })
}

/// A rollout that is running, and whose failures so far are tolerated. Its methods are the steps of [`next_action`].
///
/// An outdated slot *waits* until the record permits its replacement, and is then *updating* until its new task is available.
/// `idle_since` is the time since which no slot has been updating.
struct RunningUpdate<'a> {
    spec: &'a ServiceSpec,
    rollout: &'a Rollout,
    config: UpdateConfig,
    best_claims: &'a BestClaims<'a>,
    slots: &'a NotableSlots,
    failed_tasks: BTreeMap<Slot, TaskStatus>,
    now: Now,
}

impl RunningUpdate<'_> {
    /// An update that has nothing to replace, such as a repeated one, may still have to show that its version works.
    fn test_existing_replicas(&self) -> Option<RolloutAction> {
        let Self { spec, rollout, best_claims, .. } = *self;
        if rollout.permitted.iter().any(|slot| best_claims.contains_key(slot)) {
            return None;
        }
        if spec.scale.is_some_and(|scale| scale.scales_to_zero) && !rollout.state.is_rollback() {
            return Some(await_first_replica(rollout, best_claims.keys().next().copied()));
        }
        (self.config.is_watched && !best_claims.is_empty()).then(|| {
            let permitted = best_claims.keys().copied().collect();
            RolloutAction::Write(Rollout { permitted, ..rollout.clone() })
        })
    }

    /// Leaves out a slot whose failure is tolerated, because it may never become ready.
    fn updating_slots(&self) -> Vec<Slot> {
        let is_unfinished = |slot: &Slot| match self.best_claims.get(slot) {
            Some((_, claim)) => {
                claim.task.template != self.spec.template || !self.is_available(claim)
            }
            None => self.slots.vacant_slots.contains(slot),
        };
        let permitted = self.rollout.permitted.iter().copied();
        permitted
            .filter(|slot| is_unfinished(slot) && !self.failed_tasks.contains_key(slot))
            .collect()
    }

    fn order_waiting_slots(&self, mut slots: Vec<Slot>) -> Vec<Slot> {
        slots.retain(|slot| !self.rollout.permitted.contains(slot));
        // As in Kubernetes, the highest slot is updated first.
        if self.config.action == FailureAction::Wait {
            slots.reverse();
        }
        // If the primary went earlier, its role could pass to an outdated member, and would have to move again.
        let goes_last =
            |slot: &Slot| self.spec.is_member_group && self.slots.primary_slots.contains(slot);
        let (primaries, mut others): (Vec<Slot>, Vec<Slot>) =
            slots.into_iter().partition(goes_last);
        others.extend(primaries);
        others
    }

    /// Once no slot is waiting, completes the rollout after the monitor period.
    fn finish_after_monitoring(&self, idle_since: Option<Instant>) -> RolloutAction {
        // If no slot was replaced, there is nothing to monitor.
        let is_over = self.is_proven() || !self.has_started();
        let monitor = if is_over { Millis::ZERO } else { self.config.monitor };
        match idle_since {
            Some(since) if !self.is_watching() => finish(self.rollout, since + monitor, self.now),
            _ => RolloutAction::Wait(None),
        }
    }

    /// If the last old task cannot be kept beside its replacement, its slot waits for the end of the watch. Returns that wait if no
    /// other slot is left.
    fn spare_last_serving_slot(
        &self,
        waiting_slots: &mut Vec<Slot>,
        idle_since: Option<Instant>,
    ) -> Option<RolloutAction> {
        let Self { spec, config, now, .. } = *self;
        let watch_end = idle_since.map(|since| since + config.monitor).filter(|end| now.at < *end);
        let is_unproven = !self.is_proven()
            && (self.is_watching() || idle_since.is_none() || watch_end.is_some());
        let can_keep = config.start_first && can_overlap(spec) || spec.is_member_group;
        if config.is_watched && self.has_started() && is_unproven && !can_keep {
            let is_serving =
                |slot: &Slot| self.best_claims.get(slot).is_some_and(|(_, claim)| serves(claim));
            if let Some(position) = waiting_slots.iter().rposition(is_serving) {
                waiting_slots.remove(position);
            }
        }
        waiting_slots.is_empty().then_some(RolloutAction::Wait(watch_end))
    }

    /// The members of a broken group may need each other to become ready, so they form the first batch. One that fails later waits
    /// for its place, because the update may be the cause.
    fn broken_members(&self, waiting_slots: &[Slot]) -> Vec<Slot> {
        if !self.spec.is_member_group || self.has_started() {
            return Vec::new();
        }
        let is_broken = |slot: &Slot| {
            self.best_claims.get(slot).is_some_and(|(_, claim)| !self.is_available(claim))
        };
        waiting_slots.iter().copied().filter(is_broken).collect()
    }

    /// The delay separates two batches, so it does not precede the first.
    fn await_delay(&self, idle_since: Option<Instant>) -> Option<RolloutAction> {
        if !self.has_started() || self.config.delay == Millis::ZERO {
            return None;
        }
        let end = idle_since.map(|since| since + self.config.delay);
        end.is_none_or(|end| self.now.at < end).then_some(RolloutAction::Wait(end))
    }

    /// The first of the waiting slots, as far as the parallelism allows.
    fn next_batch(&self, mut waiting_slots: Vec<Slot>, updating_slots: &[Slot]) -> Vec<Slot> {
        let parallelism = usize::try_from(self.config.parallelism).unwrap_or(usize::MAX);
        // As in Swarm, a parallelism of 0 updates all slots at once.
        if parallelism == 0 {
            return waiting_slots;
        }
        if counts_unavailable(self.spec) && !self.config.start_first {
            let unavailable =
                self.best_claims.iter().filter(|(_, (_, claim))| !self.is_available(claim));
            let unavailable = unavailable
                .map(|(slot, _)| slot)
                .chain(&self.slots.vacant_slots)
                .chain(updating_slots);
            waiting_slots =
                limit_unavailability(waiting_slots, &unavailable.copied().collect(), parallelism);
        }
        waiting_slots.truncate(parallelism.saturating_sub(updating_slots.len()));
        waiting_slots
    }

    fn permit(&self, batch: Vec<Slot>, timer: &mut RolloutTimer) -> RolloutAction {
        if batch.is_empty() {
            return RolloutAction::Wait(None);
        }
        timer.idle_since = None;
        let mut next_rollout = self.rollout.clone();
        next_rollout.permitted.extend(batch);
        RolloutAction::Write(next_rollout)
    }

    fn has_started(&self) -> bool {
        !self.rollout.permitted.is_empty()
    }

    fn is_available(&self, claim: &Claim) -> bool {
        is_available(claim, self.spec, self.now.wall)
    }

    /// Whether a new task is still watched, or has failed its watch without being counted yet.
    fn is_watching(&self) -> bool {
        self.best_claims.iter().any(|(slot, (_, claim))| {
            is_watched(&claim.task)
                || has_failed_watch(&claim.task) && !self.failed_tasks.contains_key(slot)
        })
    }

    /// Whether a new task has stayed ready for the monitor period, and has passed a check after it.
    fn is_proven(&self) -> bool {
        self.config.is_watched
            && is_version_proven(self.spec, self.rollout, self.best_claims, self.now.wall)
    }
}

/// Whether an update also counts the replicas that are unavailable for other reasons.
fn counts_unavailable(spec: &ServiceSpec) -> bool {
    spec.controller.is_some() || spec.is_member_group
}

/// Returns the waiting slots that can be stopped without exceeding the limit. Those that are unavailable already come first,
/// because the update may be their fix, and the lowest of them first, because the others may wait for it.
fn limit_unavailability(
    waiting_slots: Vec<Slot>,
    unavailable: &BTreeSet<Slot>,
    limit: usize,
) -> Vec<Slot> {
    let (mut stoppable_slots, available_slots): (Vec<Slot>, Vec<Slot>) =
        waiting_slots.into_iter().partition(|slot| unavailable.contains(slot));
    stoppable_slots.sort_unstable();
    stoppable_slots
        .extend(available_slots.into_iter().take(limit.saturating_sub(unavailable.len())));
    stoppable_slots
}

/// An update wakes a sleeping service. Its first replica replaces no task, but is monitored as if it did.
fn await_first_replica(rollout: &Rollout, claimed_slot: Option<Slot>) -> RolloutAction {
    let slot = claimed_slot.unwrap_or(Slot::Index(1));
    if rollout.permitted.contains(&slot) {
        return RolloutAction::Wait(None);
    }
    let mut next_rollout = rollout.clone();
    next_rollout.permitted.push(slot);
    RolloutAction::Write(next_rollout)
}

/// Completes a rollout whose slots are all up to date, once they have been monitored until `done_at`.
fn finish(rollout: &Rollout, done_at: Instant, now: Now) -> RolloutAction {
    if now.at < done_at {
        return RolloutAction::Wait(Some(done_at));
    }
    let mut completed_rollout = rollout.clone();
    let is_rollback = rollout.state.is_rollback();
    completed_rollout.state =
        if is_rollback { RolloutState::RollbackCompleted } else { RolloutState::Completed };
    completed_rollout.message =
        if is_rollback { "rollback completed" } else { "update completed" }.to_owned();
    completed_rollout.completed_ms = Some(now.wall.0);
    RolloutAction::Write(completed_rollout)
}

impl Reconciler<'_> {
    /// Advances the service's rollout if this node is its coordinator. Returns the reason if it must be rolled back.
    pub(crate) fn coordinate_rollout(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        now: Now,
    ) -> Option<String> {
        // Choosing the coordinator iterates over all members, so first check that there is something to decide.
        let occupancy = self.env.view.occupancy(service.id)?;
        let current_rollout =
            service.rollout.as_ref().filter(|rollout| rollout.template == spec.template.0);
        let is_missing = current_rollout.is_none() && occupancy.has_outdated();
        if !service.needs_coordinator() && !is_missing {
            return None;
        }
        if self.env.view.members().coordinator(service.id) != Some(self.env.me)
            || self.peers.in_initial_sync()
        {
            return None;
        }
        let mut timer = self.slots.rollouts.remove(&service.id).unwrap_or_default();
        let pass = ServicePass { service, spec, now };
        let gate_action =
            current_rollout.and_then(|rollout| self.review_gates(pass, rollout, &mut timer.gates));
        let action = gate_action.unwrap_or_else(|| self.advance_rollout(pass, &mut timer));
        self.slots.rollouts.insert(service.id, timer);
        match action {
            // No event marks the moment at which a replica becomes available, or a member is skipped.
            RolloutAction::Wait(None)
                if spec.min_ready() > Millis::ZERO || spec.is_member_group =>
            {
                self.env.agenda.at(service.id, now.at + RECHECK_DELAY * 5)
            }
            RolloutAction::Wait(None) => {}
            RolloutAction::Wait(Some(at)) => self.env.agenda.at(service.id, at),
            _ if self.store.busy() => self.env.agenda.after_writes(service.id),
            RolloutAction::Write(rollout) => {
                let rollout = Rollout { noop_update: service.noop_update, ..rollout };
                self.store.write_own(
                    self.env,
                    self.peers,
                    Kind::Rollout,
                    service.id.0,
                    &rollout,
                    now,
                );
            }
            RolloutAction::RollBack(reason) => return Some(reason),
        }
        None
    }

    fn advance_rollout(&self, pass: ServicePass, timer: &mut RolloutTimer) -> RolloutAction {
        let ServicePass { service, spec, now } = pass;
        let (best_claims, vacant_slots) = self.rollout_slots(pass);
        let latest_failure = |slot, node| self.latest_failed_task(service, slot, node).cloned();
        let slots =
            NotableSlots { vacant_slots, primary_slots: self.env.view.primary_slots(service.id) };
        if let Some(action) = restore_lost_rollout(pass, &best_claims) {
            return action;
        }
        let rollout = service.rollout.as_ref();
        next_action(spec, rollout, &best_claims, &slots, latest_failure, timer, now)
    }

    /// Returns the best claim on each slot that a rollout covers, and the unclaimed slots that count as unavailable.
    pub(super) fn rollout_slots(&self, pass: ServicePass) -> (BestClaims<'_>, BTreeSet<Slot>) {
        let ServicePass { service, now, .. } = pass;
        let holders = self
            .env
            .view
            .occupancy(service.id)
            .into_iter()
            .flat_map(|occupancy| occupancy.best_holders());
        let mut best_claims: BestClaims = holders
            .filter_map(|(slot, node)| {
                let holders = self.env.view.claims().on(SlotId { service: service.id, slot });
                let (_, claim) = holders.iter().find(|(holder, _)| *holder == node)?;
                Some((slot, (node, claim.as_ref())))
            })
            .collect();
        let mut vacant_slots = self.vacant_slots(pass);
        for slot in self.env.view.skipped_members(service, now.wall) {
            best_claims.remove(&slot);
            vacant_slots.remove(&slot);
        }
        (best_claims, vacant_slots)
    }

    /// The latest task of the service's rollout that failed in a slot on a node, according to that node's task history.
    pub(super) fn latest_failed_task(
        &self,
        service: &Service,
        slot: Slot,
        node: NodeId,
    ) -> Option<&TaskStatus> {
        let rollout = service.rollout.as_ref()?;
        let history = if node == self.env.me {
            self.tasks.history().get(&service.id)
        } else {
            self.env.view.histories().get(&(service.id, node))
        };
        history?.iter().find(|task| {
            task.slot == slot
                && matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && rollout.has_created(task)
        })
    }

    /// The slots of a Kubernetes workload or a group that have no host. If a broken replica stopped counting when its host failed, the
    /// update would go on to a working one.
    fn vacant_slots(&self, ServicePass { service, spec, now }: ServicePass) -> BTreeSet<Slot> {
        let view = &self.env.view;
        let (true, Some(occupancy)) = (counts_unavailable(spec), view.occupancy(service.id)) else {
            return BTreeSet::new();
        };
        if !spec.mode.is_global() {
            let unclaimed_slots = occupancy.open().filter(|open_slot| open_slot.replaces.is_none());
            return unclaimed_slots.map(|open_slot| Slot::Index(open_slot.index)).collect();
        }
        let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
        let lost_claims = claims.filter(|(node, claim)| {
            let is_unfinished = match claim.task.template == spec.template {
                true => !is_available(claim, spec, now.wall),
                // It returns with its old template, which a completed rollout would drop.
                false => spec.strategy() == Strategy::OnDelete,
            };
            view.members().state(*node) == Some(MemberState::Down) && is_unfinished
        });
        lost_claims.map(|(_, claim)| claim.slot).collect()
    }
}

#[cfg(test)]
mod tests;
