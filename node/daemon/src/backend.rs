//! The daemon's implementation of the API backend. Reads and commands go through the core loop; logs come from the
//! runtime or from the peer that runs the task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use gossip::{CallError, GossipHandle, Session, Stats, Token};
use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::member::EngineState;
use membership::time::Wall;
use shoal_api::audit::AuditLog;
use shoal_api::backend::{
    Backend, ClusterInfo, HostReport, INGRESS_REMOVED, LogOptions, LogStream, LogsUnavailable,
    NOT_YET_RECORDED, NameFilter, ReplicatedVolume, StatusInfo, TaskQuery,
};
use shoal_core::Node;
use shoal_core::desired::networks::INGRESS;
use shoal_core::query::documents::{DocumentInfo, DocumentedService};
use shoal_core::query::networks::NetworkInfo;
use shoal_core::query::outages::Outage;
use shoal_core::query::trust::TrustInfo;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_core::view::ranks::NamespaceUsage;
use shoal_core::what_if::Snapshot;
use shoal_engine::DockerClient;
use shoal_handle::status::UnprotectedImage;
use shoal_handle::{Changes, CoreHandle, node_stopping, send_command};
use shoal_images::{ImageHolder, Images, PlannedStarts, RemoteImage};
use shoal_metrics::{Gauges, HostLoad, LoopTimings, RequestStats, ServiceHour};
use shoal_model::access::Access;
use shoal_model::io::Notice;
use shoal_model::io::answers::{
    AssetInfo, Availability, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, VolumeInfo,
    WriterTermInfo,
};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Maintenance, Reply};
use shoal_model::io::hosts::HostsInfo;
use shoal_model::spec::files::AssetKind;
use shoal_network::DriverStatus;
use shoal_runtime::Runtime;
use shoal_secrets::vault::Vault;
use shoal_store::backup::ClusterState;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_system::problems::Problems;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{HostVolumes, ReplicationState as VolumeState, SharedStatus};
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::core_loop::Restart;
use super::host_report::Reporter;
use super::local_status::LocalStatus;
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
    pub(super) notices: broadcast::Sender<Notice>,
    pub(super) runtime: Arc<dyn Runtime>,
    pub(super) gossip: GossipHandle,
    pub(super) local_status: Arc<Mutex<LocalStatus>>,
    pub(super) token: Token,
    pub(super) pool: Option<String>,
    pub(super) access: watch::Receiver<Arc<Access>>,
    pub(super) audit: AuditLog,
    pub(super) lock_problem: Arc<Mutex<Option<String>>>,
    pub(super) engine: Option<DockerClient>,
    pub(super) vault: Arc<Vault>,
    /// The network driver's latest report.
    pub(super) networks: watch::Receiver<DriverStatus>,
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
            audit: self.audit.clone(),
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
        let (gauges, now) = (self.gauges.clone(), wall_now());
        let tasks = self.tasks(TaskQuery::Node(self.gossip.node())).await;
        HostLoad::read(gauges, tasks, now, hour).await
    }

    /// Runs a read in the core loop, between two inputs. `None` if the loop has stopped.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        self.core.read(read).await
    }

    /// Checks that the node may switch clusters, and switches if a destination is given. Retries while the node is
    /// busy, so that a script can start a node and join right away, while the node is still writing its first records.
    async fn switch_when_idle(&self, destination: Option<Destination>) -> Result<(), CommandError> {
        let until = Instant::now() + IDLE_TIMEOUT;
        loop {
            let allowed = match destination.clone() {
                None => self.read(Node::check_can_switch_cluster).await,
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
                response => return response,
            }
        }
    }
}

#[async_trait]
impl Backend for LocalNode {
    async fn command(&self, command: Command) -> Result<Reply, CommandError> {
        self.core.command(command).await
    }

