//! The API's interface to a node: one entry point for commands, cheap read views, and logs.
//!
//! The daemon implements [`Backend`]; the tests use an in-memory fake. Reads are served from local memory, because a
//! waiting docker CLI polls fifteen times a second. Every wait for a peer, an engine or a disk needs its own deadline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use gossip::{CallError, Session, Stats};
use membership::id::{ClusterId, NetworkId, NodeId, ServiceId, TaskId};
use membership::time::Wall;
use serde_json::Value;
use shoal_core::query::documents::{DocumentInfo, DocumentedService};
use shoal_core::query::networks::NetworkInfo;
use shoal_core::query::outages::Outage;
use shoal_core::query::trust::TrustInfo;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_core::view::ranks::NamespaceUsage;
use shoal_core::what_if::Snapshot;
use shoal_engine::DockerClient;
use shoal_images::{ImageHolder, PlannedStarts, RemoteImage};
use shoal_metrics::{HostLoad, LoopTimings, RequestStats, ServiceHour};
use shoal_model::access::Access;
use shoal_model::io::Notice;
use shoal_model::io::answers::{
    AssetInfo, Availability, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, VolumeInfo,
    WriterTermInfo,
};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Maintenance, Reply};
use shoal_model::io::hosts::HostsInfo;
use shoal_model::spec::files::AssetKind;
use shoal_secrets::vault::Vault;
use shoal_store::backup::ClusterState;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{HostVolumes, ReplicationState as VolumeState};
use tokio::sync::{broadcast, mpsc, watch};

use crate::audit::AuditLog;
pub use shoal_engine::logs::{LogFrame, LogOptions, LogSource, LogStream, LogsUnavailable};
pub use shoal_handle::Changes;
pub use shoal_handle::status::{FailoverSuspension, HostReport, StatusInfo, UnprotectedImage};

/// Key in the cluster spec that marks the ingress network as removed. The network returns as soon as a service needs
/// it, and is hidden until then, because clients wait for it to disappear.
pub const INGRESS_REMOVED: &str = "IngressRemoved";

pub type NameFilter = Box<dyn Fn(&str) -> bool + Send>;

