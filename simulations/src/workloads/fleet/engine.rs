//! Container engines for a large cluster. They have the latencies of [`crate::models::engine`] but keep so little state
//! per container that a million fit in memory. They never fail, and images have no behaviour.

use std::collections::{BTreeMap, VecDeque};

use membership::id::TaskId;
use membership::time::Wall;
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeAction,
};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::slot::{Epoch, SlotId, TemplateId};

use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::models::engine::EngineBehavior;

/// Maximum number of concurrent calls, as in the regular simulation.
const MAX_CONCURRENT_CALLS: usize = 8;

#[derive(Clone, Copy, Debug)]
pub struct Container {
    pub slot_id: SlotId,
    pub epoch: Epoch,
    pub template: TemplateId,
    pub created: Wall,
    pub number: u32,
    /// Whether its node has released it, so that it no longer counts as a replica.
    pub released: bool,
}

/// A runtime call.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    Prepare,
    /// A no-op: fleet services have no secrets or configs to refresh.
    Refresh,
    Check,
    Start(TaskId),
    Stop(TaskId),
    List,
    Networks,
}

#[derive(Debug, Default)]
pub struct FleetEngine {
    containers: BTreeMap<TaskId, Container>,
    starting: BTreeMap<TaskId, Container>,
    waiting: VecDeque<(ActionId, Call)>,
    running: usize,
    last_number: u32,
}

impl FleetEngine {
    /// Adds a container that is already running.
    pub fn add_running(&mut self, task: TaskId, mut container: Container) {
        self.last_number += 1;
        container.number = self.last_number;
        self.containers.insert(task, container);
    }

    pub fn containers(&self) -> impl Iterator<Item = (TaskId, &Container)> {
        self.containers.iter().map(|(task, container)| (*task, container))
    }

    /// Returns the containers being started.
    pub fn starting(&self) -> impl Iterator<Item = &Container> {
        self.starting.values()
    }

    pub fn starting_container(&self, task: TaskId) -> Option<&Container> {
        self.starting.get(&task)
    }

    /// Marks a task as released by its node; if it is still starting, the stop follows later. Returns the container if
    /// it was running and not yet released.
    pub fn release(&mut self, task: TaskId) -> Option<Container> {
        let container = self.containers.get_mut(&task).filter(|container| !container.released);
        if let Some(container) = container {
            container.released = true;
            return Some(*container);
        }
        let starting = self.starting.get_mut(&task).filter(|container| !container.released)?;
        starting.released = true;
        None
    }

    /// Queues a node's runtime action.
    pub fn submit(&mut self, id: ActionId, action: &RuntimeAction) {
        let call = match action {
            RuntimeAction::Start(start) => {
                self.last_number += 1;
                let container = Container {
                    slot_id: SlotId { service: start.service, slot: start.slot },
                    epoch: start.epoch,
                    template: start.template,
                    created: start.created,
                    number: self.last_number,
                    released: false,
                };
                self.starting.insert(start.task, container);
                Call::Start(start.task)
            }
            RuntimeAction::Stop { task, .. } | RuntimeAction::Remove { task, .. } => {
                Call::Stop(*task)
            }
            RuntimeAction::Prepare { .. } => Call::Prepare,
            RuntimeAction::Refresh { .. } => Call::Refresh,
            RuntimeAction::Check { .. } => Call::Check,
            RuntimeAction::List => Call::List,
            RuntimeAction::Networks { .. } => Call::Networks,
        };
        self.waiting.push_back((id, call));
    }

    /// Starts queued calls up to the concurrency limit and returns them with their durations.
    pub fn begin(
        &mut self,
        behavior: EngineBehavior,
        rng: &mut SimRng,
    ) -> Vec<(Span, ActionId, Call)> {
        let mut begun = Vec::new();
        while self.running < MAX_CONCURRENT_CALLS {
            let Some((id, call)) = self.waiting.pop_front() else { break };
            self.running += 1;
            let duration = match call {
                Call::Start(_) => rng.long_tailed(behavior.start.0, behavior.start.1),
                Call::Stop(_) => rng.long_tailed(behavior.stop.0, behavior.stop.1),
                // The image is already present, so there is no pull.
                Call::Prepare | Call::Refresh | Call::Check => {
                    rng.long_tailed(Span::ms(2), Span::ms(50))
                }
                Call::List | Call::Networks => rng.long_tailed(Span::ms(5), Span::ms(100)),
            };
            begun.push((duration, id, call));
        }
        begun
    }

    /// Completes a call and returns its result.
    pub fn complete(&mut self, call: Call, name: impl Fn(SlotId) -> String) -> ActionResult {
        self.running -= 1;
        match call {
            Call::Start(task) => match self.starting.remove(&task) {
                Some(container) => {
                    self.containers.insert(task, container);
                    ActionResult::Started(Box::new(inspect(task, &container, &name)))
                }
                None => ActionResult::Stopped,
            },
            Call::Stop(task) => {
                self.containers.remove(&task);
                ActionResult::Stopped
            }
            Call::Prepare => ActionResult::Prepared,
            Call::Refresh => ActionResult::Refreshed,
            Call::Check => ActionResult::Checked(Outcome::Passed.into()),
            Call::List => self.list(name),
            // A fleet has no networks.
            Call::Networks => ActionResult::Networks { found: Vec::new(), failed: Vec::new() },
        }
    }

    pub fn list(&self, name: impl Fn(SlotId) -> String) -> ActionResult {
        ActionResult::Listed(self.containers().map(|(task, c)| inspect(task, c, &name)).collect())
    }
}

fn inspect(
    task: TaskId,
    container: &Container,
    name: &impl Fn(SlotId) -> String,
) -> ObservedContainer {
    ObservedContainer {
        container: format!("c{}", container.number),
        task,
        service: container.slot_id.service,
        service_name: name(container.slot_id),
        slot: container.slot_id.slot,
        epoch: container.epoch,
        template: container.template,
        created: container.created,
        state: ContainerState::Running { health: ContainerHealth::None },
        started: Some(container.created),
        stopping: container.released,
        interrupted: false,
        health_allowance: membership::time::Millis::ZERO,
        check_output: None,
        stop_grace: None,
        volumes: Vec::new(),
        pid: None,
        ports: Vec::new(),
        generic_resources: String::new(),
        addresses: Vec::new(),
        detail: None,
        is_primary: false,
        containers: Vec::new(),
    }
}
