//! A runtime without an engine, which runs a service's command as plain processes on this host.
//!
//! It lets `shoal demo` and tests run without Docker, and follows Docker's behaviour where it can. A task is one
//! process group that is started once. It survives shoal's exit, even by `kill -9`, and the next shoal process adopts
//! it. Its output is stored in files, and health checks are run. There is no isolation: a spec that requests it
//! (mounts, capabilities, a read-only root, a network) is rejected with the field's name. The image, `Hostname`, `TTY`,
//! `OpenStdin`, `Init`, the log driver and resource limits are ignored (placement counts resources, but nothing
//! enforces them). The command is `Command` followed by `Args`, or `Args` alone.
//!
//! ```text
//! <data dir>/process/<task id>/task.json    the task's spec and process ID (`record`)
//!                             /stdout.log   output, and /stdout.log.1 before it (`output`)
//!                             /cwd/         the default working directory
//! ```
//!
//! Secrets and configs are kept in memory under the directory in the task's `SHOAL_FILES` variable, at the paths that
//! they would have in a container: `$SHOAL_FILES/run/secrets/key`. Only shoal's user and the group of the service's
//! user can enter that directory. Setting another owner requires shoal to run as root. There are no secret plugins.
//!
//! Under systemd the unit needs `KillMode=process`, or systemd kills the tasks together with shoal.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use async_trait::async_trait;
use membership::id::TaskId;
use shoal_engine::logs::{LogOptions, LogStream};
use shoal_model::io::runtime::{
    ActionId, ActionResult, ObservedContainer, RuntimeAction, RuntimeEvent,
};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::spec::files::TaskFiles;
use shoal_system::lock::locked;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use self::record::Directory;
use self::task::Task;
use super::admission::{self, ActionLimiter};
use super::archive::{LogArchive, SAVE_TIMEOUT};
use super::reports::Reports;
use super::{HostError, HostInfo, MemoryFiles, Owner, Report, Runtime};

mod adopt;
mod health;
mod launch;
mod output;
mod priority;
mod probes;
pub(crate) mod procfs;
mod record;
mod rotate;
mod start;
mod stop;
mod task;

/// State shared by the runtime's Tokio tasks.
#[derive(Debug)]
struct RuntimeState {
    owner: Owner,
    dir: Directory,
    files: Arc<MemoryFiles>,
    reports: Reports,
    archive: OnceLock<Arc<LogArchive>>,
    limiter: ActionLimiter,
    tasks: Mutex<BTreeMap<TaskId, Arc<Task>>>,
    /// Held while state is read and reported, so that reports arrive in order.
    order: tokio::sync::Mutex<()>,
    /// Stops the watchers. The processes keep running.
    shutdown: CancellationToken,
}

impl RuntimeState {
    fn tasks(&self) -> MutexGuard<'_, BTreeMap<TaskId, Arc<Task>>> {
        // No code panics while holding this lock.
        locked(&self.tasks)
    }

    fn task(&self, id: TaskId) -> Option<Arc<Task>> {
        self.tasks().get(&id).cloned()
    }

    /// Reports a task's current state.
    async fn report(&self, task: &Task) {
        let _order = self.order.lock().await;
        if let Some(found) = task.found(self.owner) {
            self.reports.event(RuntimeEvent::Container(Box::new(found))).await;
        }
    }

    fn all(&self) -> Vec<ObservedContainer> {
        let tasks = self.tasks().values().cloned().collect::<Vec<_>>();
        tasks.iter().filter_map(|task| task.found(self.owner)).collect()
    }
}

/// A runtime that runs tasks as host processes.
#[derive(Debug)]
pub struct ProcessRuntime {
    shared: Arc<RuntimeState>,
}

/// Returns information about this host without using an engine.
///
/// # Errors
/// Fails if /proc cannot be read.
pub fn this_host() -> Result<HostInfo, HostError> {
    procfs::host()
}

