//! Applies runtime reports to this node's slots: containers that started, became healthy or unhealthy, exited or
//! disappeared. Containers that belong to no current attempt are handled in `adopt`.
//!
//! Everything here is level-triggered: a [`ObservedContainer`] is the complete current state of one container, and applying it
//! twice changes nothing. The periodic resync (`List`) uses the same code as events.

use std::collections::BTreeSet;

use membership::id::{ServiceId, TaskId};
use membership::time::{Instant, Millis, Now};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, ObservedContainer, StartFailure,
};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::{Activity, Fault, Reason, Stop, Wait};
use shoal_model::slot::{SlotId, TaskState, short_reason};
use shoal_model::spec::{RestartCondition, RestartPolicy};

use crate::desired::services::Services;
use crate::tasks::engine_errors::engine_retry_delay;
use crate::tasks::own_slot::{Stage, StoppingTask, TaskRun};
use crate::tasks::watch::failed_watch;
use crate::tasks::{ExitCause, PendingAction, TaskExit, Tasks};

/// Delay before a failed stop is first retried.
const STOP_RETRY: Millis = Millis(3_000);

/// How long an ended task is remembered, so that a listing taken before it ended does not bring it back.
const ENDED_TASK_TTL: Millis = Millis(120_000);

/// The restart policy for an unknown or removed service: never restart.
pub(crate) const NO_RESTART: RestartPolicy = RestartPolicy {
    condition: RestartCondition::Never,
    delay: None,
    max_attempts: 0,
    window: None,
    max_delay: None,
};

pub(crate) fn restart_of(services: &Services, slot_id: SlotId) -> RestartPolicy {
    services.active_spec(slot_id.service).map_or(NO_RESTART, |spec| spec.restart)
}

impl Tasks {
    /// Handles the result of a runtime action.
    pub(crate) fn on_action_result(
        &mut self,
        id: ActionId,
        result: ActionResult,
        services: &Services,
        now: Now,
    ) {
        let Some(action) = self.in_flight.remove(&id) else { return };
        self.note_engine_result(&action, &result);
        match (action, result) {
            (PendingAction::Start(_, task), ActionResult::Started(found)) => {
                self.on_started(task, &found, services, now);
            }
            (
                PendingAction::Start(slot_id, task),
                ActionResult::StartFailed { reason: failure, message },
            ) => {
                self.start_failed(slot_id, task, failure, message, services, now);
            }
            (PendingAction::Prepare(slot_id, task), ActionResult::Prepared) => {
                self.on_prepared(slot_id, task, id);
            }
            (
                PendingAction::Prepare(slot_id, task),
                ActionResult::StartFailed { reason: failure, message },
            ) => {
                self.prepare_failed(slot_id, task, failure, message, services, now);
            }
            (PendingAction::Prepare(slot_id, task), other) => {
                let text = format!("unexpected runtime response to an image pull: {other:?}");
                let failure = StartFailure::EngineUnavailable;
                self.prepare_failed(slot_id, task, failure, text.into(), services, now);
            }
            (PendingAction::Stop(task), ActionResult::Stopped) => self.on_stopped(task, now.at),
            (PendingAction::Stop(task), ActionResult::StopFailed { .. }) => {
                self.stop_failed(task, now.at)
            }
            (PendingAction::List { requested_at }, ActionResult::Listed(found)) => {
                self.on_listed(requested_at, found, services, now);
            }
            (PendingAction::Check(slot_id, task), result) => {
                let result = match result {
                    ActionResult::Checked(result) => result,
                    _ => Outcome::Skipped.into(),
                };
                self.on_checked(slot_id, task, result, now.at);
            }
            // Handled by the modules that requested them.
            (PendingAction::Networks | PendingAction::Preload, _) => {}
            (PendingAction::Refresh { slot_id, task, digests: editions }, result) => {
                let failed = match &result {
                    ActionResult::Refreshed => None,
                    ActionResult::RefreshFailed { message } => Some(message.as_str()),
                    _ => Some("unexpected runtime response"),
                };
                self.on_refreshed(slot_id, task, editions, failed, now);
            }
            (PendingAction::Remove(_), ActionResult::Stopped) | (PendingAction::List { .. }, _) => {
            }
            // The next resync finds the container again.
            (PendingAction::Remove(task), _) => _ = self.failed_removals.insert(task),
            (PendingAction::Start(slot_id, task), other) => {
                let text = format!("unexpected runtime response to a start: {other:?}");
                self.start_failed(
                    slot_id,
                    task,
                    StartFailure::DidNotStart,
                    text.into(),
                    services,
                    now,
                );
            }
            (PendingAction::Stop(task), _) => self.stop_failed(task, now.at),
        }
    }

