//! Query results for the API, the CLI and the simulator's checks: read-only copies of the core's state, made on demand.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{AssetId, NodeId, ServiceId, TaskId};
use membership::member::{Health, MemberState, Profile};
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::reason::Reason;
use crate::slot::{Slot, TaskState, TaskStatus};
use crate::spec::files::{AssetKind, RedactedBytes};
use crate::spec::json::LazySpec;
use crate::spec::networks::IngressPort;
use crate::spec::objects::{AssetSpec, VolumeSpec};
use crate::spec::schema::TaskTemplate;
use crate::spec::volume_policy::VolumePolicy;

#[derive(Clone, Debug, PartialEq)]
pub struct ServiceInfo {
    pub id: ServiceId,
    /// Docker's `Version.Index`. Increases with every accepted write, on every node.
    pub version: u64,
    pub created: Wall,
    pub updated: Wall,
    pub name: String,
    /// The stored spec, with the replica count from the scale register.
    pub spec: LazySpec,
    pub previous_spec: Option<LazySpec>,
    pub update_status: Option<UpdateStatus>,
    pub running: u64,
    pub desired: u64,
    pub gaps: crate::slot::SlotGaps,
    /// Number of completed slots. For a job, those of its current iteration.
    pub completed: u64,
    pub job: Option<JobInfo>,
    /// Set if an older service with the same name prevents this one from running.
    pub shadowed_by: Option<ServiceId>,
    /// The ingress ports, including automatically allocated port numbers.
    pub published: Vec<IngressPort>,
}

/// The current iteration of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JobInfo {
    /// Starts at 0 and increases with each run.
    pub iteration: u64,
    /// When this iteration was requested.
    pub executed: Wall,
    /// This iteration runs nothing, because the job is waiting for a tick.
    pub is_idle: bool,
    /// The next tick of a scheduled job.
    pub next: Option<Wall>,
    pub state: JobState,
    /// When the latest iteration ended in which every slot completed.
    pub last_success: Option<Wall>,
}

/// The outcome of a job's current iteration so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum JobState {
    /// It has nothing to run.
    #[default]
    Waiting,
    Running,
    /// Every slot that should run has failed at least once.
    Retrying,
    Succeeded,
    /// A slot has failed and will not be retried.
    Failed,
}

impl JobState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Running => "running",
            Self::Retrying => "retrying",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
        }
    }
}

/// The status of a rolling update, in Docker's terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    /// updating, paused, completed, rollback_started, rollback_paused, rollback_completed
    pub state: String,
    pub started: Wall,
    pub completed: Option<Wall>,
    pub message: String,
    /// What the update waits for, if that is a predeploy job, a canary or the deletion of pods. The message is then its sentence.
    pub gate: Option<Reason>,
}

/// The desired state of a task, as in Swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DesiredState {
    Ready,
    Running,
    Complete,
    Shutdown,
    Remove,
}

impl DesiredState {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Remove => "remove",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct TaskInfo {
    pub service: ServiceId,
    pub service_name: String,
    /// `None` while pending.
    pub node: Option<NodeId>,
    pub status: TaskStatus,
    /// The result of the failing health check of the task, or of its replacement. Only for those who may read its logs.
    pub check_output: Option<String>,
    pub desired: DesiredState,
    /// Whether the task was created from the service's current template or an equivalent one.
    pub up_to_date: bool,
    /// For a job: the iteration that the task belongs to.
    pub iteration: Option<u64>,
    /// The task's `TaskTemplate` if it is still known, or else the current one.
    pub template: Arc<TaskTemplate>,
    pub version: u64,
}

/// Introduces the result of a failing health check.
pub fn describe_check_output(output: &str) -> String {
    format!("last health check: {output}")
}

impl TaskInfo {
    /// Why the task is not running, or what it waits for, with the output of its health check.
    pub fn describe_problem(&self) -> Option<String> {
        let error = self.status.problem();
        match (error, self.check_output.as_deref().map(describe_check_output)) {
            (Some(error), Some(output)) => Some(format!("{error}; {output}")),
            (error, output) => output.or_else(|| error.map(Reason::to_string)),
        }
    }

