//! Decides whether an owned slot without a task starts one now, waits, or is released to other nodes.

use shoal_model::reason::Stop;

use crate::slots::context::Condition::{
    Draining, ExceedsQuota, FallbackFinished, Forbidden, HasStopHook, Held, InInitialSync,
    InMinority, Leaving, MayMissCompletions, MayRunElsewhere, NoCapacityAfterStops, OthersCouldRun,
    Permitted, RejectedCompletion, StoppedByShutdown,
};
use crate::slots::context::{SlotContext, next_recheck};
use crate::slots::step::SlotStep;
use crate::slots::strategies::prepare_to_recreate;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::OwnSlot;

/// Reopens a completed slot if the template has changed, or if the restart policy no longer treats its outcome as
/// final.
pub(super) fn reopen(cx: &SlotContext, own_slot: &OwnSlot) -> Vec<SlotStep> {
    let Some(outcome) = &own_slot.outcome else { return Vec::new() };
    let spec = cx.spec;
    let restart = cx.spec.restart;
    let is_final =
        spec.mode.is_job() || restart.max_attempts > 0 || restart.is_final(outcome.state);
    let should_reopen =
        if outcome.template == spec.template { !is_final } else { cx.is(Permitted) };
    Vec::from_iter(should_reopen.then_some(SlotStep::Edit(SlotEdit::Reopen)))
}

/// Decides what happens to a slot that this node claims, and that has neither a current task nor a final outcome.
pub(super) fn attempt(cx: &SlotContext, own_slot: &OwnSlot) -> Vec<SlotStep> {
    let spec = cx.spec;
    if own_slot.handing_over {
        // The slot is about to be released. It only waits for the tasks that share its volume to stop.
        return vec![SlotStep::Edit(SlotEdit::WaitUntil(next_recheck(cx.at)))];
    }
    if let Some(steps) = prepare_to_recreate(cx, own_slot) {
        return steps;
    }
    if cx.is(ExceedsQuota) {
        return Vec::new();
    }
    let has_current_successor =
        own_slot.next.as_ref().is_some_and(|next| next.task_spec.template == spec.template);
    if has_current_successor && !(cx.is(Permitted) && cx.is(Held)) {
        // The old task exited by itself while its successor was being prepared.
        return vec![SlotStep::Edit(SlotEdit::PromoteNext)];
    }
    // Keep `last` until there is a new attempt. Without either, the slot would have no claim: the coordinator would
    // count it as done, and another node would take it.
    // A held slot restarts with the previous version, because the update has not reached it.
    let is_held = cx.is(Held);
    let is_updated =
        !is_held && own_slot.last.as_ref().is_some_and(|last| last.template != spec.template);
    let mut steps =
        Vec::from_iter(is_updated.then_some(SlotStep::Edit(SlotEdit::ForgetFailures(cx.at))));
    // Failures of the old template must not delay the first attempt of a new one.
    let is_backing_off = !is_updated && cx.at < own_slot.not_before;
    if own_slot.waits_for.is_some() || is_backing_off {
        return steps;
    }
    if spec.runs_once() {
        steps.push(SlotStep::SyncCompletions);
    }
    let wait = SlotStep::Edit(SlotEdit::WaitUntil(next_recheck(cx.at)));
    let failures = if is_updated { 0 } else { own_slot.failures };
    let may_repeat_finished_work =
        spec.runs_once() && cx.is(MayMissCompletions) || is_held && cx.is(FallbackFinished);
    // If this node is forbidden, either another node takes the slot or this node releases it.
    if may_repeat_finished_work
        || cx.any(&[InInitialSync, InMinority, RejectedCompletion, Forbidden, MayRunElsewhere])
        || cx.is(StoppedByShutdown)
    {
        steps.push(wait);
    } else if let Some(reason) = give_up_reason(cx, failures) {
        steps.extend([
            SlotStep::GiveUp { failures: failures + 1 },
            SlotStep::Release(reason),
            SlotStep::Requeue,
        ]);
    } else if cx.is(Leaving) && cx.is(HasStopHook) && !spec.is_member_group {
        // The host's shutdown would stop a new task without its hook.
        steps.push(wait);
    } else if !cx.lacks_capacity() {
        if own_slot.recovered {
            // An earlier process may have claimed the slot again since, so the attempt needs a new epoch.
            steps.extend([SlotStep::Edit(SlotEdit::Reclaimed), SlotStep::Claim { replaces: None }]);
        }
        steps.push(if is_held { SlotStep::AttemptFallback } else { SlotStep::Attempt });
    } else if cx.is(NoCapacityAfterStops(spec.reservation)) {
        // Slots adopted after a restart, or claimed when the spec reserved less, may exceed this node's capacity.
        steps.extend([SlotStep::Release(Stop::NoCapacity), SlotStep::Requeue]);
    } else {
        steps.push(wait);
    }
    steps
}

/// Returns the reason, if any, to release a slot that keeps failing here or whose node is draining. Another node must
/// be able to run it.
fn give_up_reason(cx: &SlotContext, failures: u32) -> Option<Stop> {
    let spec = cx.spec;
    // A job with `max_attempts` stays so that one node counts all attempts. A slot with named volumes stays with
    // its data.
    let is_pinned = spec.mode.is_job() && spec.restart.max_attempts > 0
        || spec.replication.is_some()
        || spec.persistent_volumes().next().is_some();
    // Only every `give_up_after` failures, so that a crash loop rotates through all nodes instead of alternating
    // between two.
    let keeps_failing =
        failures > 0 && failures.is_multiple_of(cx.settings.give_up_after) && !is_pinned;
    let reason = match cx.is(Draining) {
        true => Some(Stop::Draining),
        false => keeps_failing.then_some(Stop::KeepsFailing),
    };
    if reason.is_some() && cx.is(OthersCouldRun) { reason } else { None }
}
