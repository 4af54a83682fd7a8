//! Observations about probes, predeploy jobs, canaries, ordered starts and updates.

use membership::id::{ServiceId, TaskId};
use membership::record::Record;
use membership::time::Wall;
use shoal_core::desired::derived::Derived;
use shoal_model::io::runtime::{ContainerState, StartTask};
use shoal_model::slot::{Slot, SlotId, TemplateId};
use shoal_model::spec::controller::Strategy;
use shoal_model::spec::deployment::{CANARY_LABEL, PREDEPLOY_LABEL, START_LABEL};
use shoal_model::spec::{FailureAction, RestartCondition, ServiceSpec};

use super::World;
use crate::models::engine::{Change, ImageBehavior, Transition, version_of};
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// An image that needs an init container before it, and some time before it accepts requests.
pub const APPLICATION_IMAGE: &str = "sim/app";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeploymentEvent {
    /// A node publishes a task as ready after its init containers and probes have passed.
    Ready,
    /// A node publishes a task as ready too early. The text names the missing precondition.
    ReadyWithout(TaskId, &'static str),
    /// A Kubernetes pod has become ready or has lost a container. The text names what it did wrong.
    Pod(TaskId, Option<&'static str>),
    /// A predeploy job of the service has succeeded with this version.
    Migrated(ServiceId, String),
    /// A node stores a record that lets all replicas of the service run the template.
    Released(ServiceId, TemplateId),
    /// A node starts a task of a service that has a predeploy command, or of its canary.
    NeedsMigration(ServiceId, String),
    /// A node starts a replica of a service that has a canary. `is_watched`: only error rates promote it.
    NeedsRelease { service: ServiceId, template: TemplateId, version: String, is_watched: bool },
    /// A node starts a replica of an ordered service.
    NeedsPredecessors(ServiceId, u32),
    /// A node stops an outdated task for an update.
    Replaced(Replacement),
    /// A task of the service is ready for the first time, and is going to break within the watch of its update.
    Doomed(ServiceId, TemplateId),
}

/// The stop of an outdated task, with the node's view of the update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub task: TaskId,
    pub new_template: TemplateId,
    /// When the update began.
    pub update: Wall,
    pub is_paused: bool,
    /// The spec accepts that several slots are down at once, or that new tasks fail.
    pub tolerates_unready_slots: bool,
    /// Set if the update is watched, and each task of the new version breaks before the watch is over.
    pub doomed: Option<UpdateKind>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdateKind {
    StartFirst,
    StopFirst,
    Group,
}

impl World {
    fn note_deployment(&mut self, host: HostIx, event: DeploymentEvent) {
        self.observations.push(Observation::Deployment { host, event });
    }

    pub(super) fn observe_gated_start(&mut self, host: HostIx, start: &StartTask) {
        let Some(process) = &self.hosts[host.i()].process else { return };
        let ids = [start.service, Derived::Canary.id(start.service)];
        let services = process.core.services();
        let Some(origin) = services
            .iter()
            .find(|service| ids.contains(&service.id) && !service.name.contains('.'))
        else {
            return;
        };
        let has = |label| origin.spec.fields().label(label).is_some();
        let (service, version) = (origin.id, version_of(&start.task_template));
        if has(PREDEPLOY_LABEL) {
            self.note_deployment(host, DeploymentEvent::NeedsMigration(service, version.clone()));
        }
        if has(CANARY_LABEL) && start.service == service {
            let is_watched = has("shoal.canary.watch");
            self.note_deployment(
                host,
                DeploymentEvent::NeedsRelease {
                    service,
                    template: start.template,
                    version,
                    is_watched,
                },
            );
        }
        if let Slot::Index(index) = start.slot
            && has(START_LABEL)
            && start.service == service
        {
            self.note_deployment(host, DeploymentEvent::NeedsPredecessors(service, index));
        }
    }

    pub(super) fn observe_replacement(&mut self, host: HostIx, task: TaskId) {
        self.observations.extend(
            self.replacement(host, task)
                .map(DeploymentEvent::Replaced)
                .map(|event| Observation::Deployment { host, event }),
        );
    }

    fn replacement(&self, host: HostIx, task: TaskId) -> Option<Replacement> {
        let host = &self.hosts[host.i()];
        let container = host.engine.container_of(task)?;
        let service = host.core()?.node().service(container.service)?;
        let (spec, status) = (ServiceSpec::parse(&service.spec).ok()?, service.update_status?);
        if container.template == spec.template || status.completed.is_some() {
            return None;
        }
        let config = if status.state.starts_with("rollback") { spec.rollback } else { spec.update };
        let overlaps = config.start_first && spec.host_ports.is_empty() && spec.generic.is_empty();
        let breaks = host.engine.behavior.image_faults
            && ImageBehavior::of(&spec.submitted.task_template) == ImageBehavior::Breaking;
        let kind = match (spec.is_member_group, overlaps) {
            (true, _) => UpdateKind::Group,
            (false, true) => UpdateKind::StartFirst,
            (false, false) => UpdateKind::StopFirst,
        };
        Some(Replacement {
            doomed: (config.is_watched && breaks).then_some(kind),
            task,
            new_template: spec.template,
            update: status.started,
            is_paused: status.state.ends_with("paused"),
            tolerates_unready_slots: !overlaps && config.parallelism != 1
                || spec.strategy() == Strategy::Recreate
                || config.action == FailureAction::Continue
                || config.max_failures_per_mille > 0,
        })
    }

    pub(super) fn observe_releases(&mut self, host: HostIx, records: &[Record]) {
        for record in records {
            if let Some(template) = shoal_core::released_template(record) {
                self.note_deployment(
                    host,
                    DeploymentEvent::Released(ServiceId(record.key.id), template),
                );
            }
        }
    }

    pub(super) fn observe_ready_claim(&mut self, host: HostIx, task: TaskId) {
        let container = self.hosts[host.i()].engine.container_of(task);
        let Some(container) =
            container.filter(|container| container.version.contains(APPLICATION_IMAGE))
        else {
            return;
        };
        let lacks = match &container.application {
            Some(it) if it.was_initialized && it.has_served => {
                return self.note_deployment(host, DeploymentEvent::Ready);
            }
            Some(it) if it.was_initialized => "an application that accepts requests",
            _ => "a successful init container",
        };
        self.note_deployment(host, DeploymentEvent::ReadyWithout(task, lacks));
    }

    fn is_doomed(&self, host: HostIx, task: TaskId) -> bool {
        let host = &self.hosts[host.i()];
        let container =
            host.engine.container_of(task).filter(|one| one.version.contains("sim/breaking"));
        let service = container.and_then(|one| host.core()?.node().service(one.service));
        let status = service.and_then(|service| service.update_status);
        host.engine.behavior.image_faults && status.is_some_and(|status| status.state == "updating")
    }

    pub(super) fn observe_readiness(&mut self, host: HostIx, change: &Change) {
        let Some(container) = self.hosts[host.i()].engine.container_of(change.task) else { return };
        if change.transition == Transition::Ready && self.is_doomed(host, container.task) {
            let event = DeploymentEvent::Doomed(container.service, container.template);
            return self.note_deployment(host, event);
        }
        let Some(pod) = &container.application else { return };
        let Some(declared) = &pod.declared else { return };
        let fault = match change.transition {
            Transition::Ready if declared.containers.len() > 1 => {
                pod.is_out_of_order.then_some("has started its containers out of order")
            }
            Transition::Failed
                if declared.restart == RestartCondition::Any && !container.marked =>
            {
                (!container.is_running()).then_some("has ended with one of its containers")
            }
            _ => return,
        };
        self.note_deployment(host, DeploymentEvent::Pod(change.task, fault));
    }

    pub(super) fn observe_exit(&mut self, host: HostIx, slot_id: SlotId, task: TaskId) {
        let container = self.hosts[host.i()].engine.container_of(task);
        let succeeded = container.filter(|container| {
            container.service_name.ends_with(".predeploy")
                && !container.predates_engine
                && matches!(container.state, ContainerState::Exited { code: 0, .. })
        });
        if let Some(version) = succeeded.map(|container| container.version.clone()) {
            self.note_deployment(
                host,
                DeploymentEvent::Migrated(Derived::Predeploy.id(slot_id.service), version),
            );
        }
    }
}