    fn on_started(
        &mut self,
        task: TaskId,
        found: &ObservedContainer,
        services: &Services,
        now: Now,
    ) {
        if let Some(stopping) = self.stopping.get_mut(&task) {
            // The task was cancelled while it was starting, or events have overtaken this response and it is draining.
            stopping.starting = false;
            stopping.status.container = Some(found.container.clone());
            self.issue_stops(now.at);
            return;
        }
        self.on_container(found, services, now);
    }

    fn start_failed(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        failure: StartFailure,
        message: Reason,
        services: &Services,
        now: Now,
    ) {
        if let Some(stopping) = self.stopping.get_mut(&task) {
            // Nothing runs, but a container may have been created: the stop finds it by name.
            stopping.starting = false;
            self.issue_stops(now.at);
            return;
        }
        // An engine that had timed out executed the first request after all. The task is running, and only the retry
        // failed, because the task itself has the name.
        let is_running =
            |run: &mut TaskRun| matches!(run.stage, Stage::AwaitingHealth | Stage::Ready);
        if self.run_mut(slot_id, task).is_some_and(is_running) {
            return;
        }
        let is_unanswered = failure == StartFailure::EngineUnavailable;
        // `None` means that the attempt has failed. Otherwise it is queued again, and waits for this.
        let awaited = match failure {
            StartFailure::EngineUnavailable => Some(Wait::Engine),
            StartFailure::NotMounted => Some(Wait::Mount),
            StartFailure::SecondWriter => Some(Wait::Data),
            StartFailure::NoNetworkProvider => Some(Wait::AnotherService),
            StartFailure::NoSuchImage | StartFailure::BadSpec | StartFailure::DidNotStart => None,
        };
        if let Some(awaited) = awaited {
            // This is not the task's fault. Retry after a delay, since the engine may still respond to other requests.
            if let Some(own) = self.slots.get_mut(&slot_id) {
                own.back_off_from_engine(self.settings.restart_delay, now.at);
            }
            if let Some(run) = self.run_mut(slot_id, task) {
                run.stage = Stage::Queued;
                run.start_unanswered |= is_unanswered;
                run.since = now.at;
                run.set_state(TaskState::Assigned, awaited, now.wall);
                run.status.error = Some(short_reason(message));
            }
            self.changed.insert(slot_id.service);
            return;
        }
        let state = if failure == StartFailure::DidNotStart {
            TaskState::Failed
        } else {
            TaskState::Rejected
        };
        let end = TaskExit { state, exit_code: None, reason: message, cause: ExitCause::Failed };
        // The engine may still execute an earlier request that it has not answered, so a stop has to follow.
        if self.run_mut(slot_id, task).is_some_and(|run| run.start_unanswered) {
            self.fail_and_stop(slot_id, task, end, None, services, now);
        } else {
            self.on_ended(slot_id, task, &end, restart_of(services, slot_id), now);
        }
    }

