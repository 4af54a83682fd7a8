//! Ends a job at its deadline, and a Kubernetes Job at its backoff limit.
//!
//! A host that has one of the job's tasks records that task as failed. No slot is due after that, so every host stops its own.
//! In a global job, each host ends only its own slot.

use membership::id::TaskId;
use membership::time::Millis;
use rand::RngExt;
use shoal_model::reason::Fault;
use shoal_model::slot::{Slot, SlotId, TaskState, TaskStatus};
use shoal_model::spec::RestartCondition;
use shoal_model::spec::pod::PodLayout;

use crate::desired::completions::EndedTask;
use crate::desired::job::Job;
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};

impl Reconciler<'_> {
    /// Returns the tasks to record as failed.
    pub(super) fn enforce_job_limits(&mut self, pass: ServicePass, job: &Job) -> Vec<EndedTask> {
        let rules = pass.spec.job_rules();
        if rules.is_none() && pass.spec.timeout.is_none()
            || pass.service.body.hold.is_some()
            || self.peers.in_initial_sync()
        {
            return Vec::new();
        }
        let own_tasks = self.tasks.slot_ids(pass.service.id).into_iter().filter_map(|slot_id| {
            let own_slot =
                self.tasks.slots().get(&slot_id).filter(|own_slot| own_slot.outcome.is_none())?;
            Some(own_slot.claim(slot_id.slot)?.task)
        });
        let mut tasks =
            Vec::from_iter(own_tasks.filter(|task| task.template == pass.spec.template));
        if job.due.is_empty() && !tasks.iter().any(|task| job.is_due(task.slot)) {
            return Vec::new();
        }
        let reason = if self.is_overdue(pass, job) {
            tasks.extend(self.stand_in_for_pending(pass, job));
            Fault::JobDeadline
        } else {
            let Some(rules) = rules else { return Vec::new() };
            let mut failures = self.tasks.count_job_failures(&self.env.view, pass.service);
            // With `restartPolicy: OnFailure`, a container fails without ending its task. With `Never`, only sidecars do.
            let layout = PodLayout::of(&pass.service.task_template, pass.spec.restart.condition)
                .ok()
                .flatten();
            let restarts_containers =
                layout.is_some_and(|layout| layout.restart != RestartCondition::Never);
            let pods = self.env.view.pods_of(pass.service.id).map(|(_, pod)| pod);
            for pod in pods.filter(|pod| restarts_containers && pod.template == pass.spec.template)
            {
                *failures.entry(pod.slot).or_default() += u64::from(pod.failures());
            }
            let total: u64 = failures.values().sum();
            tasks.retain(|task| {
                let slot_failures = failures.get(&task.slot).copied().unwrap_or(0);
                let failure_count = if rules.is_limit_per_slot { slot_failures } else { total };
                failure_count > u64::from(rules.backoff_limit)
            });
            Fault::JobBackoffLimit
        };
        let fail = |task| EndedTask {
            node: self.env.me,
            status: TaskStatus {
                state: TaskState::Failed,
                since: pass.now.wall,
                error: Some(reason.clone().into()),
                ..task
            },
        };
        tasks.into_iter().map(fail).collect()
    }

    /// Whether the job has reached its deadline. Also schedules a pass for that time.
    fn is_overdue(&mut self, pass: ServicePass, job: &Job) -> bool {
        let Some(deadline) = pass.spec.deadline() else { return false };
        let active_time = self.peers.schedule_time(self.env, pass.now).since(job.started);
        let remaining_time = Millis(deadline.0.saturating_sub(active_time.0));
        self.env.agenda.at(pass.service.id, pass.now.at + remaining_time.max(RECHECK_DELAY));
        remaining_time == Millis::ZERO
    }

    /// A job that no host runs has no task to fail, so its coordinator records one.
    fn stand_in_for_pending(&mut self, pass: ServicePass, job: &Job) -> Option<TaskStatus> {
        let slot = Slot::Index(*job.due.first()?);
        let view = &self.env.view;
        let service = pass.service.id;
        let slots = job.due.iter().map(|index| SlotId { service, slot: Slot::Index(*index) });
        let mut claims = slots.flat_map(|slot_id| view.claims().on(slot_id));
        let is_claimed = claims.any(|(node, _)| view.members().holds_claims(*node));
        if is_claimed
            || view.members().coordinator(service) != Some(self.env.me)
            || !self.store.ensure_caught_up(self.env, self.peers, pass.now)
        {
            return None;
        }
        let id = TaskId(self.env.rng.random());
        Some(TaskStatus::new(id, slot, pass.spec.template, TaskState::Pending, job.started))
    }
}
