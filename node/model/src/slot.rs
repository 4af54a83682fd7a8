//! Slots, epochs, claims and task statuses: the types with which a node reports what it runs.
//!
//! A *slot* is a numbered position in a service. A *task* is one attempt to fill it and is never restarted. A *claim*
//! states "I run this slot" and is written only by the node that runs it. Every node orders two claims on the same slot
//! by (ready, epoch, rank), and the greater one wins. The losing node drains and stops its task once the winner is
//! ready, never before.

use std::collections::BTreeSet;
use std::fmt;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::time::Wall;
use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

use crate::reason::{Activity, Fault, Reason, Remark, Wait};

/// A position in a service: numbered from 1 for replicated services, one per node for global services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Slot {
    Index(u32),
    Node(NodeId),
}

impl Slot {
    /// The position of a replicated service's slot, counted from 0. A slot of a global service has 0.
    pub fn index(self) -> u32 {
        match self {
            Self::Index(number) => number.saturating_sub(1),
            Self::Node(_) => 0,
        }
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Index(index) => write!(f, "{index}"),
            Self::Node(node) => write!(f, "{node}"),
        }
    }
}

/// Identifies one slot of one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SlotId {
    pub service: ServiceId,
    pub slot: Slot,
}

/// The numbers that a replicated service's slots skip, because the autoscaler removed those replicas. A service with
/// `n` replicas has the first `n` numbers from 1 that are not gaps.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotGaps(BTreeSet<u32>);

impl SlotGaps {
    /// The gaps that leave exactly these slots.
    pub fn between(slots: &BTreeSet<u32>) -> Self {
        let highest = slots.last().copied().unwrap_or(0);
        Self((1..highest).filter(|index| !slots.contains(index)).collect())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The slots of a service with this many replicas, in ascending order.
    pub fn slots(&self, replicas: u32) -> impl Iterator<Item = u32> + '_ {
        (1..=u32::MAX).filter(|index| !self.0.contains(index)).take(replicas as usize)
    }

    /// Whether `index` is one of [`Self::slots`].
    pub fn has_slot(&self, replicas: u32, index: u32) -> bool {
        index > 0
            && !self.0.contains(&index)
            && index as usize - self.0.range(1..index).count() <= replicas as usize
    }

    /// The gaps after a change of the replica count. New replicas fill the lowest gaps, and the highest slots are
    /// removed first.
    #[must_use]
    pub fn resized(&self, from: u32, to: u32) -> Self {
        if self.is_empty() {
            return Self::default();
        }
        let mut slots: BTreeSet<u32> = self.slots(from.min(to)).collect();
        let unused = (1..=u32::MAX).filter(|index| !slots.contains(index));
        let added: Vec<u32> = unused.take(to.saturating_sub(from) as usize).collect();
        slots.extend(added);
        Self::between(&slots)
    }
}

/// The monotonically increasing number of a claim. It comes from the hybrid logical clock, so it exceeds all earlier
/// epochs even if the node that takes over has never seen them.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Epoch(pub u64);

/// A digest of the parts of a spec that define a task. A task whose template differs from the service's is outdated and
/// is replaced by the rollout.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct TemplateId(pub u64);

/// Number of iterations that a template id can distinguish.
const EXECUTIONS: u64 = 1 << 20;

impl TemplateId {
    /// Returns the template id for one iteration of a job. Rerunning the same template yields a different id.
    pub fn of_iteration(self, iteration: u64) -> Self {
        Self((self.0 & !(EXECUTIONS - 1)) | (iteration % EXECUTIONS))
    }

    /// Returns how many iterations this id is ahead of `other`, or 0 if it is not ahead. Uses serial number arithmetic,
    /// so it is valid for distances of up to half the range.
    pub fn executions_after(self, other: Self) -> u64 {
        let ahead = self.0.wrapping_sub(other.0) % EXECUTIONS;
        if ahead < EXECUTIONS / 2 { ahead } else { 0 }
    }

    /// Returns the iteration encoded in this id, given the job's `current` iteration.
    pub fn iteration(self, current: u64) -> u64 {
        current.saturating_sub(current.wrapping_sub(self.0) % EXECUTIONS)
    }
}

