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

pub mod acme;
mod address;
mod backend;
mod backups;
mod blob_calls;
mod clock_state;
mod core_loop;
mod core_thread;
mod departure;
mod doctor;
mod engine_directories;
mod engine_disk;
mod engine_labels;
mod enrol;
mod history;
mod hook_check;
mod host_report;
mod host_subnets;
pub mod hosts;
mod identity;
mod join_secrets;
mod key_lock;
mod local_status;
mod networking;
mod notice_log;
mod path_checks;
mod peer_paths;
mod peer_rpc;
mod pools;
mod previous;
mod profile;
mod saved_logs;
mod startup;
mod store_watch;
mod supervisor;
mod switch;
mod workers;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use gossip::NodeKey;
use gossip::trust::identity::KEY_FILE;
use shoal_api::listen::{ApiSocket, BindError, Listeners};
use shoal_api::locked;
use shoal_engine::DockerClient;
use shoal_network::http;
use shoal_runtime::HostError;
use shoal_settings::{Settings, SettingsError};
use shoal_store::{DataDirectory, OpenError, STORE_FILE, Store, WriteError};
use shoal_system::mounts::{NotMounted, require_mounted};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use zeroize::Zeroizing;

pub use backend::LocalNode;
pub use doctor::check_host;
pub use enrol::EnrolError;
pub use shoal_network::names::{KEEPER as NAME_KEEPER, keeper_main as name_keeper_main};

use departure::Departure;
use key_lock::{LOCKED_FILE, LockedKey};
use startup::RunningNode;
use switch::LoopExit;

/// The version that members publish and `shoal --version` prints.
pub const SHOAL_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The reason why a node failed to start or stopped unexpectedly.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot use the data directory {dir}: {source}")]
    Key { dir: PathBuf, source: gossip::KeyError },
    #[error("cannot use the data directory {dir}: {source}")]
    NotMounted { dir: PathBuf, source: NotMounted },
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
    #[error("cannot read or store this node's IP version in {dir}: {source}. Nothing was started")]
    IpVersion { dir: PathBuf, source: WriteError },
    #[error("shoal was not started: {0}")]
    Address(#[from] SettingsError),
    #[error("cannot create and store the CA of the API for pods: {0}. Nothing was started")]
    PodAuthority(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Gossip(#[from] gossip::StartError),
    #[error("cannot start the core thread: {0}. Nothing was started")]
    Thread(std::io::Error),
    #[error(transparent)]
    Api(#[from] BindError),
    #[error(
        "cannot serve the TLS API at {address}: {source}. Free the address, or choose another with --api-tls"
    )]
    Tls { address: SocketAddr, source: std::io::Error },
    #[error(
        "cannot read this node's locked key {path}: {reason}. Restore the file, or join again with an empty data directory"
    )]
    LockedKey { path: PathBuf, reason: String },
    #[error("cannot read {path}, which tells whether this host has left its cluster: {source}")]
    Departure { path: PathBuf, source: std::io::Error },
    #[error(
        "this node has left its cluster, and its old records could bring deleted objects back. Nothing was started. To use the host again, move the data directory {dir} aside: the settings `join` and `token` then apply as on a new host"
    )]
    HasLeft { dir: PathBuf },
    #[error(transparent)]
    Http(#[from] http::StartError),
    #[error(
        "this node has left its old cluster, but {dir} could not be prepared for the new one: {reason}. Restart shoal: the node will be alone and can join again"
    )]
    Move { dir: PathBuf, reason: String },
    #[error(
        "the core exited unexpectedly ({0}): this is a bug in shoal. The containers keep running; restart shoal to adopt them"
    )]
    Core(String),
    #[error(
        "the {0} worker ended unexpectedly: this is a bug in shoal. The containers keep running; restart shoal to adopt them"
    )]
    Worker(&'static str),
}