    /// Shortens the grace period of a service's tasks. `default` applies to those that have none of their own.
    pub(crate) fn limit_grace(&mut self, service: ServiceId, default: Millis, limit: Millis) {
        let slots = self.slots.iter_mut().filter(|(slot_id, _)| slot_id.service == service);
        for run in slots.flat_map(|(_, own)| own.runs_mut()) {
            run.stop_grace = Some(run.stop_grace.unwrap_or(default).min(limit));
        }
    }

    /// Handles the end of a stop, and lets the slots that were waiting for it start their next attempt.
    pub(crate) fn on_stopped(&mut self, task: TaskId, at: Instant) {
        let Some(stopping) = self.stopping.remove(&task) else { return };
        self.gone.insert(task, at);
        self.forget_pod(task);
        for (slot_id, own) in self.slots.iter_mut() {
            if own.waits_for == Some(task) {
                own.waits_for = None;
                self.changed.insert(slot_id.service);
            }
        }
        // A container that was stopped but kept for its logs is removed after all, if its slot no longer keeps it.
        let is_retained =
            self.retained.get(&stopping.slot_id).is_some_and(|retained| retained.task == task);
        if let Some(container) = stopping.status.container.clone()
            && stopping.retain
            && !is_retained
        {
            self.remove_container(task, container);
        }
        self.add_to_history(stopping.slot_id.service, stopping.status);
    }

    fn stop_failed(&mut self, task: TaskId, at: Instant) {
        if let Some(stopping) = self.stopping.get_mut(&task) {
            stopping.action = None;
            stopping.retry_at = at + engine_retry_delay(STOP_RETRY, stopping.tries);
        }
    }

    /// Applies the current state of one of this node's containers.
    pub(crate) fn on_container(
        &mut self,
        found: &ObservedContainer,
        services: &Services,
        now: Now,
    ) {
        self.resources.note(found.task, &found.generic_resources);
        self.note_containers(found);
        if self.stopping.contains_key(&found.task) {
            return;
        }
        if self.gone.contains_key(&found.task) {
            // An engine that had timed out may execute a create or start after the stop found nothing.
            if matches!(found.state, ContainerState::Running { .. }) {
                let slot_id = SlotId { service: found.service, slot: found.slot };
                self.stop_leftover(slot_id, found, services, now);
            } else if self.failed_removals.remove(&found.task)
                || found.state == ContainerState::Created
            {
                self.remove_container(found.task, found.container.clone());
            }
            return;
        }
        let Some(slot_id) = self.slot_of(found.task) else {
            // Only a listing shows whether the slot has a better container to adopt.
            match self.has_listed() {
                true => self.on_unknown_container(found, services, now),
                false => self.relist(now.at),
            }
            return;
        };
        self.set_paused(slot_id, found.task, found.state == ContainerState::Paused);
        match found.state {
            // Normal during a start. Also left by a crash between create and start.
            ContainerState::Created => {}
            ContainerState::Running { health } => {
                self.on_running(slot_id, found, health, services, now)
            }
            ContainerState::Paused => {}
            ContainerState::Exited { code, out_of_memory } => {
                self.on_exited(slot_id, found, code, out_of_memory, services, now);
            }
        }
    }

