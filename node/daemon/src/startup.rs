//! One run of the node: starts its components in order, and shuts them down when the core loop exits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::{GossipEvent, GossipHandle};
use membership::id::{CellId, TaskId};
use membership::member::Profile;
use membership::record::Record;
use shoal_api::audit::AuditLog;
use shoal_api::event_history::EventHistory;
use shoal_api::journal;
use shoal_api::listen::{ApiSocket, Listeners};
use shoal_api::tls::{PodListener, TlsListener};
use shoal_core::{Node, NodeInit};
use shoal_handle::{CoreHandle, Request};
use shoal_metrics::Gauges;
use shoal_model::io::Effect;
use shoal_model::io::event::EventKind;
use shoal_network::floating::AddressDriver;
use shoal_network::http::{AcmeCertificates, HttpIngress};
use shoal_network::{DriverStatus, WireguardIdentity};
use shoal_runtime::archive::LogArchive;
use shoal_runtime::docker::{DockerRuntime, NetworkWatch};
use shoal_runtime::process::ProcessRuntime;
use shoal_runtime::{HostError, Layout, MemoryFiles, Report, Runtime};
use shoal_settings::{RuntimeKind, Settings};
use shoal_system::clock::Clocks;
use shoal_system::problems::Problems;
use shoal_system::task::spawn_task;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{Anchor, Fence, SharedStatus};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::core_loop::{CoreLoop, DesiredState, Restart};
use super::core_thread::CoreThread;
use super::identity::Identity;
use super::local_status::LocalStatus;
use super::networking::{self, NetworkDriverHandle};
use super::peer_paths::PathWatcher;
use super::pools::PoolKeys;
use super::profile::{core_settings, host_info, member_profile};
use super::saved_logs::{self, SavedLogs};
use super::supervisor::Supervisor;
use super::switch::{self, ClusterJoiner, LoopExit};
use super::{Daemon, ExitReason, LocalNode, RunError, enrol, history, workers};

/// Number of notices that a slow subscriber may lag before it loses the oldest.
const NOTICE_QUEUE: usize = 1024;
/// Grace period for notifying connected peers that this node is stopping.
const PEER_SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Workers also end when the core loop exits, and may do so before its result is available.
const CORE_EXIT_GRACE: Duration = Duration::from_secs(5);

/// The components that must be stopped when the core loop exits.
pub(super) struct RunningNode {
    core_loop: JoinHandle<LoopExit>,
    api: ApiServer,
    http: HttpIngress,
    network_driver: Option<NetworkDriverHandle>,
    anchor: Anchor,
    volume_admin: Option<Arc<VolumeAdmin>>,
    workers: Supervisor,
    history: EventHistory,
    gossip: GossipHandle,
    _core_thread: CoreThread,
    runtime: Arc<dyn Runtime>,
}

impl RunningNode {
    /// Starts the node. `listeners` are those that this process has already bound.
    pub(super) async fn start(
        daemon: &Daemon,
        listeners: Option<Listeners>,
        is_restart: bool,
    ) -> Result<(Self, LocalNode), RunError> {
        let Daemon { settings, store, docker, .. } = daemon;

        // Everything that can fail comes first, so that a failure leaves nothing running.
        let clocks = Clocks::start();
        let (identity, records) = Identity::load(daemon).await?;
        let mut listeners = bind_listeners(settings, listeners).await?;
        let desired = DesiredState::default();
        let problems = Problems::default();
        listeners.pods = pod_listener(&identity, &desired, &problems);
        let http = start_ingress(settings, &identity, &desired, &problems).await?;
        let fence = Fence::new(desired.leases.subscribe());
        let (runtime, runtime_reports) = start_runtime(daemon, &identity, &fence, &problems)?;
        let host = host_info(settings, runtime.as_ref()).await?;
        let wireguard = networking::wireguard(settings, &identity.key).await;
        let core_thread = CoreThread::start().map_err(RunError::Thread)?;
        let seeds = switch::seeds(settings, store, &identity.token).await;
        let (gossip, from_gossip) =
            identity.connect(daemon, &core_thread, seeds.clone(), is_restart).await?;

        let profile = member_profile(settings, &host, runtime.name(), &gossip);
        let startup =
            Startup { daemon, clocks, identity, desired, problems, runtime, gossip, seeds };
        let local_status = startup.announce(&profile);
        let (node, first_effects) = startup.create_core(profile, wireguard.as_ref().ok(), records);
        let (logs, log_queues) = startup.open_logs();
        let (networks, network_driver) = startup.start_networking(wireguard);
        let (mut local, requests) = startup.create_local_node(local_status, logs, networks, &http);
        let anchor = Anchor::new(docker.clone(), startup.identity.owner());
        let workers = startup.spawn_workers(&mut local, &anchor, fence, log_queues);
        let core_loop =
            startup.into_core_loop(node, &local, from_gossip, runtime_reports, requests);
        let running = Self {
            core_loop: core_thread.handle().spawn(core_loop.run(first_effects)),
            api: ApiServer::start(listeners, local.clone()),
            http,
            network_driver,
            anchor,
            volume_admin: local.volume_admin.clone(),
            workers,
            history: local.history.clone(),
            gossip: local.gossip.clone(),
            _core_thread: core_thread,
            runtime: Arc::clone(&local.runtime),
        };
        Ok((running, local))
    }

