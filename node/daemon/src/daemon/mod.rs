//! The life cycle of a node: its components, their start-up order, and shutdown.
//!
//! ```text
//! settings -> key, token, store, incarnation -> runtime -> gossip -> core -> loop
//!                                                                     ^        |
//!                                     API (reads, commands) ----------+--------+
//! ```
//!
//! Gossip, the core and its loop share one thread ([`core_thread`]); the container runtime and the API run on the
//! caller's threads.
//!
//! Exiting the process, even by SIGKILL, leaves all containers running. The node's next process adopts them.

mod address;
mod backend;
mod blob_calls;
mod core_loop;
mod core_thread;
mod enrol;
mod host_report;
mod local_status;
mod peer_rpc;
mod switch;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use gossip::{BlobCall, Config, GossipHandle, NetworkProfile};
use membership::id::{CellId, NodeId};
use membership::member::{Profile as MemberProfile, Resources};
use membership::wire::PROTOCOL_VERSION;
use node::io::network::config::DesiredNetworkConfig as NetworkPicture;
use node::io::network::devices::TUNNEL_PORT;
use node::{Node, NodeInit};
use placement::PLACEMENT_VERSION;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use zeroize::Zeroizing;

pub use backend::LocalNode;
pub(crate) use core_loop::Request;
pub use enrol::EnrolError;
pub(crate) use peer_rpc::encode_image_request;

use crate::acme;
use crate::api::listen::{ApiSocket, BindError};
use crate::clock::Clocks;
use crate::docker_client::DockerClient;
use crate::hosts;
use crate::images::{CoreQueries, Images};
use crate::metrics::{self, Gauges};
use crate::network::http::{self, AcmeCertificates, HttpIngress};
use crate::network::names::{self, Upstream};
use crate::network::{DriverOptions, DriverStatus, WireguardIdentity, drive};
use crate::runtime::docker::DockerRuntime;
use crate::runtime::process::{self, ProcessRuntime};
use crate::runtime::{HostError, HostInfo, Layout, MemoryFiles, Owner, Report, Runtime};
use crate::settings::{Profile, RuntimeKind, Settings};
use crate::store::{OpenError, Store, WriteError};
use crate::vault::Vault;
use crate::volume_admin::VolumeAdmin;
use crate::volumes::{self, Anchor, SharedFreezer};
use switch::LoopExit;

/// The version that members publish and `shoal --version` prints.
pub const SHOAL_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Capacity of the loop's request queue (reads and commands). Senders wait when it is full.
const REQUEST_QUEUE: usize = 1024;
/// Number of notices that a slow subscriber may lag before it loses the oldest.
const NOTICE_QUEUE: usize = 1024;

/// The host's DNS resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Grace period for notifying connected peers that this node is stopping.
const PEER_SHUTDOWN_GRACE: std::time::Duration = std::time::Duration::from_secs(1);

/// The reason why a node failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot use the data directory {dir}: {source}")]
    Key { dir: PathBuf, source: gossip::KeyError },
    #[error(transparent)]
    Enrol(#[from] EnrolError),
    #[error(transparent)]
    Runtime(#[from] HostError),
    #[error(transparent)]
    Store(#[from] OpenError),
    #[error("cannot read the store in {dir}: {source}")]
    Read { dir: PathBuf, source: WriteError },
    #[error(
        "cannot store a new incarnation for this node: {0}. Nothing was started, because peers would mistake the node for its previous run"
    )]
    Incarnation(WriteError),
    #[error(transparent)]
    Gossip(#[from] gossip::StartError),
    #[error("cannot start the core thread: {0}. Nothing was started")]
    Thread(std::io::Error),
    #[error(transparent)]
    Api(#[from] BindError),
    #[error(transparent)]
    Http(#[from] http::StartError),
    #[error(
        "this node has left its old cluster, but {dir} could not be prepared for the new one: {why}. Restart shoal: the node will be alone and can join again"
    )]
    Move { dir: PathBuf, why: String },
    #[error(
        "the core exited unexpectedly ({0}): this is a bug in shoal. The containers keep running; restart shoal to adopt them"
    )]
    Core(String),
}