    /// Derives the stage and the status of an attempt from a report that its container is running.
    pub(crate) fn on_running(
        &mut self,
        slot_id: SlotId,
        found: &ObservedContainer,
        health: ContainerHealth,
        services: &Services,
        now: Now,
    ) {
        if health == ContainerHealth::Unhealthy {
            self.on_unhealthy(slot_id, found, services, now);
            return;
        }
        self.set_primary(slot_id, found.task, found.is_primary);
        let unready = (health == ContainerHealth::Unready)
            .then(|| short_reason(found.detail.clone().unwrap_or_default()));
        let Some(run) = self.run_mut(slot_id, found.task) else { return };
        if run.is_unstarted() || matches!(run.stage, Stage::Starting(_)) {
            run.since = now.at;
            run.running_since = Some(now.at);
        }
        // A task that is already ready stays so if its health check is reported as starting.
        let is_ready = unready.is_none() && (health != ContainerHealth::Starting || run.is_ready());
        let stage = if is_ready { Stage::Ready } else { Stage::AwaitingHealth };
        let check_output = if is_ready { None } else { found.check_output.clone() };
        let has_new_output = run.check_output != check_output;
        run.check_output = check_output;
        let changed = run.stage != stage
            || run.unready != unready
            || run.status.container.as_ref() != Some(&found.container);
        if std::mem::replace(&mut run.unready, unready).is_some() && run.unready.is_none() {
            // The start timeout begins now.
            run.since = now.at;
        }
        run.stage = stage;
        run.health_allowance = found.health_allowance;
        run.status.container = Some(found.container.clone());
        run.status.pid = found.pid.or(run.status.pid);
        run.status.ports.clone_from(&found.ports);
        run.status.error = run.note();
        if stage == Stage::Ready {
            run.set_state(TaskState::Running, Activity::Started, now.wall);
        } else if run.unready.is_some() {
            run.set_state(TaskState::Starting, Activity::Unready, now.wall);
        } else {
            run.set_state(TaskState::Starting, Wait::FirstHealthCheck, now.wall);
        }
        if changed {
            let status = run.status.clone();
            if let Some(own) = self.slots.get_mut(&slot_id) {
                own.unanswered_calls = 0;
            }
            self.log(slot_id, &status);
        } else if has_new_output {
            self.changed.insert(slot_id.service);
        }
    }

    /// Replaces the old task once the new attempt of a start-first update is available.
    pub(crate) fn complete_start_first(&mut self, slot_id: SlotId, services: &Services, now: Now) {
        // After a freeze, a report that the task is ready may be stale.
        if self.engine.has_stale_reports() {
            return;
        }
        let Some(own) = self.slots.get_mut(&slot_id) else { return };
        let spec = services.active_spec(slot_id.service);
        let is_available = |next: &TaskRun| {
            next.is_ready()
                && spec.is_none_or(|spec| spec.is_available(next.status.since, now.wall))
        };
        if !own.next.as_ref().is_some_and(is_available) {
            return;
        }
        own.failures = 0;
        let old = own.run.take();
        own.run = own.next.take();
        self.changed.insert(slot_id.service);
        if let Some(old) = old {
            let grace = grace_of(services, slot_id);
            self.stop_run(slot_id, old, now, &Stop::Replaced, grace);
        }
    }

    fn on_unhealthy(
        &mut self,
        slot_id: SlotId,
        found: &ObservedContainer,
        services: &Services,
        now: Now,
    ) {
        let Some(run) = self.run_mut(slot_id, found.task) else { return };
        run.check_output.clone_from(&found.check_output);
        let end = TaskExit {
            state: TaskState::Failed,
            exit_code: run.status.exit_code,
            reason: Fault::Unhealthy {
                cause: Box::new(found.detail.clone().unwrap_or(Fault::HealthCheck.into())),
            }
            .into(),
            cause: ExitCause::Failed,
        };
        self.fail_and_stop(slot_id, found.task, end, Some(found.container.clone()), services, now);
    }

    /// Ends an attempt whose container may be running, and stops that container. `container` is its id if it is known to
    /// have run. It is then retained for its logs.
    pub(super) fn fail_and_stop(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        end: TaskExit,
        container: Option<String>,
        services: &Services,
        now: Now,
    ) {
        let Some(run) = self.run_mut(slot_id, task) else { return };
        let retain = container.is_some();
        run.status.container = container;
        let mut status = run.status.clone();
        status.attach_check_output(run.check_output.as_deref());
        let addresses = run.addresses.clone();
        self.on_ended(slot_id, task, &end, restart_of(services, slot_id), now);
        status.state = end.state;
        status.error = Some(end.reason);
        // The next attempt may need its port or volume.
        if let Some(own) = self.slots.get_mut(&slot_id)
            && own.run.is_none()
        {
            own.waits_for = Some(task);
        }
        let stopping = StoppingTask::new(slot_id, status, grace_of(services, slot_id), now.at);
        self.enqueue_stop(StoppingTask { retain, addresses, ..stopping }, now.at);
    }

