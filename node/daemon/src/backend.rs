//! The daemon's implementation of the API backend. A request about this host goes to its runtime or drivers, and one about
//! another host to that peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use gossip::{CallError, GossipHandle, Session, Stats, Token};
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::wire;
use shoal_api::audit::AuditLog;
use shoal_api::backend::{
    Backend, Handles, HostReport, LogOptions, LogStream, LogsUnavailable, ProcessStatus,
};
use shoal_api::event_history::EventHistory;
use shoal_api::v1::Check;
use shoal_backups::state::ClusterState;
use shoal_core::Node;
use shoal_engine::DockerClient;
use shoal_handle::peer_request::{ArchiveRequest, PeerRequest};
use shoal_handle::{CoreHandle, node_stopping, send_command};
use shoal_images::{Images, RemoteImage};
use shoal_metrics::{Gauges, HostLoad, ServiceHour};
use shoal_model::access::Access;
use shoal_model::io::Notice;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{CommandError, CommandErrorKind};
use shoal_model::io::network::encryption::OverlayTransport;
use shoal_model::spec::floating::Address;
use shoal_network::DriverStatus;
use shoal_runtime::Runtime;
use shoal_runtime::archive::{EndedTask, SavedLog};
use shoal_secrets::vault::Vault;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_system::problems::Problems;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{HostVolumes, SharedStatus};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::core_loop::Restart;
use super::host_report::Reporter;
use super::local_status::LocalStatus;
use super::path_checks::PathChecks;
use super::saved_logs::{self, SavedLogs};
use super::switch::{ClusterJoiner, Destination};

/// How long a node that is about to join another cluster may take to become idle: to persist pending changes and stop
/// its last tasks.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// A handle to this process's node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LocalNode {
    pub(super) core: CoreHandle,
    pub(super) restarts: mpsc::Sender<Restart>,
    /// Cancelled when this node's API stops accepting connections.
    pub(super) api_stop: CancellationToken,
    pub(super) notices: broadcast::Sender<Notice>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) gossip: GossipHandle,
    pub(super) local_status: Arc<Mutex<LocalStatus>>,
    pub(super) token: Token,
    pub(super) pool: Option<String>,
    pub(super) access: watch::Receiver<Arc<Access>>,
    pub(super) audit: AuditLog,
    pub(super) history: EventHistory,
    pub(super) saved_logs: SavedLogs,
    pub(super) lock_problem: Arc<Mutex<Option<String>>>,
    pub(super) engine: Option<DockerClient>,
    pub(super) vault: Arc<Vault>,
    /// The network driver's latest report.
    pub(super) networks: watch::Receiver<DriverStatus>,
    pub(super) path_checks: Option<PathChecks>,
    pub(super) joiner: Arc<ClusterJoiner>,
    pub(super) images: Option<Arc<Images>>,
    pub(super) gauges: Gauges,
    pub(super) volume_status: SharedStatus,
    pub(super) volume_admin: Option<Arc<VolumeAdmin>>,
}

impl LocalNode {
    pub(super) fn problems(&self) -> Problems {
        locked(&self.local_status).warnings.drivers.clone()
    }

    pub(super) fn reporter(&self) -> Reporter {
        Reporter {
            gossip: self.gossip.clone(),
            audit: self.audit.clone(),
            history: self.history.clone(),
            lock_problem: Arc::clone(&self.lock_problem),
            volume_admin: self.volume_admin.clone(),
            images: self.images.clone(),
            engine: self.engine.clone(),
            local_status: Arc::clone(&self.local_status),
            networks: self.networks.clone(),
        }
    }

    /// This host's resource usage.
    pub(super) async fn own_load(&self, hour: bool) -> HostLoad {
        let tasks = self.core.read(|node| node.tasks_on(node.me())).await.unwrap_or_default();
        shoal_metrics::read_host_load(self.gauges.clone(), tasks, wall_now(), hour).await
    }

    /// Checks that the node may switch clusters, and switches if a destination is given. Retries while the node is
    /// busy, so that a script can start a node and join right away, while the node is still writing its first records.
    async fn switch_when_idle(&self, destination: Option<Destination>) -> Result<(), CommandError> {
        let until = Instant::now() + IDLE_TIMEOUT;
        loop {
            let allowed = match destination.clone() {
                None => self.core.read(Node::check_can_switch_cluster).await,
                Some(destination) => {
                    let (reply, response) = oneshot::channel();
                    let sent = self.restarts.send(Restart::Move(destination, reply)).await;
                    sent.map_err(|_| node_stopping())?;
                    response.await.ok()
                }
            };
            match allowed.ok_or_else(node_stopping)? {
                Err(error) if error.kind == CommandErrorKind::Busy && Instant::now() < until => {
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(()) if destination.is_some() => {
                    // The client's next request must wait for the restarted node, rather than be cut off by this one.
                    self.api_stop.cancelled().await;
                    return Ok(());
                }
                response => return response,
            }
        }
    }
}

#[async_trait]
impl Backend for LocalNode {
    fn handles(&self) -> Handles {
        Handles {
            me: self.gossip.node(),
            core: self.core.clone(),
            access: self.access.clone(),
            notices: self.notices.clone(),
            vault: Arc::clone(&self.vault),
            audit: Some(self.audit.clone()),
            history: self.history.clone(),
            gauges: self.gauges.clone(),
            engine: self.engine.clone(),
            images: self.images.clone(),
            volume_admin: self.volume_admin.clone(),
            pool: self.pool.clone(),
            allows_privileged: self.joiner.settings.allow_privileged,
        }
    }