impl ProcessRuntime {
    /// Adopts the tasks of `owner` that are recorded under `data_dir` and starts to watch them. The
    /// first report is `EngineBack`. Must be called inside a tokio runtime; reads a few small files.
    ///
    /// # Errors
    /// [`HostError::Host`] when `data_dir` cannot be used; nothing was started or stopped.
    pub fn start(
        data_dir: &Path,
        owner: Owner,
        files: MemoryFiles,
    ) -> Result<(Self, mpsc::Receiver<Report>), HostError> {
        let path = data_dir.join("process");
        let dir = Directory::open(&path).map_err(|e| HostError::Host {
            subject: "the process directory",
            reason: format!("{}: {e}", path.display()),
        })?;
        let (reports, receiver) = Reports::new();
        let shared = Arc::new(RuntimeState {
            owner,
            dir,
            files: Arc::new(files),
            reports,
            archive: OnceLock::new(),
            limiter: ActionLimiter::new(),
            tasks: Mutex::new(BTreeMap::new()),
            order: tokio::sync::Mutex::new(()),
            shutdown: CancellationToken::new(),
        });
        adopt::adopt_all(&shared);
        spawn_task(rotate::run(shared.clone()));
        let announcing = shared.clone();
        spawn_task(async move {
            let version = env!("CARGO_PKG_VERSION").to_owned();
            announcing.reports.event(RuntimeEvent::EngineBack { version }).await;
        });
        Ok((Self { shared }, receiver))
    }

    /// Returns the directory of the tasks' records and output.
    pub fn dir(&self) -> PathBuf {
        self.shared.dir.path().to_owned()
    }
}

impl Drop for ProcessRuntime {
    fn drop(&mut self) {
        self.shared.shutdown.cancel();
    }
}

/// Replaces a task's changed configs and sends it the configured signals.
async fn refresh(shared: &RuntimeState, id: TaskId, files: &Arc<TaskFiles>) -> ActionResult {
    let Some(task) = shared.task(id) else { return ActionResult::Refreshed };
    match shared.files.refresh(id, files).await {
        Ok(signals) => {
            for name in signals {
                match launch::signal(&name) {
                    Ok(signal) => task.signal(signal),
                    Err(reason) => {
                        return ActionResult::RefreshFailed { message: reason.to_string() };
                    }
                }
                shared.files.confirm_signal(id, &name);
            }
            ActionResult::Refreshed
        }
        Err(error) => ActionResult::RefreshFailed { message: error.to_string() },
    }
}

#[async_trait]
impl Runtime for ProcessRuntime {
    fn act(&self, id: ActionId, action: RuntimeAction) {
        let shared = self.shared.clone();
        let Some(queue_permit) = shared.limiter.try_enqueue() else {
            let result = admission::queue_full_result(&action);
            spawn_task(async move { shared.reports.done(id, result).await });
            return;
        };
        spawn_task(async move {
            let _permit = shared.limiter.acquire(&action).await;
            match action {
                RuntimeAction::Start(task) => start::start(&shared, id, &task).await,
                // There is no image to fetch.
                RuntimeAction::Prepare { .. } => {
                    shared.reports.done(id, ActionResult::Prepared).await;
                }
                RuntimeAction::Stop { task, container, grace, retain } => {
                    let result = stop::stop(&shared, task, &container, grace, retain).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Remove { task, container } => {
                    let result = stop::remove(&shared, task, &container).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Refresh { task, container: _, files } => {
                    let result = refresh(&shared, task, &files).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Check { task, container: _ } => {
                    let outcome = match shared.task(task) {
                        Some(task) => probes::check(&task).await,
                        None => Outcome::Skipped,
                    };
                    shared.reports.done(id, ActionResult::Checked(outcome.into())).await;
                }
                // Processes use the host's own network.
                RuntimeAction::Networks { .. } => {
                    let (found, failed) = (Vec::new(), Vec::new());
                    shared.reports.done(id, ActionResult::Networks { found, failed }).await;
                }
                RuntimeAction::List => {
                    let _order = shared.order.lock().await;
                    shared.reports.done(id, ActionResult::Listed(shared.all())).await;
                }
            }
            drop(queue_permit);
        });
    }

    async fn host(&self) -> Result<HostInfo, HostError> {
        procfs::host()
    }

    fn logs(&self, task: TaskId, options: LogOptions) -> LogStream {
        output::logs(&self.shared, task, options)
    }

    fn set_archive(&self, archive: Arc<LogArchive>) {
        // A runtime and its archive are created together.
        let _ = self.shared.archive.set(archive);
    }

    async fn save_log(&self, task: TaskId) {
        if let Some(writing) = output::save(&self.shared, task, SAVE_TIMEOUT).await {
            let _ = writing.await;
        }
    }

    fn name(&self) -> &'static str {
        "process"
    }
}
