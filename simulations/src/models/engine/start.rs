//! Creates and starts a task's container.

use shoal_model::io::runtime::{
    ActionResult, ContainerState, RuntimeEvent, StartFailure, StartTask,
};
use shoal_model::reason::Reason;
use shoal_model::slot::SlotId;

use super::{
    Change, Container, Engine, EngineOutput, ImageBehavior, Job, Transition, missing_image,
    no_such_image,
};
use crate::kernel::rng::SimRng;

impl Engine {
    pub(super) fn start(
        &mut self,
        start: &StartTask,
        job: &Job,
        rng: &mut SimRng,
        out: &mut EngineOutput,
    ) -> ActionResult {
        // The driver resumes from where an earlier attempt of the task has stopped. The engine refuses an abandoned repetition.
        let earlier = self.containers.values().find(|other| other.name == start.name);
        let mut created = job.created.clone();
        match earlier {
            Some(earlier) if !job.answered && earlier.state == ContainerState::Created => {
                created = Some(earlier.id.clone());
            }
            Some(earlier) if !job.answered => {
                return ActionResult::Started(Box::new(earlier.inspect()));
            }
            _ => {}
        }
        let created = created.and_then(|id| self.containers.remove(&id));
        if job.created.is_some() && created.is_none() {
            return ActionResult::Stopped;
        }
        if let Err((reason, message)) = self.may_start(start, &self.behavior_of(start), rng) {
            self.containers.extend(created.map(|container| (container.id.clone(), container)));
            if reason == StartFailure::NoSuchImage {
                let slot_id = SlotId { service: start.service, slot: start.slot };
                out.changes.push(Change {
                    task: start.task,
                    slot_id,
                    transition: Transition::Failed,
                });
            }
            return ActionResult::StartFailed { reason, message };
        }
        let is_created = created.is_some();
        let mut container = created.unwrap_or_else(|| self.new_container(start));
        let id = container.id.clone();
        if job.create_only && !is_created {
            self.containers.insert(id, container);
            return ActionResult::Stopped;
        }
        self.make_networks(start);
        container.run(self.behavior.image_faults, rng, out);
        let observed = container.inspect();
        container.report_changes(out);
        self.containers.insert(id, container);
        self.emit_event(RuntimeEvent::Container(Box::new(observed.clone())), rng, out);
        ActionResult::Started(Box::new(observed))
    }

    fn behavior_of(&self, start: &StartTask) -> ImageBehavior {
        let behavior = ImageBehavior::of(&start.task_template);
        if self.behavior.all_crash { behavior.crashing() } else { behavior }
    }

    fn new_container(&mut self, start: &StartTask) -> Container {
        let behavior = self.behavior_of(start);
        self.next_container += 1;
        self.has_slow_image |= behavior == ImageBehavior::SlowPull;
        Container::new(format!("c{:06}", self.next_container), start, behavior, self.next_container)
    }

    /// Creates a container without starting it, and returns its ID.
    pub(super) fn create(&mut self, start: &StartTask) -> String {
        let container = self.new_container(start);
        let id = container.id.clone();
        self.containers.insert(id.clone(), container);
        id
    }

    fn may_start(
        &self,
        start: &StartTask,
        behavior: &ImageBehavior,
        rng: &mut SimRng,
    ) -> Result<(), (StartFailure, Reason)> {
        if self.containers.values().any(|other| other.name == start.name) {
            return Err((
                StartFailure::DidNotStart,
                format!("Conflict. The container name \"/{}\" is already in use", start.name)
                    .into(),
            ));
        }
        let missing = matches!(behavior, ImageBehavior::Missing) && self.behavior.image_faults;
        if missing || missing_image(self.behavior, &self.images, &start.task_template).is_some() {
            return Err(no_such_image());
        }
        if rng.per_mille(self.behavior.start_fails) {
            return Err((StartFailure::DidNotStart, "OCI runtime create failed".to_owned().into()));
        }
        if let Some(address) = self.address_in_use(start) {
            return Err((
                StartFailure::DidNotStart,
                format!("Address already in use: {address}").into(),
            ));
        }
        let taken = start.ports.iter().filter(|port| port.published != 0).find(|port| {
            self.containers.values().filter(|other| other.is_running()).any(|other| {
                other
                    .ports
                    .iter()
                    .any(|own| (own.protocol, own.published) == (port.protocol, port.published))
            })
        });
        match taken {
            Some(port) => Err((
                StartFailure::DidNotStart,
                format!("port {} is already allocated", port.published).into(),
            )),
            None => Ok(()),
        }
    }
}
