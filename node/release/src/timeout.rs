//! Decides when a rollout has waited long enough for a service.

use std::collections::BTreeSet;

use membership::time::{Instant, Millis};
use shoal_model::io::progress::ServiceProgress;
use shoal_model::spec::schema::SubmittedSpec;

/// How long each service may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    Total(Millis),
    /// The limit starts again whenever the service makes progress. A starting task gets its [`StartPeriod`] in addition.
    WithoutProgress(Millis),
}

impl Timeout {
    pub const DEFAULT: Self = Self::WithoutProgress(Millis::from_secs(600));

    pub fn limit(self) -> Millis {
        let (Self::Total(limit) | Self::WithoutProgress(limit)) = self;
        limit
    }

    pub(crate) fn at_most(self, max: Millis) -> Self {
        match self {
            Self::Total(limit) => Self::Total(limit.min(max)),
            Self::WithoutProgress(limit) => Self::WithoutProgress(limit.min(max)),
        }
    }
}

/// The time that a spec gives a new task to pass its health check or its startup probe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StartPeriod {
    /// During this time, failed checks do not count against the task.
    pub length: Millis,
    /// The time until the task counts as failed, which includes the health check's retries.
    pub allowance: Millis,
}

impl StartPeriod {
    pub fn of(spec: &SubmittedSpec) -> Self {
        let lifecycle = spec.task_template.lifecycle.as_deref();
        let probe = lifecycle.and_then(|lifecycle| lifecycle.startup.as_ref()?.allowance());
        let probe = probe.unwrap_or_default();
        let mut period = Self { length: probe, allowance: probe };
        if let Some(check) = &spec.container().healthcheck
            && check.test.first().is_none_or(|kind| kind != "NONE")
        {
            period.length = probe.max(Millis::from_nanos(check.start_period));
            period.allowance = probe.max(check.allowance());
        }
        period
    }

    /// Describes a task that has been starting for `elapsed`, if it is still in the period.
    pub fn describe(self, elapsed: Millis) -> Option<String> {
        let seconds = self.length.0.div_ceil(1_000);
        (elapsed < self.length).then(|| format!("in its start period of {seconds} s"))
    }
}

/// Notices when a service makes progress. Returning to an earlier state is none, so tasks that keep failing or flapping do not
/// prolong the wait.
#[derive(Clone, Debug)]
pub(crate) struct StallTimer {
    last_progress: Instant,
    /// Each state's numbers of ready replicas, of outdated ones, and of start steps.
    states: BTreeSet<(u64, u64, u64)>,
    downloads: BTreeSet<String>,
}

impl StallTimer {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last_progress: now, states: BTreeSet::new(), downloads: BTreeSet::new() }
    }

    pub(crate) fn observe(&mut self, now: Instant, progress: &ServiceProgress) {
        let mut is_new =
            self.states.insert((progress.ready, progress.outdated, progress.start_steps));
        for download in &progress.downloads {
            is_new |= self.downloads.insert(download.clone());
        }
        if is_new {
            self.restart(now);
        }
    }

    pub(crate) fn restart(&mut self, now: Instant) {
        self.last_progress = now;
    }

    pub(crate) fn elapsed(&self, now: Instant) -> Millis {
        now.since(self.last_progress)
    }
}