    async fn leave(&self) -> Result<(), CommandError> {
        // With its configured token the node could not restart as a new cluster.
        if self.joiner.is_bound() {
            return self.command(Command::Leave).await.map(drop);
        }
        send_command(&self.restarts, Restart::LeaveAndStay).await.map(drop)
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

    async fn pending(&self, maintenance: Maintenance) -> Option<Vec<String>> {
        self.read(move |node| node.pending(maintenance)).await
    }

    async fn services(&self) -> Vec<ServiceInfo> {
        self.core.services().await
    }

    async fn service(&self, id: ServiceId) -> Option<ServiceInfo> {
        self.read(move |node| node.service(id)).await?
    }

    async fn find_service(&self, reference: &str) -> Option<ServiceInfo> {
        let reference = reference.to_owned();
        self.read(move |node| node.find_service(&reference)).await?
    }

    async fn find_network(&self, reference: &str) -> Option<NetworkId> {
        let reference = reference.to_owned();
        self.read(move |node| node.find_network(&reference)).await?
    }

    async fn tasks(&self, query: TaskQuery) -> Vec<TaskInfo> {
        self.read(move |node| match query {
            TaskQuery::All => node.tasks(),
            TaskQuery::Service(id) => {
                let mut tasks = Vec::new();
                node.tasks_of(id, &mut tasks);
                tasks
            }
            TaskQuery::Node(id) => {
                node.tasks().into_iter().filter(|task| task.node == Some(id)).collect()
            }
            TaskQuery::Task(id) => node.tasks().into_iter().filter(|t| t.id() == id).collect(),
        })
        .await
        .unwrap_or_default()
    }

    async fn members(&self) -> Vec<MemberInfo> {
        self.core.members().await
    }

    async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo> {
        self.read(move |node| node.assets(kind)).await.unwrap_or_default()
    }

    async fn volumes(&self) -> Vec<VolumeInfo> {
        self.read(Node::volumes).await.unwrap_or_default()
    }

    async fn networks(&self) -> Vec<NetworkInfo> {
        let read = |node: &Node| {
            let spec = node.cluster_spec().1;
            (node.networks(), spec.is_some_and(|spec| spec[INGRESS_REMOVED] == true))
        };
        let (mut networks, removed) = self.read(read).await.unwrap_or_default();
        networks
            .retain(|network| !removed || network.id != INGRESS || !network.services.is_empty());
        let report = self.networks.borrow();
        for network in &mut networks {
            network.transport =
                report.transports.get(&network.id).copied().unwrap_or(network.transport);
        }
        networks
    }

    fn vault(&self) -> &Vault {
        &self.vault
    }

    async fn documents(&self, prefix: String, filter: NameFilter) -> Option<Vec<DocumentInfo>> {
        self.read(move |node| node.documents(&prefix, filter)).await
    }

    async fn documented_services(
        &self,
        filter: NameFilter,
        with_tasks: bool,
    ) -> Option<Vec<DocumentedService>> {
        self.read(move |node| node.documented_services(filter, with_tasks)).await
    }

    fn changes(&self) -> Option<Changes> {
        Some(self.core.changes())
    }

    async fn conflicts(&self) -> Vec<ConflictInfo> {
        self.read(Node::conflicts).await.unwrap_or_default()
    }

    async fn provisioned_hosts(&self) -> HostsInfo {
        self.read(Node::provisioned_hosts).await.unwrap_or_default()
    }

    async fn snapshot(&self) -> Option<Snapshot> {
        self.read(Node::snapshot).await
    }

    async fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        self.read(Node::namespace_usage).await.unwrap_or_default()
    }

    async fn cluster(&self) -> ClusterInfo {
        let read = |node: &Node| {
            let (version, spec) = node.cluster_spec();
            let members = node.members();
            let created = members.iter().map(|m| m.created).filter(|w| w.0 > 0).min();
            let created = created.unwrap_or_default();
            (node.cluster_id(), node.me(), version, spec, created, node.is_untouched())
        };
        let (id, me, version, spec, created, pristine) =
            self.read(read).await.unwrap_or_else(|| {
                (Default::default(), self.gossip.node(), 0, None, Wall::default(), false)
            });
        ClusterInfo {
            id,
            me,
            my_addr: self.gossip.advertised().to_string(),
            created,
            updated: created,
            version,
            spec: spec.map(|spec| (*spec).clone()),
            pristine,
        }
    }

