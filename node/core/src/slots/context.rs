//! The inputs of a decision about one slot.
//!
//! A decision is a function from a [`SlotContext`] to [steps](super::step). It has no access to the node and queries
//! the host and the cluster through [`Condition`]s. These are evaluated lazily, because some require a placement plan
//! and most decisions return early.

use membership::id::NodeId;
use membership::member::{MemberState, Resources};
use membership::time::{Instant, Millis, Now};
use shoal_model::settings::Settings;
use shoal_model::slot::{SlotId, TemplateId};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::desired::services::Service;
use crate::slots::Reconciler;
use crate::slots::capacity::{has_capacity, has_capacity_after_stops};
use crate::slots::conflicts::other_claims;
use crate::slots::fallback::has_finished_fallback;
use crate::slots::misplaced::is_forbidden;
use crate::slots::reconcile::{may_run_elsewhere, others_could_run};
use crate::slots::start_order::unmet_dependency;
use crate::slots::step::SlotStep;
use crate::slots::strategies::has_new_task;
use crate::slots::takeover::{has_dependencies, must_release, replacements_in_progress};
use crate::tasks::own_slot::OwnSlot;

/// Polling interval for a decision that waits for something without a known deadline.
pub(super) const RECHECK_DELAY: Millis = Millis(200);

/// When to poll again: after about [`RECHECK_DELAY`], at a time that all waiting decisions share, so that the node wakes once.
pub(super) fn next_recheck(at: Instant) -> Instant {
    let interval = RECHECK_DELAY.0;
    Instant((at.0 + interval / 2).next_multiple_of(interval))
}

/// A predicate about this node, the slot or its service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// This node is in its initial sync.
    InInitialSync,
    /// This node is leaving the cluster, or shutting down.
    Leaving,
    Draining,
    /// The host is shutting down, and would stop a new task at once: a member of a group, or one with a replicated volume.
    StoppedByShutdown,
    /// The task is a member of a group, and an update may not stop it yet.
    AwaitsTurn,
    /// The service's tasks have a pre-stop hook.
    HasStopHook,
    EngineUnavailable,
    /// The service requires a majority of the members, and this node cannot reach one.
    InMinority,
    /// A constraint excludes this node.
    Forbidden,
    /// Placement would not assign a new replica of the service to this node.
    Ineligible,
    /// A secret, config or network of the service is unavailable on this node.
    MissingDependencies,
    /// A service that this one starts after is not available.
    UnmetStartOrder,
    /// No address is left for the queued attempt.
    NoAddress,
    /// The containers of the slot's pod keep failing, which does not end its task.
    CrashLooping,
    /// This node has reached its limit of concurrent start-first replacements.
    AtReplacementLimit,
    /// This reservation does not fit next to the running and stopping tasks.
    NoCapacity(Resources),
    /// This reservation will not fit even after the stopping tasks are gone.
    NoCapacityAfterStops(Resources),
    /// The slot is beyond the quota of its namespace.
    ExceedsQuota,
    /// Placement would find another host for the slot.
    OthersCouldRun,
    /// Another live member also claims the slot.
    OthersClaim,
    /// The given node may no longer run its replicas of the service.
    MustRelease(NodeId),
    /// A pending stop of one of the slot's containers is being re-evaluated.
    StopUndecided,
    /// The slot was recovered after a restart, and some node has not reported its claims yet.
    MayRunElsewhere,
    /// Other nodes may know of completed slots that this node does not.
    MayMissCompletions,
    /// A record that this node had to reject marks the slot as completed.
    RejectedCompletion,
    /// The service's rollout permits replacing this slot.
    Permitted,
    /// The service's update or rollback has paused.
    Paused,
    /// The update is not [going well](super::update_health), so no old task that serves may stop.
    UpdateFailing,
    /// The old task is kept until its replacement has passed its [watch](super::watch).
    AwaitsWatch,
    RollingBack,
    /// Some slot of the service has a task of the current template.
    HasNewTask,
    /// An update has not reached this slot, so a new task does not get the current template.
    Held,
    /// The slot has completed with the version that held slots restart with.
    FallbackFinished,
    /// This is the template of the version that held slots restart with.
    IsFallback(TemplateId),
}

pub(super) struct SlotContext<'a> {
    pub spec: &'a ServiceSpec,
    pub settings: &'a Settings,
    pub at: Instant,
    pub evaluate: &'a dyn Fn(Condition) -> bool,
}

impl SlotContext<'_> {
    pub(super) fn is(&self, condition: Condition) -> bool {
        (self.evaluate)(condition)
    }

    pub(super) fn any(&self, conditions: &[Condition]) -> bool {
        conditions.iter().any(|condition| self.is(*condition))
    }

    pub(super) fn lacks_capacity(&self) -> bool {
        self.is(Condition::NoCapacity(self.spec.reservation))
    }

    pub(super) fn recheck_soon(&self) -> SlotStep {
        SlotStep::RecheckAt(next_recheck(self.at))
    }
}

/// The reconciliation of one service in one pass.
#[derive(Clone, Copy)]
pub(super) struct ServicePass<'a> {
    pub service: &'a Service,
    pub spec: &'a ServiceSpec,
    pub now: Now,
}

