//! The production runtime, which runs tasks as containers on the local Docker engine.
//!
//! Each action runs in its own Tokio task: [`create`] translates the spec into a request, [`start`] and [`stop`] make
//! the calls, and [`image`] fetches missing images. A background task, [`watch`], follows the engine's events beside its
//! [`heartbeat`]. Every report about a container is a fresh, complete inspection ([`observe`]) and never the event itself,
//! so reports may be repeated or skipped and the latest is always correct. Only a container that was just started is
//! reported without an inspection ([`started`]).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Instant;

use async_trait::async_trait;
use membership::id::TaskId;
use shoal_engine::logs::{LogOptions, LogStream};
use shoal_engine::{CallError, DockerClient};
use shoal_images::Images;
use shoal_model::io::runtime::{ActionId, ActionResult, RuntimeAction};
use shoal_system::lock::locked;
use shoal_system::problems::Problems;
use shoal_system::task::spawn_task;
use shoal_volumes::Fence;
use tokio::sync::mpsc;

pub use self::confinement::NetworkWatch;
use self::engine::Engine;
use self::image::Pulls;
use self::observe::{ContainerCache, ReportOrder};
pub use self::probes::kill_command;
use self::started::HealthCheckCache;
pub use self::subpaths::Staged;
use super::admission::{self, ActionLimiter};
use super::archive::{LogArchive, SAVE_TIMEOUT};
use super::reports::Reports;
use super::{HostError, HostInfo, MemoryFiles, Owner, Report, Runtime};

mod auxiliary;
mod check;
mod check_output;
mod composition;
mod confinement;
mod create;
mod eager_health;
mod engine;
pub mod engine_local;
mod fresh_storage;
mod health;
mod heartbeat;
mod host;
mod host_paths;
mod image;
mod interruption;
mod launch;
mod lifecycle;
mod log_rotation;
mod logs;
mod network_spec;
mod networks;
mod observe;
mod one_off;
mod pod;
mod priority;
mod probes;
mod refresh;
mod resolver;
mod second_writers;
mod secret_driver;
mod shared_network;
mod slow_start;
mod standalone;
mod start;
mod started;
mod stop;
mod subpaths;
mod volume_setup;
mod watch;

/// State shared by the runtime's Tokio tasks.
#[derive(Debug)]
struct RuntimeState {
    /// For background work that a report starts.
    this: Weak<Self>,
    owner: Owner,
    /// Whether services may run privileged or use this host's devices.
    allow_privileged: bool,
    engine: Engine,
    reports: Reports,
    archive: OnceLock<Arc<LogArchive>>,
    limiter: ActionLimiter,
    order: ReportOrder,
    pulls: Pulls,
    /// Set if containers get default log limits.
    log_rotation: OnceLock<log_rotation::LogRotation>,
    health_checks: HealthCheckCache,
    eager_checks: eager_health::EagerChecks,
    cache: ContainerCache,
    lifecycles: lifecycle::Lifecycles,
    pods: pod::Pods,
    joined: shared_network::JoinedNamespaces,
    stop_signals: interruption::StopSignals,
    current_run: interruption::CurrentRun,
    /// Tasks that are being started. The start action reports their state, so the engine's `start` event needs no
    /// inspection. The value is true if another event has arrived, in which case an inspection follows the start.
    starting: Mutex<BTreeMap<TaskId, bool>>,
    /// Tasks whose last start got no response, and when. The engine may still execute it, so their files stay.
    unanswered: Mutex<BTreeMap<TaskId, Instant>>,
    files: Arc<MemoryFiles>,
    /// The socket that replaces the engine's socket in services' mounts, if any.
    api_socket: OnceLock<PathBuf>,
    networks: networks::Networks,
    network_watch: OnceLock<NetworkWatch>,
    standalone: standalone::StandaloneWatcher,
    /// Peer-to-peer image distribution, set once the node is in a cluster.
    images: OnceLock<Arc<Images>>,
    fence: OnceLock<Fence>,
}

impl RuntimeState {
    fn starting(&self) -> std::sync::MutexGuard<'_, BTreeMap<TaskId, bool>> {
        // No code panics while holding this lock.
        locked(&self.starting)
    }

    /// Whether the engine may be creating or starting a container of the task.
    fn may_be_starting(&self, task: TaskId) -> bool {
        self.starting().contains_key(&task) || locked(&self.unanswered).contains_key(&task)
    }

    /// Removes the files of a task that will not start or run again.
    async fn remove_files(&self, task: TaskId) {
        locked(&self.unanswered).remove(&task);
        self.files.remove(task).await;
    }
}

/// A runtime backed by the Docker engine at a Unix socket.
#[derive(Debug)]
pub struct DockerRuntime {
    shared: Arc<RuntimeState>,
    watch: tokio::task::JoinHandle<()>,
}

impl DockerRuntime {
    /// Starts watching the engine for the containers of `owner`. The engine need not be running yet: the
    /// first report is `EngineBack` or `EngineLost`. Must be called inside a Tokio runtime.
    pub fn start(
        client: DockerClient,
        owner: Owner,
        allow_privileged: bool,
        files: MemoryFiles,
    ) -> (Self, mpsc::Receiver<Report>) {
        let (reports, receiver) = Reports::new();
        let shared = Arc::new_cyclic(|this| RuntimeState {
            this: Weak::clone(this),
            lifecycles: lifecycle::Lifecycles::default(),
            pods: pod::Pods::default(),
            joined: shared_network::JoinedNamespaces::default(),
            owner,
            allow_privileged,
            engine: Engine::new(client),
            reports,
            archive: OnceLock::new(),
            limiter: ActionLimiter::new(),
            order: ReportOrder::new(),
            pulls: Pulls::new(),
            log_rotation: OnceLock::new(),
            health_checks: HealthCheckCache::default(),
            eager_checks: eager_health::EagerChecks::default(),
            cache: ContainerCache::default(),
            stop_signals: interruption::StopSignals::default(),
            current_run: interruption::CurrentRun::new(),
            files: Arc::new(files),
            starting: Mutex::default(),
            unanswered: Mutex::default(),
            api_socket: OnceLock::new(),
            networks: networks::Networks::default(),
            network_watch: OnceLock::new(),
            standalone: standalone::StandaloneWatcher::default(),
            images: OnceLock::new(),
            fence: OnceLock::new(),
        });
        let watched = shared.clone();
        let watch = spawn_task(async move {
            tokio::join!(
                heartbeat::run(&watched),
                watch::run(&watched),
                standalone::run(&watched),
                shared_network::run(&watched)
            );
        });
        (Self { shared, watch }, receiver)
    }

