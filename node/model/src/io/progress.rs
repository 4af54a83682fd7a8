//! How far a service is from running its current spec. A rollout decides from this alone. It is part of the API.

use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

use crate::slot::TemplateId;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceProgress {
    pub name: String,
    /// Changes with every update that replaces the tasks, or runs a job again.
    pub template: TemplateId,
    pub state: ProgressState,
    /// Why it has failed, or what it waits for.
    pub detail: String,
    pub desired: u64,
    /// The slots whose task has the current template, and is ready or has completed.
    pub ready: u64,
    /// The slots that a task of an earlier template still serves.
    pub outdated: u64,
    /// When the latest of the ready tasks became ready.
    pub ready_since: Wall,
    /// The names of the hosts that have its tasks.
    pub hosts: Vec<String>,
    /// Whether a task of the job, or of the service's predeploy job, is running.
    pub is_migrating: bool,
    /// Whether the current spec waits for no predeploy job.
    pub has_migrated: bool,
    /// Whether a new task may be running its first checks. A replacement counts, because its host does not report its state.
    pub is_starting: bool,
    /// The number of steps, from assigned to running, that the new tasks have taken in all.
    pub start_steps: u64,
    /// The sources and amounts of the images that new tasks are waiting for.
    pub downloads: Vec<String>,
    pub is_scheduled: bool,
    /// Set until the cluster has completed its update or rollback: how long it monitors the ready replicas before that.
    pub update_monitor: Option<Millis>,
    /// When the latest rollback began, unless an update has followed it.
    pub rolled_back: Option<Wall>,
    pub rollback_reason: String,
    /// The latest failed task of the current template, or of its predeploy job or canary. Those of earlier updates do not count.
    pub last_failure: Option<TaskFailure>,
    /// The result of a new task's failing health check. It is not part of `detail`, which releases store and announce.
    pub check_output: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProgressState {
    /// Every replica is ready. A scheduled job is ready between its runs too.
    Ready,
    /// Every replica has exited successfully, and is not started again.
    Completed,
    /// A canary runs, and only an operator continues the update.
    AwaitsPromotion,
    /// The update has paused, or a task has failed that is not tried again.
    Failed,
    #[default]
    #[serde(other)]
    Converging,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskFailure {
    pub task: String,
    pub reason: String,
    /// The stable name of the reason.
    pub kind: String,
    /// Without a container, there is no log.
    pub has_started: bool,
}

impl ServiceProgress {
    pub fn is_converged(&self) -> bool {
        matches!(self.state, ProgressState::Ready | ProgressState::Completed)
    }

    /// Whether it should have replicas, and none is ready.
    pub fn is_down(&self) -> bool {
        self.ready + self.outdated == 0 && !self.is_converged()
    }
}
