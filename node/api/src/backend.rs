//! The API's interface to the process that runs a node: [`Handles`] to its components, and a [`Backend`] for the IO
//! that involves peers, the runtime or a restart. Every wait for a peer, an engine or a disk needs its own deadline.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use gossip::{CallError, Session, Stats};
use membership::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use membership::member::Profile;
use membership::time::Wall;
use serde_json::Value;
use shoal_backups::state::ClusterState;
use shoal_engine::DockerClient;
use shoal_handle::CoreHandle;
use shoal_images::{Images, RemoteImage};
use shoal_metrics::{Gauges, HostLoad, ServiceHour};
use shoal_model::access::Access;
use shoal_model::io::Notice;
use shoal_model::io::answers::{Availability, WriterTermInfo};
use shoal_model::io::command::CommandError;
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_model::io::problem::Problem;
use shoal_model::spec::floating::Address;
use shoal_secrets::vault::Vault;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{HostVolumes, ReplicationState as VolumeState};
use tokio::sync::{broadcast, mpsc, watch};

use crate::audit::AuditLog;
use crate::event_history::EventHistory;
use crate::v1::Check;
pub use shoal_engine::logs::{LogFrame, LogOptions, LogSource, LogStream, LogsUnavailable};
pub use shoal_handle::status::{FailoverSuspension, HostReport, StatusInfo, UnprotectedImage};
pub use shoal_runtime::archive::{EndedTask, SavedLog};

/// Key in the cluster spec that marks the ingress network as removed. The network returns as soon as a service needs
/// it, and is hidden until then, because clients wait for it to disappear.
pub const INGRESS_REMOVED: &str = "IngressRemoved";
/// Key in the cluster spec. It has the `Name`, and the `Lineage` of the cluster that was given
/// it. A restore changes the lineage, so a drill does not pass for the original.
pub const CLUSTER_NAME: &str = "ClusterName";

/// The components and settings of a node that stay the same until it restarts.
#[derive(Debug)]
pub struct Handles {
    pub me: NodeId,
    pub core: CoreHandle,
    /// The users and namespaces. A command's effect is visible here before its reply.
    pub access: watch::Receiver<Arc<Access>>,
    /// A lagging receiver loses the oldest notices.
    pub notices: broadcast::Sender<Notice>,
    /// Encrypts and decrypts secrets.
    pub vault: Arc<Vault>,
    pub audit: Option<AuditLog>,
    pub history: EventHistory,
    pub gauges: Gauges,
    /// The local engine, to which all non-Swarm requests are proxied; `None` with the process runtime, like the next two.
    pub engine: Option<DockerClient>,
    pub images: Option<Arc<Images>>,
    pub volume_admin: Option<Arc<VolumeAdmin>>,
    /// The pool of this node, if it is a restricted host.
    pub pool: Option<String>,
    /// Whether this node runs with `--allow-privileged`.
    pub allows_privileged: bool,
}