    /// Waits for the core loop to exit and stops the other components. Returns the API's listeners in `listeners`.
    pub(super) async fn wait(
        mut self,
        listeners: &mut Option<Listeners>,
    ) -> Result<LoopExit, RunError> {
        let failure = async {
            let name = self.workers.wait_for_failure().await;
            tokio::time::sleep(CORE_EXIT_GRACE).await;
            name
        };
        let exit = tokio::select! {
            biased;
            exit = &mut self.core_loop => exit.map_err(|error| RunError::Core(error.to_string())),
            name = failure => Err(RunError::Worker(name)),
        };
        self.core_loop.abort();
        let restarts = !matches!(exit, Ok(LoopExit::Exit(_)) | Err(_));
        *listeners = self.api.stop(restarts).await;
        self.history.journal.flush().await;
        self.gossip.shutdown(PEER_SHUTDOWN_GRACE).await;
        self.http.shutdown().await;
        if let Some(volume_admin) = &self.volume_admin {
            volume_admin.apply_logs().await;
        }
        if let Some(network_driver) = self.network_driver {
            let left = matches!(
                exit,
                Ok(LoopExit::Exit(ExitReason::Left) | LoopExit::Switch(_) | LoopExit::Alone)
            );
            network_driver.stop(left, self.runtime.as_ref()).await;
            if left {
                self.anchor.remove().await;
            }
        }
        exit
    }
}

/// What the steps of a start share once none of them can fail any more. Its methods are in the order of those steps.
struct Startup<'a> {
    daemon: &'a Daemon,
    clocks: Clocks,
    identity: Identity,
    desired: DesiredState,
    problems: Problems,
    runtime: Arc<dyn Runtime>,
    gossip: GossipHandle,
    seeds: Vec<String>,
}

/// The logs that this node keeps on its disk.
struct Logs {
    audit: AuditLog,
    history: EventHistory,
    saved_logs: SavedLogs,
}

/// The work that [`Logs`] leave to the workers: lines to replicate, and exited tasks whose output is to be saved.
struct LogQueues {
    audit_lines: mpsc::Receiver<journal::Outgoing>,
    event_lines: mpsc::Receiver<journal::Outgoing>,
    exited: mpsc::Receiver<(TaskId, EventKind)>,
}

/// What the [`LocalNode`] sends to the core loop.
struct LocalRequests {
    requests: mpsc::Receiver<Request>,
    restarts: mpsc::Receiver<Restart>,
}

