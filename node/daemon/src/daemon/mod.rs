//! A running node: what is started, in which order, and how it ends.
//!
//! ```text
//! settings -> key, token, store, incarnation -> runtime -> gossip -> core -> loop
//!                                                                     ^        |
//!                                     API (reads, commands) ----------+--------+
//! ```
//!
//! Gossip, core and loop share one thread ([`core_thread`]); the runtime and the API run on those of the caller.
//!
//! Ending the process (also by SIGKILL) touches no container: the next process of this node adopts
//! what it finds.

mod address;
mod backend;
mod blob_calls;
pub(crate) mod clock;
mod core_loop;
mod core_thread;
mod enrol;
mod host_report;
mod remote_logs;
mod shown;
mod switch;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use gossip::{BlobCall, Config, GossipHandle, Pace};
use membership::id::{CellId, NodeId};
use membership::member::{Profile as MemberProfile, Resources};
use membership::wire::PROTOCOL_VERSION;
use node::io::network::devices::TUNNEL_PORT;
use node::io::network::picture::Picture as NetworkPicture;
use node::{Node, Start};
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
pub(crate) use remote_logs::about_an_image;

use crate::acme;
use crate::api::listen::{ApiSocket, BindError};
use crate::hosts;
use crate::images::{Cluster, Images};
use crate::metrics::{self, Gauges};
use crate::network::http::{self, FromAuthority, Http};
use crate::network::names::{self, Upstream};
use crate::network::{Identity, Place, Said, drive};
use crate::runtime::docker::DockerRuntime;
use crate::runtime::process::{self, ProcessRuntime};
use crate::runtime::{HostError, HostInfo, Layout, MemoryFiles, Owner, Report, Runtime};
use crate::settings::{Profile, RuntimeKind, Settings};
use crate::store::{OpenError, Store, WriteError};
use crate::vault::Vault;
use crate::volume_admin::{Anchor, SharedFreezer, VolumeAdmin};
use crate::volumes;
use clock::Clocks;
use switch::LoopEnd;

/// The version that members publish and `shoal --version` prints.
pub const SHOAL_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Requests (reads and commands) that wait for the loop. When full, askers wait with theirs.
const REQUESTS: usize = 1024;
/// Notices a slow reader of events may fall behind by before it loses the oldest.
const NOTICES: usize = 1024;

/// Where the host says whom it asks for names.
const RESOLVERS: &str = "/etc/resolv.conf";

/// How long open connections to peers get to take in that this node stops.
const GOODBYE: std::time::Duration = std::time::Duration::from_secs(1);

/// Why a node did not start, or stopped.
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
    #[error("the store in {dir} cannot be read: {source}")]
    Read { dir: PathBuf, source: WriteError },
    #[error(
        "this node could not be given a new incarnation: {0}. Nothing was started; without one, peers would take it for its own past"
    )]
    Incarnation(WriteError),
    #[error(transparent)]
    Gossip(#[from] gossip::StartError),
    #[error("this node's core cannot have a thread of its own: {0}. Nothing was started")]
    Thread(std::io::Error),
    #[error(transparent)]
    Api(#[from] BindError),
    #[error(transparent)]
    Http(#[from] http::StartError),
    #[error(
        "this node is not in its old cluster any more, and could not be made ready for the other one in {dir}: {why}. Start shoal again: it is alone then, and can join"
    )]
    Move { dir: PathBuf, why: String },
    #[error(
        "the core ended unexpectedly ({0}): a fault of shoal's own. Its containers go on running; start shoal again and it adopts them"
    )]
    Core(String),
}

impl RunError {
    /// Whether a setting is at fault, so that starting again without changing it is of no use.
    pub fn is_setting(&self) -> bool {
        matches!(self, Self::Enrol(error) if !matches!(error, EnrolError::File(_) | EnrolError::Ticket(_)))
    }
}