impl RunError {
    /// Whether a setting caused the error, so that restarting without changing it is pointless.
    pub fn is_setting(&self) -> bool {
        use EnrolError::{NoMember, NoToken, OtherCluster, Token};
        matches!(
            self,
            Self::Enrol(Token(_) | NoMember | NoToken | OtherCluster { .. })
                | Self::Runtime(HostError::Unsupported(_))
                | Self::HasLeft { .. }
        )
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
#[inline(never)]
pub fn run(
    settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> BoxFuture<'static, Result<ExitReason, RunError>> {
    Box::pin(run_until_exit(settings, stop, ready))
}

type Ready = Box<dyn FnOnce(&LocalNode) + Send>;

/// The state that outlives a restart of the node in this process, after a cluster switch or an address change.
struct Daemon {
    settings: Settings,
    /// The advertised address at process start, or when the node joined its cluster.
    first_address: IpAddr,
    key: NodeKey,
    store: Arc<Store>,
    docker: DockerClient,
    departure: Departure,
    stop: CancellationToken,
}

/// Loads the node's key. If it is locked, this binds `socket` and waits for an operator.
async fn load_key(
    settings: &Settings,
    socket: &mut Option<ApiSocket>,
) -> Result<Option<NodeKey>, RunError> {
    let dir = &settings.data_dir;
    if let Some(key) =
        NodeKey::load(dir).map_err(|source| RunError::Key { dir: dir.clone(), source })?
    {
        return Ok(Some(key));
    }
    let locked = LockedKey::load(dir)
        .map_err(|reason| RunError::LockedKey { path: dir.join(LOCKED_FILE), reason });
    let Some(locked) = locked? else { return Ok(None) };
    let unlocked = settings.unlock_key.as_ref().and_then(|key| locked.unlock(key));
    if let Some(key) = unlocked.or_else(|| locked.cached(dir)) {
        return Ok(Some(key));
    }
    if settings.unlock_key.is_some() {
        warn!("the key in --unlock-key-file does not unlock this node");
    }
    let socket = socket.insert(ApiSocket::bind(&settings.api).await?);
    warn!("this node is locked, and waits for `shoal unlock` or `docker swarm unlock`");
    let (audit, _) = shoal_api::audit::AuditLog::start(dir, &settings.name);
    Ok(Some(locked::serve(socket, audit, move |key| locked.unlock(key)).await))
}

/// Opens the store with the node's key, and replaces both on a clone.
async fn open_data_directory(
    settings: &mut Settings,
    directory: DataDirectory,
    key: Option<NodeKey>,
) -> Result<(NodeKey, Store), RunError> {
    let dir = settings.data_dir.clone();
    let open = |directory: DataDirectory, key| {
        let key = match key {
            Some(key) => key,
            None => {
                directory.check_needs_no_key()?;
                NodeKey::load_or_create(&dir)
                    .map_err(|source| RunError::Key { dir: dir.clone(), source })?
            }
        };
        let store = Store::open_in(directory, &Zeroizing::new(key.derive("store")))?;
        Ok::<_, RunError>((key, store))
    };
    let (key, store) = open(directory, key)?;
    let failed = |source| RunError::Key { dir: dir.clone(), source };
    let new_key = NodeKey::generate().map_err(failed)?;
    let Some(destination) = switch::redeem_for_clone(settings, &store, key.id(), &new_key).await?
    else {
        return Ok((key, store));
    };
    drop(store);
    // The store goes first, because it cannot be opened without its key.
    for file in [STORE_FILE, KEY_FILE] {
        std::fs::remove_file(dir.join(file))
            .map_err(|error| RunError::Move { dir: dir.clone(), reason: error.to_string() })?;
    }
    let directory = DataDirectory::lock(&dir)?;
    new_key.store(&dir).map_err(failed)?;
    let (key, store) = open(directory, Some(new_key))?;
    switch::apply(destination, settings, &store).await?;
    Ok((key, store))
}

async fn run_until_exit(
    mut settings: Settings,
    stop: CancellationToken,
    ready: Ready,
) -> Result<ExitReason, RunError> {
    supervisor::record_panics();
    settings.token_warnings.iter().for_each(|text| warn!("{text}"));
    // In the empty mount point of a late disk, the node would take a new identity. systemd keeps restarting it instead.
    let mounted = require_mounted(vec![settings.data_dir.clone()]).await;
    mounted.map_err(|source| RunError::NotMounted { dir: settings.data_dir.clone(), source })?;
    let (directory, mut socket) = (DataDirectory::lock(&settings.data_dir)?, None);
    let Some(key) = stop.run_until_cancelled(load_key(&settings, &mut socket)).await else {
        return Ok(ExitReason::Stopped);
    };
    let departure = Departure::new(&settings);
    if departure.has_spent_settings()? {
        settings.token = None;
    }
    let (key, store) = open_data_directory(&mut settings, directory, key?).await?;
    departure.check_start(&mut settings, &store, key.id()).await?;
    address::keep_ip_version(&mut settings, &store).await?;
    let store = Arc::new(store);
    let (first_address, docker) = (settings.advertise.ip(), DockerClient::new(&settings.docker));
    let mut daemon = Daemon { settings, first_address, key, store, docker, departure, stop };
    let mut listeners = socket.map(Listeners::new);
    let mut ready = Some(ready);
    loop {
        let (running, local) =
            RunningNode::start(&daemon, listeners.take(), ready.is_none()).await?;
        if let Some(ready) = ready.take() {
            ready(&local);
        }
        drop(local);
        let exit = running.wait(&mut listeners).await?;
        let Daemon { settings, store, key, first_address, .. } = &mut daemon;
        match exit {
            LoopExit::Exit(reason) => return Ok(reason),
            LoopExit::Switch(destination) => {
                switch::apply(destination, settings, store).await?;
                address::keep_ip_version(settings, store).await?;
                *first_address = settings.advertise.ip();
            }
            LoopExit::Alone => {
                settings.token = None;
                let destination = switch::new_cluster(&settings.data_dir, key.id())?;
                switch::apply(destination, settings, store).await?;
            }
            LoopExit::Address(address) => settings.advertise.set_ip(address),
        }
    }
}