impl Startup<'_> {
    /// Logs the start, and returns the status that the API shows for this node.
    fn announce(&self, profile: &Profile) -> LocalStatus {
        let (node, incarnation) = (self.identity.owner().node, self.identity.incarnation);
        info!(%node, name = %profile.name, addr = %profile.addr, incarnation = incarnation.0, "starting");
        LocalStatus::new(&self.daemon.settings, profile, self.problems.clone())
    }

    /// Creates the core from the stored records, and publishes its users before anything reads them.
    fn create_core(
        &self,
        profile: Profile,
        wireguard: Option<&WireguardIdentity>,
        records: Vec<Record>,
    ) -> (Node, Vec<Effect>) {
        let Self { daemon, identity, .. } = self;
        let owner = identity.owner();
        let init = NodeInit {
            me: owner.node,
            cluster: owner.cluster,
            cell: CellId(0),
            incarnation: identity.incarnation,
            profile,
            wireguard: wireguard.map(|identity| identity.advertised),
            settings: shoal_core::Settings {
                restricted_to: identity.pool_name(),
                ..core_settings(&daemon.settings)
            },
            records,
            seed: rand::random(),
            now: self.clocks.now(),
        };
        let (mut node, first_effects) = Node::new(init, enrol::signer(identity.key.clone()));
        node.set_pool_cipher(Box::new(PoolKeys(identity.token.clone())));
        node.set_has_seeds(!self.seeds.is_empty());
        self.desired.access.send_replace(Arc::clone(node.access()));
        (node, first_effects)
    }

    /// Opens the audit log, the history of events, and the archive of containers' logs.
    fn open_logs(&self) -> (Logs, LogQueues) {
        let (settings, owner) = (&self.daemon.settings, self.identity.owner());
        let (audit, audit_lines) = AuditLog::start(&settings.data_dir, &settings.name);
        let history_dir = history::directory(&settings.data_dir, owner.cluster);
        let (history, event_lines) =
            EventHistory::start(history_dir.join("events"), &settings.name);
        history.record(history::start_event(&settings.name));
        let archive = LogArchive::new(
            history_dir.join("logs"),
            owner.node,
            &Zeroizing::new(self.identity.key.derive("logs")),
            self.desired.access.subscribe(),
            self.problems.clone(),
        );
        self.runtime.set_archive(Arc::clone(&archive));
        let (saved_logs, exited) = SavedLogs::new(archive);
        (Logs { audit, history, saved_logs }, LogQueues { audit_lines, event_lines, exited })
    }

    /// Starts the network driver, and lets the runtime follow its progress.
    fn start_networking(
        &self,
        wireguard: Result<WireguardIdentity, String>,
    ) -> (watch::Receiver<DriverStatus>, Option<NetworkDriverHandle>) {
        let Self { daemon, desired, problems, runtime, gossip, .. } = self;
        let (networks, network_driver) = networking::start(
            &daemon.settings,
            &daemon.docker,
            gossip,
            wireguard,
            &desired.network,
            problems,
            &daemon.stop,
        );
        runtime.watch_network(NetworkWatch {
            desired: desired.network.subscribe(),
            access: desired.access.subscribe(),
            status: networks.clone(),
        });
        runtime.set_advertised_address(gossip.advertised().ip());
        (networks, network_driver)
    }

    /// Creates the handle through which the API and the workers reach all other components.
    fn create_local_node(
        &self,
        local_status: LocalStatus,
        Logs { audit, history, saved_logs }: Logs,
        networks: watch::Receiver<DriverStatus>,
        http: &HttpIngress,
    ) -> (LocalNode, LocalRequests) {
        let Daemon { settings, store, docker, stop, .. } = self.daemon;
        let (core, requests) = CoreHandle::new(self.desired.revision.subscribe());
        let (restart_sender, restarts) = mpsc::channel(1);
        let engine = (settings.runtime == RuntimeKind::Docker).then(|| docker.clone());
        let joiner = ClusterJoiner {
            key: self.identity.key.clone(),
            store: Arc::clone(store),
            settings: settings.clone(),
            clocks: self.clocks,
        };
        let local = LocalNode {
            core,
            restarts: restart_sender,
            api_stop: stop.child_token(),
            notices: broadcast::Sender::new(NOTICE_QUEUE),
            runtime: Arc::clone(&self.runtime),
            gossip: self.gossip.clone(),
            local_status: Arc::new(Mutex::new(local_status)),
            token: self.identity.token.clone(),
            pool: self.identity.pool_name(),
            access: self.desired.access.subscribe(),
            audit,
            history,
            saved_logs,
            lock_problem: Arc::default(),
            gauges: Gauges::new(engine.clone(), http.requests()),
            engine,
            vault: Arc::clone(&self.identity.vault),
            networks,
            joiner: Arc::new(joiner),
            path_checks: None,
            images: None,
            volume_status: SharedStatus::default(),
            volume_admin: None,
        };
        (local, LocalRequests { requests, restarts })
    }

    /// Starts the background tasks, and adds the handles of some of them to `local`.
    fn spawn_workers(
        &self,
        local: &mut LocalNode,
        anchor: &Anchor,
        fence: Fence,
        LogQueues { audit_lines, event_lines, exited }: LogQueues,
    ) -> Supervisor {
        let Self { daemon, desired, identity, .. } = self;
        let mut workers = workers::spawn(
            daemon,
            local,
            desired,
            anchor,
            fence,
            identity.incarnation,
            audit_lines,
        );
        let (events, core) = (local.history.journal.clone(), local.core.clone());
        workers.spawn(
            "event replication",
            journal::replicate(events, event_lines, core, self.gossip.clone()),
        );
        workers.spawn("log saving", saved_logs::run(local.clone(), exited));
        workers
    }

    /// Connects the core to the sources of its inputs and to the drivers of its effects.
    fn into_core_loop(
        self,
        node: Node,
        local: &LocalNode,
        from_gossip: mpsc::Receiver<GossipEvent>,
        runtime_reports: mpsc::Receiver<Report>,
        LocalRequests { requests, restarts }: LocalRequests,
    ) -> CoreLoop {
        let Self { daemon, clocks, identity, desired, runtime, gossip, seeds, .. } = self;
        let Daemon { settings, store, stop, .. } = daemon;
        CoreLoop {
            node,
            clocks,
            gossip: gossip.clone(),
            seeds,
            configured_seeds: settings.join.clone(),
            runtime,
            images: local.images.clone(),
            store: Arc::clone(store),
            from_gossip,
            probes: gossip.probes(),
            paths: PathWatcher::new(&gossip, settings),
            runtime_reports,
            requests,
            restarts,
            notices: local.notices.clone(),
            local_status: Arc::clone(&local.local_status),
            addresses: AddressDriver::new(
                settings.address_hook.clone(),
                desired.network.subscribe(),
                local.networks.clone(),
                local.path_checks.as_ref().map(|checks| checks.is_isolated.clone()),
            ),
            desired,
            volume_status: local.volume_status.clone(),
            gauges: local.gauges.clone(),
            reporter: local.reporter(),
            audit: local.audit.clone(),
            history: local.history.clone(),
            saved_logs: local.saved_logs.clone(),
            join_secrets: identity.join_secrets,
            departure: daemon.departure.clone(),
            work: Handle::current(),
            stop: stop.clone(),
        }
    }
}

