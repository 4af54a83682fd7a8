//! Decides from a service's progress over time whether it works.
//!
//! An update pauses when a task fails. A new service has no update, and its tasks would be restarted until the timeout.

use membership::time::{Instant, Millis};
use shoal_model::io::progress::{ProgressState, ServiceProgress, TaskFailure};
use shoal_model::reason::stored;
use shoal_model::slot::TemplateId;

use crate::convergence::Convergence;
use crate::step::{Change, DeployStep};
use crate::timeout::{StallTimer, StartPeriod, Timeout};

/// How long a task without a check must keep running.
pub const STABLE_TIME: Millis = Millis::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    Starting,
    /// It is ready, and must stay so for a while.
    Watched,
    Works,
    Failed(String),
    /// The cluster has rolled it back, or someone else has changed or removed it. It must not be changed again.
    Replaced(String),
}

#[derive(Clone, Debug)]
pub(crate) struct Watch {
    pub(crate) health: Health,
    pub(crate) period: Millis,
    pub(crate) min_age: Millis,
    /// Whether it works only once the cluster has completed its update.
    pub(crate) awaits_completion: bool,
    /// Its predeploy job has succeeded since the change.
    pub(crate) has_migrated: bool,
    /// The result of a new task's failing health check, when the service was last judged.
    pub(crate) check_output: Option<String>,
    /// The cluster has monitored its new tasks in an update.
    was_monitored: bool,
    start_period: StartPeriod,
    delay: Millis,
    stall: StallTimer,
    /// The number of ready replicas when the tasks that are starting now were first seen, and that time.
    starting: Option<(u64, Instant)>,
    /// When the first new task was last seen on its way to starting, and the number of start steps then.
    first_start: (Instant, u64),
    /// The service before the change.
    before: Option<ServiceProgress>,
    /// The template that was first seen after the change.
    template: Option<TemplateId>,
    /// When the wait began, or when the service stopped working.
    since: Instant,
    convergence: Convergence,
    last_failure: Option<TaskFailure>,
    /// A task that had failed before the change, and says nothing about it.
    earlier_failure: Option<TaskFailure>,
}

impl Watch {
    pub(crate) fn new(now: Instant, step: &DeployStep, before: Option<ServiceProgress>) -> Self {
        let earlier_failure = match &before {
            Some(before) if step.change != Change::Keep => before.last_failure.clone(),
            _ => None,
        };
        Self {
            health: Health::Starting,
            awaits_completion: true,
            earlier_failure,
            period: step.watch,
            min_age: step.min_age,
            has_migrated: false,
            check_output: None,
            was_monitored: false,
            start_period: step.start_period,
            delay: step.delay,
            stall: StallTimer::new(now),
            starting: None,
            first_start: (now, 0),
            before,
            template: None,
            since: now,
            convergence: Convergence::default(),
            last_failure: None,
        }
    }

    pub(crate) fn is_ready(&self) -> bool {
        matches!(self.health, Health::Watched | Health::Works)
    }

    pub(crate) fn is_pending(&self) -> bool {
        matches!(self.health, Health::Starting | Health::Watched)
    }

    pub(crate) fn failed_task(&self) -> Option<TaskFailure> {
        self.last_failure.clone()
    }

    /// Says so if its new tasks are in their start period.
    pub(crate) fn describe_start_period(&self, now: Instant) -> Option<String> {
        let (_, since) = self.starting?;
        self.start_period.describe(now.since(since))
    }

    /// Its tasks cannot start before those of another service, which has its own time limit.
    pub(crate) fn wait_for_dependency(&mut self, now: Instant) {
        self.stall.restart(now);
    }

    /// A failure is final. `is_rollback`: the change itself is a rollback.
    pub(crate) fn observe(
        &mut self,
        now: Instant,
        progress: Option<&ServiceProgress>,
        timeout: Timeout,
        is_rollback: bool,
    ) {
        if matches!(self.health, Health::Failed(_) | Health::Replaced(_)) {
            return;
        }
        if self.health == Health::Works {
            (self.since, self.stall) = (now, StallTimer::new(now));
            self.convergence.forget_failures();
        }
        self.health = match progress {
            Some(progress) => self.judge(now, progress, timeout, is_rollback),
            None => Health::Replaced("it was removed by someone else".to_owned()),
        };
    }