    async fn status(&self) -> StatusInfo {
        let me = self.gossip.node();
        let mine = self.read(move |node| node.members().into_iter().find(|m| m.id == me)).await;
        let mine = mine.flatten();
        let wall = wall_now();
        let certificates = self.read(move |node| node.certificates(wall)).await;
        let closed = self.read(|node| node.closed_routes()).await.unwrap_or_default();
        let remarks = self.read(|node| node.network_remarks()).await.unwrap_or_default();
        let standing = self.read(|node| node.active_warnings()).await.unwrap_or_default();
        let of_specs = self.read(move |node| node.spec_warnings(wall)).await.unwrap_or_default();
        let local_status = locked(&self.local_status);
        let profile =
            mine.as_ref().and_then(|m| m.profile.as_ref()).unwrap_or(&local_status.profile);
        StatusInfo {
            name: profile.name.clone(),
            shoal_version: profile.shoal_version.clone(),
            started: profile.started,
            data_dir: local_status.settings.data_dir.clone(),
            profile: local_status.settings.profile.name().to_owned(),
            runtime: self.runtime.name().to_owned(),
            engine: mine
                .as_ref()
                .and_then(|m| m.health.as_ref())
                .map_or(EngineState::Ok, |h| h.engine.clone()),
            engine_version: profile.engine_version.clone(),
            os: profile.os.clone(),
            arch: profile.arch.clone(),
            cpus: profile.capacity.cpu_milli.div_ceil(1000),
            memory_bytes: profile.capacity.memory_bytes,
            failover_suspension: local_status.failover_suspension.clone(),
            warnings: local_status
                .warnings
                .at(wall)
                .chain(self.reporter().driver_warnings())
                .chain(closed)
                .chain(remarks)
                .chain(standing)
                .chain(of_specs)
                .collect(),
            certificates: certificates.unwrap_or_default(),
        }
    }

    async fn outages(&self) -> Vec<Outage> {
        let wall = wall_now();
        self.read(move |node| node.outages(wall)).await.unwrap_or_default()
    }

