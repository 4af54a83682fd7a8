//! Executes the actions of a rollout, and shows it the progress of the services. [`shoal_release`] makes all decisions.

use std::time::{Duration, Instant};

use futures_util::future::LocalBoxFuture;
use membership::time::{self, Millis};
use shoal_model::io::answers::describe_check_output;
use shoal_model::io::progress::{ServiceProgress, TaskFailure};
use shoal_release::{Action, DeployStep, Options, Rollout, Timeout, Verdict, WriteError};
use tokio::time::sleep;

use super::progress::Display;
use crate::client::{Client, ClientError, Filters, decode};
use crate::escape;
use crate::exit::{Code, Failure};
use crate::interrupt;
use crate::lease;
use crate::output::note;
use crate::service::flags::WaitFlags;
use crate::service::logs::{self, LogFlags};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The share of the time that a node may spend on the queries of one rollout is the inverse of this.
const POLL_BACKOFF: u32 = 4;
/// A query that takes longer than this does not lengthen the pause further.
const SLOW_QUERY: Duration = Duration::from_millis(500);
const MAX_BATCH_TIME: Duration = Duration::from_secs(2);
const LOG_LINES: u64 = 20;

/// The result of a write: the node's warnings, or why it has failed.
pub(super) type Written = Result<Vec<String>, ClientError>;

pub(super) struct Driver<'a> {
    pub(super) client: &'a Client,
    /// Where the progress of the services is read.
    pub(super) path: String,
    pub(super) is_quiet: bool,
    pub(super) write: &'a dyn Fn(Action) -> LocalBoxFuture<'a, Written>,
}

pub(super) struct Finished {
    pub(super) verdict: Verdict,
    /// The exit code if the verdict is a failure.
    pub(super) code: Code,
}

pub(super) fn options_of(wait: &WaitFlags) -> Options {
    let timeout = wait.timeout.map_or(u32::MAX.into(), |limit| limit.as_millis() as u64);
    Options {
        timeout: Timeout::Total(Millis(timeout)),
        detach: wait.detach,
        is_rollback: false,
        may_go_back: false,
    }
}

impl Driver<'_> {
    /// The first signal interrupts the rollout between two writes, and the second ends this call.
    pub(super) async fn run(
        &self,
        steps: Vec<DeployStep>,
        options: Options,
    ) -> Result<Finished, Failure> {
        tokio::select! {
            biased;
            () = interrupt::repeated() => Err(Failure::not_converged(
                "interrupted twice; the cluster continues the updates that are stored"
            )),
            finished = interrupt::shield(self.drive(steps, options)) => finished,
        }
    }

    async fn drive(&self, steps: Vec<DeployStep>, options: Options) -> Result<Finished, Failure> {
        let (mut is_interrupted, mut has_just_removed) = (false, false);
        let started = Instant::now();
        let now = || time::Instant(started.elapsed().as_millis() as u64);
        let mut display = Display::new(steps.len(), self.is_quiet);
        let mut rollout = Rollout::new(steps, options, now(), self.read_progress().await?);
        let (mut code, mut pause) = (Code::NotConverged, Duration::ZERO);
        loop {
            let observed = Instant::now();
            // A slow write ends the batch, so that none is based on an old observation or an expired lease.
            while observed.elapsed() < MAX_BATCH_TIME {
                // A service that has made way for its successor cannot come back, so no signal may separate the two writes.
                let is_successor =
                    has_just_removed && matches!(rollout.next_action(), Some(Action::Submit(_)));
                if !is_interrupted && !is_successor && interrupt::signal().is_some() {
                    is_interrupted = true;
                    display.print_line("interrupted: going back where that is safe. Press Ctrl-C again to leave at once");
                    rollout.interrupt();
                }
                let Some(action) = rollout.next_action() else { break };
                let result = self.execute(&action, is_successor, &display).await;
                has_just_removed = matches!(action, Action::Remove(_)) && result.is_ok();
                if result == Err(ClientError::Cancelled) && !is_interrupted {
                    continue;
                }
                if let (Err(error), Action::Submit(_) | Action::Remove(_)) = (&result, &action) {
                    code = Failure::from(error.clone()).code;
                }
                rollout.report(now(), &action, result.map_err(describe_error));
                pause = Duration::ZERO;
            }
            if let Some(verdict) = rollout.verdict() {
                display.show(&rollout.describe(), true);
                drop(display);
                if let Some((service, task)) = rollout.failed_task() {
                    self.show_log(service, task).await;
                } else if let Verdict::Failed(shoal_release::DeployFailure {
                    service: Some(service),
                    ..
                }) = &verdict
                    && code == Code::NotConverged
                    && let Some(task) = self.find_unready_task(service).await
                {
                    self.show_log(service, &task).await;
                }
                if let Some((service, output)) = rollout.failed_check() {
                    note(escape::line(&format!("{service}: {}", describe_check_output(output))));
                }
                return Ok(Finished { verdict, code });
            }
            sleep(pause).await;
            let asked = Instant::now();
            let progress = self.read_progress().await?;
            pause = POLL_INTERVAL.max(asked.elapsed().min(SLOW_QUERY) * POLL_BACKOFF);
            rollout.observe(now(), progress);
            display.show(&rollout.describe(), false);
        }
    }

    async fn execute(
        &self,
        action: &Action,
        is_successor: bool,
        display: &Display,
    ) -> Result<(), ClientError> {
        let name = action.service().unwrap_or("the release");
        let write = (self.write)(action.clone());
        // Only the way back, and the successor of a removed service, may be written after a signal.
        let is_cancellable =
            !is_successor && matches!(action, Action::Submit(_) | Action::Remove(_));
        for warning in
            if is_cancellable { interrupt::unshield(write).await? } else { write.await? }
        {
            display.print_line(&format!("warning: {name}: {warning}"));
        }
        Ok(())
    }

    async fn read_progress(&self) -> Result<Vec<ServiceProgress>, ClientError> {
        decode(lease::read_patiently(self.client, || self.client.get(&self.path)).await?)
    }

    /// The latest task of a service, if it has started without becoming ready. It is only advice, so an error is ignored.
    async fn find_unready_task(&self, service: &str) -> Option<TaskFailure> {
        let tasks = self.client.tasks(&Filters::by("service", [service])).await.ok()?;
        let latest = tasks.iter().max_by_key(|task| &task.created_at)?;
        let (task, status) = (latest.id.clone(), &latest.status);
        let reason = status.error.as_deref().unwrap_or("it has not become ready").to_owned();
        matches!(status.state.as_str(), "starting" | "shutdown").then_some(TaskFailure {
            task,
            reason,
            has_started: true,
            ..TaskFailure::default()
        })
    }

    async fn show_log(
        &self,
        service: &str,
        TaskFailure { task, reason, has_started, .. }: &TaskFailure,
    ) {
        note(escape::line(&format!("task {task:.12} of {service}: {reason}")));
        if !has_started {
            return;
        }
        note("the end of its log, if it has one:");
        if let Err(error) =
            Box::pin(logs::run(self.client, &LogFlags::tail_of(task, LOG_LINES))).await
        {
            note(format!("cannot show the log: {error}"));
        }
    }
}

fn describe_error(error: ClientError) -> WriteError {
    WriteError {
        may_be_stored: error.is_temporary() && !error.is_unsent(),
        message: error.to_string(),
    }
}
