//! The state of each slot that this node claims: the current attempt, its replacement, and the results of earlier
//! attempts. This file has the data and simple queries; the transitions are in `Tasks`.

use std::net::Ipv4Addr;

use membership::id::{NetworkId, NodeId, TaskId};
use membership::member::Resources;
use membership::time::{Instant, Millis, Now, Wall};
use shoal_model::io::runtime::ActionId;
use shoal_model::reason::{Activity, Reason, Remark};
use shoal_model::slot::{
    Claim, Epoch, Phase, Slot, SlotId, TaskState, TaskStatus, TemplateId, short_reason,
};

use crate::tasks::checks::Checks;
use crate::tasks::engine_errors::engine_retry_delay;
use crate::tasks::files::ConfigDigests;
use crate::tasks::open_requests::RequestWait;
use crate::tasks::start::TaskSpec;
use crate::tasks::watch::Watch;

/// The progress of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The runtime is pulling its image. Its predecessor keeps running.
    Preparing(ActionId),
    /// Its image is present, so its predecessor may be stopped.
    Prepared,
    /// Waiting to start, because concurrent starts are limited.
    Queued,
    /// The runtime is starting it.
    Starting(ActionId),
    /// Its container is running but not healthy yet.
    AwaitingHealth,
    /// It is ready to serve.
    Ready,
}

/// One attempt to fill a slot.
#[derive(Clone, Debug)]
pub(crate) struct TaskRun {
    pub status: TaskStatus,
    pub task_spec: TaskSpec,
    pub stage: Stage,
    /// When it entered its current stage.
    pub since: Instant,
    /// When its container was first seen running.
    pub running_since: Option<Instant>,
    /// The contents of its replaced configs; `None` if an earlier process of this node started it.
    pub config_digests: Option<ConfigDigests>,
    /// Earliest time to retry replacing its files.
    pub refresh_at: Instant,
    /// Its addresses on cluster networks; empty until it is started.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// Why it was created. It is taken when its start is recorded.
    pub reason: Option<String>,
    /// A note shown in its status while it runs.
    pub remark: Option<Reason>,
    /// Why it is not ready, while it waits for a probe, a hook or one of its other containers.
    pub unready: Option<Reason>,
    /// The result of its failing health check, while it is not ready.
    pub check_output: Option<String>,
    /// Its `stop_grace_period`, which outlives its service. Unknown for some adopted tasks of an older template.
    pub stop_grace: Option<Millis>,
    /// Another task needs its capacity, so its stop does not wait for open requests.
    pub is_preempted: bool,
    /// The resources reserved for it. They also outlive the service.
    pub reservation: Resources,
    /// A start got no response from the engine, which may still execute it.
    pub start_unanswered: bool,
    /// The time that its container's health check may take for a first result, as the runtime has reported it.
    pub health_allowance: Millis,
    /// It may not start yet, because of its service's start order or predeploy job.
    pub awaits_dependencies: bool,
    /// It was observed to be frozen after its lease had expired.
    pub is_fenced: bool,
    /// The engine reports its container as paused.
    pub is_paused: bool,
    /// The runtime reports that it passes its primary probe.
    pub is_primary: bool,
    pub checks: Checks,
    /// Set from its first readiness in a watched update until that update ends.
    pub watch: Option<Watch>,
}

impl TaskRun {
    /// Creates a queued attempt.
    pub(crate) fn new(id: TaskId, slot: Slot, task_spec: TaskSpec, now: Now) -> Self {
        let status = TaskStatus {
            message: Activity::Queued.into(),
            ..TaskStatus::new(id, slot, task_spec.template, TaskState::Assigned, now.wall)
        };
        Self {
            status,
            task_spec,
            stage: Stage::Queued,
            since: now.at,
            running_since: None,
            config_digests: None,
            refresh_at: now.at,
            addresses: Vec::new(),
            reason: None,
            remark: None,
            unready: None,
            check_output: None,
            stop_grace: None,
            is_preempted: false,
            reservation: Resources::default(),
            start_unanswered: false,
            health_allowance: Millis::ZERO,
            awaits_dependencies: false,
            is_fenced: false,
            is_paused: false,
            is_primary: false,
            checks: Checks::default(),
            watch: None,
        }
    }

    pub(crate) fn id(&self) -> TaskId {
        self.status.id
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.stage == Stage::Ready
    }

    /// The error of a running task.
    pub(crate) fn note(&self) -> Option<Reason> {
        self.unready.clone().or_else(|| self.remark.clone())
    }

