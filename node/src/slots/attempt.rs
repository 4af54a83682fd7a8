//! A slot that this node claims has no task: whether it gets one now, later, or goes back to the others.

use crate::slots::case::Condition::{
    DoubtsWhatEnded, Draining, EndUnread, Forbidden, InMinority, MayRunElsewhere, NoRoomLater,
    OthersCouldRun, Permitted, Settling,
};
use crate::slots::case::{Case, LOOK_AGAIN};
use crate::slots::step::Step;
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::OwnSlot;

/// Work that has ended is done anew for another template, and under a restart policy by which that end is not for good.
pub(super) fn reopen(case: &Case, own: &OwnSlot) -> Vec<Step> {
    let Some(outcome) = &own.outcome else { return Vec::new() };
    let (spec, restart) = (case.spec, case.spec.restart);
    let stands = spec.mode.is_job() || restart.max_attempts > 0 || restart.is_final(outcome.state);
    let anew = if outcome.template == spec.template { !stands } else { case.is(Permitted) };
    Vec::from_iter(anew.then_some(Step::Edit(Edit::Reopen)))
}

pub(super) fn attempt(case: &Case, own: &OwnSlot) -> Vec<Step> {
    let spec = case.spec;
    if own.hands_over {
        // An owner keeps its claim until its companions have stopped.
        return vec![Step::Edit(Edit::WaitUntil(case.at + LOOK_AGAIN))];
    }
    if own.next.as_ref().is_some_and(|next| next.recipe.template == spec.template) {
        // The old task ended by itself while its successor was being made.
        return vec![Step::Edit(Edit::PromoteNext)];
    }
    // `last` stays until there is a new attempt: without either the slot would have no claim, its
    // steward would count it as done, and somebody else would take it.
    let updated = own.last.as_ref().is_some_and(|last| last.template != spec.template);
    let mut steps = Vec::from_iter(updated.then_some(Step::Edit(Edit::ForgetFailures(case.at))));
    if own.waits_for.is_some() || !updated && case.at < own.not_before {
        return steps;
    }
    steps.extend(spec.runs_once().then_some(Step::AskWhatEnded));
    let wait = Step::Edit(Edit::WaitUntil(case.at + LOOK_AGAIN));
    let failures = if updated { 0 } else { own.failures };
    // Where it is forbidden somebody takes the slot, or this node lets go of it.
    if spec.runs_once() && case.is(DoubtsWhatEnded)
        || case.any(&[Settling, InMinority, EndUnread, Forbidden, MayRunElsewhere])
    {
        steps.push(wait);
    } else if let Some(why) = why_give_up(case, failures) {
        steps.extend([
            Step::GiveUp { failures: failures + 1 },
            Step::Release(why.into()),
            Step::LookNext,
        ]);
    } else if !case.has_no_room() {
        if own.restated {
            steps.extend([Step::Edit(Edit::ClaimedAnew), Step::Claim { relieves: None }]);
        }
        steps.push(Step::Attempt);
    } else if case.is(NoRoomLater(spec.reservation)) {
        // What was found after a restart, or is claimed since the spec asked for less, may be more than this node can run.
        steps.extend([Step::Release("this node has no room for it".into()), Step::LookNext]);
    } else {
        steps.push(wait);
    }
    steps
}

/// A slot that fails here again and again, or whose node is draining, goes back to the others if one of them could run it.
fn why_give_up(case: &Case, failures: u32) -> Option<&'static str> {
    let spec = case.spec;
    // Where the attempts of a job are counted, they are counted in one place. What writes data stays with it.
    let stays = spec.mode.is_job() && spec.restart.max_attempts > 0 || spec.follows.is_some();
    // Every `give_up_after` failures, so that a crash loop goes round rather than back and forth.
    let failing = failures > 0 && failures.is_multiple_of(case.settings.give_up_after) && !stays;
    let why = match case.is(Draining) {
        true => Some("this node is draining"),
        false => failing.then_some("it failed here too often in a row"),
    };
    why.filter(|_| case.is(OthersCouldRun))
}
