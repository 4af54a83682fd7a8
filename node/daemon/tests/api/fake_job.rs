//! Jobs of the fake node: what is asked for is done at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::ServiceId;
use node::foresight::JobSnapshot;
use node::io::answers::{DesiredState, ServiceInfo};
use node::slot::{Slot, TaskState};
use serde_json::Value;

use super::World;

impl World {
    /// Nothing of it is due: all has ended.
    pub(super) fn pictured_job(&self, service: ServiceId, at_once: u32) -> JobSnapshot {
        let tasks = self.tasks.iter().filter(|task| task.service == service && task.up_to_date);
        let ends = tasks.filter_map(|task| Some((task.slot(), (task.node?, None))));
        let ends: BTreeMap<_, _> = ends.collect();
        JobSnapshot { done: ends.keys().copied().collect(), ends, at_once, ..Default::default() }
    }

    /// All slots of a job run to their end in no time.
    pub(super) fn do_job(&mut self, service: &ServiceInfo, template: &Arc<Value>) {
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
        let most = service.spec["Mode"]["ReplicatedJob"]["MaxConcurrent"].as_u64();
        let service = self.services.get_mut(&service.id).unwrap();
        (service.desired, service.completed) = (most.unwrap_or(0), slots.len() as u64);
    }
}
