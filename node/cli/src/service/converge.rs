//! Waits for a service to converge by the rule of [`Convergence`], polling five times per second.
//!
//! As for the docker CLI, the replicas are ready when every desired slot has a running task with the current template, and tasks on
//! nodes that are down do not count. They must stay so for `--update-monitor`, or for one second if that is unset.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use membership::time::{self, Millis, Wall};
use shoal_model::io::progress::ServiceProgress;
use shoal_model::reason::{Obstacle, Reason};
use shoal_model::spec::{Mode, member_group, scale, schedule};
use shoal_release::{Convergence, StartPeriod};

use super::display::ProgressDisplay;
use super::flags::WaitFlags;
use crate::age;
use crate::client::docker::{Node, Service, Task};
use crate::client::{Client, Filters};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DEFAULT_STABLE_TIME: Millis = Millis::from_secs(1);

/// A service's progress towards its desired state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Progress {
    pub(super) desired: usize,
    /// For a job, the number of completed slots.
    pub(super) running: usize,
    /// For a job, the number of slots that failed and will not be retried.
    pub(super) failed: usize,
    job: bool,
    /// The reasons why tasks are not running, with the number of tasks for each.
    pub(super) reasons: BTreeMap<String, usize>,
    /// The line about a task that a restore holds until an operator resumes it.
    hold: Option<String>,
    /// The line about the failure of the command that runs before a deploy.
    failed_predeploy: Option<String>,
}

impl Progress {
    /// Keeps the line of an obstacle that ends the wait.
    fn note_obstacle(&mut self, reason: &Reason, line: &str) {
        let kept = match reason {
            Reason::Blocked(Obstacle::AwaitsResume { .. }) => &mut self.hold,
            Reason::Blocked(Obstacle::FailedPredeploy { .. }) => &mut self.failed_predeploy,
            _ => return,
        };
        kept.get_or_insert_with(|| line.to_owned());
    }

    /// Returns the word for the counted state.
    pub(super) fn counted_state(&self) -> &'static str {
        if self.job { "done" } else { "running" }
    }

    fn is_ready(&self, global: bool) -> bool {
        // A global service without tasks has not been scheduled yet.
        self.running == self.desired && !(global && self.desired == 0)
    }
}

/// The requested operation, which determines whether a rollback is a failure.
#[derive(Clone, Copy, Debug)]
enum Operation<'a> {
    /// A create, scale or update. Holds the service before the change, so that an earlier rollback is ignored.
    Change(Option<&'a Service>),
    Rollback,
    /// A start of services that were stopped for work on their data.
    Resume,
}

impl Operation<'_> {
    /// Whether the status shows that this operation failed and is being, or has been, rolled back. A fast rollback can
    /// complete between two polls.
    fn failed(self, service: &Service) -> bool {
        let started = |service: &Service| Some(service.update_status.as_ref()?.started_at.clone());
        let is_rollback = matches!(
            service.update_state(),
            "rollback_started" | "rollback_paused" | "rollback_completed"
        );
        match self {
            Self::Change(before) => is_rollback && before.and_then(started) != started(service),
            Self::Rollback | Self::Resume => false,
        }
    }

    /// Whether the operation runs a job now. A scheduled job runs only if it is forced to.
    fn runs_job(self, service: &Service) -> bool {
        let forced = |service: &Service| service.fields().task_template.force_update;
        service.fields().label(schedule::LABEL).unwrap_or_default().trim().is_empty()
            || matches!(self, Self::Change(Some(before)) if forced(service) > forced(before))
    }
}

/// Waits for convergence according to `flags`. `before` is the service before the change, or `None` for a new service.
pub(crate) async fn wait(
    client: &Client,
    id: &str,
    name: &str,
    before: Option<&Service>,
    flags: &WaitFlags,
) -> Outcome {
    wait_for(client, id, name, flags, Operation::Change(before)).await
}

/// Like [`wait`], but for a requested rollback, whose completion is a success.
pub(crate) async fn wait_for_rollback(
    client: &Client,
    id: &str,
    name: &str,
    flags: &WaitFlags,
) -> Outcome {
    wait_for(client, id, name, flags, Operation::Rollback).await
}

