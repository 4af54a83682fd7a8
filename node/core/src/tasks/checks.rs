//! Asks the runtime to check a task now, and keeps the latest result.
//!
//! A task counts as ready until its own checks have failed several times, which can take minutes. A decision that gives up something
//! for good, such as the last old task of an update or the majority of a group, needs a check that began after a known time.

use membership::id::TaskId;
use membership::time::{Instant, Millis};
use shoal_model::io::runtime::{CheckResult, RuntimeAction};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::slot::SlotId;

use crate::tasks::{PendingAction, Tasks};

#[derive(Clone, Debug)]
pub(crate) struct CompletedCheck {
    pub began: Instant,
    pub ended: Instant,
    pub result: CheckResult,
}

impl CompletedCheck {
    pub(crate) fn duration(&self) -> Millis {
        self.ended.since(self.began)
    }
}

/// The requested checks of one task.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checks {
    /// When the one in progress was requested.
    pub running_since: Option<Instant>,
    pub last: Option<CompletedCheck>,
    /// Consecutive failures. A check that could not be run does not count either way.
    pub failures: u32,
}

impl Checks {
    /// The latest check, if it began at `since` or later and has passed.
    pub(crate) fn passed_since(&self, since: Instant) -> Option<&CompletedCheck> {
        self.last
            .as_ref()
            .filter(|check| check.began >= since && check.result.outcome == Outcome::Passed)
    }
}

impl Tasks {
    /// Does nothing if a check of the task is in progress, or if it cannot be checked.
    pub(crate) fn request_check(&mut self, slot_id: SlotId, task: TaskId, at: Instant) {
        if !self.engine_ok() {
            return;
        }
        let Some(run) = self.run_mut(slot_id, task) else { return };
        let (Some(container), None) = (run.status.container.clone(), run.checks.running_since)
        else {
            return;
        };
        run.checks.running_since = Some(at);
        let action = RuntimeAction::Check { task, container };
        self.send_action(PendingAction::Check(slot_id, task), action);
    }

    pub(super) fn on_checked(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        result: CheckResult,
        at: Instant,
    ) {
        let Some(checks) = self.run_mut(slot_id, task).map(|run| &mut run.checks) else { return };
        let Some(began) = checks.running_since.take() else { return };
        match result.outcome {
            Outcome::Passed => checks.failures = 0,
            Outcome::Failed(_) => checks.failures = checks.failures.saturating_add(1),
            Outcome::Skipped => {}
        }
        checks.last = Some(CompletedCheck { began, ended: at, result });
        self.changed.insert(slot_id.service);
    }
}
