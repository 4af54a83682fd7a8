//! Pulls the image of a new task before the old task is stopped. A missing image, or a pull that takes minutes, must
//! not cost a slot its running task (Swarm does the same). Start-first updates do not need this, because the old task
//! waits for the new one anyway.

use membership::id::TaskId;
use membership::time::Now;
use shoal_model::io::runtime::{ActionId, RuntimeAction, StartFailure};
use shoal_model::reason::{Activity, Reason};
use shoal_model::slot::{SlotId, TaskState, short_reason};

use crate::desired::services::{Service, Services};
use crate::tasks::containers::restart_of;
use crate::tasks::own_slot::{Stage, TaskRun};
use crate::tasks::{ExitCause, PendingAction, TaskExit, Tasks};

impl Tasks {
    /// Asks the runtime to pull the image of a slot's replacement attempt.
    pub(crate) fn prepare(&mut self, slot_id: SlotId, service: &Service, now: Now) {
        let Some(next) = self.slots.get(&slot_id).and_then(|own| own.next.as_ref()) else { return };
        let task = next.id();
        let task_template = next.task_spec.task_template.clone();
        let registry_auth = service.body.registry_auth.clone();
        let action = RuntimeAction::Prepare { task, task_template, registry_auth };
        let id = self.send_action(PendingAction::Prepare(slot_id, task), action);
        if let Some(run) = self.run_mut(slot_id, task) {
            run.stage = Stage::Preparing(id);
            run.since = now.at;
            run.set_state(TaskState::Preparing, Activity::Preparing, now.wall);
        }
    }

    fn preparing(&mut self, slot_id: SlotId, task: TaskId) -> Option<&mut TaskRun> {
        self.run_mut(slot_id, task).filter(|run| matches!(run.stage, Stage::Preparing(_)))
    }

    pub(crate) fn on_prepared(&mut self, slot_id: SlotId, task: TaskId, id: ActionId) {
        if let Some(run) = self.preparing(slot_id, task).filter(|r| r.stage == Stage::Preparing(id))
        {
            run.stage = Stage::Prepared;
            self.changed.insert(slot_id.service);
        }
    }

    /// Sets the name of the host for whose image download the slot's move is waiting.
    pub(crate) fn show_image_wait(&mut self, slot_id: SlotId, host: Option<String>) {
        if self.slots.get(&slot_id).is_some_and(|own| own.awaits_image_on != host)
            && let Some(own) = self.slots.get_mut(&slot_id)
        {
            own.awaits_image_on = host;
            self.changed.insert(slot_id.service);
        }
    }

    /// Records progress of a task's image pull.
    pub(crate) fn on_pull_progress(&mut self, task: TaskId, progress: Reason, now: Now) {
        let Some(slot_id) = self.slot_of(task) else { return };
        let waits =
            |run: &&mut TaskRun| matches!(run.stage, Stage::Preparing(_) | Stage::Starting(_));
        let Some(run) = self.run_mut(slot_id, task).filter(waits) else { return };
        run.set_state(TaskState::Preparing, short_reason(progress), now.wall);
        self.changed.insert(slot_id.service);
    }

    pub(crate) fn prepare_failed(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        failure: StartFailure,
        message: Reason,
        services: &Services,
        now: Now,
    ) {
        if self.preparing(slot_id, task).is_none() {
            return;
        }
        if failure == StartFailure::EngineUnavailable {
            // This is not the task's fault. Retry after a delay.
            let pause = self.settings.restart_delay;
            if let Some(own) = self.slots.get_mut(&slot_id) {
                own.next = None;
                own.back_off_from_engine(pause, now.at);
            }
            self.changed.insert(slot_id.service);
            return;
        }
        let end = TaskExit {
            state: TaskState::Rejected,
            exit_code: None,
            reason: message,
            cause: ExitCause::Failed,
        };
        self.on_ended(slot_id, task, &end, restart_of(services, slot_id), now);
    }
}
