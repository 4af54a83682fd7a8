//! Runs the hooks and probes of a task, for both runtimes. [`shoal_model::lifecycle::probing`] decides what runs when.
//!
//! If one failure cannot change a task's state, a plain HTTP response is read up to 20 ms after the request, together
//! with those of other tasks. The connection stays open until then.

mod connection;
mod primary;
mod redirect;
mod request;

use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use membership::id::TaskId;
use membership::time::Instant;
use shoal_model::io::runtime::ObservedContainer;
use shoal_model::lifecycle::Problem;
use shoal_model::lifecycle::probing::{Outcome, Prober, Progress, ROUTINE_DELAY};
use shoal_model::spec::lifecycle::{Action, Lifecycle};
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio_util::task::AbortOnDropHandle;

use self::primary::PrimaryProbing;
use super::MemoryFiles;

/// The name under which a task's progress is saved.
const PROGRESS: &str = "probes";
/// The time that a container has for its stop signal once the grace period is used up.
pub(super) const MIN_GRACE: Duration = Duration::from_secs(2);
/// All tasks share one clock, so that their probes can be aligned.
static EPOCH: LazyLock<tokio::time::Instant> = LazyLock::new(tokio::time::Instant::now);

/// A container or the process of a running task.
#[async_trait]
pub(super) trait Target: Send + Sync + 'static {
    /// `None` if the task has no network that this host can reach.
    fn address(&self) -> Option<IpAddr>;

    /// Runs a command, and kills it after `timeout`.
    async fn exec(&self, argv: &[String], timeout: Duration) -> Outcome;

    /// Whether the task cannot respond for a reason that is not its own.
    fn is_suspended(&self) -> bool;

    /// Whether an HTTP request follows redirects to the same host, like the kubelet's.
    fn follows_redirects(&self) -> bool {
        false
    }

    /// Reports the task's state to the core.
    async fn report(&self);
}

/// The probes of one task. They run until this is dropped.
#[derive(Debug)]
pub(super) struct Probing {
    verdict: Arc<Mutex<(Progress, Option<Problem>)>>,
    primary: Option<PrimaryProbing>,
    _running: AbortOnDropHandle<()>,
}

impl Probing {
    /// Starts the probes, or continues those of an earlier shoal process. Returns `None` if the task has none.
    pub(super) fn start(
        task: TaskId,
        sidecar: Option<&str>,
        lifecycle: &Arc<Lifecycle>,
        files: &Arc<MemoryFiles>,
        target: impl Target,
    ) -> Option<Self> {
        let name = progress_name(sidecar);
        let mut prober =
            Prober::new(lifecycle, files.load(task, &name).unwrap_or_default(), now())?;
        let verdict = Arc::new(Mutex::new((prober.progress(), prober.problem().cloned())));
        let (target, of_others) = (Arc::new(target), Arc::clone(&verdict));
        let has_started = move || locked(&of_others).0.has_started();
        let primary = PrimaryProbing::start(task, lifecycle, files, &target, has_started);
        let (shared, lifecycle, files) =
            (Arc::clone(&verdict), Arc::clone(lifecycle), Arc::clone(files));
        let running = spawn_task(async move {
            while let Some((due, check)) = prober.next() {
                tokio::time::sleep_until(*EPOCH + Duration::from_millis(due.0)).await;
                let Some((action, timeout)) = check.action(&lifecycle) else { return };
                let timeout = Duration::from_millis(timeout.0);
                let read_at = prober.is_routine().then(next_read_tick);
                let outcome = run_check(&*target, action, timeout, read_at).await;
                let before = prober.progress();
                prober.record(check, outcome, now());
                if prober.progress() != before {
                    files.save(task, &name, &prober.progress());
                }
                let current = (prober.progress(), prober.problem().cloned());
                let previous = std::mem::replace(&mut *locked(&shared), current.clone());
                if previous != current {
                    target.report().await;
                }
            }
        });
        Some(Self { verdict, primary, _running: AbortOnDropHandle::new(running) })
    }

