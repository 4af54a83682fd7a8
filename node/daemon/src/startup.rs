//! One run of the node: starts its components in order, and shuts them down when the core loop exits.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use gossip::GossipHandle;
use membership::id::CellId;
use shoal_api::audit::AuditLog;
use shoal_api::event_history::EventHistory;
use shoal_api::journal;
use shoal_api::listen::{ApiSocket, Listeners};
use shoal_api::tls::{PodListener, TlsListener};
use shoal_core::{Node, NodeInit};
use shoal_handle::CoreHandle;
use shoal_metrics::Gauges;
use shoal_network::floating::AddressDriver;
use shoal_network::http::{AcmeCertificates, HttpIngress};
use shoal_runtime::archive::LogArchive;
use shoal_runtime::docker::{DockerRuntime, NetworkWatch};
use shoal_runtime::process::ProcessRuntime;
use shoal_runtime::{HostError, Layout, MemoryFiles, Report, Runtime};
use shoal_settings::{RuntimeKind, Settings};
use shoal_system::clock::Clocks;
use shoal_system::problems::Problems;
use shoal_system::task::spawn_task;
use shoal_volumes::{Anchor, Fence, SharedStatus};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::core_loop::{CoreLoop, DesiredState};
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
        let Daemon { settings, store, docker, stop, .. } = daemon;

        // Everything that can fail comes first, so that a failure leaves nothing running.
        let clocks = Clocks::start();
        let (identity, records) = Identity::load(daemon).await?;
        let mut listeners = bind_listeners(settings, listeners).await?;
        let desired = DesiredState::default();
        let problems = Problems::default();
        listeners.pods = identity.issuer.clone().map(|issuer| PodListener {
            issuer,
            configs: desired.network.subscribe(),
            problems: problems.clone(),
        });
        let acme = AcmeCertificates::new(
            desired.certificates.subscribe(),
            Arc::clone(&identity.vault),
            problems.clone(),
        );
        let http = HttpIngress::start(&settings.http, desired.network.subscribe(), acme).await?;
        let fence = Fence::new(desired.leases.subscribe());
        let (runtime, runtime_reports) = start_runtime(daemon, &identity, &fence, &problems)?;
        let host = host_info(settings, runtime.as_ref()).await?;
        let wireguard = networking::wireguard(settings, &identity.key).await;
        let core_thread = CoreThread::start().map_err(RunError::Thread)?;
        let seeds = switch::seeds(settings, store, &identity.token).await;
        let (gossip, from_gossip) =
            identity.connect(daemon, &core_thread, seeds.clone(), is_restart).await?;

        let (owner, profile) =
            (identity.owner(), member_profile(settings, &host, runtime.name(), &gossip));
        let Identity { key, token, pool, incarnation, vault, join_secrets, .. } = identity;
        let pool = pool.map(|certificate| certificate.pool);
        info!(node = %owner.node, name = %profile.name, addr = %profile.addr, incarnation = incarnation.0, "starting");
        let local_status =
            Arc::new(Mutex::new(LocalStatus::new(settings, &profile, problems.clone())));
        let init = NodeInit {
            me: owner.node,
            cluster: owner.cluster,
            cell: CellId(0),
            incarnation,
            profile,
            wireguard: wireguard.as_ref().ok().map(|identity| identity.advertised),
            settings: shoal_core::Settings {
                restricted_to: pool.clone(),
                ..core_settings(settings)
            },
            records,
            seed: rand::random(),
            now: clocks.now(),
        };
        let (mut node, first_effects) = Node::new(init, enrol::signer(key.clone()));
        node.set_pool_cipher(Box::new(PoolKeys(token.clone())));
        node.set_has_seeds(!seeds.is_empty());

        desired.access.send_replace(Arc::clone(node.access()));
        let (audit, audit_lines) = AuditLog::start(&settings.data_dir, &settings.name);
        let history_dir = history::directory(&settings.data_dir, owner.cluster);
        let (history, event_lines) =
            EventHistory::start(history_dir.join("events"), &settings.name);
        history.record(history::start_event(&settings.name));
        let (log_key, access) = (Zeroizing::new(key.derive("logs")), desired.access.subscribe());
        let archive = LogArchive::new(
            history_dir.join("logs"),
            owner.node,
            &log_key,
            access,
            problems.clone(),
        );
        runtime.set_archive(Arc::clone(&archive));
        let (saved_logs, exited) = SavedLogs::new(archive);

        let (networks, network_driver) = networking::start(
            settings,
            docker,
            &gossip,
            wireguard,
            &desired.network,
            &problems,
            stop,
        );
        runtime.watch_network(NetworkWatch {
            desired: desired.network.subscribe(),
            access: desired.access.subscribe(),
            status: networks.clone(),
        });
        runtime.set_advertised_address(gossip.advertised().ip());
        let (core, requests) = CoreHandle::new(desired.revision.subscribe());
        let (restart_sender, restarts) = mpsc::channel(1);
        let engine = (settings.runtime == RuntimeKind::Docker).then(|| docker.clone());
        let joiner =
            ClusterJoiner { key, store: Arc::clone(store), settings: settings.clone(), clocks };
        let mut local = LocalNode {
            core,
            restarts: restart_sender,
            api_stop: stop.child_token(),
            notices: broadcast::Sender::new(NOTICE_QUEUE),
            runtime: Arc::clone(&runtime),
            gossip: gossip.clone(),
            local_status,
            token,
            pool,
            access: desired.access.subscribe(),
            audit,
            history,
            saved_logs,
            lock_problem: Arc::default(),
            gauges: Gauges::new(engine.clone(), http.requests()),
            engine,
            vault,
            networks,
            joiner: Arc::new(joiner),
            path_checks: None,
            images: None,
            volume_status: SharedStatus::default(),
            volume_admin: None,
        };
        let anchor = Anchor::new(docker.clone(), owner);
        let mut workers =
            workers::spawn(daemon, &mut local, &desired, &anchor, fence, incarnation, audit_lines);
        let (events, core) = (local.history.journal.clone(), local.core.clone());
        workers.spawn(
            "event replication",
            journal::replicate(events, event_lines, core, gossip.clone()),
        );
        workers.spawn("log saving", saved_logs::run(local.clone(), exited));

        let core_loop = CoreLoop {
            node,
            clocks,
            gossip: gossip.clone(),
            seeds,
            configured_seeds: settings.join.clone(),
            runtime: Arc::clone(&runtime),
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
            join_secrets,
            work: Handle::current(),
            stop: stop.clone(),
        };
        let running = Self {
            core_loop: core_thread.handle().spawn(core_loop.run(first_effects)),
            api: ApiServer::start(listeners, local.clone()),
            http,
            network_driver,
            anchor,
            workers,
            history: local.history.clone(),
            gossip,
            _core_thread: core_thread,
            runtime,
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
