//! Replaces an outdated local task once the rollout permits it: start-first next to the old task, or stop-first as soon
//! as the new task's image is on this host. An old task that serves is kept unless the update is
//! [going well](super::update_health). One that does not serve is replaced regardless, because the update may be its repair.

use membership::member::Resources;
use membership::time::Millis;
use shoal_model::reason::{Reason, Remark, Stop};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::network::addresses::AddressConflict;
use crate::slots::context::Condition::{
    AwaitsTurn, AwaitsWatch, EngineUnavailable, Forbidden, Held, InMinority, IsFallback,
    NoCapacity, NoCapacityAfterStops, OthersCouldRun, Paused, Permitted, RollingBack,
    UnmetStartOrder, UpdateFailing,
};
use crate::slots::context::SlotContext;
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::SlotStep;
use crate::slots::strategies::must_stop_for_recreate;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{OwnSlot, Stage, TaskRun};

/// Interval for rechecking whether any host has capacity for an update.
const CAPACITY_RECHECK: Millis = Millis(5_000);

/// Interval for rechecking an update that is not going well. No event marks the end of the initial sync for its service.
const FAILING_RECHECK: Millis = Millis(1_000);

/// Decides whether a ready replacement takes the place of the current task. A task whose address is in conflict is never kept.
pub(super) fn complete_start_first(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    has_conflict: impl FnOnce() -> bool,
) -> Vec<SlotStep> {
    let Some(next) = own_slot.next.as_ref().filter(|next| next.is_ready()) else {
        return Vec::new();
    };
    let is_outdated = |run: &TaskRun| run.task_spec.template != cx.spec.template;
    // A ready task stays if its replacement is already outdated, or while the new version is failing or still being
    // tested.
    let is_kept = own_slot.run.as_ref().is_some_and(|run| {
        run.is_ready()
            && (is_outdated(next)
                || is_outdated(run) && cx.any(&[UpdateFailing, AwaitsWatch]) && !has_conflict())
    });
    if is_kept {
        return Vec::new();
    }
    // No event marks the end of `minReadySeconds`.
    let recheck = cx.spec.controller.is_some().then(|| cx.recheck_soon());
    [SlotStep::CompleteStartFirst].into_iter().chain(recheck).collect()
}