    /// Makes the checks of a container that is about to start begin with its hook.
    pub(super) fn reset(task: TaskId, sidecar: Option<&str>, files: &MemoryFiles) {
        files.save(task, &progress_name(sidecar), &Progress::default());
        if sidecar.is_none() {
            PrimaryProbing::reset(task, files);
        }
    }

    pub(super) fn verdict(&self) -> (Progress, Option<Problem>) {
        locked(&self.verdict).clone()
    }

    pub(super) fn is_primary(&self) -> bool {
        self.primary.as_ref().is_some_and(PrimaryProbing::is_primary)
    }

    /// Adds the latest verdicts to the task's report.
    pub(super) fn apply(&self, found: &mut ObservedContainer) {
        found.is_primary = self.is_primary();
        if let (_, Some(problem)) = self.verdict() {
            problem.apply(found);
        }
    }
}

fn progress_name(sidecar: Option<&str>) -> String {
    sidecar.map_or(PROGRESS.to_owned(), |name| format!("{PROGRESS}-{name}"))
}

pub(super) fn now() -> Instant {
    Instant(u64::try_from(EPOCH.elapsed().as_millis()).unwrap_or(u64::MAX))
}

/// The responses to all routine probes that were sent together are read in one wakeup.
fn next_read_tick() -> tokio::time::Instant {
    *EPOCH + Duration::from_millis((now().0 + 1).next_multiple_of(ROUTINE_DELAY.0))
}

pub(super) fn timed_out(timeout: Duration) -> Outcome {
    Outcome::Failed(format!("no result within {timeout:?}"))
}

/// A command's output is left out: it may be secret, and every new text would be published to all nodes.
pub(super) fn exited(code: i64) -> Outcome {
    match code {
        0 => Outcome::Passed,
        126 | 127 => Outcome::Failed(format!("exit code {code}: the command cannot be run")),
        _ => Outcome::Failed(format!("exit code {code}")),
    }
}

/// Runs the task's [readiness check](Lifecycle::readiness_check) once, beside its periodic probes.
pub(super) async fn check_readiness(lifecycle: &Lifecycle, target: &impl Target) -> Outcome {
    let Some(probe) = lifecycle.readiness_check() else { return Outcome::Passed };
    run_check(target, &probe.action, Duration::from_millis(probe.timeout.0), None).await
}

async fn run_check(
    target: &impl Target,
    action: &Action,
    timeout: Duration,
    read_at: Option<tokio::time::Instant>,
) -> Outcome {
    match run(target, action, timeout, read_at).await {
        Outcome::Failed(_) if target.is_suspended() => Outcome::Skipped,
        outcome => outcome,
    }
}

async fn run(
    target: &impl Target,
    action: &Action,
    timeout: Duration,
    read_at: Option<tokio::time::Instant>,
) -> Outcome {
    if let Action::Exec(argv) = action {
        return target.exec(argv, timeout).await;
    }
    if let Action::Sleep(duration) = action {
        tokio::time::sleep(timeout.min(Duration::from_millis(duration.0))).await;
        return Outcome::Passed;
    }
    let Some(address) = target.address() else {
        return Outcome::Failed("the task has no address that its host can reach".to_owned());
    };
    let options = request::Options { follows_redirects: target.follows_redirects(), read_at };
    tokio::time::timeout(timeout, request::send(address, action, options))
        .await
        .unwrap_or_else(|_| timed_out(timeout))
}

/// Runs the pre-stop hook, if there is one, and returns the rest of the grace period. A failure does not prevent the stop.
pub(super) async fn run_pre_stop(
    task: TaskId,
    lifecycle: &Lifecycle,
    target: &impl Target,
    grace: Duration,
) -> Duration {
    let Some(action) = lifecycle.pre_stop.as_ref().filter(|_| !grace.is_zero()) else {
        return grace;
    };
    let began = tokio::time::Instant::now();
    if let Outcome::Failed(reason) = run(target, action, grace, None).await {
        tracing::warn!(%task, reason, "the pre-stop hook failed");
    }
    grace.saturating_sub(began.elapsed()).max(MIN_GRACE.min(grace))
}