    fn judge(
        &mut self,
        now: Instant,
        progress: &ServiceProgress,
        timeout: Timeout,
        is_rollback: bool,
    ) -> Health {
        // After a rollback, the progress no longer describes the version that has failed.
        if self.template.is_none_or(|template| template == progress.template) {
            self.check_output.clone_from(&progress.check_output);
        }
        let rolled_back_before = self.before.as_ref().and_then(|before| before.rolled_back);
        if !is_rollback && progress.rolled_back.is_some_and(|at| Some(at) != rolled_back_before) {
            return Health::Replaced(format!(
                "its update was undone: {}",
                progress.rollback_reason
            ));
        }
        // Each run of a scheduled job has its own template.
        let template = *self.template.get_or_insert(progress.template);
        if template != progress.template && !progress.is_scheduled {
            return Health::Replaced("someone else has changed it".to_owned());
        }
        let has_just_failed = progress.last_failure.is_some()
            && progress.last_failure != self.last_failure
            && progress.last_failure != self.earlier_failure;
        if has_just_failed {
            self.last_failure.clone_from(&progress.last_failure);
        }
        let is_crash_loop =
            self.convergence.observe_failures(u32::from(has_just_failed), now.since(self.since));
        self.has_migrated |= progress.has_migrated;
        self.stall.observe(now, progress);
        if !progress.is_starting || !progress.downloads.is_empty() {
            self.starting = None;
        } else if has_just_failed || self.starting.is_none_or(|(ready, _)| ready != progress.ready)
        {
            self.starting = Some((progress.ready, now));
        }
        let is_preparing = self.starting.is_none() || progress.is_migrating;
        if progress.ready == 0 && (is_preparing || progress.start_steps != self.first_start.1) {
            self.first_start = (now, progress.start_steps);
        }
        self.was_monitored |=
            self.awaits_completion && progress.update_monitor.is_some() && progress.ready > 0;
        let health = match progress.state {
            ProgressState::Failed => return Health::Failed(describe_failure(progress)),
            ProgressState::Completed | ProgressState::AwaitsPromotion => Health::Works,
            ProgressState::Ready => self.watch_ready_tasks(now, progress),
            ProgressState::Converging => Health::Starting,
        };
        // The cluster may still pause the update or roll it back.
        let is_monitored =
            self.awaits_completion && progress.is_converged() && progress.update_monitor.is_some();
        match if is_monitored { Health::Watched } else { health } {
            Health::Works => Health::Works,
            _ if is_crash_loop => Health::Failed("its tasks keep exiting".to_owned()),
            pending => self.check_timeout(now, progress, timeout).map_or(pending, Health::Failed),
        }
    }

    /// Returns the reason to give up, if the time is over.
    fn check_timeout(
        &self,
        now: Instant,
        progress: &ServiceProgress,
        timeout: Timeout,
    ) -> Option<String> {
        let (elapsed, limit, suffix) = match timeout {
            Timeout::Total(limit) => (now.since(self.since), limit, ""),
            Timeout::WithoutProgress(limit) => {
                let start =
                    if progress.is_starting { self.start_period.allowance } else { Millis::ZERO };
                let delay = if progress.outdated > 0 { self.delay } else { Millis::ZERO };
                (self.stall.elapsed(now), limit + start + delay, " without progress")
            }
        };
        let separator = if progress.detail.is_empty() { "" } else { ": " };
        let min_age =
            if progress.state == ProgressState::Ready { self.min_age } else { Millis::ZERO };
        let monitor = if progress.is_converged() { progress.update_monitor } else { None };
        let problem =
            if monitor.is_some() { "its update has not completed" } else { "it is not ready" };
        (elapsed > limit + self.period.max(monitor.unwrap_or_default()) + min_age).then(|| {
            format!("{problem} after {} s{suffix}{separator}{}", limit.0 / 1_000, progress.detail)
        })
    }

    fn watch_ready_tasks(&mut self, now: Instant, progress: &ServiceProgress) -> Health {
        let has_same_tasks = self.before.as_ref().is_some_and(|before| {
            before.state == ProgressState::Ready
                && (before.template, before.ready_since)
                    == (progress.template, progress.ready_since)
        });
        // A replica that moves or is added later does not prolong the rollout of the others.
        if has_same_tasks || progress.ready == 0 || self.health == Health::Works {
            return Health::Works;
        }
        // The cluster's own watch overlaps the rollout, so a second one would only add its time. But it may tolerate failures.
        let is_proven = self.was_monitored && self.last_failure.is_none();
        let period = if is_proven { Millis::ZERO } else { self.period };
        let remaining = self.convergence.observe_ready(now, progress.ready_since, period);
        let is_young = now.since(self.first_start.0) < self.min_age;
        if remaining > Millis::ZERO || is_young { Health::Watched } else { Health::Works }
    }
}

/// The message of a paused update names the task and its error in Swarm's words, which are long.
fn describe_failure(progress: &ServiceProgress) -> String {
    match &progress.last_failure {
        Some(TaskFailure { task, reason, .. })
            if stored::blames_task(&progress.detail, task, reason) =>
        {
            format!("a new task has failed: {reason}")
        }
        _ => progress.detail.clone(),
    }
}