/// Like [`wait`], for a service that is started again. No update would pause, so it gives up if the tasks keep failing.
pub(crate) async fn wait_for_resume(client: &Client, id: &str, name: &str) -> Outcome {
    wait_for(client, id, name, &WaitFlags::default(), Operation::Resume).await
}

async fn wait_for(
    client: &Client,
    id: &str,
    name: &str,
    flags: &WaitFlags,
    operation: Operation<'_>,
) -> Outcome {
    if flags.detach {
        return Ok(());
    }
    let limit = async {
        match flags.timeout {
            Some(limit) => tokio::time::sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let display = ProgressDisplay::new(name, flags.quiet);
    let result = tokio::select! {
        biased;
        () = interrupt::received() => Err(Failure::not_converged(format!("stopped waiting; the change to {name} is stored and continues in the background. See `shoal service ps {name}`"))),
        done = watch(client, id, &display, operation) => done.map_err(|failure| match failure.code {
            Code::NotConverged => failure,
            _ => failure.with_state(format!("The change to {name} is stored, and continues if the service still exists. See `shoal service ps {name}`")),
        }),
        () = limit => Err(Failure::not_converged(format!("timed out waiting for {name} to converge; the change is stored and continues in the background. See `shoal service ps {name}`"),
        )),
    };
    display.finish();
    result
}

async fn watch(
    client: &Client,
    id: &str,
    display: &ProgressDisplay,
    operation: Operation<'_>,
) -> Outcome {
    let mut watcher = Watcher::new(client, id, display, operation);
    loop {
        let service = client.service(id).await?;
        let tasks =
            client.tasks(&Filters::by("service", [id]).and("_up-to-date", ["true"])).await?;
        let nodes = client.nodes().await?;
        let next = if service.job_status.is_some() {
            watcher.observe_job(&service, &tasks)?
        } else {
            watcher.observe_replicas(&service, &tasks, &nodes).await?
        };
        match next {
            Next::Done => return Ok(()),
            Next::PollAfter(pause) => tokio::time::sleep(pause).await,
        }
    }
}

/// How a wait goes on after a poll that has shown no failure.
enum Next {
    Done,
    PollAfter(Duration),
}

/// The state of one wait, which lasts from poll to poll.
struct Watcher<'a> {
    client: &'a Client,
    id: &'a str,
    display: &'a ProgressDisplay,
    operation: Operation<'a>,
    started: Instant,
    convergence: Convergence,
    replacement: HiddenReplacement,
    /// The ids of the failed tasks that have been counted.
    failed_tasks: BTreeSet<String>,
    /// The reason for the failure, if the update is rolled back while we wait.
    rollback_reason: Option<String>,
}

impl<'a> Watcher<'a> {
    fn new(
        client: &'a Client,
        id: &'a str,
        display: &'a ProgressDisplay,
        operation: Operation<'a>,
    ) -> Self {
        Self {
            client,
            id,
            display,
            operation,
            started: Instant::now(),
            convergence: Convergence::default(),
            replacement: HiddenReplacement::default(),
            failed_tasks: BTreeSet::new(),
            rollback_reason: None,
        }
    }

    /// A job is waited for until each of its slots has completed or has failed for good.
    fn observe_job(&self, service: &Service, tasks: &[Task]) -> Result<Next, Failure> {
        if !self.operation.runs_job(service) {
            return Ok(Next::Done);
        }
        let progress = job_progress(service, tasks);
        self.display.show(&progress, None);
        match progress {
            Progress { desired, running, .. } if desired == running => Ok(Next::Done),
            Progress { desired, running, failed: lost, .. } if desired == running + lost => {
                Err(Failure::not_converged(format!(
                    "{running} of {desired} slots completed; {lost} failed and exhausted the restart policy"
                )))
            }
            _ => Ok(Next::PollAfter(POLL_INTERVAL)),
        }
    }

    /// Any other service is waited for until its replicas have stayed ready, or until only an operator can make them so.
    async fn observe_replicas(
        &mut self,
        service: &Service,
        tasks: &[Task],
        nodes: &[Node],
    ) -> Result<Next, Failure> {
        let mut progress = progress(service, tasks, nodes);
        let is_ready = self.check_readiness(service, &mut progress).await;
        if self.report_hold(&progress) {
            return Ok(Next::Done);
        }
        if !is_ready {
            self.explain_replacement(service, &mut progress).await;
        }
        let awaits_promotion = self.follow_update(service, &mut progress)?;
        if awaits_promotion {
            return Ok(Next::Done);
        }
        let now = time::Instant(self.started.elapsed().as_millis() as u64);
        self.check_failed_tasks(service, tasks, now)?;
        Self::check_predeploy(&progress)?;
        self.count_down(service, &progress, is_ready, now)
    }

    /// Whether the replicas are ready at this moment. For a group, the node's reason for waiting replaces those in `progress`.
    async fn check_readiness(&self, service: &Service, progress: &mut Progress) -> bool {
        let Self { client, id, .. } = *self;
        let global = service.fields().mode.kind() == Mode::Global;
        let update = service.update_state();
        // An update is about to wake a sleeping service.
        let is_autoscaled = service.fields().label(scale::SCALE_LABEL).is_some();
        let is_waking = is_autoscaled && update == "updating" && progress.desired == 0;
        let mut is_ready = progress.is_ready(global) && !is_waking;
        // Only the node knows which members of a group are skipped, and which one an update waits for.
        if !is_ready
            && member_group::is_declared(&service.fields())
            && let Some(reported) = read_reported_progress(client, id).await
        {
            is_ready = reported.is_converged();
            if !reported.detail.is_empty() {
                progress.reasons = BTreeMap::from([(reported.detail, 1)]);
            }
        }
        is_ready
    }

    /// Prints why a service that was started again is still held. Returns whether it is.
    fn report_hold(&self, progress: &Progress) -> bool {
        let Self { display, operation, .. } = *self;
        if matches!(operation, Operation::Resume)
            && let Some(hold) = &progress.hold
        {
            display.print_line(hold);
            return true;
        }
        false
    }

    /// If no listed task says what an update is waiting for, asks the node.
    async fn explain_replacement(&mut self, service: &Service, progress: &mut Progress) {
        if service.update_state() == "updating"
            && progress.reasons.is_empty()
            && let Some(reported) = read_reported_progress(self.client, self.id).await
        {
            let reason = self.replacement.describe(service, &reported);
            progress.reasons.extend(reason.map(|text| (text, 1)));
        }
    }

    /// Shows the state of the service's update. Returns whether it waits for an operator's promotion, and fails if it has paused.
    fn follow_update(
        &mut self,
        service: &Service,
        progress: &mut Progress,
    ) -> Result<bool, Failure> {
        let Self { display, operation, .. } = *self;
        let update = service.update_state();
        let message = service.update_status.as_ref().map_or("", |status| &status.message);
        let gate = service.update_status.as_ref().map(|status| status.gate()).unwrap_or_default();
        match update {
            "paused" => {
                let name = service.name();
                return Err(Failure::not_converged(format!("service update paused: {message}")).with_state(format!("The new spec stays. Correct it with another update, or undo it with `shoal service rollback {name}`")));
            }
            "rollback_paused" => {
                return Err(Failure::not_converged(format!("service update paused: {message}")));
            }
            _ if self.rollback_reason.is_none() && operation.failed(service) => {
                display.print_line(&format!("rolling back: {message}"));
                self.rollback_reason = Some(message.to_owned());
            }
            "updating" if gate.awaits_promotion() => {
                display.print_line(message);
                return Ok(true);
            }
            "updating" if progress.running == 0 && progress.reasons.is_empty() => {
                progress.note_obstacle(&gate, message);
                progress.reasons.insert(message.to_owned(), progress.desired);
            }
            _ => {}
        }
        Ok(false)
    }

    /// Fails if tasks keep failing where no update would pause. A rollback that has completed does not pause if its tasks fail later.
    fn check_failed_tasks(
        &mut self,
        service: &Service,
        tasks: &[Task],
        now: time::Instant,
    ) -> Outcome {
        let failures = find_new_failures(tasks, &mut self.failed_tasks);
        let keep_failing = self.convergence.observe_failures(failures.len() as u32, Millis(now.0));
        let (true, Some(task)) = (keep_failing, failures.last()) else { return Ok(()) };
        let (name, reason) = (service.name(), task_reason(task));
        match self.operation {
            Operation::Change(_) => Ok(()),
            Operation::Rollback => Err(Failure::not_converged(format!(
                "the tasks of the earlier version keep exiting ({reason})"
            ))),
            Operation::Resume => {
                Err(Failure::not_converged(format!("the tasks of {name} keep failing ({reason})")))
            }
        }
    }

    /// Fails if the command that runs before a deploy has failed.
    fn check_predeploy(progress: &Progress) -> Outcome {
        // A new service has no update that could pause.
        if let Some(reason) = &progress.failed_predeploy {
            return Err(Failure::not_converged(reason.clone()));
        }
        Ok(())
    }

    /// Shows the progress, and ends the wait when the replicas have been ready for the stable time without a break.
    fn count_down(
        &mut self,
        service: &Service,
        progress: &Progress,
        is_ready: bool,
        now: time::Instant,
    ) -> Result<Next, Failure> {
        if !is_ready {
            self.convergence.restart_period();
            self.display.show(progress, None);
            return Ok(Next::PollAfter(POLL_INTERVAL));
        }
        let remaining = self.convergence.observe_ready(now, Wall(0), stable_time(service));
        let remaining = Duration::from_millis(remaining.0);
        self.display.show(progress, Some(remaining));
        match &self.rollback_reason {
            _ if !remaining.is_zero() => Ok(Next::PollAfter(remaining.min(POLL_INTERVAL))),
            None => Ok(Next::Done),
            Some(reason) => Err(Failure::not_converged(format!(
                "the update failed and was rolled back: {reason}"
            ))),
        }
    }
}

/// A host does not list the new task of a start-first update until it is ready. This has the number of ready replicas when the
/// wait for the current replacements began, and that time.
#[derive(Default)]
struct HiddenReplacement(Option<(u64, Instant)>);

impl HiddenReplacement {
    /// Says what the replacement is waiting for, if that is its image or its first check.
    fn describe(&mut self, service: &Service, reported: &ServiceProgress) -> Option<String> {
        if !reported.is_starting || !reported.detail.is_empty() {
            self.0 = None;
            return (!reported.downloads.is_empty()).then(|| reported.detail.clone());
        }
        self.0.take_if(|(ready, _)| *ready != reported.ready);
        let (_, since) = self.0.get_or_insert((reported.ready, Instant::now()));
        let elapsed = Millis(since.elapsed().as_millis() as u64);
        let period = StartPeriod::of(&service.fields()).describe(elapsed)?;
        Some(format!("starting, {period}"))
    }
}

/// The wait goes on without it, so an error is ignored.
async fn read_reported_progress(client: &Client, id: &str) -> Option<ServiceProgress> {
    let path = format!("/shoal/v1/services/{id}/progress");
    client.get_as::<Vec<ServiceProgress>>(&path).await.ok()?.pop()
}

/// Returns the failed tasks whose ids are not in `seen`, and adds them to it.
fn find_new_failures<'t>(tasks: &'t [Task], seen: &mut BTreeSet<String>) -> Vec<&'t Task> {
    let failed =
        tasks.iter().filter(|task| matches!(task.status.state.as_str(), "failed" | "rejected"));
    failed.filter(|task| seen.insert(task.id.clone())).collect()
}

