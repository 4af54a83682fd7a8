//! A version that breaks within the watch of its update never takes the last good replica, or a second member of a group.
//!
//! Each task of such a version that becomes ready while an old one runs is a case, and so is each stop of an old task for it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{ServiceId, TaskId};
use shoal_model::slot::TemplateId;

use super::truth::Task;
use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::deployments::{DeploymentEvent, Replacement, UpdateKind};
use crate::world::format::ShortTask;
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// For this long, a node may not know that a task has become ready or has ended.
const DISCOVERY_TIME: Span = Span::secs(20);
const NEEDED: &[Component] = &[Component::Process, Component::Engine];

#[derive(Debug, Default)]
pub(super) struct Watches {
    replaced: BTreeSet<TaskId>,
    /// The versions that have replaced a task.
    introduced: BTreeSet<(ServiceId, TemplateId)>,
    /// When a task of each version last lost its readiness for another reason than an update.
    lost_at: BTreeMap<(ServiceId, Option<TemplateId>), At>,
}

impl Watches {
    fn judge(
        &mut self,
        at: At,
        host: HostIx,
        replacement: &Replacement,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        self.replaced.insert(replacement.task);
        let (Some(kind), Some(old)) = (replacement.doomed, truth.tasks.get(&replacement.task))
        else {
            return;
        };
        let (service, new) = (old.slot_id.service, Some(replacement.new_template));
        let is_first = self.introduced.insert((service, replacement.new_template));
        // The only replica of a stop-first service has to go.
        if !old.ready || is_first && kind != UpdateKind::StartFirst {
            return;
        }
        let has_lost_old_task = self.lost_at.iter().any(|((id, template), lost)| {
            *id == service && *template != new && at.since(*lost) < DISCOVERY_TIME
        });
        let is_judged = !has_lost_old_task
            && (kind == UpdateKind::Group || !replacement.tolerates_unready_slots)
            && at.since(old.since) > DISCOVERY_TIME
            && !truth.has_lost_its_address(host, replacement.task)
            && truth.health.is_calm(host, NEEDED, at - DISCOVERY_TIME..);
        if !findings.applies(Invariant::Watches, is_judged) {
            return;
        }
        let is_other = |task: &Task| task.slot_id.service == service && task.slot_id != old.slot_id;
        let mut others = truth.tasks.iter().filter(|(_, task)| is_other(task) && task.running);
        let role = match kind {
            UpdateKind::Group if others.any(|(_, task)| task.template == new) => "a second member",
            UpdateKind::Group => return,
            _ if others.any(|(id, task)| task.template != new && !self.replaced.contains(id)) => {
                return;
            }
            _ => "the last good replica",
        };
        let task = ShortTask(replacement.task);
        let text =
            format!("{host} stops {task}, {role}, for a version that breaks within the watch");
        findings.push(at, Invariant::Watches, text);
    }
}

impl Check for Watches {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Container { task, slot_id, transition: Transition::NotReady, .. }
                if !self.replaced.remove(task) =>
            {
                let template = truth.tasks.get(task).and_then(|task| task.template);
                self.lost_at.insert((slot_id.service, template), at);
            }
            Observation::Deployment { host, event: DeploymentEvent::Replaced(replacement) } => {
                self.judge(at, *host, replacement, truth, findings);
            }
            Observation::Deployment { host, event: DeploymentEvent::Doomed(service, new) } => {
                let is_old =
                    |task: &Task| task.slot_id.service == *service && task.template != Some(*new);
                if truth.tasks.values().any(|task| task.ready && is_old(task)) {
                    let is_calm = truth.health.is_calm(*host, NEEDED, at - DISCOVERY_TIME..);
                    findings.applies(Invariant::Watches, is_calm);
                }
            }
            _ => {}
        }
    }
}