    pub(crate) fn on_exited(
        &mut self,
        slot_id: SlotId,
        found: &ObservedContainer,
        code: i32,
        out_of_memory: bool,
        services: &Services,
        now: Now,
    ) {
        if let Some(run) = self.run_mut(slot_id, found.task) {
            run.status.container = Some(found.container.clone());
            run.running_since.get_or_insert(now.at);
            // The exit explains more than a check that has failed before it.
            run.check_output = None;
        }
        // A completion that was recorded before the engine went down stays valid.
        let finished = services
            .get(slot_id.service)
            .is_some_and(|service| service.finished.contains(slot_id.slot));
        // An interruption is no failure. A clean exit counts as one if the task is a replacement that an update is
        // still testing.
        let end = if (found.interrupted || found.stopping) && !finished {
            let reason = Fault::Interrupted.into();
            let (state, cause) = (TaskState::Shutdown, ExitCause::Interrupted);
            TaskExit { state, exit_code: Some(code), reason, cause }
        } else if code == 0 && self.is_watched_replacement(slot_id, found.task) {
            TaskExit { exit_code: Some(code), ..failed_watch(Fault::ExitedEarly.into()) }
        } else {
            let end = exit_end(code, out_of_memory);
            TaskExit { reason: found.detail.clone().unwrap_or(end.reason), ..end }
        };
        self.on_ended(slot_id, found.task, &end, restart_of(services, slot_id), now);
    }

    /// Handles a container that was removed externally.
    pub(crate) fn on_container_removed(&mut self, task: TaskId, services: &Services, now: Now) {
        if self.stopping.contains_key(&task) {
            return;
        }
        self.forget_pod(task);
        let Some(slot_id) = self.slot_of(task) else { return };
        if let Some(run) = self.run_mut(slot_id, task) {
            if run.is_unstarted() || matches!(run.stage, Stage::Starting(_)) {
                return;
            }
            run.status.container = None;
        }
        let end = TaskExit {
            state: TaskState::Failed,
            exit_code: None,
            reason: Fault::ContainerRemoved.into(),
            cause: ExitCause::Failed,
        };
        self.on_ended(slot_id, task, &end, restart_of(services, slot_id), now);
    }

    /// Forgets tasks that ended so long ago that no late response can mention them.
    pub(crate) fn forget_gone(&mut self, at: Instant) {
        self.reclaim_generic();
        self.gone.retain(|_, since| at.since(*since) < ENDED_TASK_TTL);
        self.failed_removals.retain(|task| self.gone.contains_key(task));
        let own = self.slots.keys().map(|slot_id| slot_id.service);
        let stopping = self.stopping.values().map(|stopping| stopping.slot_id.service);
        let referenced: BTreeSet<ServiceId> = own.chain(stopping).collect();
        self.names.retain(|service, _| referenced.contains(service));
    }
}

pub(crate) fn grace_of(services: &Services, slot_id: SlotId) -> Millis {
    services
        .get(slot_id.service)
        .and_then(|s| s.spec.as_ref().ok())
        .map_or(Millis(10_000), |spec| spec.stop_grace)
}

fn exit_end(code: i32, out_of_memory: bool) -> TaskExit {
    let reason = match (code, out_of_memory) {
        (0, _) => Reason::default(),
        (code, false) => Fault::Exited { code }.into(),
        (code, true) => Fault::OutOfMemory { code }.into(),
    };
    let (state, cause) = match code {
        0 => (TaskState::Complete, ExitCause::Completed),
        _ => (TaskState::Failed, ExitCause::Failed),
    };
    TaskExit { state, exit_code: Some(code), reason, cause }
}
