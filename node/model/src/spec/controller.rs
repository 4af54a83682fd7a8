//! The rules of Kubernetes' controllers that Swarm's settings cannot express.
//!
//! The Kubernetes API stores them as JSON in one service label, so a change replaces no task. A service without the label
//! follows Swarm's rules alone.
//!
//! A pod's uid comes from the low half of its task's id, which a retry inherits.

use membership::id::TaskId;
use membership::record::Digest;
use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

use super::schema::SubmittedSpec;
use super::{Mode, Partition, ServiceSpec, SpecError, invalid};
use crate::slot::Slot;

/// Service label: Set by the Kubernetes API: the [rules of a workload](docs/reference/kubernetes.md#updates), as JSON.
pub const LABEL: &str = "shoal.controller";
/// The longest delay between two attempts of a Job.
pub(super) const MAX_JOB_BACKOFF: Millis = Millis::from_secs(360);
/// A time that lies further in the future comes from a wrong clock.
const MAX_CLOCK_SKEW: Millis = Millis::from_secs(60);
/// The bits of a task id that identify its pod.
const POD_BITS: u128 = u64::MAX as u128;
/// The bits of a task id that equal [`RENAMED`] if its pod replaces a deleted one. Containers keep their ids, so neither may change.
const NAME_BITS: u128 = (u32::MAX as u128) << 64;
const RENAMED: u128 = 0x6e61_6d65 << 64;
/// The field of a stored node spec that exempts the pods of DaemonSets from the node's drain. Docker's API does not show it.
pub const KEEPS_DAEMON_SETS: &str = "KeepsDaemonSets";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Controller {
    /// A replica is available once it has been ready for this long.
    #[serde(skip_serializing_if = "is_default")]
    pub min_ready_seconds: u32,
    /// The replicas are members of a StatefulSet. They move one at a time, and each stops before it starts elsewhere.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stateful_set: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub job: Option<JobRules>,
    #[serde(skip_serializing_if = "is_default")]
    pub cron: Option<CronRules>,
    #[serde(skip_serializing_if = "is_default")]
    pub strategy: Strategy,
}

