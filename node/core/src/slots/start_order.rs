//! Delays tasks until the services that `shoal.after` names are available, until the lower slots of an ordered service are
//! ready, and until the predeploy job has succeeded. Each node decides from its own view.
//!
//! The slot is claimed as usual. Until some task of the template has started, the wait has no limit. Later the start order is
//! limited, so that a broken dependency cannot block restarts and failover. Running tasks are never stopped.
//!
//! A task that has waited repeats the promotion of its volume.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::time::Millis;
use shoal_model::reason::{Obstacle, Reason, Stop, Wait};
use shoal_model::slot::{Phase, Slot, SlotId, TaskState, TaskStatus, TemplateId};

use crate::desired::derived::Derived;
use crate::desired::services::Service;
use crate::desired::start_order::Dependencies;
use crate::slots::Reconciler;
use crate::slots::capacity::has_capacity;
use crate::slots::context::{ServicePass, next_recheck};
use crate::slots::gates::describe_predeploy;
use crate::slots::step::SlotStep;
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::view::View;
use crate::view::occupancy::{is_available, is_desired};

/// The longest wait of a task whose template has run before.
const RESTART_WAIT: Millis = Millis(60_000);

/// Returns the reason to wait, if a dependency of the service is not available.
pub(crate) fn unmet_dependency(view: &View, service: &Service) -> Option<Wait> {
    // A derived service, such as a canary or a predeploy job, has the dependencies of the service that it belongs to.
    let service = service.origin.and_then(|(id, _)| view.services().get(id)).unwrap_or(service);
    let spec = service.active()?;
    let dependencies = Dependencies::of(view.services());
    let is_rolled_back =
        service.rollout.as_ref().is_some_and(|rollout| rollout.state.is_rollback());
    spec.after.iter().find_map(|name| {
        let resolved_service = dependencies
            .resolve(spec, name)
            .and_then(|dependency| view.services().named(&dependency.name));
        let Some(dependency) = resolved_service else {
            let scope = match (spec.submitted.pool(), &service.namespace) {
                (Some(_), _) => " in this pool",
                (None, Some(_)) => " in this namespace",
                (None, None) => "",
            };
            return Some(Wait::MissingService {
                service: name.to_string(),
                scope: scope.to_owned(),
            });
        };
        // The version that a rollback has restored does not need the migration that has failed.
        if is_rolled_back && dependency.job.is_some() && !dependency.ended().failed.is_empty() {
            return None;
        }
        let condition = unavailability(view, dependency)?.to_owned();
        let reason = Wait::Service { service: dependency.name().to_owned(), condition };
        // Services in a cycle would wait for each other for ever.
        dependencies.ignored_cycle(service, name).is_none().then_some(reason)
    })
}

/// A job is available when it has completed, and any other service when a replica is ready or has completed.
fn unavailability(view: &View, service: &Service) -> Option<&'static str> {
    let spec = service.active()?;
    let ended = service.ended();
    let has_completions = ended.done.slots().next().is_some();
    if service.job.is_none() {
        let slots = view.claims().slots(service.id).filter(|(slot, _)| is_desired(spec, *slot));
        let is_ready = slots.flat_map(|(_, holders)| holders).any(|(node, claim)| {
            let is_serving = claim.phase == Phase::Ready
                || claim.task.state == TaskState::Complete && claim.phase == Phase::Complete;
            is_serving && view.members().holds_claims(*node)
        });
        return (!is_ready && !has_completions).then_some("has no ready replica");
    }
    if ended.failed.slots().next().is_some() {
        return Some("has failed");
    }
    let is_complete = has_completions
        && !view.is_executing(service)
        && view.unclaimed_job_nodes(service).is_empty();
    (!is_complete).then_some("has not completed")
}

/// Whether a first task of the service would wait for another service, possibly for ever.
pub(super) fn is_blocked(view: &View, service: &Service) -> bool {
    service.fallback.is_none()
        && (service.predeploy.is_some()
            || !view.has_run_current_template(service) && unmet_dependency(view, service).is_some())
}

/// Whether any task here is stopping or being handed over, and will free its capacity.
fn is_making_room(tasks: &Tasks) -> bool {
    !tasks.stopping().is_empty() || tasks.slots().values().any(|own_slot| own_slot.handing_over)
}

/// The lowest slot that is not available, if the service starts in order.
pub(super) fn first_unready_slot(view: &View, pass: ServicePass) -> Option<u32> {
    let ServicePass { service, spec, .. } = pass;
    let is_ready = |slot| {
        let mut claims = view.claims().on(SlotId { service: service.id, slot }).iter();
        service.finished.contains(slot)
            || claims.any(|(node, claim)| {
                is_available(claim, spec, pass.now.wall) && view.members().holds_claims(*node)
            })
    };
    spec.gaps
        .slots(if spec.is_ordered() { spec.replicas } else { 0 })
        .find(|index| !is_ready(Slot::Index(*index)))
}