    /// Whether its update waits for capacity, for a host that satisfies the constraints, or for other tasks.
    pub(crate) fn has_blocked_update(&self) -> bool {
        matches!(
            self.remark,
            Some(Reason::Remark(
                Remark::UpdateLacksCapacity
                    | Remark::UpdateLacksHost
                    | Remark::UpdateLacksDependency
                    | Remark::UpdateFailing
            ))
        )
    }

    /// Whether no container has been requested for it yet.
    pub(crate) fn is_unstarted(&self) -> bool {
        matches!(self.stage, Stage::Preparing(_) | Stage::Prepared | Stage::Queued)
    }

    /// Whether it must be stopped through the engine before another attempt starts.
    pub(crate) fn may_have_container(&self) -> bool {
        self.start_unanswered || !self.is_unstarted()
    }

    pub(crate) fn set_state(&mut self, state: TaskState, message: impl Into<Reason>, wall: Wall) {
        if self.status.state != state {
            self.status.since = wall;
        }
        self.status.state = state;
        self.status.message = message.into();
    }
}

/// A slot that this node claims.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnSlot {
    /// The number that orders the claims on this slot. A new claim gets a higher one than any that its node knows of.
    pub epoch: Epoch,
    /// When this process claimed the slot, or found its container.
    pub claimed_at: Instant,
    /// The current attempt; `None` during a restart delay or while its predecessor is stopping.
    pub run: Option<TaskRun>,
    /// The attempt that replaces `run` once it is ready (start-first) or once its image is on this host (stop-first).
    pub next: Option<TaskRun>,
    /// The attempt that must be gone before another may start (stop-first updates, host ports).
    pub waits_for: Option<TaskId>,
    /// Consecutive failed attempts.
    pub failures: u32,
    /// Consecutive attempts that exited with 0 soon after their start. They add to the backoff, but are no failures.
    pub early_exits: u32,
    /// Consecutive starts and pulls that the engine has not answered. They have their own backoff, and are no failures.
    pub unanswered_calls: u32,
    /// The times of failed attempts, for the spec's limit within a window.
    pub failed_at: Vec<Instant>,
    /// No attempt starts before this.
    pub not_before: Instant,
    /// The node that still serves the slot and that this claim replaces start-first.
    pub replaces: Option<NodeId>,
    /// Whether that node had to release the slot when the claim was made, because it was drained or excluded by a
    /// constraint.
    pub evacuates: bool,
    /// Whether rebalancing has made the claim, and the previous owner has not released the slot yet.
    pub rebalances: bool,
    /// Whether the slot's owner is only suspected so far. The claim is not published until the verdict.
    pub is_provisional: bool,
    /// Whether the slot is released once its task has stopped, so that another host with its data can take it.
    pub handing_over: bool,
    /// The name of the host that has to load the image before the task stops for a move.
    pub awaits_image_on: Option<String>,
    /// The final status, once the slot has completed.
    pub outcome: Option<TaskStatus>,
    /// The last ended attempt, reported while there is no current one.
    pub last: Option<TaskStatus>,
    /// Whether the claim was recovered from a container that had already ended. An earlier process may have claimed the
    /// slot again since, so the next attempt uses a new epoch.
    pub recovered: bool,
    /// Set from the deletion of its pod until the next attempt.
    pub is_deleted: bool,
    /// Whether its replicated volume is not writable here yet, which blocks the start.
    pub awaits_volume: bool,
    /// For jobs: no task starts before this time, so that a better concurrent claim can arrive.
    pub await_claims_until: Option<Instant>,
    /// For jobs: when the slot's completion was first seen in the records.
    pub recorded: Option<Instant>,
}

impl OwnSlot {
    pub(crate) fn new(epoch: Epoch, at: Instant) -> Self {
        Self { epoch, claimed_at: at, not_before: at, ..Self::default() }
    }

    /// Delays the next request to an engine that has not answered the last one.
    pub(crate) fn back_off_from_engine(&mut self, first_delay: Millis, at: Instant) {
        self.unanswered_calls = self.unanswered_calls.saturating_add(1);
        self.not_before = at + engine_retry_delay(first_delay, self.unanswered_calls);
    }

    pub(crate) fn phase(&self) -> Phase {
        if self.outcome.is_some() {
            Phase::Complete
        } else if self.is_ready() {
            Phase::Ready
        } else {
            Phase::Starting
        }
    }

