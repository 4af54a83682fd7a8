//! Tracks which of this node's tasks pass their primary probe.

use membership::id::{ServiceId, TaskId};
use shoal_model::slot::SlotId;

use crate::tasks::Tasks;
use crate::view::primaries::Primaries;

/// This many fit into a fact.
const MAX_PRIMARIES: usize = 256;

impl Tasks {
    pub(super) fn set_primary(&mut self, slot_id: SlotId, task: TaskId, is_primary: bool) {
        let Some(run) = self.run_mut(slot_id, task) else { return };
        if std::mem::replace(&mut run.is_primary, is_primary) != is_primary {
            self.changed.insert(slot_id.service);
        }
    }

    /// The service's local primaries. A task that is frozen or about to stop is none, because its probe has no new results.
    ///
    /// Returns `None` if no local task has a primary probe. Otherwise even an empty list is published, to replace that of
    /// an earlier shoal process.
    pub(crate) fn primaries(&self, service: ServiceId) -> Option<Primaries> {
        let (mut tasks, mut has_probe) = (Vec::new(), false);
        for slot_id in self.slot_ids(service) {
            for run in self.slots.get(&slot_id).into_iter().flat_map(|own| own.runs()) {
                let lifecycle = run.task_spec.task_template.lifecycle.as_ref();
                has_probe |= lifecycle.is_some_and(|lifecycle| lifecycle.primary.is_some());
                if run.is_primary && run.freeze_reason().is_none() {
                    tasks.push((slot_id.slot, run.id()));
                }
            }
        }
        tasks.truncate(MAX_PRIMARIES);
        has_probe.then_some(Primaries { tasks })
    }
}