impl fmt::Display for TemplateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The progress of a slot's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Phase {
    /// The owner intends to run the slot but has no ready container yet: it is starting one, waiting for the first
    /// successful health check, or waiting out a restart delay.
    Starting,
    /// A container of the slot is running, and is healthy if it has a health check.
    Ready,
    /// The slot has completed permanently (a job, or exit 0 under `on-failure`).
    Complete,
}

/// Swarm's task states, with Swarm's meaning and order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum TaskState {
    New,
    Allocated,
    Pending,
    Assigned,
    Accepted,
    Preparing,
    Ready,
    Starting,
    Running,
    Complete,
    Shutdown,
    Failed,
    Rejected,
    Remove,
    Orphaned,
}

impl TaskState {
    /// The name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Allocated => "allocated",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }

    /// Whether the task has reached a terminal state.
    pub fn is_terminal(self) -> bool {
        self >= Self::Complete
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Tcp, Self::Udp, Self::Sctp].into_iter().find(|protocol| protocol.name() == name)
    }

    /// The name in Docker's API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// A container port that is published on its host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortStatus {
    pub protocol: Protocol,
    pub target: u16,
    pub published: u16,
}

/// The status of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskStatus {
    pub id: TaskId,
    pub slot: Slot,
    pub template: TemplateId,
    pub created: Wall,
    pub state: TaskState,
    /// When it entered `state`, by the wall clock of the node that runs it.
    pub since: Wall,
    /// The status message, in Swarm's wording where Swarm has one. Like the error, it is a [`short_reason`].
    #[serde(with = "crate::reason::encoding")]
    pub message: Reason,
    /// Why the task is not running.
    #[serde(with = "crate::reason::encoding::optional")]
    pub error: Option<Reason>,
    /// The container id assigned by Docker or by the process runtime.
    pub container: Option<String>,
    pub pid: Option<u32>,
    pub exit_code: Option<i32>,
    pub ports: Vec<PortStatus>,
}

impl TaskStatus {
    /// The status of a task that has no container yet.
    pub fn new(
        id: TaskId,
        slot: Slot,
        template: TemplateId,
        state: TaskState,
        created: Wall,
    ) -> Self {
        Self {
            id,
            slot,
            template,
            created,
            state,
            since: created,
            message: Reason::default(),
            error: None,
            container: None,
            pid: None,
            exit_code: None,
            ports: Vec::new(),
        }
    }

    /// Its message and its error.
    pub fn reasons_mut(&mut self) -> impl Iterator<Item = &mut Reason> {
        std::iter::once(&mut self.message).chain(&mut self.error)
    }

    /// Makes its encoding carry the sentences of its reasons instead of their values.
    pub fn reduce_to_sentences(&mut self) {
        for reason in self.reasons_mut() {
            *reason = Reason::Sentence(short_text(&reason.to_string()));
        }
    }

    /// Why the task's container is frozen, if it is.
    pub fn freeze_reason(&self) -> Option<&str> {
        match &self.error {
            Some(Reason::Remark(Remark::Frozen { cause })) => Some(cause),
            _ => None,
        }
    }

    /// Publishes the output of a failing health check in place of the message.
    pub fn attach_check_output(&mut self, output: Option<&str>) {
        if let Some(output) = output {
            self.message = short_reason(Activity::CheckOutput { output: output.to_owned() });
        }
    }

    /// Removes what [`Self::attach_check_output`] has added, and leaves a message that anyone may see.
    pub fn take_check_output(&mut self) -> Option<String> {
        let Reason::Activity(Activity::CheckOutput { output }) = &mut self.message else {
            return None;
        };
        let output = std::mem::take(output);
        self.message = match self.state {
            TaskState::Starting => Wait::HealthCheck.into(),
            TaskState::Running => Activity::Started.into(),
            _ => Activity::Ended.into(),
        };
        Some(output)
    }

    /// Whether the task got a container. Its state does not tell, because a task can be shut down while it waits.
    pub fn has_started(&self) -> bool {
        self.container.is_some()
    }

    /// Whether it was rejected because its host could not get an image.
    pub fn lacks_image(&self) -> bool {
        self.state == TaskState::Rejected
            && matches!(self.error, Some(Reason::Failed(Fault::NoSuchImage { .. })))
    }

