//! Kubernetes' update strategies `Recreate` and `OnDelete`.
//!
//! With `Recreate`, a slot's claim shows its old task until that is gone, and new tasks wait while any host shows an old one.
//! With `OnDelete`, the rollout permits no slot, and a slot restarts with its old template unless its pod was deleted.

use membership::id::NodeId;
use membership::member::MemberState;
use shoal_model::reason::{Stop, Wait};
use shoal_model::slot::{SlotId, TaskStatus};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::controller::Strategy;

use crate::network::build::live_endpoints;
use crate::slots::Reconciler;
use crate::slots::context::Condition::{HasNewTask, InMinority};
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::step::SlotStep;
use crate::slots::takeover::can_start;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{OwnSlot, Stage, TaskRun};
use crate::view::View;
use crate::view::networks::EndpointPhase;

/// Whether an outdated task stops now. As long as no host can run the new template, the old pods keep running. Once one new
/// pod waits, they all stop, even those that cannot be replaced on their host.
pub(super) fn must_stop_for_recreate(cx: &SlotContext, next: Option<&TaskRun>) -> bool {
    cx.spec.strategy() == Strategy::Recreate
        && !cx.is(InMinority)
        && (next.is_some_and(|next| next.stage == Stage::Prepared) || cx.is(HasNewTask))
}

/// The steps that must precede the next attempt of a slot without a task.
pub(super) fn prepare_to_recreate(cx: &SlotContext, own_slot: &OwnSlot) -> Option<Vec<SlotStep>> {
    if cx.spec.strategy() != Strategy::Recreate {
        return None;
    }
    let is_gone = own_slot.waits_for.is_none()
        && own_slot.last.as_ref().is_some_and(|last| is_old_and_live(cx.spec, last));
    let step = match own_slot.next {
        // A replacement would start without waiting for the other slots.
        Some(_) => SlotStep::StopNext(Stop::PredecessorEnded),
        // This host may be unable to start a task that takes its place in the claim.
        None if is_gone => SlotStep::Edit(SlotEdit::ConfirmStop),
        None => return None,
    };
    Some(vec![step, SlotStep::Requeue])
}

fn is_old_and_live(spec: &ServiceSpec, task: &TaskStatus) -> bool {
    task.template != spec.template && !task.state.is_terminal()
}

/// Whether a live host claims any slot of the service with a task of the current template.
pub(super) fn has_new_task(view: &View, ServicePass { service, spec, .. }: ServicePass) -> bool {
    let mut claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    claims.any(|(node, claim)| {
        claim.task.template == spec.template
            && !claim.is_lingering()
            && view.members().holds_claims(*node)
    })
}

/// A host that is down, or whose engine has been given up, never confirms a stop. Its pods fail over regardless.
fn can_confirm_stops(view: &View, node: NodeId) -> bool {
    view.members().get(node).is_some_and(|member| {
        let is_abandoned =
            member.state == MemberState::Draining && member.engine_down_since.is_some();
        member.state.holds_claims() && !is_abandoned
    })
}

impl Reconciler<'_> {
    /// Returns the reason why the new tasks of a service with `Recreate` cannot start yet.
    pub(super) fn remaining_old_pod(&self, pass: ServicePass) -> Option<Wait> {
        let ServicePass { service, spec, .. } = pass;
        let view = &self.env.view;
        if spec.strategy() != Strategy::Recreate {
            return None;
        }
        let mut stopping = self.tasks.stopping().values();
        let is_here = stopping.any(|task| {
            task.slot_id.service == service.id && task.status.template != spec.template
        });
        let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
        let old_claims = claims.filter(|(_, claim)| is_old_and_live(spec, &claim.task));
        // A pod whose slot was released has only its address left, which does not tell its template.
        let is_updating = service.is_rolling_out() || !self.has_started(service.id, spec.template);
        let draining_endpoints = live_endpoints(self.env, service.id)
            .filter(|(_, endpoint)| is_updating && endpoint.phase == EndpointPhase::Draining);
        let mut hosts =
            old_claims.map(|(node, _)| *node).chain(draining_endpoints.map(|(node, _)| node));
        let host = if is_here {
            self.env.me
        } else {
            hosts.find(|node| can_confirm_stops(view, *node))?
        };
        Some(Wait::OldPods { host: view.node_name(host) })
    }

    /// Whether a slot of a service with `OnDelete` restarts with the last template that all pods had. Its latest task must have
    /// had that template, so that no pod returns to an older version than it has run.
    pub(super) fn awaits_deletion(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        let Some(fallback) = pass.service.fallback.as_deref() else { return false };
        let own_slot = self.tasks.slots().get(&slot_id);
        if own_slot.is_some_and(|own_slot| own_slot.is_deleted)
            || !can_start(&self.env.view, self.peers, fallback)
        {
            return false;
        }
        let local_task = own_slot.and_then(|own_slot| {
            own_slot.run.as_ref().map(|run| &run.status).or(own_slot.last.as_ref())
        });
        // A pod that was lost with its host has not ended. One that a drain or a scale-down has stopped counts as deleted.
        let lost_task = || {
            let latest_task = self.known_tasks(slot_id).max_by_key(|task| task.created);
            latest_task.filter(|task| !task.state.is_terminal())
        };
        let latest_task = local_task.or_else(lost_task);
        latest_task
            .zip(fallback.active())
            .is_some_and(|(task, old_spec)| task.template == old_spec.template)
    }
}