    /// Whether a task was started or the slot has completed. Any other container found for the slot is then a
    /// duplicate.
    pub(crate) fn is_taken(&self) -> bool {
        self.outcome.is_some() || self.run.as_ref().is_some_and(|run| !run.is_unstarted())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.run.as_ref().is_some_and(TaskRun::is_ready)
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = &TaskRun> {
        self.run.iter().chain(self.next.iter())
    }

    pub(crate) fn runs_mut(&mut self) -> impl Iterator<Item = &mut TaskRun> {
        self.run.iter_mut().chain(self.next.iter_mut())
    }

    /// The claim to publish: this node's statement that it runs the slot, with the status of one task. `None` if the
    /// slot has no task to show.
    pub(crate) fn claim(&self, slot: Slot) -> Option<Claim> {
        let task = self
            .outcome
            .as_ref()
            .or(self.serving_run().map(|r| &r.status))
            .or(self.next.as_ref().map(|r| &r.status))
            .or(self.last.as_ref())?;
        let mut task = task.clone();
        // A status has only one message and one error, so the notes below take their place.
        if self.rebalances && self.is_ready() {
            task.message = Activity::Rebalancing.into();
        }
        if let Some(host) = &self.awaits_image_on
            && self.is_ready()
        {
            task.error = Some(short_reason(Remark::MoveAwaitsImage { host: host.clone() }));
        }
        if let Some(cause) = self.serving_run().and_then(TaskRun::freeze_reason) {
            task.error = Some(Remark::Frozen { cause: cause.to_owned() }.into());
        }
        // The replacement attempt is not published, but its pull progress explains why the update is waiting.
        let progress = self.next.as_ref().and_then(|next| next.status.pull_progress());
        if let Some(progress) = progress
            && self.run.is_some()
            && task.error.is_none()
        {
            let progress = Box::new(progress.clone());
            task.error = Some(short_reason(match *progress {
                // The download has not begun.
                Reason::Waiting(_) => Remark::UpdateDelayed { reason: progress },
                _ => Remark::UpdateAwaitsDownload { progress },
            }));
        }
        let unready = self.next.as_ref().and_then(|next| next.unready.as_ref());
        if let Some(reason) = unready
            && self.run.is_some()
            && task.error.is_none()
        {
            let reason = Box::new(reason.clone());
            task.error = Some(short_reason(Remark::UnreadyReplacement { reason }));
        }
        task.attach_check_output(self.runs().find_map(|run| run.check_output.as_deref()));
        if let Some(run) = self.serving_run() {
            run.show_watch(&mut task);
        }
        Some(Claim { slot, epoch: self.epoch, phase: self.phase(), failures: self.failures, task })
    }
}

/// A container that is being stopped.
#[derive(Clone, Debug)]
pub(crate) struct StoppingTask {
    pub slot_id: SlotId,
    pub status: TaskStatus,
    pub grace: Millis,
    /// The stop action in flight; `None` while waiting for `retry_at`.
    pub action: Option<ActionId>,
    pub retry_at: Instant,
    /// How often the stop has been issued.
    pub tries: u32,
    /// Set if open HTTP requests may postpone `retry_at`.
    pub request_wait: Option<RequestWait>,
    /// Whether it was cancelled while starting. It is stopped as soon as the start returns.
    pub starting: bool,
    /// Whether the stop was decided on container states that may be stale. Its reason may no longer hold, so the container
    /// is inspected and the decision re-evaluated first.
    pub reevaluate: bool,
    /// Whether the stopped container stays for its logs, which explain why it was not healthy.
    pub retain: bool,
    /// These addresses are not reused until the container is gone.
    pub addresses: Vec<(NetworkId, Ipv4Addr)>,
    /// The named volumes of a leftover container, whose service may no longer exist.
    pub volumes: Vec<String>,
    /// Stays reserved until the container is gone, even if its service is removed.
    pub reservation: Resources,
}

impl StoppingTask {
    /// Creates an entry that is due to be stopped at `at`.
    pub(crate) fn new(slot_id: SlotId, status: TaskStatus, grace: Millis, at: Instant) -> Self {
        Self {
            slot_id,
            status,
            grace,
            action: None,
            retry_at: at,
            tries: 0,
            request_wait: None,
            starting: false,
            reevaluate: false,
            retain: false,
            addresses: Vec::new(),
            volumes: Vec::new(),
            reservation: Resources::default(),
        }
    }

    /// Whether the stop may be issued once `retry_at` is reached.
    pub(crate) fn is_waiting(&self) -> bool {
        self.action.is_none() && !self.starting && !self.reevaluate
    }
}

/// A claim that is still published for a slot that was released because no node should run it.
#[derive(Clone, Debug)]
pub(crate) struct LingeringClaim {
    pub claim: Claim,
    /// When the claim expires.
    pub until: Instant,
}

/// The newest exited container of a slot. It is retained for its logs, and because its label is the only durable record
/// of the epoch under which this node last owned the slot.
#[derive(Clone, Debug)]
pub(crate) struct RetainedContainer {
    pub task: TaskId,
    pub template: TemplateId,
    pub container: String,
    pub epoch: Epoch,
    pub created: Wall,
}
