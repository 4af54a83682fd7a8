//! Hard limits: a node never starts a task that the service's constraints exclude, nor more replicas than the per-node
//! maximum, as far as the node itself can know.

use std::collections::BTreeSet;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::world::format::ShortSlot;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Limits;

impl Check for Limits {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Start { host, slot_id, view: Some(view), .. } => {
                findings.judge(Invariant::PlacementLimits);
                if let Some(reason) = &view.forbidden {
                    let text = format!("{host} starts {}, violating {reason}", ShortSlot(*slot_id));
                    findings.push(at, Invariant::PlacementLimits, text);
                }
            }
            Observation::Container { host, slot_id, task, transition: Transition::Started } => {
                let started = truth.tasks.get(task).filter(|task| task.is_known_running(at));
                let Some(max) = started.map(|task| task.per_node) else { return };
                let slots: BTreeSet<_> = truth
                    .known_running(at, *host)
                    .filter(|task| task.slot_id.service == slot_id.service)
                    .map(|task| task.slot_id.slot)
                    .collect();
                if max > 0 && slots.len() as u64 > max {
                    let text = format!("{host} runs {slots:?} of a service that allows {max}");
                    findings.push(at, Invariant::PlacementLimits, text);
                }
            }
            _ => {}
        }
    }
}
