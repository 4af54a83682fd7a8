//! Replaces an outdated local task once the rollout permits it: start-first next to the old task, or stop-first as soon
//! as the new task's image is on this host.

use membership::member::Resources;
use membership::time::Millis;
use shoal_model::spec::{Partition, ServiceSpec};

use crate::network::addresses::AddressConflict;
use crate::slots::context::Condition::{
    EngineUnavailable, Forbidden, Held, InMinority, IsFallback, NoCapacity, NoCapacityAfterStops,
    OthersCouldRun, Permitted, RollingBack, UnmetStartOrder,
};
use crate::slots::context::SlotContext;
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::Step;
use crate::slots::strategies::must_stop_for_recreate;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{NO_CAPACITY, NO_DEPENDENCY, OwnSlot, Stage, TaskRun};

/// Interval for rechecking whether any host has capacity for an update.
const CAPACITY_RECHECK: Millis = Millis(5_000);

/// Decides what happens to `run`, the current task of a slot. `conflict` is a conflict of its addresses, if any.
pub(super) fn replace(
    cx: &SlotContext,
    own: &OwnSlot,
    run: &TaskRun,
    conflict: Option<AddressConflict>,
) -> Vec<Step> {
    let delayed = run.stage == Stage::Queued && cx.at < own.not_before;
    let mut steps = Vec::from_iter(delayed.then_some(Step::RecheckAt(own.not_before)));
    // A job's task is not restarted because of an address conflict.
    if let Some(conflict) = conflict
        && own.next.is_none()
        && !cx.spec.mode.is_job()
    {
        steps.extend(readdress(cx, own, run, conflict));
        return steps;
    }
    let outdated = |run: &TaskRun| run.task_spec.template != cx.spec.template;
    if own.next.as_ref().is_some_and(outdated) {
        steps.push(Step::SupersedeNext);
    }
    // A rollback has ended the attempts that have failed beside this task. They must not delay a later update.
    let has_failed_other = own.last.as_ref().is_some_and(|last| last.template != cx.spec.template);
    if own.failures > 0
        && has_failed_other
        && own.next.is_none()
        && run.is_ready()
        && !outdated(run)
    {
        steps.push(Step::Edit(SlotEdit::ForgetFailures(cx.at)));
    }
    let next = own.next.as_ref().filter(|next| !outdated(next));
    if outdated(run) && must_stop_for_recreate(cx, next) {
        let reason = "replaced by a newer task";
        steps.extend([Step::StopNext(reason.into()), Step::Stop(reason.into()), Step::Requeue]);
        return steps;
    }
    // A queued task may wait forever for something that only its old template needs, such as a removed network. It
    // serves no traffic, so a paused rollout gains nothing by keeping it.
    let is_waiting =
        run.stage == Stage::Queued && (run.status.error.is_some() || run.awaits_dependencies);
    let stuck = is_waiting && !(cx.is(IsFallback(run.task_spec.template)) && cx.is(Held));
    // The new task would only wait, so the old one keeps serving. A rollback must work while a dependency is broken.
    let is_replaceable = outdated(run) && next.is_none() && !run.is_unstarted();
    if is_replaceable
        && cx.is(UnmetStartOrder)
        && cx.is(Permitted)
        && !cx.any(&[RollingBack, Forbidden])
    {
        steps.extend([Step::Remark(NO_DEPENDENCY, true), cx.recheck_soon()]);
        return steps;
    }
    if run.remark.as_deref() == Some(NO_DEPENDENCY) {
        steps.push(Step::Remark(NO_DEPENDENCY, false));
    }
    if !outdated(run) || !stuck && !cx.is(Permitted) {
        steps.push(Step::Remark(NO_CAPACITY, false));
    } else if !cx.is(InMinority) && (run.is_unstarted() || !cx.is(Forbidden)) {
        // If no new task may start, the old task is not stopped either.
        let capacity_steps = next.is_none().then(|| check_capacity(cx, own, run)).flatten();
        steps.extend(capacity_steps.unwrap_or_else(|| update(cx, own, run, next)));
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
    own: &OwnSlot,
    run: &TaskRun,
    conflict: AddressConflict,
) -> Vec<Step> {
    let is_exclusive = cx.spec.partition == Partition::Fenced
        || cx.spec.submitted.task_template.has_writable_mounts();
    let may_overlap = can_overlap(cx.spec) && (cx.spec.update.start_first || !is_exclusive);
    if cx.at < own.not_before {
        Vec::new()
    } else if conflict == AddressConflict::BlockLost
        && may_overlap
        && !run.is_unstarted()
        && !cx.is(Held)
    {
        vec![Step::AttemptNext]
    } else {
        vec![Step::Stop("its address is also used by another node".into()), Step::Requeue]
    }
}

/// Handles an update whose reservations exceed the remaining capacity. Another node then takes the slot; if none can,
/// the old task keeps running and reports why. Returns `None` if there is enough capacity.
fn check_capacity(cx: &SlotContext, own: &OwnSlot, run: &TaskRun) -> Option<Vec<Step>> {
    // If the node is already overcommitted, an update that reserves no more than before is not blocked.
    let before = run.task_spec.task_template.reservation().unwrap_or_default();
    let now = cx.spec.reservation;
    let grows = now.cpu_milli > before.cpu_milli || now.memory_bytes > before.memory_bytes;
    let reservation = if grows { now } else { Resources::default() };
    if !cx.is(NoCapacity(reservation)) {
        return None;
    }
    let started = !run.is_unstarted();
    if started && !cx.is(NoCapacityAfterStops(reservation)) {
        return Some(vec![cx.recheck_soon()]);
    }
    if started && !cx.is(OthersCouldRun) {
        return Some(vec![
            Step::Remark(NO_CAPACITY, true),
            Step::RecheckAt(cx.at + CAPACITY_RECHECK),
        ]);
    }
    let reason = "has insufficient capacity for the updated reservations";
    let mut steps = if cx.spec.replication.is_some() || cx.spec.partition == Partition::Fenced {
        stop_then_release(own, reason)
    } else {
        vec![Step::Release(format!("this node {reason}"))]
    };
    steps.push(Step::Requeue);
    Some(steps)
}

/// Rolling update of one slot.
fn update(cx: &SlotContext, own: &OwnSlot, run: &TaskRun, next: Option<&TaskRun>) -> Vec<Step> {
    let spec = cx.spec;
    let config = if cx.is(RollingBack) { spec.rollback } else { spec.update };
    let start_first = config.start_first && can_overlap(spec);
    let is_kept = || cx.is(IsFallback(run.task_spec.template)) && cx.is(Held);
    // Stop-first waits until the new task is prepared. A task that never started is replaced immediately.
    if run.is_unstarted() && !is_kept()
        || !start_first && next.is_some_and(|next| next.stage == Stage::Prepared)
    {
        return vec![
            Step::Stop("replaced by a newer task".into()),
            Step::Edit(SlotEdit::Failures(0)),
            Step::Edit(SlotEdit::PromoteNext),
            Step::Requeue,
        ];
    }
    if next.is_some() {
        // The spec may have changed from stop-first in the meantime.
        return Vec::from_iter(start_first.then_some(Step::Edit(SlotEdit::QueueNext)));
    }
    // Failures of the old template neither delay the first attempt of the new one nor count against it.
    let first = own.last.as_ref().is_none_or(|last| last.template != spec.template);
    let mut steps = Vec::from_iter(first.then_some(Step::Edit(SlotEdit::ForgetFailures(cx.at))));
    if (first || cx.at >= own.not_before) && (start_first || !cx.is(EngineUnavailable)) {
        steps.push(Step::AttemptNext);
        if !start_first {
            steps.push(Step::Prepare);
        }
    }
    steps
}