    /// Enables lease enforcement. Must be called once, before the first action.
    pub fn set_fence(&self, fence: Fence) {
        let _ = self.shared.fence.set(fence);
    }

    /// Limits the logs of new containers, unless their service or the engine does.
    pub fn rotate_logs(&self) {
        let _ = self.shared.log_rotation.set(log_rotation::LogRotation::default());
    }

    /// Sets where the problems of standalone containers are reported.
    pub fn set_problems(&self, problems: Problems) {
        let _ = self.shared.standalone.problems.set(problems);
    }

    /// Makes services that mount the engine's socket get the socket at `api` instead.
    pub fn set_api_socket(&self, api: PathBuf) {
        // The path does not change while the process runs.
        let _ = self.shared.api_socket.set(api);
    }
}

impl Drop for DockerRuntime {
    fn drop(&mut self) {
        self.watch.abort();
    }
}

#[async_trait]
impl Runtime for DockerRuntime {
    fn act(&self, id: ActionId, action: RuntimeAction) {
        let shared = self.shared.clone();
        let Some(queue_permit) = shared.limiter.try_enqueue() else {
            let result = admission::queue_full_result(&action);
            spawn_task(async move { shared.reports.done(id, result).await });
            return;
        };
        spawn_task(async move {
            // What is created depends on the engine's features, which a slow engine takes a while to report.
            if matches!(action, RuntimeAction::Start(_) | RuntimeAction::Networks { .. }) {
                shared.engine.wait_until_probed().await;
            }
            let permit = shared.limiter.acquire(&action).await;
            match action {
                RuntimeAction::Start(task) => start::start(&shared, id, &task, permit).await,
                RuntimeAction::Prepare { task, task_template, registry_auth } => {
                    let auth = registry_auth.as_ref();
                    let result = start::prepare(&shared, task, &task_template, auth).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Stop { task, container, grace, retain } => {
                    let result = stop::stop(&shared, task, &container, grace, retain).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Remove { task, container } => {
                    let result = stop::remove(&shared, task, &container).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Refresh { task, container, files } => {
                    let result = refresh::refresh(&shared, task, &container, &files).await;
                    shared.reports.done(id, result).await;
                }
                RuntimeAction::Check { task, container } => {
                    let result = check::check(&shared, task, &container).await;
                    shared.reports.done(id, ActionResult::Checked(result)).await;
                }
                RuntimeAction::List => observe::list(&shared, id).await,
                RuntimeAction::Networks { desired } => {
                    let mut result = networks::reconcile(&shared, desired.as_deref()).await;
                    if let ActionResult::Networks { failed, .. } = &mut result {
                        failed.extend(confinement::default_network_warnings(&shared).await);
                        failed.extend(networks::closed_port_warnings(&shared).await);
                    }
                    engine_local::remove_unused(&shared).await;
                    shared.reports.done(id, result).await;
                    shared.standalone.request_rescan();
                }
            }
            drop(queue_permit);
        });
    }

    async fn host(&self) -> Result<HostInfo, HostError> {
        host::host(&self.shared.engine, self.shared.allow_privileged).await
    }

    fn logs(&self, task: TaskId, options: LogOptions) -> LogStream {
        logs::logs(self.shared.clone(), task, options)
    }

    fn set_advertised_address(&self, address: IpAddr) {
        // The address does not change while the process runs.
        let _ = self.shared.networks.address.set(address);
    }

    fn watch_network(&self, network: NetworkWatch) {
        // A runtime and its network driver are started together.
        let _ = self.shared.network_watch.set(network);
    }

    fn share_images(&self, images: Arc<Images>) {
        // Set only once: a node that moves to another cluster creates a new runtime.
        let _ = self.shared.images.set(images);
    }

    async fn leave_networks(&self) -> Vec<String> {
        networks::leave(&self.shared).await
    }

    fn set_archive(&self, archive: Arc<LogArchive>) {
        // A runtime and its archive are created together.
        let _ = self.shared.archive.set(archive);
    }

    async fn save_log(&self, task: TaskId) {
        // After a failure, the removal of the container tries again, and reports a loss.
        let saved = if let Some(pod) = self.shared.pods.get(task) {
            logs::save_pod(&self.shared, &pod, SAVE_TIMEOUT).await
        } else if let Ok(Some(container)) = observe::of_task(&self.shared, task).await {
            logs::save(&self.shared, &container, SAVE_TIMEOUT).await
        } else {
            return;
        };
        if let Ok(Some(writing)) = saved {
            let _ = writing.await;
        }
    }

    fn name(&self) -> &'static str {
        "docker"
    }
}

/// Builds the result of a stop whose engine call failed.
fn stop_failed(container: &str, error: &CallError) -> ActionResult {
    let message = format!("{container} may still be running: {error}");
    ActionResult::StopFailed { message }
}
