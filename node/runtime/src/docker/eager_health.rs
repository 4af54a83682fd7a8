//! Runs the health check of a starting container until the engine has a verdict, so that the task need not wait for the engine's interval.
//!
//! The engine's `StartInterval` is no substitute: it needs Docker 25 and a start period, has no backoff, and keeps its pace on an
//! overloaded host. These checks only make a task ready sooner. Their failures do not count, and they end with the engine's
//! first verdict. A pass does not count while the container may be initialising [fresh storage](super::fresh_storage).
//!
//! A pass is provisional: the checks go on, and a failure withdraws it. An update that is still being monitored thus notices a version
//! that works only for its first seconds. The engine does not know of the pass, so it ignores its own failures for the whole start
//! period. A pass is therefore also [withdrawn](health::has_failed_since) after as many of them as would have made the container unhealthy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bollard::models::{ContainerConfig, ContainerInspectResponse, ContainerSummary};
use membership::time::Wall;
use shoal_model::io::runtime::{ContainerHealth, ContainerState, ObservedContainer, StartTask};
use shoal_model::lifecycle::Problem;
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::reason::Unready;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::time::{Instant, sleep};

use super::check::{DEFAULT_DURATION, duration, health_command};
use super::check_output::{self, FailedCheck};
use super::fresh_storage::Storage;
use super::probes::ContainerTarget;
use super::{RuntimeState, auxiliary, health};
use crate::MemoryFiles;
use crate::probes::Target;

/// The names under which a task's pass and the timing of its checks are saved for the next shoal process.
const SAVED_PASS: &str = "health-pass";
const SAVED_START_INTERVAL: &str = "health-start-interval";
const SAVED_NEW_VERSION: &str = "health-new-version";
/// The delay of the first check of a version that an update without a watch introduces. If that works only for its first moments, it must not replace
/// the other replicas meanwhile. It is a little shorter than the common interval of 5 s, which makes up for the time to report the pass.
const NEW_VERSION_DELAY: Duration = Duration::from_secs(4);
/// For this long after a check of the core's has passed, none is needed here. A watch asks for one about every second.
const PASS_LIFETIME: Duration = Duration::from_millis(1_500);
/// As with a command probe, the pause between two checks is an eighth of the time so far, and at least this long.
const MIN_PAUSE: Duration = Duration::from_millis(200);
const AGE_DIVISOR: u32 = 8;
/// A pause is also this many times as long as the last check, so that an expensive one does not slow the start down.
const COST_FACTOR: u32 = 2;
/// The shortest interval at which a pass is checked again, and the engine's results are read. It sends no events for them.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Pending,
    Passed(Wall),
    Withdrawn,
}

/// The containers that the engine has no verdict on, by id. When one is removed here, its check in progress still completes,
/// because a command that is abandoned is not killed at its timeout.
#[derive(Debug, Default)]
pub(super) struct EagerChecks(Mutex<BTreeMap<String, Checked>>);

#[derive(Debug)]
struct Checked {
    verdict: Arc<Mutex<Verdict>>,
    /// Set while the latest check has failed.
    failure: Option<FailedCheck>,
    /// When a [check of the core's](super::check) last passed.
    passed_at: Option<Instant>,
}

impl EagerChecks {
    pub(super) fn forget(&self, container: &str) {
        locked(&self.0).remove(container);
    }

    pub(super) fn failure(&self, container: &str) -> Option<FailedCheck> {
        locked(&self.0).get(container)?.failure.clone()
    }

    pub(super) fn note_pass(&self, container: &str) {
        if let Some(checked) = locked(&self.0).get_mut(container) {
            checked.passed_at = Some(Instant::now());
        }
    }

    fn has_just_passed(&self, container: &str) -> bool {
        locked(&self.0).get(container).is_some_and(|checked| {
            checked.failure.is_none()
                && checked.passed_at.is_some_and(|at| at.elapsed() < PASS_LIFETIME)
        })
    }

    fn set_failure(&self, container: &str, failure: Option<FailedCheck>) {
        if let Some(checked) = locked(&self.0).get_mut(container) {
            checked.failure = failure;
        }
    }