    fn address(&self) -> SocketAddr {
        self.gossip.advertised()
    }

    async fn describe_owner(&self, address: &Address) -> Option<String> {
        shoal_network::floating::describe_owner(address).await
    }

    fn process_status(&self) -> ProcessStatus {
        let status = locked(&self.local_status);
        ProcessStatus {
            initial_profile: status.profile.clone(),
            data_dir: status.settings.data_dir.clone(),
            timing_profile: status.settings.profile.name(),
            shared_settings: status.settings.shared.clone(),
            advertised_network: status
                .settings
                .advertise_rule
                .as_ref()
                .and_then(|rule| rule.network()),
            runtime: self.runtime.name(),
            failover_suspension: status.failover_suspension.clone(),
            warnings: status
                .warnings
                .at(wall_now())
                .chain(self.reporter().driver_warnings())
                .collect(),
        }
    }

    async fn leave(&self) -> Result<(), CommandError> {
        send_command(&self.restarts, Restart::LeaveAndStay).await?;
        self.api_stop.cancelled().await;
        Ok(())
    }

    async fn join(
        &self,
        members: Vec<String>,
        token: &str,
        availability: Availability,
    ) -> Result<(), CommandError> {
        // Checked twice: now, to fail early, and again by the loop at the moment of the switch.
        self.switch_when_idle(None).await?;
        let destination = self.joiner.destination(token, members, availability).await?;
        self.joiner.reach(&destination).await?;
        self.switch_when_idle(Some(destination)).await
    }

    async fn cluster_state(&self) -> Option<ClusterState> {
        Some(ClusterState {
            token: self.token.clone(),
            records: self.core.read(Node::live_records).await?,
        })
    }

    async fn restore(&self, state: ClusterState) -> Result<(), CommandError> {
        self.switch_when_idle(Some(self.joiner.restored(state)?)).await
    }

    fn token(&self) -> String {
        self.gossip.rotated_token().unwrap_or_else(|| self.token.reveal())
    }

    fn ticket(&self, pool: Option<String>) -> Result<String, String> {
        self.gossip
            .issue_ticket(pool)
            .map(|ticket| ticket.reveal())
            .map_err(|error| error.to_string())
    }

    async fn logs(
        &self,
        node: NodeId,
        task: TaskId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        if node == self.gossip.node() {
            return Ok(self.runtime.logs(task, options));
        }
        super::peer_rpc::open(&self.gossip, node, PeerRequest::Logs { task, options }).await
    }

    async fn request_log(
        &self,
        node: NodeId,
        service: ServiceId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        if node == self.gossip.node() {
            return Ok(self.gauges.requests.log.read(service, options));
        }
        super::peer_rpc::open(&self.gossip, node, PeerRequest::RequestLog { service, options })
            .await
    }

    async fn ended_tasks(&self, node: NodeId, service: &str) -> Option<Vec<EndedTask>> {
        let request = ArchiveRequest::List { service: service.to_owned() };
        saved_logs::call(self, node, request)
            .await?
            .iter()
            .map(|frame| wire::decode(frame).ok())
            .collect()
    }

    async fn saved_log(&self, node: NodeId, task: TaskId) -> Option<SavedLog> {
        wire::decode(&saved_logs::call(self, node, ArchiveRequest::Read(task)).await?.concat()).ok()
    }

    async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.gossip.open_session(node).await
    }

    fn sessions(&self) -> mpsc::Receiver<(NodeId, Session)> {
        self.gossip.sessions()
    }

    async fn host_report(&self, node: NodeId) -> Option<HostReport> {
        if node == self.gossip.node() {
            let frozen = self.core.read(Node::frozen_tasks).await?;
            return Some(self.reporter().report(frozen).await);
        }
        super::peer_rpc::report(&self.gossip, node, self.reporter().timing_profile()).await
    }

    async fn diagnose(&self) -> Vec<Check> {
        super::doctor::check_node(self).await
    }

    async fn host_volumes(&self, node: NodeId) -> Option<HostVolumes> {
        if node == self.gossip.node() {
            return Some(self.volume_status.all());
        }
        super::peer_rpc::volumes(&self.gossip, node).await
    }

    async fn load(&self, node: NodeId, hour: bool) -> Result<HostLoad, String> {
        if node == self.gossip.node() {
            return Ok(self.own_load(hour).await);
        }
        super::peer_rpc::load(&self.gossip, node, hour).await
    }

    async fn service_hour(&self, peer: NodeId, service: &str) -> Option<ServiceHour> {
        super::peer_rpc::hour(&self.gossip, peer, service).await
    }

    async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        match &self.images {
            Some(images) => images.remote_images(name).await,
            None => Vec::new(),
        }
    }

    fn transport(&self, network: NetworkId) -> Option<OverlayTransport> {
        self.networks.borrow().transports.get(&network).copied()
    }

    fn connections(&self) -> BTreeMap<String, u64> {
        self.networks.borrow().connections.clone()
    }

    fn traffic(&self) -> Option<Stats> {
        Some(self.gossip.stats())
    }
}
