//! Delays tasks until the services that `shoal.after` names are available. Each node decides from its own view.
//!
//! The slot is claimed as usual. Until some task of the template has started, the wait has no limit. Later it is limited, so
//! that a broken dependency cannot block restarts and failover. Running tasks are never stopped.

use membership::id::NodeId;
use membership::time::Millis;

use crate::desired::services::Service;
use crate::desired::start_order::Dependencies;
use crate::slot::{Phase, TaskState, TaskStatus};
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::tasks::edit::SlotEdit;
use crate::view::View;
use crate::view::occupancy::is_desired;

/// The longest wait of a task whose template has run before.
const RESTART_WAIT: Millis = Millis(60_000);

/// Returns the reason to wait, if a dependency of the service is not available.
pub(crate) fn unmet_dependency(view: &View, service: &Service) -> Option<String> {
    let (spec, dependencies) = (service.active()?, Dependencies::of(view.services()));
    spec.after.iter().find_map(|name| {
        let found = dependencies.resolve(spec, name).and_then(|it| view.services().named(&it.name));
        let Some(dependency) = found else {
            let scope = match (spec.submitted.pool(), &service.namespace) {
                (Some(_), _) => " in this pool",
                (None, Some(_)) => " in this namespace",
                (None, None) => "",
            };
            return Some(format!("waiting for service {name}, which does not exist{scope}"));
        };
        let problem = unavailability(view, dependency)?;
        let reason = format!("waiting for service {}, which {problem}", dependency.name());
        dependencies.ignored_cycle(service, name).is_none().then_some(reason)
    })
}

/// A job is available when it has completed, and any other service when a replica is ready or has completed.
fn unavailability(view: &View, service: &Service) -> Option<&'static str> {
    let (spec, ended) = (service.active()?, service.ended());
    let has_completions = ended.done.slots().next().is_some();
    if service.job.is_none() {
        let slots = view.claims().slots(service.id).filter(|(slot, _)| is_desired(spec, *slot));
        let is_ready = slots.flat_map(|(_, holders)| holders).any(|(node, claim)| {
            let serves = claim.phase == Phase::Ready
                || claim.task.state == TaskState::Complete && claim.phase == Phase::Complete;
            serves && view.members().holds_claims(*node)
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

impl Reconciler<'_> {
    /// Whether any node is known to have started a task of the service's current template.
    fn has_started(&self, pass: ServicePass) -> bool {
        let (view, id) = (&self.env.view, pass.service.id);
        let claimed = view.claims().slots(id).flat_map(|(_, holders)| holders);
        let histories = view.histories().range((id, NodeId(0))..=(id, NodeId(u128::MAX)));
        let ended = histories.map(|(_, tasks)| tasks).chain(self.tasks.history().get(&id));
        let is_started =
            |task: &TaskStatus| task.template == pass.spec.template && task.container.is_some();
        claimed.map(|(_, claim)| &claim.task).chain(ended.flatten()).any(is_started)
    }

    /// Lets the service's waiting tasks start, or tells them why they cannot.
    pub(super) fn apply_start_order(&mut self, pass: ServicePass) {
        let (id, now) = (pass.service.id, pass.now);
        let mut waiting = self.tasks.slot_ids(id);
        waiting.retain(|slot_id| self.tasks.run(*slot_id).is_some_and(|it| it.awaits_dependencies));
        if waiting.is_empty() {
            return;
        }
        let reason = unmet_dependency(&self.env.view, pass.service);
        let is_limited = reason.is_some() && self.has_started(pass);
        for slot_id in waiting {
            let Some(own) = self.tasks.slots().get(&slot_id) else { continue };
            let Some(run) = &own.run else { continue };
            let (task, is_overdue) = (run.id(), is_limited && now.at >= run.since + RESTART_WAIT);
            let Some(reason) = reason.as_ref().filter(|_| !is_overdue) else {
                self.tasks.edit(slot_id, SlotEdit::EndDependencyWait);
                self.volumes.repeat_promotion(task);
                continue;
            };
            // A task shows one reason at a time.
            if !own.awaits_volume {
                self.tasks.wait_for(slot_id, task, "waiting for another service", reason, now);
            }
            self.env.agenda.at(id, now.at + RECHECK_DELAY);
        }
    }
}
