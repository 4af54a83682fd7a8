//! A node never exceeds its declared capacity, because it knows its own load exactly. No two of its tasks share a GPU.

use std::collections::BTreeMap;

use membership::id::TaskId;
use membership::member::Resources;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::models::engine::Transition;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct Capacity {
    named_resources: BTreeMap<TaskId, Vec<String>>,
}

impl Check for Capacity {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        if let Observation::NamedResources { task, named, .. } = observation {
            self.named_resources.insert(*task, named.clone());
        }
        let Observation::Container { host, task, transition: Transition::Started, .. } =
            observation
        else {
            return;
        };
        for resource in self.named_resources.get(task).into_iter().flatten() {
            let runs = |id| {
                truth
                    .tasks
                    .get(id)
                    .is_some_and(|task| task.host == *host && task.is_known_running(at))
            };
            if self
                .named_resources
                .iter()
                .filter(|(id, has)| has.contains(resource) && runs(*id))
                .count()
                > 1
            {
                let text = format!("{host} runs two tasks with {resource}");
                findings.push(at, Invariant::Capacity, text);
            }
        }
        let Some(capacity) = truth.capacity.get(host) else { return };
        let nothing = Resources::default();
        let Some(started) = truth.tasks.get(task).filter(|task| task.reservation != nothing) else {
            return;
        };
        if !findings.applies(Invariant::Capacity, started.is_known_running(at)) {
            return;
        }
        let running = truth.known_running(at, *host);
        let used = running.fold(Resources::default(), |sum, task| Resources {
            cpu_milli: sum.cpu_milli + task.reservation.cpu_milli,
            memory_bytes: sum.memory_bytes + task.reservation.memory_bytes,
        });
        if used.cpu_milli > capacity.cpu_milli || used.memory_bytes > capacity.memory_bytes {
            let text = format!("{host} has capacity {capacity:?} but its tasks reserve {used:?}");
            findings.push(at, Invariant::Capacity, text);
        }
    }
}
