//! What the API needs of a node: one command entrance, cheap read views, and logs.
//!
//! The daemon's loop implements [`Backend`]; the tests have one in memory. Reads are answered from
//! local memory, because a waiting docker CLI asks fifteen times a second. Nothing in here may wait
//! for a peer, an engine or a disk without a deadline of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use gossip::{CallError, Session, Stats};
use membership::id::{ClusterId, NodeId, ServiceId, TaskId};
use membership::member::EngineState;
use membership::time::{Millis, Wall};
use node::foresight::Snapshot;
use node::io::Notice;
use node::io::answers::{
    AssetInfo, Availability, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, TenureInfo,
    VolumeInfo,
};
use node::io::certificates::CertificateInfo;
use node::io::command::{Command, CommandError, Maintenance, Reply};
use node::io::hosts::HostsInfo;
use node::query::networks::NetworkInfo;
use node::query::outages::Outage;
use node::query::volumes::VolumeCatalog;
use node::spec::files::AssetKind;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::{broadcast, mpsc};

use crate::images::{ImageHolder, ImageThere};
use crate::metrics::{Answered, HostLoad, Pace, ServiceHour};
use crate::vault::Vault;
use crate::volume_admin::VolumeAdmin;
use crate::volumes::State as VolumeState;

/// Under this key the cluster's spec says that somebody has removed the ingress network. It is there as soon as a service
/// needs it, and not shown until then: clients wait until it is gone.
pub(crate) const INGRESS_REMOVED: &str = "IngressRemoved";

/// A node, as the API sees it.
#[async_trait]
pub trait Backend: Send + Sync + 'static {
    /// Hands a command to the core and waits for its answer.
    ///
    /// # Errors
    /// The core's refusal. Implementers bound the wait and answer `Refused::NotStored` (or `Busy`) with
    /// a text that says what is true when the time is over.
    async fn command(&self, command: Command) -> Result<Reply, CommandError>;

    /// Moves this node, which has to be alone and empty, to another cluster. Once this is answered, it starts again
    /// there.
    ///
    /// # Errors
    /// Why it stays; nothing was changed then.
    async fn join(
        &self,
        members: Vec<String>,
        token: &str,
        availability: Availability,
    ) -> Result<(), CommandError>;

    /// Hands over what this node runs and leaves the others. Once this is answered, it starts again by itself, as a node that
    /// nobody has used; one whose settings say where it belongs ends.
    ///
    /// # Errors
    /// Why it stays.
    async fn leave(&self) -> Result<(), CommandError>;

    /// What must still happen before a reboot or a restart; `None` when the node is stopping.
    async fn pending(&self, _maintenance: Maintenance) -> Option<Vec<String>> {
        None
    }

    async fn services(&self) -> Vec<ServiceInfo>;

    /// Tasks with their history, in no particular order.
    async fn tasks(&self, which: TaskQuery) -> Vec<TaskInfo>;

    /// All members, this node among them.
    async fn members(&self) -> Vec<MemberInfo>;

    /// All secrets, or all configs.
    async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo>;

    /// All networks of the cluster.
    async fn networks(&self) -> Vec<NetworkInfo>;

    /// Volumes that are the same on every host.
    async fn volumes(&self) -> Vec<VolumeInfo> {
        Vec::new()
    }

    /// Replicated volumes with the state that each of their hosts reports.
    async fn following(&self) -> Vec<ReplicatedVolume> {
        Vec::new()
    }

    /// The volumes in the cluster's records. Unlike [`Backend::following`], this asks no peer.
    async fn volume_catalog(&self) -> VolumeCatalog {
        VolumeCatalog::default()
    }

    /// `None` with the process runtime.
    fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        None
    }

    /// What seals and opens secrets.
    fn vault(&self) -> &Vault;

    async fn conflicts(&self) -> Vec<ConflictInfo>;

    async fn cluster(&self) -> ClusterInfo;

    /// A copy of what foresight needs; `None` when the node is stopping.
    async fn snapshot(&self) -> Option<Snapshot>;

    async fn status(&self) -> StatusInfo;

    /// The outages that this node can see without asking a peer.
    async fn outages(&self) -> Vec<Outage> {
        Vec::new()
    }

    /// The reports of the live members that respond, with their names.
    async fn host_reports(&self) -> Vec<(String, HostReport)> {
        Vec::new()
    }

    /// What `shoal up --token` takes on the next node. A secret: shown to whoever may use the socket.
    fn token(&self) -> String;

    /// The same for one host and a quarter of an hour, at this node.
    ///
    /// # Errors
    /// Why there is none.
    fn ticket(&self) -> Result<String, String> {
        Err("this node makes no tickets".to_owned())
    }

    /// The log of one task, from the runtime of the node that runs it: the local one, or a peer's over
    /// its connection. A stream without `follow` ends by itself; with `follow` it ends when the task
    /// has ended. Dropping it ends the call.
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

    /// News as it happens on this node's view. A reader that falls behind loses the oldest.
    fn notices(&self) -> broadcast::Receiver<Notice>;

    /// HTTP requests that this node answered for these services.
    fn requests(&self, _services: &BTreeSet<&str>) -> BTreeMap<String, Answered> {
        BTreeMap::new()
    }

    /// How many connections this host has led to each service's replicas, by the service's id.
    fn connections(&self) -> BTreeMap<String, u64> {
        BTreeMap::new()
    }

    /// Whether this node keeps up with its work.
    fn pace(&self) -> Option<&Pace> {
        None
    }

    /// What went between this node and the others.
    fn traffic(&self) -> Option<Stats> {
        None
    }

    /// What each live member's host uses, with the last hour if that is asked for, or why it does not say.
    async fn loads(&self, _hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        Vec::new()
    }

    /// What a service used on each host in each minute of the last hour.
    async fn service_hour(&self, _service: &str) -> Vec<ServiceHour> {
        Vec::new()
    }

    /// How it stands with hosts that the cluster orders.
    async fn ordered_hosts(&self) -> HostsInfo {
        HostsInfo::default()
    }

    /// What other members' engines have under an image's name.
    async fn images_there(&self, _name: &str) -> Vec<ImageThere> {
        Vec::new()
    }

    /// Whether another member has an image under this name that came from the name's registry.
    async fn was_pulled_by_a_member(&self, _name: &str) -> bool {
        false
    }

    /// The reachable members, this one included, that have an image in their engine or as a backup.
    async fn image_holders(&self, _image: node::images::Content) -> Vec<ImageHolder> {
        Vec::new()
    }

    /// The local engine's socket, where everything that is not Swarm's is passed through to; `None`
    /// with the process runtime.
    fn engine(&self) -> Option<PathBuf>;
}