impl Reconciler<'_> {
    /// Runs a decision for a slot and applies its steps. Returns whether there were any.
    pub(super) fn decide(
        &mut self,
        pass: ServicePass,
        slot_id: SlotId,
        decision: impl FnOnce(&Self, &SlotContext) -> Vec<SlotStep>,
    ) -> bool {
        let evaluate = |condition| self.evaluate_condition(condition, pass, slot_id);
        let cx = SlotContext {
            spec: pass.spec,
            settings: &self.env.settings,
            at: pass.now.at,
            evaluate: &evaluate,
        };
        let steps = decision(self, &cx);
        let has_steps = !steps.is_empty();
        for step in steps {
            self.apply_step(step, pass, slot_id);
        }
        has_steps
    }

    /// Like [`Self::decide`], for a slot that this node claims. Does nothing if the claim is gone.
    pub(super) fn decide_own_slot(
        &mut self,
        pass: ServicePass,
        slot_id: SlotId,
        decision: impl FnOnce(&SlotContext, &OwnSlot) -> Vec<SlotStep>,
    ) {
        self.decide(pass, slot_id, |reconciler, cx| {
            reconciler
                .tasks
                .slots()
                .get(&slot_id)
                .map(|own_slot| decision(cx, own_slot))
                .unwrap_or_default()
        });
    }

    fn evaluate_condition(&self, condition: Condition, pass: ServicePass, slot_id: SlotId) -> bool {
        let ServicePass { service, spec, now } = pass;
        let members = self.env.view.members();
        let rollout = service.rollout.as_ref();
        match condition {
            Condition::InInitialSync => self.peers.in_initial_sync(),
            Condition::Leaving => self.peers.is_leaving(),
            Condition::Draining => members.state(self.env.me) == Some(MemberState::Draining),
            Condition::StoppedByShutdown if spec.is_member_group => {
                self.peers.is_shutting_down() && !self.runs_any_member()
            }
            Condition::StoppedByShutdown => {
                self.peers.is_shutting_down() && !service.volumes_of(slot_id.slot).is_empty()
            }
            Condition::AwaitsTurn => {
                !self.needs_repair(slot_id, now.at) && !self.has_turn(pass, slot_id)
            }
            Condition::HasStopHook => service.has_stop_hook(),
            Condition::EngineUnavailable => !self.tasks.engine_ok(),
            Condition::InMinority => {
                let has_majority = members.has_majority() && self.slots.had_majority;
                let wins_tie = spec.has_tie_breaker && members.wins_tie();
                spec.partition != Partition::Available && !has_majority && !wins_tie
            }
            Condition::Forbidden => is_forbidden(&self.env.view, service, self.env.me),
            Condition::Ineligible => placement::eligible(
                self.env.view.cluster(),
                &self.env.view.request(service.id, spec),
                self.env.me,
            )
            .is_err(),
            Condition::MissingDependencies => {
                !has_dependencies(&self.env.view, self.peers, service.id)
            }
            Condition::UnmetStartOrder => unmet_dependency(&self.env.view, service).is_some(),
            Condition::NoAddress => self
                .tasks
                .run(slot_id)
                .is_some_and(|run| self.networking.has_no_address_for(self.env, &run.task_spec)),
            Condition::CrashLooping => self.tasks.is_crash_looping(slot_id),
            Condition::AtReplacementLimit => {
                replacements_in_progress(self.tasks) >= self.env.settings.max_starting
            }
            Condition::NoCapacity(reservation) => {
                !has_capacity(&self.env.view, self.tasks, self.peers, slot_id, spec, reservation)
            }
            Condition::NoCapacityAfterStops(reservation) => !has_capacity_after_stops(
                &self.env.view,
                self.tasks,
                self.peers,
                slot_id,
                spec,
                reservation,
            ),
            Condition::OthersCouldRun => others_could_run(self.env, slot_id, spec),
            Condition::ExceedsQuota => self.env.view.ranks().exceeds_quota(slot_id),
            Condition::OthersClaim => other_claims(self.env, slot_id).next().is_some(),
            Condition::MustRelease(node) => must_release(&self.env.view, service.id, node),
            Condition::StopUndecided => self.tasks.has_undecided_stop(slot_id),
            Condition::MayRunElsewhere => may_run_elsewhere(self.env, self.tasks, slot_id, now),
            Condition::MayMissCompletions => self.store.may_miss_completions(self.env, now.at),
            Condition::RejectedCompletion => {
                self.store.has_rejected_completion(slot_id, spec.template, now.at)
            }
            Condition::Permitted => service.permits_update(slot_id.slot),
            Condition::Paused => service.paused.is_some(),
            Condition::UpdateFailing => self.is_update_failing(pass, slot_id.slot),
            Condition::AwaitsWatch => self.awaits_watch(pass, slot_id),
            Condition::HasNewTask => has_new_task(&self.env.view, pass),
            Condition::Held => self.is_held(pass, slot_id),
            Condition::FallbackFinished => has_finished_fallback(pass.service, slot_id),
            Condition::IsFallback(template) => service
                .fallback
                .as_ref()
                .and_then(|fallback| fallback.active())
                .is_some_and(|spec| spec.template == template),
            Condition::RollingBack => rollout.is_some_and(|rollout| rollout.state.is_rollback()),
        }
    }
}