/// A node, as the API sees it.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Sends a command to the core and waits for the reply.
    ///
    /// # Errors
    /// The core rejected the command. Implementations bound the wait, and on timeout return `Refused::NotStored` (or
    /// `Busy`) with a message that describes the resulting state.
    async fn command(&self, command: Command) -> Result<Reply, CommandError>;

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

    /// The steps still pending before a reboot or restart; `None` when the node is stopping.
    async fn pending(&self, _maintenance: Maintenance) -> Option<Vec<String>> {
        None
    }

    async fn services(&self) -> Vec<ServiceInfo>;

    async fn service(&self, id: ServiceId) -> Option<ServiceInfo> {
        self.services().await.into_iter().find(|service| service.id == id)
    }

    /// The service with this full id or name. Unlike a search in [`Self::services`], it may use an index.
    async fn find_service(&self, reference: &str) -> Option<ServiceInfo> {
        let services = self.services().await;
        let by_id = services.iter().find(|service| service.id.to_string() == reference);
        let owns_name =
            |service: &&ServiceInfo| service.name == reference && service.shadowed_by.is_none();
        by_id.or_else(|| services.iter().find(owns_name)).cloned()
    }

    /// A shortcut for the network with this full id or name. After `None`, search in [`Self::networks`].
    async fn find_network(&self, _reference: &str) -> Option<NetworkId> {
        None
    }

    /// Tasks with their history, in no particular order.
    async fn tasks(&self, query: TaskQuery) -> Vec<TaskInfo>;

    /// All members, including this node.
    async fn members(&self) -> Vec<MemberInfo>;

    /// All secrets, or all configs.
    async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo>;

    /// All networks of the cluster.
    async fn networks(&self) -> Vec<NetworkInfo>;

    /// The cluster-wide volume definitions.
    async fn volumes(&self) -> Vec<VolumeInfo> {
        Vec::new()
    }

    /// Replicated volumes with the state that each of their hosts reports.
    async fn replicated_volumes(&self) -> Vec<ReplicatedVolume> {
        Vec::new()
    }

    /// The records of the replicated volumes, and this host's own state of each. This queries no peer.
    async fn local_volumes(&self) -> (Vec<WriterTermInfo>, HostVolumes) {
        Default::default()
    }

    /// The volumes in the cluster's records. Unlike [`Backend::replicated_volumes`], this queries no peer.
    async fn volume_catalog(&self) -> VolumeCatalog {
        VolumeCatalog::default()
    }

    /// `None` with the process runtime.
    fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        None
    }

    /// Encrypts and decrypts secrets.
    fn vault(&self) -> &Vault;

    /// The documents whose name has this prefix and passes the filter; `None` when the node is stopping.
    async fn documents(&self, _prefix: String, _filter: NameFilter) -> Option<Vec<DocumentInfo>> {
        None
    }

    /// The services that are stored with a document; `None` when the node is stopping.
    async fn documented_services(
        &self,
        _filter: NameFilter,
        _with_tasks: bool,
    ) -> Option<Vec<DocumentedService>> {
        None
    }

    /// Subscribes to changes of the node's state.
    fn changes(&self) -> Option<Changes> {
        None
    }

    async fn conflicts(&self) -> Vec<ConflictInfo>;

    async fn cluster(&self) -> ClusterInfo;

    /// A snapshot for what-if planning; `None` when the node is stopping.
    async fn snapshot(&self) -> Option<Snapshot>;

    async fn status(&self) -> StatusInfo;

    /// Empty unless a namespace has a weight, a quota or a priority limit.
    async fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        Vec::new()
    }

    /// The outages that this node can see without asking a peer.
    async fn outages(&self) -> Vec<Outage> {
        Vec::new()
    }

    /// The reports of the live members that respond, with their names.
    async fn host_reports(&self) -> Vec<(String, HostReport)> {
        Vec::new()
    }

    /// Token rotations and revocations.
    async fn trust(&self) -> TrustInfo {
        TrustInfo::default()
    }

    /// Subscribes to the users and namespaces. A command's effect is visible here before its reply.
    fn access(&self) -> watch::Receiver<Arc<Access>> {
        watch::channel(Arc::default()).1
    }

    fn audit(&self) -> Option<AuditLog> {
        None
    }

    /// The content of a backup; `None` when the node is stopping.
    async fn cluster_state(&self) -> Option<ClusterState> {
        None
    }

    /// Makes this node, which must be alone and empty, the only member of a backup's cluster. After replying, it restarts.
    ///
    /// # Errors
    /// The node cannot switch clusters; nothing was changed.
    async fn restore(&self, _state: ClusterState) -> Result<(), CommandError> {
        Err(CommandError::new(CommandErrorKind::NotSupported, "restoring is not supported"))
    }

    /// The join token for `shoal up --token`. It is a secret, shown to admins.
    fn token(&self) -> String;

    /// The pool of this node, if it is a restricted host.
    fn pool(&self) -> Option<&str> {
        None
    }

    /// Creates a single-use join token that is valid at this node for 15 minutes. With a pool, it admits a restricted host.
    ///
    /// # Errors
    /// The token could not be created.
    fn ticket(&self, _pool: Option<String>) -> Result<String, String> {
        Err("this node does not issue single-use join tokens".to_owned())
    }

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

    /// Opens a connection to another node's API, for one container request.
    ///
    /// # Errors
    /// The node cannot be reached.
    async fn open_session(&self, _node: NodeId) -> Result<Session, CallError> {
        Err(CallError::NotConnected)
    }

    /// The connections that other nodes open with [`Backend::open_session`].
    fn sessions(&self) -> Option<mpsc::Receiver<(NodeId, Session)>> {
        None
    }

    /// Whether this node runs with `--allow-privileged`.
    fn allows_privileged(&self) -> bool {
        false
    }

    /// Subscribes to this node's notices. A lagging receiver loses the oldest ones.
    fn notices(&self) -> broadcast::Receiver<Notice>;

    /// HTTP requests that this node served for these services.
    fn requests(&self, _services: &BTreeSet<&str>) -> BTreeMap<String, RequestStats> {
        BTreeMap::new()
    }

    /// The number of connections that this host has routed to each service's replicas, by service id.
    fn connections(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Timing metrics that show whether this node keeps up with its work.
    fn timings(&self) -> Option<&LoopTimings> {
        None
    }

    /// Statistics of the traffic between this node and its peers.
    fn traffic(&self) -> Option<Stats> {
        None
    }

    /// Each live member's resource usage, optionally with the last hour, or the reason why it is unavailable.
    async fn loads(&self, _hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        Vec::new()
    }

    /// A service's usage per host and minute over the last hour.
    async fn service_hour(&self, _service: &str) -> Vec<ServiceHour> {
        Vec::new()
    }

    /// The state of host provisioning.
    async fn provisioned_hosts(&self) -> HostsInfo {
        HostsInfo::default()
    }

    /// The images that other members' engines have under this name.
    async fn peer_images(&self, _name: &str) -> Vec<RemoteImage> {
        Vec::new()
    }

    /// Whether another member has an image under this name that it pulled from the name's registry.
    async fn was_pulled_by_a_member(&self, _name: &str) -> bool {
        false
    }

    /// The reachable members, this one included, that have an image in their engine or as a backup.
    async fn image_holders(&self, _image: shoal_core::images::ImageDigest) -> Vec<ImageHolder> {
        Vec::new()
    }

    /// The services whose planned starts would lack an image, each with the reason.
    async fn starts_without_image(&self, _starts: &PlannedStarts) -> BTreeMap<ServiceId, String> {
        BTreeMap::new()
    }

    /// The services on this host that could not fail over for lack of an image.
    fn unprotected_images(&self) -> Vec<UnprotectedImage> {
        Vec::new()
    }

    /// The local engine, to which all non-Swarm requests are proxied; `None` with the process runtime.
    fn engine(&self) -> Option<DockerClient>;
}

/// A replicated volume. A state is `None` if its host does not respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedVolume {
    pub term: WriterTermInfo,
    pub writer: Option<VolumeState>,
    /// The standby copies, by host name.
    pub copies: Vec<(String, Option<VolumeState>)>,
}

/// The `reason` of a copy that is in sync while the writer term does not record that yet.
pub const NOT_YET_RECORDED: &str = "whole, and about to be written down";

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