/// A replicated volume. A state is `None` if its host does not respond.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicatedVolume {
    pub tenure: TenureInfo,
    pub writer: Option<VolumeState>,
    /// The standby copies, by host name.
    pub copies: Vec<(String, Option<VolumeState>)>,
}

/// The `why` of a copy that is in sync while the writer term does not record that yet.
pub(crate) const NOT_YET_RECORDED: &str = "whole, and about to be written down";

/// Which tasks: what the daemon can answer without copying all of them.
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
    /// Where this node's QUIC endpoint is reached: what `shoal up --join` takes.
    pub my_addr: String,
    pub created: Wall,
    pub updated: Wall,
    pub version: u64,
    /// Docker's cluster Spec as last stored by `POST /swarm/update`; `None` before the first one.
    pub spec: Option<Value>,
    /// This node is alone, always was, and nobody has made or set anything on it.
    pub untouched: bool,
}

/// This node alone, for `shoal status` and the synthesized `/info`.
#[derive(Clone, Debug, PartialEq)]
pub struct StatusInfo {
    pub name: String,
    pub shoal_version: String,
    pub started: Wall,
    pub data_dir: PathBuf,
    /// "local", "lan" or "wan".
    pub profile: String,
    /// "docker" or "process".
    pub runtime: String,
    pub engine: EngineState,
    pub engine_version: String,
    pub os: String,
    pub arch: String,
    pub cpus: u64,
    pub memory_bytes: u64,
    /// Set while this node holds its takeovers and accusations back.
    pub holding_back: Option<HoldingBack>,
    /// What an operator should look at, newest last.
    pub warnings: Vec<String>,
    /// Certificates from an authority.
    pub certificates: Vec<CertificateInfo>,
}

/// The problems that only a host itself can see. Sent to peers as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    /// Frozen tasks as `SERVICE.SLOT`, each with the reason.
    pub frozen: Vec<(String, String)>,
    /// A sentence for each disk that is nearly full.
    pub disks: Vec<String>,
    /// The warnings of that node that last.
    pub warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HoldingBack {
    pub reason: String,
    pub at_most: Millis,
    pub since: Wall,
}

/// Which part of a task's log. Goes over the peer connections as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogOptions {
    pub stdout: bool,
    pub stderr: bool,
    pub follow: bool,
    /// Only lines written at this time or later.
    pub since: Option<Wall>,
    /// Only lines written up to this time.
    pub until: Option<Wall>,
    /// The last so many lines; `None` is all.
    pub tail: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogSource {
    Stdout,
    Stderr,
    /// A service with a terminal has one stream of raw bytes, not of lines.
    Console,
}

/// The longest payload of one [`LogFrame`], in bytes: a longer line goes on in the next frame.
pub const MAX_LOG_FRAME_BYTES: usize = 64 * 1024;

/// One line of a log, with its line feed; of a service with a terminal, some bytes of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFrame {
    pub source: LogSource,
    /// RFC 3339 with nine digits, by the clock of the node that ran it.
    pub timestamp: String,
    /// At most [`MAX_LOG_FRAME_BYTES`].
    pub line: Vec<u8>,
}

pub type LogStream = BoxStream<'static, Result<LogFrame, LogsUnavailable>>;

/// Why a task's log cannot be read (any further), in the operator's words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{0}")]
pub struct LogsUnavailable(pub String);