fn stable_time(service: &Service) -> Millis {
    let nanos =
        service.fields().update_config.and_then(|config| u64::try_from(config.monitor).ok());
    nanos
        .filter(|nanos| *nanos > 0)
        .map_or(DEFAULT_STABLE_TIME, |nanos| Millis(nanos.div_ceil(1_000_000)))
}

/// Returns the position of a task state in Swarm's state order.
fn rank(state: &str) -> u8 {
    const ORDER: [&str; 15] = [
        "new",
        "allocated",
        "pending",
        "assigned",
        "accepted",
        "preparing",
        "ready",
        "starting",
        "running",
        "complete",
        "shutdown",
        "failed",
        "rejected",
        "remove",
        "orphaned",
    ];
    let at = ORDER.iter().position(|known| *known == state).unwrap_or(ORDER.len());
    u8::try_from(at).unwrap_or(u8::MAX)
}

fn progress(service: &Service, tasks: &[Task], nodes: &[Node]) -> Progress {
    let down = BTreeSet::from_iter(
        nodes.iter().filter(|node| node.is_down()).map(|node| node.id.as_str()),
    );
    let spec = service.fields();
    let (mode, start_period) = (&spec.mode, StartPeriod::of(&spec));
    let global = mode.kind() == Mode::Global;
    // Pick each slot's current task: lowest desired state first, then lowest observed state.
    let mut slots: BTreeMap<Slot<'_>, ((u8, u8), &Task)> = BTreeMap::new();
    for task in tasks {
        if down.contains(task.node()) {
            continue;
        }
        let slot = slot_of(task, global);
        let order = (rank(&task.desired_state), rank(&task.status.state));
        match slots.get(&slot) {
            Some((kept, _)) if *kept <= order => {}
            _ => {
                slots.insert(slot, (order, task));
            }
        }
    }
    let running_rank = rank("running");
    slots.retain(|_, ((desired, _), _)| *desired <= running_rank);
    let mut out = Progress {
        desired: if global {
            slots.len()
        } else {
            let replicas = mode.count().unwrap_or(1);
            usize::try_from(replicas).unwrap_or(usize::MAX)
        },
        ..Progress::default()
    };
    for ((_, state), task) in slots.values() {
        if *state == running_rank {
            out.running += 1;
        } else {
            let mut reason = task_reason(task);
            if *state == rank("starting") {
                let seconds = age::seconds_since(&task.status.timestamp);
                let elapsed = Millis::from_secs(seconds.unwrap_or(0).max(0).unsigned_abs());
                reason.extend(start_period.describe(elapsed).map(|period| format!(", {period}")));
            }
            out.note_obstacle(&task.status.reason(), &reason);
            *out.reasons.entry(reason).or_default() += 1;
        }
    }
    out
}