    pub fn id(&self) -> TaskId {
        self.status.id
    }

    pub fn slot(&self) -> Slot {
        self.status.slot
    }

    pub fn state(&self) -> TaskState {
        self.status.state
    }
}

/// Docker's availability of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Availability {
    #[default]
    Active,
    Pause,
    Drain,
}

#[derive(Clone, Debug, PartialEq)]
pub struct MemberInfo {
    pub id: NodeId,
    pub is_me: bool,
    /// It awaits an operator's approval. Its state is `Left` until then.
    pub is_pending: bool,
    /// Set for a restricted host.
    pub pool: Option<String>,
    pub state: MemberState,
    pub reason: String,
    pub since: Wall,
    /// `None` for a member that is only known from disk and has not published a profile since.
    pub profile: Option<Profile>,
    pub health: Option<Health>,
    pub name: String,
    /// The name assigned by an operator (`Spec.Name`), if any.
    pub given_name: Option<String>,
    pub addr: String,
    pub role: String,
    pub availability: Availability,
    pub labels: BTreeMap<String, String>,
    pub version: u64,
    pub created: Wall,
    pub updated: Wall,
    /// Number of replicas that the member claims, excluding those that have ended for good.
    pub replicas: u32,
}

/// A secret or config.
#[derive(Clone, Debug, PartialEq)]
pub struct AssetInfo {
    pub kind: AssetKind,
    pub id: AssetId,
    pub version: u64,
    pub created: Wall,
    pub updated: Wall,
    pub name: String,
    /// The stored spec, without `Data`.
    pub spec: Arc<LazySpec<AssetSpec>>,
    /// Encrypted for a secret.
    pub content: RedactedBytes,
    /// Set if an older asset owns the same name.
    pub shadowed_by: Option<AssetId>,
}

/// A losing concurrent edit that awaits an operator's review.
#[derive(Clone, Debug, PartialEq)]
pub struct ConflictInfo {
    pub id: u128,
    /// "CONFLICT web: the edit of 14:02:11 by host-a was superseded by host-b's of 14:02:12 ..."
    pub text: String,
    pub service: Option<ServiceId>,
    pub writer: NodeId,
    pub when: Wall,
    /// The losing body, if it is JSON.
    pub body: Option<Value>,
}

/// The status of a replicated volume.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriterTermInfo {
    pub volume: String,
    /// The current or most recent writer.
    pub writer: String,
    pub since: Wall,
    /// The hosts that keep standby copies, with their names.
    pub copies: BTreeMap<NodeId, String>,
    /// The standbys that are recorded as in sync, and can therefore become the writer.
    pub in_sync: BTreeSet<NodeId>,
    /// A `volume force-promote` or a promotion is pending on the node that answers.
    pub restoring: bool,
    /// The members of `in_sync` that are up.
    pub usable: BTreeSet<NodeId>,
    /// The number of standby copies that its services ask for; 0 if no service mounts it.
    pub desired_copies: u32,
    /// It lacks its standby copies only because the cluster has never had a second host.
    pub awaits_second_host: bool,
    pub policy: VolumePolicy,
}

impl WriterTermInfo {
    /// Whether the volume should have a standby copy, and none could take over. `is_ruled_out` tells whether a standby's
    /// own report contradicts the record, which a writer with a failed disk cannot update.
    pub fn is_unprotected(&self, is_ruled_out: impl Fn(NodeId) -> bool) -> bool {
        self.desired_copies > 0 && self.usable.iter().all(|standby| is_ruled_out(*standby))
    }
}

/// A shared volume, which is the same on every host.
#[derive(Clone, Debug, PartialEq)]
pub struct VolumeInfo {
    pub name: String,
    /// The spec that it was created with.
    pub spec: LazySpec<VolumeSpec>,
}