    /// The source and progress of the image pull, while one is in progress.
    pub fn pull_progress(&self) -> Option<&Reason> {
        let is_pulling = self.state == TaskState::Preparing
            && !matches!(self.message, Reason::Activity(Activity::Preparing));
        is_pulling.then_some(&self.message)
    }

    /// Why the task is not running, or else the progress of its image pull.
    pub fn problem(&self) -> Option<&Reason> {
        self.error.as_ref().or(self.pull_progress())
    }
}

/// The longest message or error that a task status carries, in bytes: facts must stay small.
pub const MAX_TEXT_BYTES: usize = 240;

/// A detail of a reason is not truncated below this length, so that names stay whole.
const MIN_DETAIL_BYTES: usize = 64;

/// Replaces the middle of a truncated text.
const ELLIPSIS: &str = " … ";

/// Truncates a text to [`MAX_TEXT_BYTES`].
pub fn short_text(text: &str) -> String {
    truncate_middle(text, MAX_TEXT_BYTES)
}

/// Truncates the longest details of a reason, until its sentence fits into [`MAX_TEXT_BYTES`] or none of them is long.
pub fn short_reason(reason: impl Into<Reason>) -> Reason {
    let mut reason = reason.into();
    // The output of a program ends with a line break.
    if let Some(last) = reason.texts_mut().pop() {
        last.truncate(last.trim_end().len());
    }
    let mut excess = reason.to_string().len().saturating_sub(MAX_TEXT_BYTES);
    let mut texts = reason.texts_mut();
    texts.sort_by_key(|text| std::cmp::Reverse(text.len()));
    for text in texts {
        let limit = text.len().saturating_sub(excess).max(MIN_DETAIL_BYTES);
        if text.len() > limit {
            excess = excess.saturating_sub(text.len() - limit);
            *text = truncate_middle(text, limit);
        }
    }
    reason
}

/// Truncates a text to `max_bytes` by removing its middle, because the root cause comes last in a chain of errors.
pub fn truncate_middle(text: &str, max_bytes: usize) -> String {
    let text = text.trim();
    if text.len() <= max_bytes {
        return text.to_owned();
    }
    let part = max_bytes.saturating_sub(ELLIPSIS.len()) / 2;
    let head_end = text.floor_char_boundary(part);
    let tail_start = text.ceil_char_boundary(text.len() - part);
    format!("{}{ELLIPSIS}{}", text[..head_end].trim_end(), text[tail_start..].trim_start())
}

/// A node's statement that it runs a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub slot: Slot,
    pub epoch: Epoch,
    pub phase: Phase,
    /// Consecutive failed attempts of the current template on this node. The rollout coordinator reads it, and it shows
    /// other nodes why the slot is not ready.
    pub failures: u32,
    pub task: TaskStatus,
}

impl Claim {
    /// Whether its task is ready and not frozen.
    pub fn is_running(&self) -> bool {
        self.phase == Phase::Ready && self.task.freeze_reason().is_none()
    }

    /// Whether the node has released the slot because a record removes it. The claim lingers so that nodes that have
    /// not read the record yet do not see an orphan (see `slots::lingering`).
    pub fn is_lingering(&self) -> bool {
        self.task.state == TaskState::Remove
    }
}

/// The value of a [`membership::fact::FactKey::Claims`] fact: one part of a node's claims on a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimPart {
    pub claims: Vec<Claim>,
}

impl Versioned for ClaimPart {
    const TAG: u8 = b'c';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

/// The value of a [`membership::fact::FactKey::History`] fact: tasks that ended, newest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub ended: Vec<TaskStatus>,
}

impl Versioned for History {
    const TAG: u8 = b'h';
    const VERSION: u8 = 1;
    const LIMIT: usize = membership::fact::MAX_FACT_BYTES;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncation_keeps_the_start_and_the_end() {
        assert_eq!(short_text(" no such image \n"), "no such image");
        let long = format!("No such image: a ({}: no basic auth credentials)", "é".repeat(400));
        let short = short_text(&long);
        assert!(short.len() <= MAX_TEXT_BYTES && short.contains("é … é"), "{short}");
        assert!(short.starts_with("No such image: a ("), "{short}");
        assert!(short.ends_with(": no basic auth credentials)"), "{short}");
    }
}
