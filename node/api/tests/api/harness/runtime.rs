//! The container runtime and the volume driver of all hosts. They complete every action immediately.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis};
use shoal_core::{Input, Node};
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork};
use shoal_model::io::pod::ContainerStatus;
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeAction,
    RuntimeEvent, StartTask,
};
use shoal_model::io::volumes::{Origin, VolumeAssignments, VolumeReport, VolumeRole};
use shoal_model::reason::Reason;

pub(crate) struct InstantRuntime {
    /// The health with which new containers start.
    pub(crate) initial_health: ContainerHealth,
    /// The result of their health check.
    pub(crate) check_output: Option<&'static str>,
    /// Whether the containers of jobs succeed as soon as they have started.
    pub(crate) completes_jobs: bool,
    /// The volumes whose standby copies never get in sync.
    pub(crate) unsynced_volumes: BTreeSet<&'static str>,
    /// What each new writer reports about its data.
    pub(crate) origin: Origin,
    /// How long that report has waited for the core.
    pub(crate) report_delay: Millis,
    pub(crate) last_start: Option<StartTask>,
    pub(crate) refreshes: usize,
    containers: BTreeMap<NodeId, BTreeMap<TaskId, ObservedContainer>>,
    networks: BTreeMap<NodeId, Vec<EngineNetwork>>,
}

impl InstantRuntime {
    pub(super) fn new() -> Self {
        Self {
            initial_health: ContainerHealth::None,
            check_output: None,
            completes_jobs: true,
            unsynced_volumes: BTreeSet::new(),
            origin: Origin::default(),
            report_delay: Millis::ZERO,
            last_start: None,
            refreshes: 0,
            containers: BTreeMap::new(),
            networks: BTreeMap::new(),
        }
    }

    pub(super) fn act(&mut self, core: &Node, id: ActionId, action: RuntimeAction) -> Vec<Input> {
        let containers = self.containers.entry(core.me()).or_default();
        let mut exit = None;
        let result = match action {
            RuntimeAction::Start(request) => {
                self.last_start = Some(StartTask::clone(&request));
                let mut container = new_container(&request, self.initial_health);
                container.check_output = self.check_output.map(str::to_owned);
                containers.insert(request.task, container.clone());
                let is_job =
                    core.service(request.service).is_some_and(|service| service.job.is_some());
                if is_job && self.completes_jobs {
                    let success = ContainerState::Exited { code: 0, out_of_memory: false };
                    exit = Some(self.set_state(core.me(), request.task, success, None));
                }
                ActionResult::Started(Box::new(container))
            }
            RuntimeAction::Stop { task, .. } | RuntimeAction::Remove { task, .. } => {
                containers.remove(&task);
                ActionResult::Stopped
            }
            RuntimeAction::List => ActionResult::Listed(containers.values().cloned().collect()),
            RuntimeAction::Networks { desired } => {
                let networks = self.networks.entry(core.me()).or_default();
                if let Some(desired) = desired {
                    *networks = desired;
                }
                let observe = |&EngineNetwork { id, subnet, gateway, .. }| ObservedNetwork {
                    id,
                    subnet,
                    gateway,
                    used: false,
                };
                ActionResult::Networks {
                    found: networks.iter().map(observe).collect(),
                    failed: Vec::new(),
                }
            }
            RuntimeAction::Prepare { .. } => ActionResult::Prepared,
            RuntimeAction::Check { .. } => {
                ActionResult::Checked(shoal_model::lifecycle::probing::Outcome::Passed.into())
            }
            RuntimeAction::Refresh { .. } => {
                self.refreshes += 1;
                ActionResult::Refreshed
            }
        };
        [Input::Done { id, result }].into_iter().chain(exit).collect()
    }

    /// Changes a container, and returns the event for its host's core.
    pub(super) fn set_state(
        &mut self,
        host: NodeId,
        task: TaskId,
        state: ContainerState,
        detail: Option<&str>,
    ) -> Input {
        let container = self.containers.entry(host).or_default().get_mut(&task).unwrap();
        container.state = state;
        container.detail = detail.map(Reason::decode);
        Input::Runtime(RuntimeEvent::Container(Box::new(container.clone())))
    }

    pub(super) fn set_statuses(
        &mut self,
        host: NodeId,
        task: TaskId,
        statuses: Vec<ContainerStatus>,
    ) {
        self.containers.entry(host).or_default().get_mut(&task).unwrap().containers = statuses;
    }

    pub(super) fn replicate(
        &self,
        assignments: &VolumeAssignments,
        now: Instant,
    ) -> Vec<VolumeReport> {
        let reports =
            assignments.iter().filter_map(|(volume, assignment)| match &assignment.role {
                VolumeRole::Promoting(promotion) => Some(VolumeReport::Ready {
                    volumes: assignment.names(),
                    epoch: promotion.epoch,
                    task: promotion.task,
                    after: assignment.epoch,
                    at: Instant(now.0.saturating_sub(self.report_delay.0)),
                    origin: if assignment.epoch == promotion.epoch {
                        Origin::default()
                    } else {
                        self.origin
                    },
                }),
                _ if self.unsynced_volumes.contains(volume.as_str()) => None,
                VolumeRole::Primary { copies, in_sync, .. } if copies != in_sync => {
                    Some(VolumeReport::Copied {
                        volume: volume.clone(),
                        epoch: assignment.epoch,
                        to: copies.clone(),
                    })
                }
                _ => None,
            });
        reports.collect()
    }
}

fn new_container(request: &StartTask, health: ContainerHealth) -> ObservedContainer {
    ObservedContainer {
        container: format!("{:064x}", request.task.0),
        task: request.task,
        service: request.service,
        service_name: request.service_name.clone(),
        slot: request.slot,
        epoch: request.epoch,
        template: request.template,
        created: request.created,
        state: ContainerState::Running { health },
        detail: None,
        is_primary: false,
        containers: Vec::new(),
        started: Some(request.created),
        stopping: false,
        interrupted: false,
        health_allowance: Millis::ZERO,
        check_output: None,
        stop_grace: None,
        volumes: Vec::new(),
        pid: Some(4242),
        ports: request.ports.clone(),
        addresses: request
            .networks
            .iter()
            .map(|attachment| (attachment.network.id, attachment.address))
            .collect(),
        generic_resources: request.generic_resources(),
    }
}
