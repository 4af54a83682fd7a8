//! Replacing one task of this node that is out of date, once its rollout permits: start-first beside the old
//! one, or stop-first as soon as what the new one needs is on this host.

use membership::member::Resources;
use membership::time::Millis;

use crate::network::addresses::Trouble;
use crate::slots::case::Case;
use crate::slots::case::Condition::{
    EngineAway, InMinority, NoRoom, NoRoomLater, OthersCouldRun, Permitted, RollingBack,
};
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::Step;
use crate::spec::{ServiceSpec, reservation_of};
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::{NO_ROOM, OwnSlot, Run, Stage};

/// How soon it is looked again whether some host has room for an update.
const ROOM_AGAIN: Millis = Millis(5_000);

/// What becomes of `run`, the present task of a slot. `trouble` is that of its addresses.
pub(super) fn replace(
    case: &Case,
    own: &OwnSlot,
    run: &Run,
    trouble: Option<Trouble>,
) -> Vec<Step> {
    let delayed = run.stage == Stage::Queued && case.at < own.not_before;
    let mut steps = Vec::from_iter(delayed.then_some(Step::LookAgain(own.not_before)));
    // The work of a job is not begun anew for an address.
    if let Some(trouble) = trouble.filter(|_| own.next.is_none() && !case.spec.mode.is_job()) {
        steps.extend(readdress(case, own, run, trouble));
        return steps;
    }
    let outdated = |run: &Run| run.recipe.template != case.spec.template;
    if own.next.as_ref().is_some_and(outdated) {
        steps.push(Step::StopNext("overtaken by a newer update".into()));
    }
    let next = own.next.as_ref().filter(|next| !outdated(next));
    // What waits for something that only its old template needs may wait for ever: a network that was removed, say. It serves
    // nobody, so a rollout that has paused protects nothing by keeping it.
    let stuck = run.stage == Stage::Queued && run.status.error.is_some();
    if !outdated(run) || !stuck && !case.is(Permitted) {
        steps.push(Step::Remark(NO_ROOM, false));
    } else if !case.is(InMinority) {
        // Where it may not be started anew it is not stopped for something new either.
        let cramped = next.is_none().then(|| without_room(case, own, run)).flatten();
        steps.extend(cramped.unwrap_or_else(|| update(case, own, run, next)));
    }
    steps
}

/// No port of the host and no generic resource keeps two tasks from running side by side.
fn two_fit(spec: &ServiceSpec) -> bool {
    spec.host_ports.iter().all(|port| port.published == 0) && spec.generic.is_empty()
}

/// A task whose address turned out to be another node's too is replaced: by one beside it, where its engine's
/// network stays and no port is in the way.
fn readdress(case: &Case, own: &OwnSlot, run: &Run, trouble: Trouble) -> Vec<Step> {
    if case.at < own.not_before {
        Vec::new()
    } else if trouble == Trouble::Lost && two_fit(case.spec) && !run.is_ahead() {
        vec![Step::AttemptNext]
    } else {
        vec![Step::Stop("its address is used by another node too".into()), Step::LookNext]
    }
}

/// What the service asks for since its update may be more than is left here beside all else: another node takes the slot
/// then. Where none can, the old task runs on, and says why. `None`: there is room.
fn without_room(case: &Case, own: &OwnSlot, run: &Run) -> Option<Vec<Step>> {
    // Where more runs already than the node says that it holds, what asks for no more than before is not to blame.
    let (before, now) = (reservation_of(&run.recipe.template_json), case.spec.reservation);
    let more = now.cpu_milli > before.cpu_milli || now.memory_bytes > before.memory_bytes;
    let asks = if more { now } else { Resources::default() };
    if !case.is(NoRoom(asks)) {
        return None;
    }
    let begun = !run.is_ahead();
    if begun && !case.is(NoRoomLater(asks)) {
        return Some(vec![case.look_soon()]);
    }
    if begun && !case.is(OthersCouldRun) {
        return Some(vec![Step::Remark(NO_ROOM, true), Step::LookAgain(case.at + ROOM_AGAIN)]);
    }
    let reason = "has no room for what it asks for now";
    let mut steps = match case.spec.follows {
        Some(_) => stop_then_release(own, reason),
        None => vec![Step::Release(format!("this node {reason}"))],
    };
    steps.push(Step::LookNext);
    Some(steps)
}

/// Rolling update of one slot.
fn update(case: &Case, own: &OwnSlot, run: &Run, next: Option<&Run>) -> Vec<Step> {
    let spec = case.spec;
    let config = if case.is(RollingBack) { spec.rollback } else { spec.update };
    let beside = config.start_first && two_fit(spec);
    // Stop-first: not before what the new one needs is here. What was never started is replaced at once.
    if run.is_ahead() || !beside && next.is_some_and(|next| next.stage == Stage::Prepared) {
        return vec![
            Step::Stop("replaced by a newer task".into()),
            Step::Edit(Edit::Failures(0)),
            Step::Edit(Edit::PromoteNext),
            Step::LookNext,
        ];
    }
    if next.is_some() {
        // The spec may have turned from stop-first meanwhile.
        return Vec::from_iter(beside.then_some(Step::Edit(Edit::QueueNext)));
    }
    // Failures of the old template neither delay the first attempt of the new nor count against it.
    let first = own.last.as_ref().is_none_or(|last| last.template != spec.template);
    let mut steps = Vec::from_iter(first.then_some(Step::Edit(Edit::ForgetFailures(case.at))));
    if (first || case.at >= own.not_before) && (beside || !case.is(EngineAway)) {
        steps.push(Step::AttemptNext);
        steps.extend((!beside).then_some(Step::Prepare));
    }
    steps
}