/// When the pods of an earlier template are replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// As the service's update settings say.
    #[default]
    RollingUpdate,
    /// All stop before the first new one starts.
    Recreate,
    /// Each keeps its template until it is deleted.
    OnDelete,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobRules {
    /// The number of failures that are retried.
    pub backoff_limit: u32,
    /// The limit applies to each slot, and a slot that exceeds it does not end the others.
    #[serde(skip_serializing_if = "is_default")]
    pub is_limit_per_slot: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub deadline_seconds: Option<u32>,
    /// The service is removed this long after the job has finished.
    #[serde(skip_serializing_if = "is_default")]
    pub ttl_seconds: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub is_suspended: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CronRules {
    /// In the syntax of robfig/cron. It takes the place of the expression in `shoal.schedule`.
    pub schedule: String,
    pub concurrency: Concurrency,
    /// A tick that is older than this starts no run.
    #[serde(skip_serializing_if = "is_default")]
    pub starting_deadline_seconds: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub is_suspended: bool,
}

/// The effect of a tick while an earlier run is active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Concurrency {
    Allow,
    #[default]
    Forbid,
    Replace,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Controller {
    /// # Errors
    /// The label is malformed, or does not suit the service's mode.
    pub fn parse(spec: &SubmittedSpec) -> Result<Option<Self>, SpecError> {
        let Some(text) = spec.label(LABEL) else { return Ok(None) };
        let rules: Self = serde_json::from_str(text)
            .map_err(|error| invalid(format!("label {LABEL}: {error}")))?;
        let mode = spec.mode.kind();
        if (rules.job.is_some() || rules.cron.is_some()) && mode != Mode::ReplicatedJob
            || rules.is_stateful_set && mode != Mode::Replicated
        {
            return Err(invalid(format!(
                "label {LABEL}: it does not suit the mode {}",
                mode.name()
            )));
        }
        Ok(Some(rules))
    }
}

impl CronRules {
    pub fn is_too_late(&self, tick: Wall, now: Wall) -> bool {
        let delay_seconds = now.since(tick).0 / 1_000;
        self.starting_deadline_seconds.is_some_and(|limit| delay_seconds > u64::from(limit))
    }
}

impl ServiceSpec {
    pub fn min_ready(&self) -> Millis {
        Millis::from_secs(
            self.controller.as_ref().map_or(0, |rules| rules.min_ready_seconds.into()),
        )
    }

    /// Whether a task that has been ready since this time, by its host's clock, is available.
    pub fn is_available(&self, ready_since: Wall, now: Wall) -> bool {
        now.since(ready_since) >= self.min_ready() || ready_since.since(now) > MAX_CLOCK_SKEW
    }

    pub fn is_stateful_set(&self) -> bool {
        self.controller.as_ref().is_some_and(|rules| rules.is_stateful_set)
    }

    pub fn is_deployment(&self) -> bool {
        self.controller.is_some() && self.mode == Mode::Replicated && !self.is_stateful_set()
    }

    pub fn is_daemon_set(&self) -> bool {
        self.controller.is_some() && self.mode == Mode::Global
    }

    pub fn strategy(&self) -> Strategy {
        self.controller.as_ref().map(|rules| rules.strategy).unwrap_or_default()
    }

    /// The value of `.Task.Slot`. The template of a Deployment uses it only to end the name of a pod.
    pub fn slot_text(&self, slot: Slot, task: TaskId) -> String {
        let suffix = if self.is_deployment() { name_suffix(task) } else { None };
        suffix.unwrap_or_else(|| slot.to_string())
    }

    /// Whether a task that has to move must stop before its replacement starts.
    pub fn moves_stop_first(&self) -> bool {
        self.runs_once() || self.replication.is_some() || self.has_unique_replicas()
    }

    /// Whether two tasks of one slot must not overlap, even if they share no volume.
    pub fn has_unique_replicas(&self) -> bool {
        let is_fenced = self.partition == Partition::Fenced && self.mode == Mode::Replicated;
        self.has_stable_members() || is_fenced && !self.runs_once()
    }

    /// Whether each replica has an identity that the others rely on: it is a member of a StatefulSet or of a group.
    pub fn has_stable_members(&self) -> bool {
        self.is_stateful_set() || self.is_member_group
    }

    pub fn job_rules(&self) -> Option<JobRules> {
        self.controller.as_ref()?.job
    }

    pub fn cron_rules(&self) -> Option<&CronRules> {
        self.controller.as_ref()?.cron.as_ref()
    }
}

/// Returns the id for a further attempt of the pod that `previous` belongs to. The identity of a pod is thus on its containers,
/// and depends on no task history.
pub fn retry_id(previous: TaskId, random: TaskId) -> TaskId {
    let kept = if name_suffix(previous).is_some() { POD_BITS | NAME_BITS } else { POD_BITS };
    TaskId((random.0 & !kept) | (previous.0 & kept))
}

/// Returns the id for the successor of a deleted pod. Every node derives the pod's name from it.
pub fn renamed_id(random: TaskId) -> TaskId {
    TaskId((random.0 & !NAME_BITS) | RENAMED)
}

/// The letters that take the place of the slot number in the name of a task's pod, if it has a [`renamed_id`].
pub fn name_suffix(task: TaskId) -> Option<String> {
    // Consonants form no words, and seven fit into the hostname.
    const LETTERS: &[u8; 20] = b"bcdfghjklmnpqrstvwxz";
    let letter =
        |place| char::from(LETTERS[((task.0 & POD_BITS) / 20_u128.pow(place) % 20) as usize]);
    (task.0 & NAME_BITS == RENAMED).then(|| (0..7).map(letter).collect())
}

pub fn is_same_pod(one: TaskId, other: TaskId) -> bool {
    (one.0 ^ other.0) & POD_BITS == 0
}

/// The uid of a task's pod.
pub fn pod_uid(task: TaskId) -> String {
    format_uid(Digest::of_bytes(&(task.0 & POD_BITS).to_be_bytes()).0)
}

/// Writes an id in the form of a UUID.
pub fn format_uid(id: u128) -> String {
    let hex = format!("{id:032x}");
    [0..8, 8..12, 12..16, 16..20, 20..32].map(|part| &hex[part]).join("-")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_name_of_a_renamed_pod_is_fixed_and_outlasts_a_retry() {
        let renamed = renamed_id(TaskId(41));
        assert_eq!(renamed, TaskId(0x6e61_6d65_0000_0000_0000_0029));
        let retry = retry_id(renamed, TaskId(u128::MAX));
        assert_eq!([renamed, retry].map(|id| name_suffix(id).unwrap()), ["cdbbbbb"; 2]);
        assert_eq!(name_suffix(retry_id(TaskId(41), TaskId(u128::MAX))), None);
    }

    #[test]
    fn the_stored_form_is_fixed_and_must_suit_the_mode() {
        let job = r#"{"job":{"backoff_limit":6,"is_limit_per_slot":true,"deadline_seconds":1,"ttl_seconds":0,"is_suspended":true},"cron":{"schedule":"@daily","concurrency":"Allow","starting_deadline_seconds":2,"is_suspended":true}}"#;
        let set = r#"{"min_ready_seconds":3,"is_stateful_set":true,"strategy":"OnDelete"}"#;
        for (text, mode) in [(job, "ReplicatedJob"), (set, "Replicated")] {
            let parse = |mode: &str| {
                let spec = json!({ "Labels": { LABEL: text }, "Mode": { mode: {} } });
                Controller::parse(&SubmittedSpec::of(&spec))
            };
            assert_eq!(serde_json::to_string(&parse(mode).unwrap()).unwrap(), text);
            assert!(parse("Global").is_err());
        }
    }
}