/// Decides what happens to `run`, the current task of a slot. `conflict` is a conflict of its addresses, if any.
pub(super) fn replace(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    run: &TaskRun,
    conflict: Option<AddressConflict>,
) -> Vec<SlotStep> {
    let is_delayed = run.stage == Stage::Queued && cx.at < own_slot.not_before;
    let mut steps = Vec::from_iter(is_delayed.then_some(SlotStep::RecheckAt(own_slot.not_before)));
    // A job's task is not restarted because of an address conflict.
    if let Some(conflict) = conflict
        && own_slot.next.is_none()
        && !cx.spec.mode.is_job()
    {
        steps.extend(readdress(cx, own_slot, run, conflict));
        return steps;
    }
    let is_outdated = |run: &TaskRun| run.task_spec.template != cx.spec.template;
    if own_slot.next.as_ref().is_some_and(is_outdated) {
        steps.push(SlotStep::CancelNext(Stop::Superseded));
    }
    // A rollback has ended the attempts that have failed beside this task. They must not delay a later update.
    let has_failed_other =
        own_slot.last.as_ref().is_some_and(|last| last.template != cx.spec.template);
    let is_serving_alone = own_slot.next.is_none() && run.is_ready() && !is_outdated(run);
    if own_slot.failures > 0 && has_failed_other && is_serving_alone {
        steps.push(SlotStep::Edit(SlotEdit::ForgetFailures(cx.at)));
    }
    // From here on, `next` is only a replacement that has the current template.
    let next = own_slot.next.as_ref().filter(|next| !is_outdated(next));
    if is_outdated(run) && must_stop_for_recreate(cx, next) {
        steps.extend([
            SlotStep::StopNext(Stop::Replaced),
            SlotStep::Stop(Stop::Replaced),
            SlotStep::Requeue,
        ]);
        return steps;
    }
    let may_be_kept = is_outdated(run) && run.is_ready() && conflict.is_none();
    let is_paused = may_be_kept && cx.is(Paused);
    let is_next_due = next.is_some_and(|next| next.is_ready() || next.stage == Stage::Prepared);
    if may_be_kept && !is_paused && is_next_due && cx.is(UpdateFailing) {
        steps.extend([
            SlotStep::Remark(Remark::UpdateFailing, true),
            SlotStep::RecheckAt(cx.at + FAILING_RECHECK),
        ]);
        return steps;
    }
    if matches!(run.remark, Some(Reason::Remark(Remark::UpdateFailing))) {
        steps.push(SlotStep::Remark(Remark::UpdateFailing, false));
    }
    // A pause revokes the slot's permission. Otherwise a later attempt might pass by chance, and stop the old task unattended.
    if is_paused {
        steps.extend(next.map(|_| SlotStep::CancelNext(Stop::UpdatePaused)));
        steps.extend([
            SlotStep::Remark(Remark::UpdateLacksCapacity, false),
            SlotStep::Remark(Remark::UpdateLacksDependency, false),
        ]);
        return steps;
    }
    // A queued task may wait forever for something that only its old template needs, such as a removed network. It
    // serves no traffic, so a paused rollout gains nothing by keeping it.
    let is_waiting =
        run.stage == Stage::Queued && (run.status.error.is_some() || run.awaits_dependencies);
    let is_stuck = is_waiting && !(cx.is(IsFallback(run.task_spec.template)) && cx.is(Held));
    // The new task would only wait, so the old one keeps serving. A rollback must work while a dependency is broken.
    let is_replaceable = is_outdated(run) && next.is_none() && !run.is_unstarted();
    if is_replaceable
        && cx.is(UnmetStartOrder)
        && cx.is(Permitted)
        && !cx.any(&[RollingBack, Forbidden])
    {
        steps.extend([SlotStep::Remark(Remark::UpdateLacksDependency, true), cx.recheck_soon()]);
        return steps;
    }
    if matches!(run.remark, Some(Reason::Remark(Remark::UpdateLacksDependency))) {
        steps.push(SlotStep::Remark(Remark::UpdateLacksDependency, false));
    }
    let should_update = is_outdated(run) && (is_stuck || cx.is(Permitted));
    if !should_update {
        steps.push(SlotStep::Remark(Remark::UpdateLacksCapacity, false));
    } else if !cx.is(InMinority) && (run.is_unstarted() || !cx.is(Forbidden)) {
        // If no new task may start, the old task is not stopped either.
        let capacity_steps = next.is_none().then(|| check_capacity(cx, own_slot, run)).flatten();
        steps.extend(capacity_steps.unwrap_or_else(|| update(cx, own_slot, run, next)));
    }
    steps
}

/// Whether two tasks can run side by side, that is, the spec has no fixed host ports or generic resources.
pub(crate) fn can_overlap(spec: &ServiceSpec) -> bool {
    spec.host_ports.iter().all(|port| port.published == 0) && spec.generic.is_empty()
}

/// Replaces a task whose address another node also uses. The replacement is start-first if the engine's network stays,
/// no host port conflicts, and the two tasks are not fenced and write no common files, or the service updates start-first anyway.
fn readdress(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    run: &TaskRun,
    conflict: AddressConflict,
) -> Vec<SlotStep> {
    let is_exclusive = cx.spec.partition == Partition::Fenced
        || cx.spec.is_member_group
        || cx.spec.submitted.task_template.has_writable_mounts();
    let may_overlap = can_overlap(cx.spec) && (cx.spec.update.start_first || !is_exclusive);
    if cx.at < own_slot.not_before {
        Vec::new()
    } else if conflict == AddressConflict::BlockLost
        && may_overlap
        && !run.is_unstarted()
        && !cx.is(Held)
    {
        vec![SlotStep::AttemptNext]
    } else {
        vec![SlotStep::Stop(Stop::AddressConflict), SlotStep::Requeue]
    }
}