/// The IO of a node. A `node` argument may name this node or a peer.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    fn handles(&self) -> Handles;

    /// The address of this node's QUIC endpoint.
    fn address(&self) -> SocketAddr;

    fn process_status(&self) -> ProcessStatus;

    /// Describes the machine that the address belongs to, such as "a gateway". `None` if this host knows of none.
    async fn describe_owner(&self, _address: &Address) -> Option<String> {
        None
    }

    /// Moves this node, which must be alone and empty, to another cluster. After replying, the node restarts as a
    /// member of that cluster.
    ///
    /// # Errors
    /// The node cannot join; nothing was changed.
    async fn join(
        &self,
        members: Vec<String>,
        token: &str,
        availability: Availability,
    ) -> Result<(), CommandError>;

    /// Hands over this node's tasks and leaves the cluster. After replying, the node restarts with empty state, or
    /// exits if its settings name a cluster.
    ///
    /// # Errors
    /// The node cannot leave.
    async fn leave(&self) -> Result<(), CommandError>;

    /// The content of a backup; `None` when the node is stopping.
    async fn cluster_state(&self) -> Option<ClusterState>;

    /// Makes this node, which must be alone and empty, the only member of a backup's cluster. After replying, it restarts.
    ///
    /// # Errors
    /// The node cannot switch clusters; nothing was changed.
    async fn restore(&self, state: ClusterState) -> Result<(), CommandError>;

    /// The join token for `shoal up --token`. It is a secret, shown to admins.
    fn token(&self) -> String;

    /// Creates a single-use join token that is valid at this node for 15 minutes. With a pool, it admits a restricted host.
    ///
    /// # Errors
    /// The token could not be created.
    fn ticket(&self, pool: Option<String>) -> Result<String, String>;

    /// Streams one task's log from the runtime of the node that runs it, locally or over the peer connection. Without
    /// `follow` the stream ends at the end of the log; with `follow`, when the task exits. Dropping the stream cancels
    /// the call.
    ///
    /// # Errors
    /// [`LogsUnavailable`] when the stream could not be opened before the implementer's deadline. Once
    /// open, a stream that breaks yields one `Err` and ends.
    async fn logs(
        &self,
        node: NodeId,
        task: TaskId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable>;

    /// Streams the requests for a service that a node's ingress has logged.
    ///
    /// # Errors
    /// As for [`Backend::logs`].
    async fn request_log(
        &self,
        node: NodeId,
        service: ServiceId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable>;

    /// The tasks of a service whose logs a node has saved or holds copies of; `None` if it does not respond.
    async fn ended_tasks(&self, node: NodeId, service: &str) -> Option<Vec<EndedTask>>;

    /// `None` if the node lacks the log or does not respond.
    async fn saved_log(&self, node: NodeId, task: TaskId) -> Option<SavedLog>;

    /// Opens a connection to another node's API, for one container request.
    ///
    /// # Errors
    /// The node cannot be reached.
    async fn open_session(&self, node: NodeId) -> Result<Session, CallError>;

    /// The connections that other nodes open with [`Backend::open_session`].
    fn sessions(&self) -> mpsc::Receiver<(NodeId, Session)>;

    /// `None` if the node does not respond.
    async fn host_report(&self, node: NodeId) -> Option<HostReport>;

    /// Checks this host's prerequisites and its data path.
    async fn diagnose(&self) -> Vec<Check>;

    /// The state of a node's replicated volumes; `None` if it does not respond.
    async fn host_volumes(&self, node: NodeId) -> Option<HostVolumes>;

    /// A node's resource usage, optionally with the last hour, or the reason why it is unavailable.
    async fn load(&self, node: NodeId, hour: bool) -> Result<HostLoad, String>;

    /// A service's usage on a peer, per minute over the last hour; `None` if the peer does not respond.
    async fn service_hour(&self, peer: NodeId, service: &str) -> Option<ServiceHour>;

    /// The images that other members' engines have under this name.
    async fn peer_images(&self, name: &str) -> Vec<RemoteImage>;

    /// The transport that the network driver has set up for a network.
    fn transport(&self, network: NetworkId) -> Option<OverlayTransport>;

    /// The number of connections that this host has routed to each service's replicas, by service id.
    fn connections(&self) -> BTreeMap<String, u64>;

    /// Statistics of the traffic between this node and its peers.
    fn traffic(&self) -> Option<Stats>;
}

/// The part of a [`StatusInfo`] that is kept outside the core.
#[derive(Clone, Debug)]
pub struct ProcessStatus {
    /// Used until the core has published a profile.
    pub initial_profile: Profile,
    pub data_dir: PathBuf,
    /// "local", "lan" or "wan".
    pub timing_profile: &'static str,
    /// The settings that a new member should get too, by their keys in the configuration file.
    pub shared_settings: BTreeMap<String, String>,
    /// The setting `advertise`, if it is an interface or a range.
    pub advertised_network: Option<String>,
    pub runtime: &'static str,
    pub failover_suspension: Option<FailoverSuspension>,
    pub warnings: Vec<Problem>,
}

/// A replicated volume. A state is `None` if its host does not respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedVolume {
    pub term: WriterTermInfo,
    /// The configured size of a sized volume, in bytes.
    pub size: Option<u64>,
    /// The name of the service that owns its bundle.
    pub owner: Option<String>,
    pub writer: Option<VolumeState>,
    /// The standby copies, by host name.
    pub copies: Vec<(String, Option<VolumeState>)>,
}

/// Selects tasks, so that the daemon need not copy all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskQuery {
    All,
    Service(ServiceId),
    Node(NodeId),
    Task(TaskId),
}

#[derive(Clone, Debug, PartialEq)]
pub struct ClusterInfo {
    pub id: ClusterId,
    pub me: NodeId,
    /// The address of this node's QUIC endpoint, as passed to `shoal up --join`.
    pub my_addr: String,
    pub created: Wall,
    pub updated: Wall,
    pub version: u64,
    /// Docker's cluster Spec as last stored by `POST /swarm/update`; `None` before the first one.
    pub spec: Option<Value>,
    /// This node has never had a peer, and nothing has been created or configured on it.
    pub pristine: bool,
}
