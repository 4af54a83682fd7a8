//! Jobs of the fake node, which complete immediately.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::ServiceId;
use shoal_core::what_if::JobSnapshot;
use shoal_model::io::answers::{DesiredState, ServiceInfo};
use shoal_model::slot::{Slot, TaskState};
use shoal_model::spec::schema::TaskTemplate;

use super::World;

impl World {
    /// A snapshot of a job whose slots have all finished.
    pub(super) fn job_snapshot(&self, service: ServiceId, max_concurrent: u32) -> JobSnapshot {
        let tasks = self.tasks.iter().filter(|task| task.service == service && task.up_to_date);
        let ends = tasks.filter_map(|task| Some((task.slot(), (task.node?, None))));
        let ends: BTreeMap<_, _> = ends.collect();
        JobSnapshot {
            done: ends.keys().copied().collect(),
            results: ends,
            max_concurrent,
            ..Default::default()
        }
    }

    /// Completes all slots of a job immediately.
    pub(super) fn complete_job(&mut self, service: &ServiceInfo, template: &Arc<TaskTemplate>) {
        let slots: Vec<Slot> =
            match service.spec["Mode"]["ReplicatedJob"]["TotalCompletions"].as_u64() {
                Some(total) => (0..u32::try_from(total).unwrap()).map(Slot::Index).collect(),
                None => self.members.iter().map(|member| Slot::Node(member.id)).collect(),
            };
        for task in self.tasks.iter_mut().filter(|task| task.service == service.id) {
            task.up_to_date = false;
        }
        let now = self.tick();
        for slot in &slots {
            let mut task = self.new_task(service, *slot, template, now);
            (task.status.state, task.desired) = (TaskState::Complete, DesiredState::Complete);
            self.tasks.push(task);
        }
        let max_concurrent = service.spec["Mode"]["ReplicatedJob"]["MaxConcurrent"].as_u64();
        let service = self.services.get_mut(&service.id).unwrap();
        (service.desired, service.completed) = (max_concurrent.unwrap_or(0), slots.len() as u64);
    }
}