/// Returns the reason why a task of this template must wait for the predeploy job.
fn unmet_predeploy(view: &View, pass: ServicePass, template: TemplateId) -> Option<Reason> {
    let ServicePass { service, spec, .. } = pass;
    service.body.predeploy()?;
    if template != spec.template {
        // The job of a superseded update may never have succeeded. Such a task is about to be replaced.
        let is_fallback =
            service.version_of(template).active().is_some_and(|spec| spec.template == template);
        return (!is_fallback).then(|| Obstacle::Superseded.into());
    }
    describe_predeploy(service).filter(|_| view.closed_gate(service) == Some(Derived::Predeploy))
}

impl Reconciler<'_> {
    /// Whether any node is known to have started a task of this template.
    pub(super) fn has_started(&self, id: ServiceId, template: TemplateId) -> bool {
        let view = &self.env.view;
        let claims = view.claims().slots(id).flat_map(|(_, holders)| holders);
        let histories = view.histories_of(id);
        let ended_tasks = histories.map(|(_, tasks)| tasks).chain(self.tasks.history().get(&id));
        let is_started = |task: &TaskStatus| task.template == template && task.has_started();
        claims.map(|(_, claim)| &claim.task).chain(ended_tasks.flatten()).any(is_started)
    }

    /// Lets the service's waiting tasks start, or tells them why they cannot.
    pub(super) fn apply_start_order(&mut self, pass: ServicePass) {
        let id = pass.service.id;
        let now = pass.now;
        let mut waiting_slots = self.tasks.slot_ids(id);
        waiting_slots
            .retain(|slot_id| self.tasks.run(*slot_id).is_some_and(|run| run.awaits_dependencies));
        if waiting_slots.is_empty() {
            return;
        }
        let dependency = unmet_dependency(&self.env.view, pass.service);
        let first_unready = first_unready_slot(&self.env.view, pass);
        let old_pod = self.remaining_old_pod(pass);
        let mut started_templates = BTreeMap::new();
        for slot_id in waiting_slots {
            let Some(own_slot) = self.tasks.slots().get(&slot_id) else { continue };
            let Some(run) = &own_slot.run else { continue };
            let task = run.id();
            let template = run.task_spec.template;
            let is_overdue = now.at >= run.since + RESTART_WAIT;
            let mut dependency = dependency.clone();
            // A template that has run before waits only for a while, so that a broken dependency cannot block failover.
            if dependency.is_some()
                && is_overdue
                && *started_templates
                    .entry(template)
                    .or_insert_with(|| self.has_started(id, template))
            {
                dependency = None;
            }
            let slot_has_started = || self.known_tasks(slot_id).any(|task| task.has_started());
            let mut predecessor = first_unready.filter(|index| Slot::Index(*index) < slot_id.slot);
            // Likewise, a broken lower slot must not block the restart of a slot that has run before.
            if predecessor.is_some() && is_overdue && slot_has_started() {
                predecessor = None;
            }
            let predecessor = predecessor.map(|index| Wait::Predecessor {
                replica: format!("{}.{index}", pass.service.name()),
            });
            // A task that has preempted others waits until they have stopped.
            let lacks_room = || {
                !self.env.view.ranks().is_empty()
                    && !has_capacity(
                        &self.env.view,
                        self.tasks,
                        self.peers,
                        slot_id,
                        pass.spec,
                        pass.spec.reservation,
                    )
            };
            let wait = dependency.or(predecessor).or_else(|| old_pod.clone());
            let reason =
                unmet_predeploy(&self.env.view, pass, template).or(wait.map(Reason::Waiting));
            let lacks_room = reason.is_none() && lacks_room();
            if lacks_room && !is_making_room(self.tasks) {
                // The victims survived an outage of the engine, and were adopted again.
                self.apply_step(SlotStep::Stop(Stop::NoCapacity), pass, slot_id);
                self.env.agenda.at(id, next_recheck(now.at));
                continue;
            }
            let preemption_wait = lacks_room.then(|| Wait::PreemptedTasks.into());
            let Some(reason) = reason.or(preemption_wait) else {
                self.tasks.edit(slot_id, SlotEdit::EndDependencyWait);
                self.volumes.repeat_promotion(task);
                continue;
            };
            // A task shows one reason at a time.
            if !own_slot.awaits_volume {
                self.tasks.wait_for(slot_id, task, Wait::AnotherService, reason, now);
            }
            self.env.agenda.at(id, next_recheck(now.at));
        }
    }
}