/// Returns the progress of a job's current iteration. A global job's total is the number of nodes that have a task.
fn job_progress(service: &Service, tasks: &[Task]) -> Progress {
    let iteration = service.job_status.as_ref().map(|job| job.job_iteration.index);
    let mode = service.fields().mode;
    let global = mode.kind() == Mode::GlobalJob;
    let complete = rank("complete");
    // Per slot, a completed task takes precedence over an active one, and that over a failed one.
    let mut slots: BTreeMap<Slot<'_>, (u8, &Task)> = BTreeMap::new();
    for task in tasks {
        if task.job_iteration.as_ref().map(|version| version.index) != iteration {
            continue;
        }
        let slot = slot_of(task, global);
        let state = rank(&task.status.state);
        let is_active = matches!(task.desired_state.as_str(), "complete" | "ready");
        let order = if state == complete {
            0
        } else if is_active {
            1
        } else {
            2
        };
        match slots.get(&slot) {
            Some((kept, _)) if *kept <= order => {}
            _ => _ = slots.insert(slot, (order, task)),
        }
    }
    let count = |expected: u8| slots.values().filter(|(order, _)| *order == expected).count();
    let total = mode.count();
    let mut out = Progress {
        // A global job that has not been scheduled yet is not complete.
        desired: match total {
            Some(total) => usize::try_from(total).unwrap_or(usize::MAX),
            None => slots.len().max(1),
        },
        running: count(0),
        failed: count(2),
        job: true,
        ..Progress::default()
    };
    for (_, task) in slots.values().filter(|(order, _)| *order > 0) {
        *out.reasons.entry(task_reason(task)).or_default() += 1;
    }
    out
}

/// A replicated service has one slot for each number, and a global one for each node.
type Slot<'a> = (Option<u64>, &'a str);

fn slot_of(task: &Task, is_global: bool) -> Slot<'_> {
    if is_global { (None, task.node()) } else { (task.slot, "") }
}

fn task_reason(task: &Task) -> String {
    let state = if task.status.state.is_empty() { "unknown" } else { &task.status.state };
    match &task.status.error {
        Some(error) if !error.is_empty() => format!("{state}: {error}"),
        _ => state.to_owned(),
    }
}