    pub(super) fn retain_listed(&self, listed: &[ContainerSummary]) {
        let ids: BTreeSet<&str> = listed.iter().filter_map(|one| one.id.as_deref()).collect();
        locked(&self.0).retain(|id, _| ids.contains(id.as_str()));
    }
}

/// Saves what the container of a task that is about to start will not show. An engine before Docker 25 drops `start_interval`.
pub(super) fn save_timing(files: &MemoryFiles, task: &StartTask) {
    let check = task.task_template.container().healthcheck.as_ref();
    if let Some(check) = check.filter(|check| check.start_interval > 0) {
        files.save(task.task, SAVED_START_INTERVAL, &check.start_interval);
    }
    if task.is_new_version {
        files.save(task.task, SAVED_NEW_VERSION, &true);
    }
}

/// Keeps the checks running while the engine has no verdict, and adds theirs to the report. `found` has the engine's state.
pub(super) fn summarize(
    shared: &RuntimeState,
    inspected: &ContainerInspectResponse,
    found: &mut ObservedContainer,
) {
    let is_starting = found.state == ContainerState::Running { health: ContainerHealth::Starting };
    let config = match &inspected.config {
        Some(config) if is_starting && !found.stopping => config,
        _ => return shared.eager_checks.forget(&found.container),
    };
    // Only the health of a pod's main container counts.
    if auxiliary::main_of(config.labels.as_ref()).is_some() {
        return;
    }
    let mut all = locked(&shared.eager_checks.0);
    let entry = all.entry(found.container.clone()).or_insert_with(|| Checked {
        verdict: start(shared, config, Storage::of(inspected), found),
        failure: None,
        passed_at: None,
    });
    let mut verdict = locked(&entry.verdict);
    if let Verdict::Passed(at) = *verdict
        && health::has_failed_since(inspected, at, !found.volumes.is_empty())
    {
        *verdict = Verdict::Withdrawn;
    }
    match *verdict {
        Verdict::Pending => {}
        Verdict::Passed(_) => {
            found.state = ContainerState::Running { health: ContainerHealth::Healthy };
        }
        Verdict::Withdrawn => Problem::unready(Unready::HealthWithdrawn).apply(found),
    }
}

/// Starts the checks of a container, or continues from the pass that an earlier shoal process has saved.
fn start(
    shared: &RuntimeState,
    config: &ContainerConfig,
    storage: Storage,
    found: &ObservedContainer,
) -> Arc<Mutex<Verdict>> {
    // The main container of a pod may have been replaced since.
    let saved: Option<(String, Wall)> = shared.files.load(found.task, SAVED_PASS);
    let saved = saved.filter(|(container, _)| *container == found.container);
    let has_passed = saved.is_some();
    let verdict =
        Arc::new(Mutex::new(saved.map_or(Verdict::Pending, |(_, at)| Verdict::Passed(at))));
    if let Some(plan) = Plan::of(config, shared.files.load(found.task, SAVED_START_INTERVAL)) {
        let target = ContainerTarget::new(shared, found, None);
        let verdict = Arc::downgrade(&verdict);
        let is_new_version =
            !has_passed && shared.files.load(found.task, SAVED_NEW_VERSION) == Some(true);
        let plan = if is_new_version { plan.for_new_version() } else { plan };
        spawn_task(async move {
            let check = || {
                let is_pending =
                    verdict.upgrade().is_some_and(|verdict| *locked(&verdict) == Verdict::Pending);
                check_once(&target, &plan, is_pending.then_some(&storage))
            };
            let report = || target.report();
            run(&plan, &verdict, check, report).await;
        });
    }
    verdict
}

#[derive(Debug, PartialEq, Eq)]
struct Plan {
    argv: Vec<String>,
    timeout: Duration,
    /// The time between the engine's own checks.
    interval: Duration,
    start_interval: Option<Duration>,
    first_pause: Option<Duration>,
}