/// Handles an update whose reservations exceed the remaining capacity. Another node then takes the slot; if none can,
/// the old task keeps running and reports why. Returns `None` if there is enough capacity.
fn check_capacity(cx: &SlotContext, own_slot: &OwnSlot, run: &TaskRun) -> Option<Vec<SlotStep>> {
    // If the node is already overcommitted, an update that reserves no more than before is not blocked.
    let old_reservation = run.task_spec.task_template.reservation().unwrap_or_default();
    let new_reservation = cx.spec.reservation;
    let grows = new_reservation.cpu_milli > old_reservation.cpu_milli
        || new_reservation.memory_bytes > old_reservation.memory_bytes;
    let reservation = if grows { new_reservation } else { Resources::default() };
    if !cx.is(NoCapacity(reservation)) {
        return None;
    }
    let has_started = !run.is_unstarted();
    // The capacity will be there once the stopping tasks are gone.
    if has_started && !cx.is(NoCapacityAfterStops(reservation)) {
        return Some(vec![cx.recheck_soon()]);
    }
    if has_started && !cx.is(OthersCouldRun) {
        return Some(vec![
            SlotStep::Remark(Remark::UpdateLacksCapacity, true),
            SlotStep::RecheckAt(cx.at + CAPACITY_RECHECK),
        ]);
    }
    if run.is_ready() && cx.is(UpdateFailing) {
        return Some(vec![SlotStep::RecheckAt(cx.at + FAILING_RECHECK)]);
    }
    if has_started && cx.is(AwaitsTurn) {
        return Some(vec![SlotStep::RequestTurn]);
    }

    // The successor must not run beside this task, so the claim stays until the task has stopped.
    let mut steps = if cx.spec.replication.is_some()
        || cx.spec.partition == Partition::Fenced
        || cx.spec.is_member_group
    {
        stop_then_release(own_slot, Stop::NoCapacityForUpdate)
    } else {
        vec![SlotStep::Release(Stop::NoCapacityForUpdate)]
    };
    steps.push(SlotStep::Requeue);
    Some(steps)
}

/// Takes the next step in replacing the outdated task `run`. `next` is its replacement, if that has been created.
fn update(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    run: &TaskRun,
    next: Option<&TaskRun>,
) -> Vec<SlotStep> {
    let spec = cx.spec;
    let config = if cx.is(RollingBack) { spec.rollback } else { spec.update };
    let start_first = config.start_first && can_overlap(spec);
    // Even a task that has not started keeps the previous version while the update has not reached its slot.
    let is_kept = || cx.is(IsFallback(run.task_spec.template)) && cx.is(Held);
    // Stop-first waits until the new task is prepared. A task that never started is replaced immediately.
    let is_successor_prepared =
        !start_first && next.is_some_and(|next| next.stage == Stage::Prepared);
    if is_successor_prepared && cx.is(AwaitsTurn) {
        return vec![SlotStep::RequestTurn];
    }
    if run.is_unstarted() && !is_kept() || is_successor_prepared {
        return vec![
            SlotStep::Stop(Stop::Replaced),
            SlotStep::Edit(SlotEdit::Failures(0)),
            SlotStep::Edit(SlotEdit::PromoteNext),
            SlotStep::Requeue,
        ];
    }
    if next.is_some() {
        // The spec may have changed from stop-first in the meantime.
        return Vec::from_iter(start_first.then_some(SlotStep::Edit(SlotEdit::QueueNext)));
    }
    // Failures of the old template neither delay the first attempt of the new one nor count against it.
    let is_first_attempt = own_slot.last.as_ref().is_none_or(|last| last.template != spec.template);
    let mut steps =
        Vec::from_iter(is_first_attempt.then_some(SlotStep::Edit(SlotEdit::ForgetFailures(cx.at))));
    let is_due = is_first_attempt || cx.at >= own_slot.not_before;
    if is_due && (start_first || !cx.is(EngineUnavailable)) {
        steps.push(SlotStep::AttemptNext);
        if !start_first {
            steps.push(SlotStep::Prepare);
        }
    }
    steps
}