/// How a node ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It was told to stop; its containers go on running.
    Stopped,
    /// It has left the cluster.
    Left,
}

/// Runs a node until `stop` is cancelled or it has left. `ready` is called once its API is served.
///
/// # Errors
/// [`RunError`] when it could not start; nothing is left running then.
// A future is compiled where it is polled, with all that it calls: behind a box that is here, once, and not in each program.
#[inline(never)]
pub fn run(
    settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> BoxFuture<'static, Result<Ended, RunError>> {
    Box::pin(until_ended(settings, stop, ready))
}

type Ready = Box<dyn FnOnce(&LocalNode) + Send>;

async fn until_ended(
    mut settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> Result<Ended, RunError> {
    settings.token_warnings.iter().for_each(|text| warn!("{text}"));
    let store = Arc::new(Store::open(&settings.data_dir)?);
    switch::replace_unused_identity(&mut settings, &store).await?;
    let mut socket = None;
    let mut ready = Some(ready);
    let first_address = settings.advertise.ip();
    loop {
        let again = ready.is_none();
        let first = |node: &LocalNode| {
            if let Some(ready) = ready.take() {
                ready(node);
            }
        };
        let ended =
            one_life(&settings, first_address, &store, &mut socket, &stop, again, first).await?;
        match ended {
            LoopEnd::Ended(ended) => return Ok(ended),
            LoopEnd::Moves(there) => switch::carry_out(there, &mut settings, &store).await?,
            LoopEnd::Alone => {
                let there = switch::alone(&settings.data_dir)?;
                switch::carry_out(there, &mut settings, &store).await?;
            }
            LoopEnd::Address(address) => settings.advertise.set_ip(address),
        }
    }
}

/// From the start of a node in its cluster to its end there, or to another address of its host. `socket` is the API's: it
/// outlives both, so that who asks meanwhile waits and finds a node.
async fn one_life(
    settings: &Settings,
    first_address: IpAddr,
    store: &Arc<Store>,
    socket: &mut Option<ApiSocket>,
    stop: &CancellationToken,
    again: bool,
    ready: impl FnOnce(&LocalNode),
) -> Result<LoopEnd, RunError> {
    let dir = settings.data_dir.clone();
    let clocks = Clocks::start();
    let key = gossip::NodeKey::load_or_create(&dir)
        .map_err(|source| RunError::Key { dir: dir.clone(), source })?;
    let me = key.id();
    let (token, given) = enrol::token(settings, store).await?;
    let cluster = token.cluster();
    let read = |source| RunError::Read { dir: dir.clone(), source };
    let (records, damaged) = store.load_records().await.map_err(read)?;
    for record in &damaged {
        warn!(key = ?record.key, why = %record.why, "a stored record cannot be used; a good copy from another node replaces it");
    }
    let incarnation =
        store.draw_incarnation(clocks.now().wall).await.map_err(RunError::Incarnation)?;

    let api = match socket.take() {
        Some(api) => api,
        None => ApiSocket::bind(&settings.api).await?,
    };
    let network = watch::Sender::new(Arc::default());
    let vault = Arc::new(Vault::new(&Zeroizing::new(token.secrets_key())));
    let certificates = watch::Sender::new(Arc::default());
    let ordered = watch::Sender::new(None);
    let volumes = watch::Sender::new(Arc::default());
    let leases = watch::Sender::new(Arc::default());
    let sealing = Arc::clone(&vault);
    let authority = FromAuthority::new(certificates.subscribe(), Arc::clone(&vault));
    let http = Http::start(&settings.http, network.subscribe(), authority).await?;
    let owner = Owner { cluster, node: me };
    let (runtime, runtime_reports) = start_runtime(settings, owner, Arc::clone(&vault))?;
    let host = host_info(settings, runtime.as_ref()).await;

    let wireguard = wireguard(settings, &key).await;
    // From the first moment on: who knows an old token may be waiting for a member to start.
    let kept = node::entry_of(records.iter()).and_then(|kept| core_loop::opened(&vault, kept));
    let joining = given.map(|secret| gossip::Entry { secret, members: BTreeSet::new() });
    let entry = kept.or(joining);
    let signer = enrol::signer(key.clone());
    let scout = switch::Scout {
        key: key.clone(),
        store: Arc::clone(store),
        settings: settings.clone(),
        clocks,
    };
    let seeds = switch::seeds(settings, store, &token).await;
    let (listen, advertise, pace) = (settings.listen, settings.advertise, pace(settings.profile));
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
            pace,
            entry: entry.clone(),
        }
    };
    let core_thread = core_thread::CoreThread::start().map_err(RunError::Thread)?;
    let starting = core_thread.handle().spawn(switch::start_gossip(config, again));
    let (gossip, from_gossip) =
        starting.await.map_err(|error| RunError::Core(error.to_string()))??;
    let profile = profile(settings, &host, runtime.name(), &gossip, &clocks);
    info!(node = %me, name = %profile.name, addr = %profile.addr, incarnation = incarnation.0, "starting");

    let start = Start {
        me,
        cluster,
        cell: CellId(0),
        incarnation,
        profile: profile.clone(),
        wireguard: wireguard.as_ref().ok().map(|identity| identity.told),
        settings: core_settings(settings),
        records,
        seed: rand::random(),
        now: clocks.now(),
    };
    let (node, first) = Node::new(start, signer);
    let (requests, asked) = mpsc::channel(REQUESTS);
    let (notices, _) = broadcast::channel(NOTICES);
    let shown = Arc::new(Mutex::new(shown::Shown::new(settings, &profile)));
    let (said, driving) = drive_networks(settings, me, &gossip, wireguard, &network, stop);
    runtime.reached_at(gossip.advertised().ip());
    // Dropped, it ends what runs.
    let mut errands = JoinSet::new();
    errands.spawn(address::follow(settings.clone(), first_address, requests.clone()));
    let of_engine = !settings.labels.contains_key(crate::generic::LABEL);
    errands.spawn(crate::plugins::follow(Arc::clone(&runtime), requests.clone(), of_engine));
    let calls = blob_calls::dispatch(&gossip, &mut errands);
    let images = share_images(settings, &gossip, calls.images, &requests, runtime.as_ref());
    let engine = (settings.runtime == RuntimeKind::Docker).then(|| settings.docker.clone());
    let gauges = Gauges::new(engine.clone(), http.requests());
    let mut local = LocalNode::new(
        requests,
        notices.clone(),
        Arc::clone(&runtime),
        gossip.clone(),
        Arc::clone(&shown),
        token.reveal(),
        engine,
        Arc::clone(&vault),
        said,
        scout,
        images.clone(),
        gauges.clone(),
    );
    let (hour, core) = (Arc::clone(&gauges.hour), local.clone());
    errands.spawn(async move { hour.follow(|| core.own_load(false)).await });
    if let Some(at) = settings.metrics {
        errands.spawn(metrics::serve(at, Arc::new(local.clone()), stop.child_token()));
    }
    if let Some(acme) = settings.acme.clone() {
        errands.spawn(acme::run(acme, certificates.subscribe(), vault, Arc::new(local.clone())));
    }
    if let Some(hosts) = &settings.hosts {
        let (program, api) = (hosts.program.clone(), settings.api.clone());
        errands.spawn(hosts::run(program, api, ordered.subscribe(), Arc::new(local.clone())));
    }
    let anchor = Anchor::new(settings.docker.clone(), owner);
    if settings.runtime == RuntimeKind::Docker {
        let freezer = SharedFreezer::new(&settings.data_dir);
        let (core, peers) = (local.clone(), gossip.clone());
        let admin = VolumeAdmin::new(core, peers, anchor.clone(), freezer.clone(), settings);
        local.volume_admin = Some(Arc::clone(&admin));
        errands.spawn(admin.run(calls.administration));
        let (core, engine) = (Arc::new(local.clone()), settings.docker.clone());
        let (shared, shown) = ((anchor.clone(), freezer), gauges.volumes.clone());
        let (gossip, rate) = (gossip.clone(), settings.volume_rate);
        let host = volumes::Host::new(gossip, core, engine, shared, shown, rate);
        errands.spawn(volumes::run(host, clocks, volumes.subscribe(), calls.replication));
        let (engine, data) = (settings.docker.clone(), settings.data_dir.clone());
        errands.spawn(volumes::keep_leases(leases.subscribe(), clocks, engine, data));
    }
    let engine = Arc::clone(&runtime);
    let looping = core_loop::CoreLoop {
        node,
        clocks,
        gossip: gossip.clone(),
        runtime,
        images,
        store: Arc::clone(store),
        from_gossip,
        runtime_reports,
        asked,
        notices,
        shown,
        network,
        certificates,
        hosts: ordered,
        volumes,
        leases,
        gauges,
        reporter: local.reporter(),
        vault: sealing,
        work: Handle::current(),
        stop: stop.clone(),
    };
    let core = core_thread.handle().spawn(looping.run(first));
    let serving = stop.child_token();
    let stays = Arc::new(AtomicBool::new(false));
    let backend = Arc::new(local.clone());
    let served = tokio::spawn(api.serve_in_turn(backend, serving.clone(), Arc::clone(&stays)));
    ready(&local);
    drop(local);
    let ended = core.await.map_err(|error| RunError::Core(error.to_string()));
    let goes_on = !matches!(ended, Ok(LoopEnd::Ended(_)) | Err(_));
    stays.store(goes_on, Ordering::Relaxed);
    serving.cancel();
    match served.await {
        Ok(api) => *socket = Some(api),
        Err(error) => warn!(%error, "the API ended unexpectedly"),
    }
    gossip.shutdown(GOODBYE).await;
    http.end().await;
    if let Some(driving) = driving {
        let left =
            matches!(ended, Ok(LoopEnd::Ended(Ended::Left) | LoopEnd::Moves(_) | LoopEnd::Alone));
        driving.end(left, engine.as_ref()).await;
        if left {
            anchor.remove().await;
        }
    }
    ended
}