    async fn host_reports(&self) -> Vec<(String, HostReport)> {
        let live = self.members().await.into_iter().filter(|member| member.state.holds_claims());
        let queries = live.map(async |member| {
            if !member.is_me {
                let report = super::peer_rpc::report(&self.gossip, member.id).await;
                // A restricted host may not call its peers.
                let is_expected = self.pool.is_none()
                    && member.profile.as_ref().is_some_and(|profile| {
                        profile.protocol_version >= HostReport::SINCE_PROTOCOL
                    });
                return Some((
                    member.name,
                    report.or_else(|| is_expected.then(HostReport::missing))?,
                ));
            }
            let frozen = self.read(Node::frozen_tasks).await?;
            Some((member.name, self.reporter().report(frozen).await))
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    async fn trust(&self) -> TrustInfo {
        self.read(Node::trust).await.unwrap_or_default()
    }

    fn access(&self) -> watch::Receiver<Arc<Access>> {
        self.access.clone()
    }

    fn audit(&self) -> Option<AuditLog> {
        Some(self.audit.clone())
    }

    async fn cluster_state(&self) -> Option<ClusterState> {
        Some(ClusterState {
            token: self.token.clone(),
            records: self.read(Node::live_records).await?,
        })
    }

    async fn restore(&self, state: ClusterState) -> Result<(), CommandError> {
        self.switch_when_idle(Some(self.joiner.restored(state)?)).await
    }

    fn token(&self) -> String {
        self.gossip.rotated_token().unwrap_or_else(|| self.token.reveal())
    }

    fn pool(&self) -> Option<&str> {
        self.pool.as_deref()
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
        super::peer_rpc::open(&self.gossip, node, task, options).await
    }

    async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.gossip.open_session(node).await
    }

    fn sessions(&self) -> Option<mpsc::Receiver<(NodeId, Session)>> {
        Some(self.gossip.sessions())
    }

    fn allows_privileged(&self) -> bool {
        self.joiner.settings.allow_privileged
    }

    fn notices(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    async fn loads(&self, hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        let me = self.gossip.node();
        let live = |member: &MemberInfo| member.state.holds_claims();
        let members = self.members().await.into_iter().filter(live).map(|member| member.id);
        let queries = members.map(async |id| {
            if id != me {
                return (id, super::peer_rpc::load(&self.gossip, id, hour).await);
            }
            (id, Ok(self.own_load(hour).await))
        });
        join_all(queries).await
    }

    async fn service_hour(&self, service: &str) -> Vec<ServiceHour> {
        let me = self.gossip.node();
        let live = |member: &MemberInfo| member.state.holds_claims() && member.id != me;
        let members = self.members().await.into_iter().filter(live).map(|member| member.id);
        let queries = members.map(|id| super::peer_rpc::hour(&self.gossip, id, service));
        // Members that do not respond are skipped.
        let mut hours: Vec<ServiceHour> = join_all(queries).await.into_iter().flatten().collect();
        hours.push(self.gauges.hour.of(service));
        hours
    }

    async fn volume_catalog(&self) -> VolumeCatalog {
        self.core.volume_catalog().await
    }

    fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        self.volume_admin.clone()
    }

    async fn local_volumes(&self) -> (Vec<WriterTermInfo>, HostVolumes) {
        (self.read(Node::replicated_volumes).await.unwrap_or_default(), self.volume_status.all())
    }

    async fn replicated_volumes(&self) -> Vec<ReplicatedVolume> {
        let read = self.read(|node| (node.replicated_volumes(), node.volume_catalog().writers));
        let (views, writers) = read.await.unwrap_or_default();
        let me = self.gossip.node();
        let standbys = views.iter().flat_map(|view| view.copies.keys().copied());
        let hosts: BTreeSet<NodeId> =
            standbys.chain(writers.values().map(|writer| writer.id)).collect();
        let queries = hosts.into_iter().map(async |host| {
            if host == me {
                return (host, Some(self.volume_status.all()));
            }
            (host, super::peer_rpc::volumes(&self.gossip, host).await)
        });
        let reports: BTreeMap<NodeId, Option<HostVolumes>> =
            join_all(queries).await.into_iter().collect();
        // A host that has only just been chosen has nothing to report yet.
        let reported = |host: &NodeId, view: &WriterTermInfo| {
            Some(reports.get(host)?.as_ref()?.0.get(&view.volume).cloned().unwrap_or_default())
        };
        let state = |host: &NodeId, view: &WriterTermInfo| {
            let mut state: VolumeState = reported(host, view)?;
            let is_within_lag = |behind: &mut u64| *behind <= view.policy.max_lag().0;
            if !view.in_sync.contains(host)
                && state.reason.is_empty()
                && state.behind_ms.take_if(is_within_lag).is_some()
            {
                NOT_YET_RECORDED.clone_into(&mut state.reason);
            }
            Some(state)
        };
        let with_copies = views.into_iter().map(|view| {
            let copies = view.copies.iter().map(|(host, name)| (name.clone(), state(host, &view)));
            let copies = copies.collect();
            let writer = writers.get(&view.volume).and_then(|host| reported(&host.id, &view));
            ReplicatedVolume { term: view, writer, copies }
        });
        with_copies.collect()
    }

    async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        match &self.images {
            Some(images) => images.remote_images(name).await,
            None => Vec::new(),
        }
    }

    async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        let Some(images) = &self.images else { return false };
        images.was_pulled_by_a_member(name).await
    }

    async fn starts_without_image(&self, starts: &PlannedStarts) -> BTreeMap<ServiceId, String> {
        let Some(images) = &self.images else { return BTreeMap::new() };
        images.blocked_starts(starts).await
    }

    fn unprotected_images(&self) -> Vec<UnprotectedImage> {
        self.images.iter().flat_map(|images| images.unprotected()).collect()
    }

    async fn image_holders(&self, image: shoal_core::images::ImageDigest) -> Vec<ImageHolder> {
        let Some(images) = &self.images else { return Vec::new() };
        let holders = images.holders(image).await.into_iter();
        holders.map(|(node, known)| ImageHolder::new(node, known)).collect()
    }

    fn requests(&self, services: &BTreeSet<&str>) -> BTreeMap<String, RequestStats> {
        self.gauges.requests.of(services)
    }

    fn connections(&self) -> BTreeMap<String, u64> {
        self.networks.borrow().connections.clone()
    }

    fn timings(&self) -> Option<&LoopTimings> {
        Some(&self.gauges.timings)
    }

    fn traffic(&self) -> Option<Stats> {
        Some(self.gossip.stats())
    }

    fn engine(&self) -> Option<DockerClient> {
        self.engine.clone()
    }
}
