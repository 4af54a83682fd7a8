//! How far a service is from running its current spec.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use shoal_model::io::answers::{DesiredState, JobState, TaskInfo};
use shoal_model::io::progress::{ProgressState, ServiceProgress, TaskFailure};
use shoal_model::slot::TaskState;
use shoal_model::spec::ServiceSpec;

use crate::AWAITS_PROMOTION;
use crate::desired::derived::{Derived, PredeployState};
use crate::desired::rollout::RolloutState;
use crate::desired::services::Service;
use crate::node::Node;
use crate::slots::gates::describe_gate;
use crate::slots::misplaced::is_forbidden;

impl Node {
    pub fn progress(&self, id: ServiceId) -> Option<ServiceProgress> {
        let view = &self.env.view;
        let service = view.services().get(id)?;
        let name = service.name().to_owned();
        let spec = match &service.spec {
            Ok(spec) => spec,
            Err(error) => {
                let (state, detail) = (ProgressState::Failed, error.clone());
                return Some(ServiceProgress { name, state, detail, ..ServiceProgress::default() });
            }
        };
        let tasks = self.tasks_of(id).distinct;
        let gates = [Derived::Predeploy, Derived::Canary].map(|kind| kind.id(id));
        let gates = gates.into_iter().filter(|id| view.services().get(*id).is_some());
        let gate_tasks = Vec::from_iter(gates.flat_map(|id| self.tasks_of(id).distinct));
        let all = || tasks.iter().chain(&gate_tasks);
        let is_live = |task: &&TaskInfo| {
            task.desired != DesiredState::Shutdown && !task.state().is_terminal()
        };
        let mut excluded = BTreeSet::from_iter(tasks.iter().filter_map(|task| task.node));
        excluded.retain(|host| is_forbidden(view, service, *host));
        let must_move = |task: &TaskInfo| task.node.is_some_and(|host| excluded.contains(&host));
        let is_ready = |task: &&TaskInfo| {
            let serves = is_serving(task) && service.job.is_none() && !must_move(task);
            task.up_to_date && (serves || has_completed(task, spec))
        };
        let ready = BTreeSet::from_iter(tasks.iter().filter(is_ready).map(TaskInfo::slot));
        let outdated =
            tasks.iter().filter(|task| is_serving(task) && !ready.contains(&task.slot()));
        let hosts = BTreeSet::from_iter(all().filter(is_live).filter_map(|task| task.node));
        let failures = all().filter(|task| task.up_to_date && has_failed(task, spec));
        let rollback = service.rollout.as_ref().filter(|rollout| rollout.state.is_rollback());
        let mut progress = ServiceProgress {
            name,
            template: spec.template,
            desired: match spec.mode.is_global() {
                true => BTreeSet::from_iter(tasks.iter().filter(is_live).map(TaskInfo::slot))
                    .union(&ready)
                    .count() as u64,
                false => spec.replicas.into(),
            },
            ready: ready.len() as u64,
            outdated: outdated.filter(|task| !task.up_to_date).count() as u64,
            ready_since: tasks
                .iter()
                .filter(is_ready)
                .map(|task| task.status.since)
                .max()
                .unwrap_or_default(),
            hosts: hosts.into_iter().map(|host| view.node_name(host)).collect(),
            is_migrating: spec.schedule.is_none()
                && all().any(|task| {
                    task.iteration.is_some() && task.state() == TaskState::Running && is_live(&task)
                }),
            is_scheduled: spec.schedule.is_some(),
            rollback_reason: rollback.map(|rollout| rollout.message.clone()).unwrap_or_default(),
            rolled_back: rollback.map(|rollout| rollout.status().started),
            last_failure: failures.max_by_key(|task| task.status.created).map(describe_failure),
            ..ServiceProgress::default()
        };
        (progress.state, progress.detail) = self.judge(service, spec, &progress, &tasks);
        if progress.detail.is_empty() && !progress.is_converged() {
            let mut waiting = tasks.iter().filter(is_live).filter(|task| !is_serving(task));
            progress.detail = match waiting.next() {
                Some(task) => describe_wait(task),
                None if tasks.iter().filter(is_live).any(must_move) => {
                    "a task runs on a host that the constraints exclude".to_owned()
                }
                None => String::new(),
            };
        }
        Some(progress)
    }