impl Plan {
    /// `config` has the check in which the engine has merged those of the spec and the image, and `start_interval` is the
    /// spec's, in nanoseconds. Returns `None` if there is no check, or if the engine runs it at the user's `start_interval`.
    fn of(config: &ContainerConfig, start_interval: Option<i64>) -> Option<Self> {
        let check = config.healthcheck.as_ref()?;
        if duration(check.start_interval).is_some() && duration(check.start_period).is_some() {
            return None;
        }
        let (argv, timeout) = health_command(config)?;
        let start_interval = duration(check.start_interval).or(duration(start_interval));
        Some(Self {
            argv,
            timeout,
            interval: duration(check.interval).unwrap_or(DEFAULT_DURATION),
            start_interval,
            first_pause: start_interval,
        })
    }

    fn for_new_version(self) -> Self {
        Self { first_pause: self.start_interval.or(Some(NEW_VERSION_DELAY)), ..self }
    }

    /// The pause after a check. `None` if the engine checks as often by itself.
    fn pause(&self, age: Duration, cost: Duration) -> Option<Duration> {
        let pause = self.start_interval.unwrap_or(MIN_PAUSE.max(age / AGE_DIVISOR));
        Some(pause.max(cost * COST_FACTOR)).filter(|pause| *pause < self.interval)
    }
}

#[derive(Clone, Copy, Debug)]
enum Attempt {
    Passed(Wall),
    /// It has failed after this time.
    Failed(Duration),
    NotRun,
}

/// Runs the check unless the engine has better things to do, and saves a pass before anyone learns of it. `storage` is set until
/// the first pass.
async fn check_once(target: &ContainerTarget, plan: &Plan, storage: Option<&Storage>) -> Attempt {
    let Some(shared) = target.shared.upgrade() else { return Attempt::NotRun };
    let Some(permit) = shared.limiter.acquire_check().await else { return Attempt::NotRun };
    if shared.engine.is_slow()
        || target.is_suspended()
        || shared.eager_checks.has_just_passed(&target.container)
    {
        return Attempt::NotRun;
    }
    let began = Instant::now();
    match target.exec_with_output(&plan.argv, plan.timeout).await {
        (Outcome::Passed, _) => shared.eager_checks.set_failure(&target.container, None),
        (Outcome::Failed(reason), output) if !target.is_suspended() => {
            let text = check_output::describe(&reason, &String::from_utf8_lossy(&output));
            let failure = FailedCheck { ended: wall_now(), text };
            shared.eager_checks.set_failure(&target.container, Some(failure));
            return Attempt::Failed(began.elapsed());
        }
        _ => return Attempt::NotRun,
    }
    drop(permit);
    if let Some(storage) = storage
        && storage.may_be_initialising().await
    {
        return Attempt::Failed(began.elapsed());
    }
    let at = wall_now();
    shared.files.save(target.task, SAVED_PASS, &(&target.container, at));
    Attempt::Passed(at)
}

/// Repeats the check, and has the container inspected while there is a pass and when it is withdrawn. Ends when `verdict` is dropped.
async fn run<C: Future<Output = Attempt>, R: Future<Output = ()>>(
    plan: &Plan,
    verdict: &Weak<Mutex<Verdict>>,
    check: impl Fn() -> C,
    report: impl Fn() -> R,
) {
    let read = || verdict.upgrade().map(|verdict| *locked(&verdict));
    let write = |new: Verdict| verdict.upgrade().map(|verdict| *locked(&verdict) = new);
    let since = Instant::now();
    if let Some(first_pause) = plan.first_pause {
        sleep(first_pause.min(plan.interval)).await;
    }
    while let Some(before) = read() {
        let (had_passed, began) = (matches!(before, Verdict::Passed(_)), Instant::now());
        let (after, cost) = match check().await {
            Attempt::Passed(at) => (Verdict::Passed(at), began.elapsed()),
            Attempt::Failed(cost) if had_passed => (Verdict::Withdrawn, cost),
            Attempt::Failed(cost) => (before, cost),
            Attempt::NotRun => (before, Duration::ZERO),
        };
        if after != before {
            write(after);
        }
        let has_passed = matches!(after, Verdict::Passed(_));
        if had_passed || has_passed {
            report().await;
        }
        match plan.pause(since.elapsed(), cost) {
            pause if has_passed => {
                sleep(pause.unwrap_or(plan.interval).max(MIN_POLL_INTERVAL)).await
            }
            Some(pause) => sleep(pause).await,
            None => return,
        }
    }
}

#[cfg(test)]
mod tests;
