//! The changes that other modules may make to an owned slot. They can read its fields, but write them only through this
//! API.

use membership::id::{ServiceId, TaskId};
use membership::time::{Instant, Millis, Now};
use shoal_model::reason::{Reason, Remark, Stop, Wait};
use shoal_model::slot::{SlotId, TaskState, TaskStatus, short_reason};

use crate::tasks::Tasks;
use crate::tasks::own_slot::{LingeringClaim, Stage, StoppingTask, TaskRun};

/// A change to an owned slot that does not itself start or stop anything.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SlotEdit {
    /// Clears the outcome so that the slot runs again.
    Reopen,
    /// Makes the replacement attempt the current one.
    PromoteNext,
    /// Queues the replacement attempt to start next to the current one.
    QueueNext,
    /// Clears the failures of an earlier template. The next attempt may start at this time.
    ForgetFailures(Instant),
    /// Sets the number of consecutive failed attempts.
    Failures(u32),
    /// Notes that an operator has deleted the slot's pod.
    Deleted,
    /// Shows in the claim that the last attempt, which was stopped, is gone.
    ConfirmStop,
    /// Lets no attempt start before this time.
    WaitUntil(Instant),
    /// Delays the start until this time, so that a competing claim of another node can arrive.
    AwaitClaimsUntil(Instant),
    /// Lets the current attempt start as far as the start order is concerned.
    EndDependencyWait,
    /// Shortens the stop grace period of the attempts.
    LimitGrace(Millis),
    /// Shows in the claim why the slot is being handed over.
    ExplainStop(Stop),
    /// Holds the current attempt back until the tasks that it preempts have stopped.
    AwaitRoom,
    /// Forgets the node that this claim was taking the slot from.
    ClearReplaces,
    /// Sets whether that node has to give the slot up, because it is drained or excluded by a constraint.
    Evacuates(bool),
    Rebalances(bool),
    /// Sets whether the claim stays unpublished, because the slot's host is only suspected so far.
    Provisional(bool),
    /// Marks the slot to be released once its task has stopped.
    HandOver,
    /// Marks the claim as made by this process rather than recovered from a container.
    Reclaimed,
    /// Sets the time since which a record marks the slot as completed.
    Recorded(Instant),
    /// Sets whether the slot is waiting for its volume, and a remark about the volume's data.
    Volume {
        pending: bool,
        remark: Option<Reason>,
    },
}

impl Tasks {
    pub(crate) fn edit(&mut self, slot_id: SlotId, edit: SlotEdit) {
        let Some(own) = self.slots.get_mut(&slot_id) else { return };
        match edit {
            SlotEdit::Reopen => (own.outcome, own.failures) = (None, 0),
            SlotEdit::PromoteNext => {
                (own.run, own.is_deleted) = (own.next.take().map(queued), false);
                self.changed.insert(slot_id.service);
            }
            SlotEdit::QueueNext => own.next = own.next.take().map(queued),
            SlotEdit::ForgetFailures(at) => {
                (own.failures, own.early_exits) = (0, 0);
                own.failed_at.clear();
                own.not_before = at;
            }
            SlotEdit::Failures(failures) => own.failures = failures,
            SlotEdit::Deleted => own.is_deleted = true,
            SlotEdit::ConfirmStop => {
                own.last.iter_mut().for_each(|last| last.state = TaskState::Shutdown);
                self.changed.insert(slot_id.service);
            }
            SlotEdit::WaitUntil(at) => own.not_before = at,
            SlotEdit::AwaitClaimsUntil(at) => own.await_claims_until = Some(at),
            SlotEdit::EndDependencyWait => {
                own.run.iter_mut().for_each(|run| run.awaits_dependencies = false)
            }
            SlotEdit::LimitGrace(max) => {
                for run in own.runs_mut() {
                    run.stop_grace = run.stop_grace.map(|grace| grace.min(max));
                    run.is_preempted = true;
                }
            }
            SlotEdit::ExplainStop(reason) => {
                own.last
                    .iter_mut()
                    .for_each(|last| last.error = Some(short_reason(reason.clone())));
                self.changed.insert(slot_id.service);
            }
            SlotEdit::AwaitRoom => {
                own.run.iter_mut().for_each(|run| run.awaits_dependencies = true)
            }
            SlotEdit::ClearReplaces => own.replaces = None,
            SlotEdit::Evacuates(evacuates) => own.evacuates = evacuates,
            SlotEdit::Rebalances(rebalances) => {
                own.rebalances = rebalances;
                self.changed.insert(slot_id.service);
            }
            SlotEdit::Provisional(is_provisional) => {
                own.is_provisional = is_provisional;
                self.changed.insert(slot_id.service);
            }
            SlotEdit::HandOver => own.handing_over = true,
            SlotEdit::Reclaimed => own.recovered = false,
            SlotEdit::Recorded(at) => own.recorded = Some(at),
            SlotEdit::Volume { pending, remark } => {
                own.awaits_volume = pending;
                for run in own.runs_mut().filter(|run| !run.has_blocked_update()) {
                    run.remark.clone_from(&remark);
                }
            }
        }
    }