    fn judge(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        progress: &ServiceProgress,
        tasks: &[TaskInfo],
    ) -> (ProgressState, String) {
        let plain = |state| (state, String::new());
        let failed = |reason: &str| (ProgressState::Failed, reason.to_owned());
        let last_error =
            progress.last_failure.as_ref().map_or("a task has failed", |task| &task.reason);
        if service.job.is_some() {
            return match self.job_state(service) {
                _ if spec.schedule.is_some() => plain(ProgressState::Ready),
                JobState::Failed => failed(last_error),
                JobState::Succeeded => plain(ProgressState::Completed),
                _ if spec.replicas == 0 && !spec.mode.is_global() => plain(ProgressState::Ready),
                _ => plain(ProgressState::Converging),
            };
        }
        let rollout = service.rollout.as_ref();
        let lacks_replicas = progress.ready < progress.desired;
        // A paused rollback is never resumed, so it stops mattering once the replicas are ready.
        let is_paused = |state| {
            state == RolloutState::Paused || state == RolloutState::RollbackPaused && lacks_replicas
        };
        let has_given_up = lacks_replicas
            && progress.last_failure.is_some()
            && tasks.iter().all(|task| task.desired != DesiredState::Running);
        if let Some(PredeployState::Failed(reason)) = &service.predeploy {
            return failed(reason);
        } else if let Some(paused) = rollout.filter(|rollout| is_paused(rollout.state)) {
            return failed(&paused.message);
        } else if !service.finished.failed.is_empty() || spec.restart.can_finish() && has_given_up {
            return failed(last_error);
        } else if let Some(gate) = describe_gate(&self.env.view, &self.traffic, service) {
            let awaits = gate.contains(AWAITS_PROMOTION);
            return (
                if awaits { ProgressState::AwaitsPromotion } else { ProgressState::Converging },
                gate,
            );
        }
        // An update wakes a sleeping service, and a global service without tasks has not been placed yet.
        let is_waking =
            service.is_asleep() && rollout.is_some_and(|rollout| rollout.is_pending_update());
        if lacks_replicas || progress.desired == 0 && (is_waking || spec.mode.is_global()) {
            plain(ProgressState::Converging)
        } else if progress.desired > 0 && !tasks.iter().any(is_serving) {
            plain(ProgressState::Completed)
        } else {
            plain(ProgressState::Ready)
        }
    }
}

pub(super) fn is_serving(task: &TaskInfo) -> bool {
    task.state() == TaskState::Running && task.desired == DesiredState::Running
}

fn may_complete(task: &TaskInfo, spec: &ServiceSpec) -> bool {
    task.iteration.is_some() || spec.restart.can_finish()
}

fn has_completed(task: &TaskInfo, spec: &ServiceSpec) -> bool {
    task.state() == TaskState::Complete && may_complete(task, spec)
}

fn has_failed(task: &TaskInfo, spec: &ServiceSpec) -> bool {
    matches!(task.state(), TaskState::Failed | TaskState::Rejected)
        || task.state() == TaskState::Complete && !may_complete(task, spec)
}

fn describe_failure(task: &TaskInfo) -> TaskFailure {
    let exited = "it exited with 0. If it is meant to exit, give it `restart: \"no\"`";
    TaskFailure {
        task: task.id().to_string(),
        reason: task.status.error.clone().unwrap_or_else(|| exited.to_owned()),
        has_started: task.state() != TaskState::Rejected,
    }
}

fn describe_wait(task: &TaskInfo) -> String {
    let reason = task.status.error.as_deref().or(task.status.pull_progress());
    reason.unwrap_or(task.state().name()).to_owned()
}