/// `None` on a host that runs no pods.
fn pod_listener(
    identity: &Identity,
    desired: &DesiredState,
    problems: &Problems,
) -> Option<PodListener> {
    let issuer = identity.issuer.clone()?;
    Some(PodListener { issuer, configs: desired.network.subscribe(), problems: problems.clone() })
}

async fn start_ingress(
    settings: &Settings,
    identity: &Identity,
    desired: &DesiredState,
    problems: &Problems,
) -> Result<HttpIngress, RunError> {
    let acme = AcmeCertificates::new(
        desired.certificates.subscribe(),
        Arc::clone(&identity.vault),
        problems.clone(),
    );
    Ok(HttpIngress::start(&settings.http, desired.network.subscribe(), acme).await?)
}

/// Binds the listeners that are missing.
async fn bind_listeners(
    settings: &Settings,
    bound: Option<Listeners>,
) -> Result<Listeners, RunError> {
    let mut listeners = match bound {
        Some(listeners) => listeners,
        None => Listeners::new(ApiSocket::bind(&settings.api).await?),
    };
    if let (Some(path), None) = (&settings.api_read, &listeners.read_only) {
        let bound = ApiSocket::bind_read_only(path).await;
        listeners.read_only =
            bound.inspect_err(|error| warn!(%error, "the read-only socket is not served")).ok();
    }
    if let (Some(address), None) = (settings.api_tls, &listeners.tls) {
        let names = settings.api_names.iter().chain([&settings.name]).cloned().collect();
        let bound = TlsListener::bind(address, names).await;
        listeners.tls = Some(bound.map_err(|source| RunError::Tls { address, source })?);
    }
    Ok(listeners)
}

/// The task that serves the API.
struct ApiServer {
    task: JoinHandle<Listeners>,
    stop: CancellationToken,
    keep_socket: Arc<AtomicBool>,
}

impl ApiServer {
    fn start(listeners: Listeners, local: LocalNode) -> Self {
        let stop = local.api_stop.clone();
        let keep_socket = Arc::new(AtomicBool::new(false));
        let serving = listeners.serve(Arc::new(local), stop.clone(), Arc::clone(&keep_socket));
        Self { task: spawn_task(serving), stop, keep_socket }
    }

    async fn stop(self, keep_socket: bool) -> Option<Listeners> {
        self.keep_socket.store(keep_socket, Ordering::Relaxed);
        self.stop.cancel();
        self.task
            .await
            .inspect_err(|error| warn!(%error, "the API server exited unexpectedly"))
            .ok()
    }
}

fn start_runtime(
    daemon: &Daemon,
    identity: &Identity,
    fence: &Fence,
    problems: &Problems,
) -> Result<(Arc<dyn Runtime>, mpsc::Receiver<Report>), HostError> {
    let Daemon { settings, docker, .. } = daemon;
    let (owner, vault) = (identity.owner(), Arc::clone(&identity.vault));
    match settings.runtime {
        RuntimeKind::Docker => {
            let files =
                MemoryFiles::open(owner, Layout::Flat, vault).with_issuer(identity.issuer.clone());
            let (runtime, reports) =
                DockerRuntime::start(docker.clone(), owner, settings.allow_privileged, files);
            runtime.set_fence(fence.clone());
            runtime.set_problems(problems.clone());
            if settings.rotate_logs {
                runtime.rotate_logs();
            }
            if let Some(socket) = &settings.offered_api {
                runtime.set_api_socket(socket.clone());
            }
            Ok((Arc::new(runtime), reports))
        }
        RuntimeKind::Process => {
            let files = MemoryFiles::open(owner, Layout::Tree, vault);
            let (runtime, reports) = ProcessRuntime::start(&settings.data_dir, owner, files)?;
            Ok((Arc::new(runtime), reports))
        }
    }
}
