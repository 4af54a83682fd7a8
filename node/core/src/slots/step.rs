//! The actions that a decision can take on a slot, and their execution.

use membership::id::NodeId;
use membership::time::{Instant, Millis, Now};
use shoal_model::reason::{Remark, Stop};
use shoal_model::slot::{Epoch, SlotId};

use crate::desired::services::Service;
use crate::slots::Reconciler;
use crate::slots::context::ServicePass;
use crate::slots::reconcile::release_all;
use crate::slots::start_reason::start_reason;
use crate::slots::takeover::must_release;
use crate::tasks::edit::SlotEdit;

/// An action on a slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SlotStep {
    /// Claim the slot. `replaces` is the node that still runs it, if any.
    Claim {
        replaces: Option<NodeId>,
    },
    /// Delay the start until competing claims have had time to arrive. Two nodes may both consider a slot theirs. For a
    /// service that means a brief duplicate, but run-once work would start twice.
    AwaitCompetingClaims,
    /// Create a task for the slot.
    Attempt,
    /// Create a task with the last fully rolled out template, if there is one.
    AttemptFallback,
    /// Create a task that will replace the running one.
    AttemptNext,
    /// Pull the image of the replacement task.
    Prepare,
    Edit(SlotEdit),
    /// Set (`true`) or clear (`false`) a remark on the running task.
    Remark(Remark, bool),
    /// Stop the current task. No other task starts until it is gone.
    Stop(Stop),
    /// Ask the other members of the group whether the current task may stop.
    RequestTurn,
    /// Stop the replacement task.
    StopNext(Stop),
    /// Stop a replacement task that is no longer wanted, unless it turns out to be the only running task of the slot.
    CancelNext(Stop),
    /// Make the replacement task the current one if it is available, and stop its predecessor.
    CompleteStartFirst,
    /// Stop all tasks of the slot and drop the claim.
    Release(Stop),
    /// Release every slot of the service.
    ReleaseAll(Stop),
    /// Drop the claim on a completed slot.
    Retire,
    /// Leave the slot to other nodes for a while.
    GiveUp {
        failures: u32,
    },
    /// Note that another node took the slot, and back off before retaking it.
    Yield,
    /// Request records from the peers while completions may be missing.
    SyncCompletions,
    /// Reconcile the service in the next pass.
    Requeue,
    RecheckAt(Instant),
}

impl Reconciler<'_> {
    pub(super) fn apply_step(&mut self, step: SlotStep, pass: ServicePass, slot_id: SlotId) {
        let service = pass.service;
        let grace = pass.spec.stop_grace;
        let now = pass.now;
        match step {
            SlotStep::Claim { replaces } => self.claim(slot_id, replaces, now),
            SlotStep::AwaitCompetingClaims => {
                if self.env.view.members().other_live(self.env.me).next().is_some() {
                    // An overloaded node hears of a competing claim late.
                    let delay = Millis(self.env.settings.takeover_delay.0 / 2);
                    let at = now.at + delay * self.peers.slowdown(now.at);
                    self.tasks.edit(slot_id, SlotEdit::AwaitClaimsUntil(at));
                    self.env.agenda.at(service.id, at);
                }
            }
            SlotStep::Attempt => self.add_attempt(slot_id, service, now, false),
            SlotStep::AttemptFallback => {
                let version = service.fallback.as_deref().unwrap_or(service);
                self.add_attempt(slot_id, version, now, false)
            }
            SlotStep::AttemptNext => self.add_attempt(slot_id, service, now, true),
            SlotStep::Prepare => self.tasks.prepare(slot_id, service, now),
            SlotStep::Edit(edit) => self.tasks.edit(slot_id, edit),
            SlotStep::Remark(remark, enabled) => self.tasks.remark(slot_id, remark, enabled),
            SlotStep::Stop(reason) => self.tasks.stop(slot_id, now, &reason, grace),
            SlotStep::RequestTurn => self.request_turn(pass, slot_id),
            SlotStep::StopNext(reason) => self.tasks.stop_next(slot_id, now, &reason, grace),
            SlotStep::CancelNext(reason) => self.tasks.cancel_next(slot_id, now, &reason, grace),
            SlotStep::CompleteStartFirst => {
                self.tasks.complete_start_first(slot_id, self.env.view.services(), now)
            }
            SlotStep::Release(reason) => self.tasks.release(slot_id, now, &reason, grace),
            SlotStep::ReleaseAll(reason) => {
                release_all(&self.env.view, self.tasks, service.id, now, &reason)
            }
            SlotStep::Retire => self.tasks.retire(slot_id),
            SlotStep::GiveUp { failures } => {
                self.slots.takeovers.give_up(slot_id, failures, &self.env.settings, now.at)
            }
            SlotStep::Yield => self.slots.takeovers.record_yield(slot_id, now.at),
            SlotStep::SyncCompletions => {
                self.store.ensure_caught_up(self.env, self.peers, now);
            }
            SlotStep::Requeue => self.env.agenda.mark_dirty([service.id]),
            SlotStep::RecheckAt(at) => self.env.agenda.at(service.id, at),
        }
    }

    /// With `is_next`, the task is the replacement of the current one instead of becoming the current one.
    fn add_attempt(&mut self, slot_id: SlotId, service: &Service, now: Now, is_next: bool) {
        let reason = start_reason(self.env, self.tasks, service, slot_id, now.wall);
        self.tasks.attempt(slot_id, service, now, &mut self.env.rng, is_next, reason);
    }

    /// Claims the slot with an epoch, the number that orders its claims, above all that this node knows of.
    fn claim(&mut self, slot_id: SlotId, replaces: Option<NodeId>, now: Now) {
        let service = self.env.view.services().get(slot_id.service);
        // The last writer term of a bundle may have been another slot's.
        let bundle = service.and_then(|service| service.bundle_of(slot_id.slot));
        let term_epoch = bundle.and_then(|bundle| bundle.term()).map_or(0, |term| term.epoch);
        let highest_epoch =
            self.env.view.claims().highest(slot_id).0.max(self.tasks.inherited_epoch(slot_id));
        let has_volumes =
            service.is_some_and(|service| !service.volumes_of(slot_id.slot).is_empty());
        let epoch = Epoch(if has_volumes {
            self.store.next_term_epoch(self.env, self.peers, highest_epoch.max(term_epoch), now)
        } else {
            self.store.next_epoch(self.env, self.peers, highest_epoch, now)
        });
        let evacuates =
            replaces.is_some_and(|node| must_release(&self.env.view, slot_id.service, node));
        self.tasks.claim(slot_id, epoch, now.at, replaces);
        self.tasks.edit(slot_id, SlotEdit::Evacuates(evacuates));
        // Ignore earlier failures when replacing a live replica, or we would give up before the first attempt.
        if replaces.is_none()
            && let Some(failures) = self.slots.takeovers.failures_before(slot_id, now.at)
        {
            self.tasks.edit(slot_id, SlotEdit::Failures(failures));
        }
    }
}
