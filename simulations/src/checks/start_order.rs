//! No task starts before each service that it names in `shoal.after` has been available once.

use std::collections::BTreeSet;

use membership::id::ServiceId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::format::ShortSlot;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct StartOrder {
    /// The services that have had a ready task.
    was_ready: BTreeSet<ServiceId>,
    /// The services that have a completion on some disk.
    completed: BTreeSet<ServiceId>,
}

impl Check for StartOrder {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Container { slot_id, task, .. }
                if truth.tasks.get(task).is_some_and(|task| task.ready) =>
            {
                self.was_ready.insert(slot_id.service);
            }
            Observation::Written { records, .. } | Observation::Rewritten { records, .. } => {
                let ended = records.iter().flat_map(|record| &record.ended);
                self.completed.extend(ended.map(|(slot_id, _)| slot_id.service));
            }
            Observation::StartsAfter { host, slot_id, name, dependency } => {
                findings.judge(Invariant::StartOrder);
                let was_available = dependency.is_some_and(|(id, is_job)| {
                    self.completed.contains(&id) || !is_job && self.was_ready.contains(&id)
                });
                if !was_available {
                    let text = format!(
                        "{host} starts {}, although {name} was never available",
                        ShortSlot(*slot_id)
                    );
                    findings.push(at, Invariant::StartOrder, text);
                }
            }
            _ => {}
        }
    }
}