    /// Stops the current attempt and keeps the claim. No other attempt starts until it is gone.
    pub(crate) fn stop(&mut self, slot_id: SlotId, now: Now, reason: &Stop, grace: Millis) {
        let Some(own) = self.slots.get_mut(&slot_id) else { return };
        let Some(run) = own.run.take() else { return };
        if run.may_have_container() {
            own.waits_for = Some(run.id());
            own.last = Some(run.status.clone());
        }
        self.stop_run(slot_id, run, now, reason, grace);
    }

    /// Like [`Self::stop`], but keeps the container, from which the next process recovers the claim.
    pub(crate) fn stop_and_retain(
        &mut self,
        slot_id: SlotId,
        now: Now,
        reason: &Stop,
        grace: Millis,
    ) {
        let Some(own) = self.slots.get_mut(&slot_id) else { return };
        let Some(run) = own.run.take_if(|run| run.status.has_started()) else {
            return self.stop(slot_id, now, reason, grace);
        };
        let epoch = own.epoch;
        own.waits_for = Some(run.id());
        own.last = Some(TaskStatus {
            state: TaskState::Shutdown,
            message: short_reason(reason.clone()),
            ..run.status.clone()
        });
        self.retain_exited(slot_id, &run.status, epoch);
        if let Some(stopping) = self.shut_down_run(slot_id, run, now, reason, grace) {
            self.enqueue_stop(StoppingTask { retain: true, ..stopping }, now.at);
        }
    }

    /// Stops the attempt that was to replace the current one, if there is one.
    pub(crate) fn stop_next(&mut self, slot_id: SlotId, now: Now, reason: &Stop, grace: Millis) {
        if let Some(next) = self.slots.get_mut(&slot_id).and_then(|own| own.next.take()) {
            self.stop_run(slot_id, next, now, reason, grace);
        }
    }

    /// Stops an unwanted replacement. A running one is stopped only after a new listing: an engine that has just begun to
    /// hang does not report that the current attempt has failed and the replacement is serving.
    pub(crate) fn cancel_next(&mut self, slot_id: SlotId, now: Now, reason: &Stop, grace: Millis) {
        let Some(next) = self.slots.get_mut(&slot_id).and_then(|own| own.next.take()) else {
            return;
        };
        let is_running = matches!(next.stage, Stage::AwaitingHealth | Stage::Ready);
        if let Some(stopping) = self.shut_down_run(slot_id, next, now, reason, grace) {
            self.enqueue_stop(StoppingTask { reevaluate: is_running, ..stopping }, now.at);
        }
        if is_running {
            self.relist(now.at);
        }
    }

    /// Sets the status of an attempt that has not started to say what it is waiting for.
    pub(crate) fn wait_for(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        message: Wait,
        reason: Reason,
        now: Now,
    ) {
        let Some(run) = self.run_mut(slot_id, task) else { return };
        let reason = short_reason(reason);
        if run.status.error.as_ref() != Some(&reason) {
            run.set_state(TaskState::Assigned, message, now.wall);
            run.status.error = Some(reason);
            self.changed.insert(slot_id.service);
        }
    }

    /// Sets or clears a remark on the running task that explains why its update is waiting.
    pub(crate) fn remark(&mut self, slot_id: SlotId, remark: Remark, waits: bool) {
        let Some(run) = self.slots.get_mut(&slot_id).and_then(|own| own.run.as_mut()) else {
            return;
        };
        let remark = Reason::Remark(remark);
        if (run.remark.as_ref() == Some(&remark)) != waits {
            run.remark = waits.then_some(remark);
            run.status.error = run.note();
            self.changed.insert(slot_id.service);
        }
    }

    /// The current attempt of a slot.
    pub(crate) fn run(&self, slot_id: SlotId) -> Option<&TaskRun> {
        self.slots.get(&slot_id)?.run.as_ref()
    }

    /// Invalidates the state derived from the slots, because their service has changed.
    pub(crate) fn mark_dirty(&mut self) {
        self.slots.mark_dirty();
    }

    /// Sets or clears the lingering claim on a released slot.
    pub(crate) fn set_lingering(&mut self, slot_id: SlotId, lingering: Option<LingeringClaim>) {
        match lingering {
            Some(lingering) => self.lingering.insert(slot_id, lingering),
            None => self.lingering.remove(&slot_id),
        };
        self.changed.insert(slot_id.service);
    }

    /// Drops the task history of a removed service, so that other nodes drop it too.
    pub(crate) fn forget_history(&mut self, service: ServiceId) {
        if self.history.remove(&service).is_some() {
            self.changed.insert(service);
        }
    }
}

/// Queues the attempt, unless it has already been started.
fn queued(run: TaskRun) -> TaskRun {
    TaskRun { stage: if run.is_unstarted() { Stage::Queued } else { run.stage }, ..run }
}
