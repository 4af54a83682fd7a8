//! A task stopped by its engine or host is never treated as completed.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::{SlotId, TemplateId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::world::format::ShortTask;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct InterruptedTasks {
    interrupted: BTreeSet<TaskId>,
    /// The slots of ended tasks. The ground truth forgets a task when its container is removed.
    ended_tasks: BTreeMap<TaskId, (SlotId, Option<TemplateId>)>,
    /// Slots completed by a task that exited on its own.
    completed: BTreeSet<(SlotId, Option<TemplateId>)>,
}

impl Check for InterruptedTasks {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let slot_of =
            |task: &TaskId| truth.tasks.get(task).map(|task| (task.slot_id, task.template));
        match observation {
            Observation::Container { task, transition: Transition::Interrupted, .. } => {
                findings.judge(Invariant::InterruptedTasks);
                self.interrupted.insert(*task);
            }
            Observation::Container { task, transition: Transition::Ended, .. } => {
                self.ended_tasks.extend(slot_of(task).map(|slot| (*task, slot)));
            }
            Observation::Completed { task, .. } if !self.interrupted.contains(task) => {
                self.completed.extend(slot_of(task).or(self.ended_tasks.get(task).copied()));
            }
            // Allowed if another task has completed the slot, which then is not run again.
            Observation::Completed { host, task }
                if truth.tasks.get(task).is_none_or(|task| {
                    !self.completed.contains(&(task.slot_id, task.template))
                }) =>
            {
                self.interrupted.remove(task);
                let text = format!(
                    "{host} treats {} as complete, although its engine stopped it",
                    ShortTask(*task)
                );
                findings.push(at, Invariant::InterruptedTasks, text);
            }
            _ => {}
        }
    }
}