/// Has images that this host's engine has given to members, and taken from them.
fn share_images(
    settings: &Settings,
    gossip: &GossipHandle,
    calls: mpsc::Receiver<BlobCall>,
    requests: &mpsc::Sender<Request>,
    runtime: &dyn Runtime,
) -> Option<Arc<Images>> {
    if settings.runtime != RuntimeKind::Docker {
        return None;
    }
    let (givers, needed, catalog) = (requests.clone(), requests.clone(), requests.clone());
    let cluster = Cluster {
        givers: Box::new(move || {
            let core = givers.clone();
            Box::pin(async move { backend::read(&core, Node::givers).await.unwrap_or_default() })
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
    match Images::start(settings, gossip.clone(), calls, cluster) {
        Ok(images) => {
            runtime.share_images(Arc::clone(&images));
            Some(images)
        }
        Err(error) => {
            warn!(%error, "images are neither given to other hosts nor taken from them: there is no folder for them in the data directory");
            None
        }
    }
}

/// What makes networks real on this host, while it does.
struct Driving {
    stop: CancellationToken,
    driver: JoinHandle<()>,
}

impl Driving {
    /// Ends it, and with `left` takes away what it made.
    async fn end(self, left: bool, engine: &dyn Runtime) {
        self.stop.cancel();
        // It makes nothing anew behind what is taken away.
        let _ = self.driver.await;
        if !left {
            return;
        }
        for text in engine.leave_networks().await {
            warn!("this node has left, and its engine keeps a network of the cluster: {text}");
        }
        if let Err(error) = crate::network::clear().await {
            warn!(%error, "some of what this node made for networks is still on this host");
        }
    }
}

/// What other hosts' WireGuard knows this one by; or why there is none.
async fn wireguard(settings: &Settings, key: &gossip::NodeKey) -> Result<Identity, String> {
    if settings.runtime != RuntimeKind::Docker {
        return Err("without Docker there are no networks".to_owned());
    }
    let secret = Zeroizing::new(key.derive("wireguard"));
    Identity::try_out(key.id(), secret).await.map_err(|error| error.to_string())
}

/// Starts what makes networks real on this host; gives what that says.
fn drive_networks(
    settings: &Settings,
    me: NodeId,
    gossip: &GossipHandle,
    wireguard: Result<Identity, String>,
    pictures: &watch::Sender<Arc<NetworkPicture>>,
    stop: &CancellationToken,
) -> (watch::Receiver<Said>, Option<Driving>) {
    let (saying, said) = watch::channel(Said::default());
    let driving = (settings.runtime == RuntimeKind::Docker).then(|| {
        let stop = stop.child_token();
        let place = Place {
            address: gossip.advertised().ip(),
            port: TUNNEL_PORT,
            engine: settings.docker.clone(),
            me,
            gossip: Some(gossip.clone()),
            wireguard,
        };
        let driver = tokio::spawn(drive(place, pictures.subscribe(), saying, stop.clone()));
        let upstream = Upstream::from_file(PathBuf::from(RESOLVERS), names::PORT);
        let serving = names::serve(pictures.subscribe(), names::PORT, upstream);
        tokio::spawn(stop.clone().run_until_cancelled_owned(serving));
        Driving { stop, driver }
    });
    (said, driving)
}

fn start_runtime(
    settings: &Settings,
    owner: Owner,
    vault: Arc<Vault>,
) -> Result<(Arc<dyn Runtime>, mpsc::Receiver<Report>), HostError> {
    match settings.runtime {
        RuntimeKind::Docker => {
            let files = MemoryFiles::open(owner, Layout::Flat, vault);
            let (runtime, reports) =
                DockerRuntime::start(&settings.docker, owner, settings.allow_privileged, files);
            if settings.offer_api {
                runtime.offer(settings.api.clone());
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

/// What the engine says of its host; while it does not answer, what the host itself says. The core is
/// told of the engine by the runtime, so a node starts without one and takes it up when it comes.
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
    // By it the others know who can order certificates.
    labels.remove(node::io::certificates::LABEL);
    let directory = settings.acme.as_ref().map(|acme| acme.directory.clone());
    labels.extend(directory.map(|directory| (node::io::certificates::LABEL.to_owned(), directory)));
    labels.remove(node::io::hosts::LABEL);
    let pool = settings.hosts.as_ref().map(|hosts| &hosts.pool);
    let range = pool.map(|pool| format!("{}..{}", pool.least, pool.most));
    labels.extend(range.map(|range| (node::io::hosts::LABEL.to_owned(), range)));
    // And who takes requests: what is wrong with a route matters to nobody else.
    labels.remove(node::spec::routes::TAKES);
    let ports = [settings.http.plain, settings.http.secure].into_iter().flatten();
    let ports: Vec<String> = ports.map(|at| at.port().to_string()).collect();
    if !ports.is_empty() {
        labels.insert(node::spec::routes::TAKES.to_owned(), ports.join(","));
    }
    let keep = settings.reserve;
    MemberProfile {
        name: settings.name.clone(),
        addr: gossip.advertised(),
        zone: settings.zone.clone(),
        labels,
        capacity: Resources {
            cpu_milli: host.capacity.cpu_milli.saturating_sub(keep.cpu_milli),
            memory_bytes: host.capacity.memory_bytes.saturating_sub(keep.memory_bytes),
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

fn pace(profile: Profile) -> Pace {
    match profile {
        Profile::Local => Pace::Local,
        Profile::Lan => Pace::Lan,
        Profile::Wan => Pace::Wan,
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