impl RunError {
    /// Whether a setting caused the error, so that restarting without changing it is pointless.
    pub fn is_setting(&self) -> bool {
        matches!(self, Self::Enrol(error) if !matches!(error, EnrolError::File(_) | EnrolError::Ticket(_)))
    }
}

/// The reason for a node's normal exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// The node was asked to stop; its containers keep running.
    Stopped,
    /// The node has left the cluster.
    Left,
}

/// Runs a node until `stop` is cancelled or the node leaves the cluster. `ready` is called once the API is being
/// served.
///
/// # Errors
/// [`RunError`] if the node could not start; nothing is left running in that case.
// A future and all that it calls are compiled where it is polled. Boxing compiles it once here instead of in every
// binary.
#[inline(never)]
pub fn run(
    settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> BoxFuture<'static, Result<ExitReason, RunError>> {
    Box::pin(run_until_exit(settings, stop, ready))
}

type Ready = Box<dyn FnOnce(&LocalNode) + Send>;

async fn run_until_exit(
    mut settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> Result<ExitReason, RunError> {
    settings.token_warnings.iter().for_each(|text| warn!("{text}"));
    let store = Arc::new(Store::open(&settings.data_dir)?);
    switch::replace_unused_identity(&mut settings, &store).await?;
    let mut socket = None;
    let mut ready = Some(ready);
    let first_address = settings.advertise.ip();
    loop {
        let is_restart = ready.is_none();
        let first = |node: &LocalNode| {
            if let Some(ready) = ready.take() {
                ready(node);
            }
        };
        let ended = run_until_restart(
            &settings,
            first_address,
            &store,
            &mut socket,
            &stop,
            is_restart,
            first,
        )
        .await?;
        match ended {
            LoopExit::Exit(ended) => return Ok(ended),
            LoopExit::Switch(destination) => {
                switch::apply(destination, &mut settings, &store).await?
            }
            LoopExit::Alone => {
                let destination = switch::new_cluster(&settings.data_dir)?;
                switch::apply(destination, &mut settings, &store).await?;
            }
            LoopExit::Address(address) => settings.advertise.set_ip(address),
        }
    }
}

/// Runs the node until it exits, switches clusters or changes its address. The API `socket` outlives such a restart, so
/// that clients that connect in between only wait.
async fn run_until_restart(
    settings: &Settings,
    first_address: IpAddr,
    store: &Arc<Store>,
    socket: &mut Option<ApiSocket>,
    stop: &CancellationToken,
    is_restart: bool,
    ready: impl FnOnce(&LocalNode),
) -> Result<LoopExit, RunError> {
    let dir = settings.data_dir.clone();
    let docker = DockerClient::new(&settings.docker);
    let clocks = Clocks::start();
    let key = gossip::NodeKey::load_or_create(&dir)
        .map_err(|source| RunError::Key { dir: dir.clone(), source })?;
    let me = key.id();
    let (token, given) = enrol::token(settings, store).await?;
    let cluster = token.cluster();
    let read = |source| RunError::Read { dir: dir.clone(), source };
    let (records, damaged) = store.load_records().await.map_err(read)?;
    for record in &damaged {
        warn!(key = ?record.key, why = %record.why, "a stored record is unusable; it will be replaced by a valid copy from another node");
    }
    let incarnation =
        store.next_incarnation(clocks.now().wall).await.map_err(RunError::Incarnation)?;

    let api = match socket.take() {
        Some(api) => api,
        None => ApiSocket::bind(&settings.api).await?,
    };
    let network = watch::Sender::new(Arc::default());
    let vault = Arc::new(Vault::new(&Zeroizing::new(token.secrets_key())));
    let certificates = watch::Sender::new(Arc::default());
    let desired_hosts = watch::Sender::new(None);
    let volumes = watch::Sender::new(Arc::default());
    let leases = watch::Sender::new(Arc::default());
    let core_vault = Arc::clone(&vault);
    let acme_certificates = AcmeCertificates::new(certificates.subscribe(), Arc::clone(&vault));
    let http = HttpIngress::start(&settings.http, network.subscribe(), acme_certificates).await?;
    let owner = Owner { cluster, node: me };
    let (runtime, runtime_reports) = start_runtime(settings, &docker, owner, Arc::clone(&vault))?;
    let host = host_info(settings, runtime.as_ref()).await;

    let wireguard = wireguard(settings, &key).await;
    // Enforce the rotated token from the start: a holder of an old token may be waiting for a member to restart.
    let stored_entry = node::join_policy_of(records.iter())
        .and_then(|stored_entry| core_loop::decrypt_entry(&vault, stored_entry));
    let joining = given.map(|secret| gossip::TokenRotation { secret, members: BTreeSet::new() });
    let entry = stored_entry.or(joining);
    let signer = enrol::signer(key.clone());
    let joiner = switch::ClusterJoiner {
        key: key.clone(),
        store: Arc::clone(store),
        settings: settings.clone(),
        clocks,
    };
    let seeds = switch::seeds(settings, store, &token).await;
    let (listen, advertise, gossip_timing) =
        (settings.listen, settings.advertise, gossip_timing(settings.profile));
    let config = {
        let token = token.clone();
        move || Config {
            key: key.clone(),
            token: token.clone(),
            incarnation,
            cell: CellId(0),
            listen,
            advertise,
            seeds: seeds.clone(),
            profile: gossip_timing,
            rotation: entry.clone(),
        }
    };
    let core_thread = core_thread::CoreThread::start().map_err(RunError::Thread)?;
    let starting = core_thread.handle().spawn(switch::start_gossip(config, is_restart));
    let (gossip, from_gossip) =
        starting.await.map_err(|error| RunError::Core(error.to_string()))??;
    let profile = profile(settings, &host, runtime.name(), &gossip, &clocks);
    info!(node = %me, name = %profile.name, addr = %profile.addr, incarnation = incarnation.0, "starting");

    let start = NodeInit {
        me,
        cluster,
        cell: CellId(0),
        incarnation,
        profile: profile.clone(),
        wireguard: wireguard.as_ref().ok().map(|identity| identity.advertised),
        settings: core_settings(settings),
        records,
        seed: rand::random(),
        now: clocks.now(),
    };
    let (node, first) = Node::new(start, signer);
    let (requests, request_rx) = mpsc::channel(REQUEST_QUEUE);
    let (notices, _) = broadcast::channel(NOTICE_QUEUE);
    let local_status = Arc::new(Mutex::new(local_status::LocalStatus::new(settings, &profile)));
    let (network_reports, network_driver) =
        drive_networks(settings, &docker, me, &gossip, wireguard, &network, stop);
    runtime.set_advertised_address(gossip.advertised().ip());
    // Dropping the set aborts its tasks.
    let mut background = JoinSet::new();
    background.spawn(address::watch_address(settings.clone(), first_address, requests.clone()));
    let use_engine_resources = !settings.labels.contains_key(crate::generic::LABEL);
    background.spawn(crate::plugins::watch_engine(
        Arc::clone(&runtime),
        requests.clone(),
        use_engine_resources,
    ));
    let calls = blob_calls::dispatch(&gossip, &mut background);
    let images =
        share_images(settings, &docker, &gossip, calls.images, &requests, runtime.as_ref());
    let engine = (settings.runtime == RuntimeKind::Docker).then(|| docker.clone());
    let gauges = Gauges::new(engine.clone(), http.requests());
    let mut local = LocalNode::new(
        requests,
        notices.clone(),
        Arc::clone(&runtime),
        gossip.clone(),
        Arc::clone(&local_status),
        token.reveal(),
        engine,
        Arc::clone(&vault),
        network_reports,
        joiner,
        images.clone(),
        gauges.clone(),
    );
    let (hour, core) = (Arc::clone(&gauges.hour), local.clone());
    background.spawn(async move { hour.sample_periodically(|| core.own_load(false)).await });
    if let Some(at) = settings.metrics {
        background.spawn(metrics::serve(at, Arc::new(local.clone()), stop.child_token()));
    }
    if let Some(acme) = settings.acme.clone() {
        background.spawn(acme::run(acme, certificates.subscribe(), vault, Arc::new(local.clone())));
    }
    if let Some(hosts) = &settings.hosts {
        let (program, api) = (hosts.hook.clone(), settings.api.clone());
        background.spawn(hosts::run(
            program,
            api,
            desired_hosts.subscribe(),
            Arc::new(local.clone()),
        ));
    }
    let anchor = Anchor::new(docker.clone(), owner);
    if settings.runtime == RuntimeKind::Docker {
        let freezer = SharedFreezer::new(&settings.data_dir);
        let (core, peers) = (local.clone(), gossip.clone());
        let admin = VolumeAdmin::new(core, peers, anchor.clone(), freezer.clone(), settings);
        local.volume_admin = Some(Arc::clone(&admin));
        background.spawn(admin.run(calls.administration));
        let core = Arc::new(local.clone());
        let volume_states = gauges.volumes.clone();
        let (gossip, rate) = (gossip.clone(), settings.volume_rate);
        let host =
            volumes::JobContext::new(gossip, core, anchor.clone(), freezer, volume_states, rate);
        background.spawn(volumes::run(host, clocks, volumes.subscribe(), calls.replication));
        let (engine, data) = (docker.clone(), settings.data_dir.clone());
        background.spawn(volumes::enforce_leases(leases.subscribe(), clocks, engine, data));
    }
    let engine = Arc::clone(&runtime);
    let main_loop = core_loop::CoreLoop {
        node,
        clocks,
        gossip: gossip.clone(),
        runtime,
        images,
        store: Arc::clone(store),
        from_gossip,
        runtime_reports,
        requests: request_rx,
        notices,
        local_status,
        network,
        certificates,
        hosts: desired_hosts,
        volumes,
        leases,
        gauges,
        reporter: local.reporter(),
        vault: core_vault,
        work: Handle::current(),
        stop: stop.clone(),
    };
    let core = core_thread.handle().spawn(main_loop.run(first));
    let serving = stop.child_token();
    let keep_socket = Arc::new(AtomicBool::new(false));
    let backend = Arc::new(local.clone());
    let served =
        tokio::spawn(api.serve_reusable(backend, serving.clone(), Arc::clone(&keep_socket)));
    ready(&local);
    drop(local);
    let ended = core.await.map_err(|error| RunError::Core(error.to_string()));
    let restarts = !matches!(ended, Ok(LoopExit::Exit(_)) | Err(_));
    keep_socket.store(restarts, Ordering::Relaxed);
    serving.cancel();
    match served.await {
        Ok(api) => *socket = Some(api),
        Err(error) => warn!(%error, "the API server exited unexpectedly"),
    }
    gossip.shutdown(PEER_SHUTDOWN_GRACE).await;
    http.shutdown().await;
    if let Some(network_driver) = network_driver {
        let left = matches!(
            ended,
            Ok(LoopExit::Exit(ExitReason::Left) | LoopExit::Switch(_) | LoopExit::Alone)
        );
        network_driver.end(left, engine.as_ref()).await;
        if left {
            anchor.remove().await;
        }
    }
    ended
}

/// Starts exchanging images between this host's engine and other members.
fn share_images(
    settings: &Settings,
    docker: &DockerClient,
    gossip: &GossipHandle,
    calls: mpsc::Receiver<BlobCall>,
    requests: &mpsc::Sender<Request>,
    runtime: &dyn Runtime,
) -> Option<Arc<Images>> {
    if settings.runtime != RuntimeKind::Docker {
        return None;
    }
    let (givers, needed, catalog) = (requests.clone(), requests.clone(), requests.clone());
    let cluster = CoreQueries {
        sources: Box::new(move || {
            let core = givers.clone();
            Box::pin(
                async move { backend::read(&core, Node::image_peers).await.unwrap_or_default() },
            )
        }),
        needed: Box::new(move || {
            let core = needed.clone();
            Box::pin(async move { backend::read(&core, Node::needed_images).await })
        }),
        catalog: Box::new(move || {
            let core = catalog.clone();
            Box::pin(async move { backend::read(&core, Node::image_catalog).await })
        }),
    };
    match Images::start(settings, docker.clone(), gossip.clone(), calls, cluster) {
        Ok(images) => {
            runtime.share_images(Arc::clone(&images));
            Some(images)
        }
        Err(error) => {
            warn!(%error, "image sharing between hosts is disabled: cannot create its directory in the data directory");
            None
        }
    }
}

/// A handle to the running network driver.
struct NetworkDriverHandle {
    stop: CancellationToken,
    driver: JoinHandle<()>,
}

impl NetworkDriverHandle {
    /// Stops the driver and, if `left` is set, removes everything that it created.
    async fn end(self, left: bool, engine: &dyn Runtime) {
        self.stop.cancel();
        // Wait for the driver, so that it cannot recreate what is removed below.
        let _ = self.driver.await;
        if !left {
            return;
        }
        for text in engine.leave_networks().await {
            warn!(
                "this node has left the cluster, but its engine still has a cluster network: {text}"
            );
        }
        if let Err(error) = crate::network::clear().await {
            warn!(%error, "cannot remove all of this node's network configuration from the host");
        }
    }
}

/// This host's WireGuard identity, or the reason why WireGuard is unavailable.
async fn wireguard(
    settings: &Settings,
    key: &gossip::NodeKey,
) -> Result<WireguardIdentity, String> {
    if settings.runtime != RuntimeKind::Docker {
        return Err("networks require the Docker runtime".to_owned());
    }
    let secret = Zeroizing::new(key.derive("wireguard"));
    WireguardIdentity::probe(key.id(), secret).await.map_err(|error| error.to_string())
}

/// Starts the network driver and the DNS server. Returns the driver's reports and its handle.
fn drive_networks(
    settings: &Settings,
    docker: &DockerClient,
    me: NodeId,
    gossip: &GossipHandle,
    wireguard: Result<WireguardIdentity, String>,
    configs: &watch::Sender<Arc<NetworkPicture>>,
    stop: &CancellationToken,
) -> (watch::Receiver<DriverStatus>, Option<NetworkDriverHandle>) {
    let (report_tx, network_reports) = watch::channel(DriverStatus::default());
    let network_driver = (settings.runtime == RuntimeKind::Docker).then(|| {
        let stop = stop.child_token();
        let host = DriverOptions {
            address: gossip.advertised().ip(),
            port: TUNNEL_PORT,
            engine: docker.clone(),
            me,
            gossip: Some(gossip.clone()),
            wireguard,
        };
        let driver = tokio::spawn(drive(host, configs.subscribe(), report_tx, stop.clone()));
        let upstream = Upstream::from_file(PathBuf::from(RESOLV_CONF), names::PORT);
        let serving = names::serve(configs.subscribe(), names::PORT, upstream);
        tokio::spawn(stop.clone().run_until_cancelled_owned(serving));
        NetworkDriverHandle { stop, driver }
    });
    (network_reports, network_driver)
}

fn start_runtime(
    settings: &Settings,
    docker: &DockerClient,
    owner: Owner,
    vault: Arc<Vault>,
) -> Result<(Arc<dyn Runtime>, mpsc::Receiver<Report>), HostError> {
    match settings.runtime {
        RuntimeKind::Docker => {
            let files = MemoryFiles::open(owner, Layout::Flat, vault);
            let (runtime, reports) =
                DockerRuntime::start(docker.clone(), owner, settings.allow_privileged, files);
            if settings.offer_api {
                runtime.set_api_socket(settings.api.clone());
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

/// Gets the host's details from the engine, or from the OS if the engine does not respond. The runtime reports the
/// engine's state to the core, so a node can start without an engine and use it once it appears.
async fn host_info(settings: &Settings, runtime: &dyn Runtime) -> HostInfo {
    match runtime.host().await {
        Ok(info) => info,
        Err(error) => {
            warn!(%error, "starting without a container engine");
            process::this_host().unwrap_or_else(|error| {
                warn!(%error, "this host's capacity is unknown: no limit is applied");
                HostInfo {
                    capacity: Resources::default(),
                    hostname: settings.name.clone(),
                    os: std::env::consts::OS.to_owned(),
                    arch: std::env::consts::ARCH.to_owned(),
                    engine_version: String::new(),
                    labels: std::collections::BTreeMap::new(),
                }
            })
        }
    }
}

fn profile(
    settings: &Settings,
    host: &HostInfo,
    runtime: &str,
    gossip: &GossipHandle,
    clocks: &Clocks,
) -> MemberProfile {
    let mut labels = host.labels.clone();
    labels.extend(settings.labels.clone());
    // This label tells peers which nodes can order certificates.
    labels.remove(node::io::certificates::LABEL);
    let directory = settings.acme.as_ref().map(|acme| acme.directory.clone());
    labels.extend(directory.map(|directory| (node::io::certificates::LABEL.to_owned(), directory)));
    labels.remove(node::io::hosts::LABEL);
    let pool = settings.hosts.as_ref().map(|hosts| &hosts.pool);
    let range = pool.map(|pool| format!("{}..{}", pool.min, pool.max));
    labels.extend(range.map(|range| (node::io::hosts::LABEL.to_owned(), range)));
    // This one tells them which nodes serve HTTP: only those need to report route problems.
    labels.remove(node::spec::routes::PORTS_LABEL);
    let ports = [settings.http.plain, settings.http.secure].into_iter().flatten();
    let ports: Vec<String> = ports.map(|at| at.port().to_string()).collect();
    if !ports.is_empty() {
        labels.insert(node::spec::routes::PORTS_LABEL.to_owned(), ports.join(","));
    }
    let reserve = settings.reserve;
    MemberProfile {
        name: settings.name.clone(),
        addr: gossip.advertised(),
        zone: settings.zone.clone(),
        labels,
        capacity: Resources {
            cpu_milli: host.capacity.cpu_milli.saturating_sub(reserve.cpu_milli),
            memory_bytes: host.capacity.memory_bytes.saturating_sub(reserve.memory_bytes),
        },
        os: host.os.clone(),
        arch: host.arch.clone(),
        runtime: runtime.to_owned(),
        engine_version: host.engine_version.clone(),
        shoal_version: SHOAL_VERSION.to_owned(),
        protocol_version: PROTOCOL_VERSION,
        placement_version: PLACEMENT_VERSION,
        started: clocks.now().wall,
    }
}

fn gossip_timing(profile: Profile) -> NetworkProfile {
    match profile {
        Profile::Local => NetworkProfile::Local,
        Profile::Lan => NetworkProfile::Lan,
        Profile::Wan => NetworkProfile::Wan,
    }
}

fn core_settings(settings: &Settings) -> node::Settings {
    let mut core = match settings.profile {
        Profile::Local => node::Settings::local(),
        Profile::Lan => node::Settings::lan(),
        Profile::Wan => node::Settings::wan(),
    };
    if !settings.rebalance {
        core.rebalance_every = membership::time::Millis::ZERO;
    }
    core.pool = settings.hosts.as_ref().map(|hosts| hosts.pool.clone());
    core.name_servers = crate::network::resolvers::of_host();
    core
}
