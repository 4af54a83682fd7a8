//! The node as its API sees it: reads and commands go to the loop and come back, logs come from the
//! runtime or from the peer that runs the task.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use gossip::{CallError, GossipHandle, Session, Stats};
use membership::id::{NodeId, TaskId};
use membership::member::EngineState;
use membership::time::Wall;
use node::Node;
use node::desired::networks::INGRESS;
use node::foresight::Snapshot;
use node::io::Notice;
use node::io::answers::{
    AssetInfo, Availability, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, TenureInfo,
    VolumeInfo,
};
use node::io::command::{Command, CommandError, Maintenance, Refused, Reply};
use node::io::hosts::HostsInfo;
use node::query::networks::NetworkInfo;
use node::query::outages::Outage;
use node::query::volumes::VolumeCatalog;
use node::spec::files::AssetKind;
use tokio::sync::{broadcast, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::core_loop::{Request, ToAsker, loop_is_gone};
use super::host_report::Reporter;
use super::shown::Shown;
use super::switch::{Destination, Scout};
use crate::api::backend::{
    Backend, ClusterInfo, HostReport, INGRESS_REMOVED, LogOptions, LogStream, LogsUnavailable,
    NOT_YET_RECORDED, ReplicatedVolume, StatusInfo, TaskQuery,
};
use crate::images::{ImageHolder, ImageThere, Images};
use crate::metrics::{Answered, Gauges, HostLoad, Pace, ServiceHour};
use crate::network::Said;
use crate::runtime::Runtime;
use crate::vault::Vault;
use crate::volume_admin::VolumeAdmin;
use crate::volumes::{HostVolumes, State as VolumeState};

/// How long a command may take before its caller is told that the outcome is unknown. Longer than the
/// core's own bounds, which answer in better words; `leave` has the longest of them.
const COMMAND_DEADLINE: Duration = Duration::from_secs(180);

/// How long a node that is to join another cluster may take to finish what it is about: to write what it has just decided,
/// to stop its last tasks.
const SETTLE_TIME: Duration = Duration::from_secs(20);
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// A handle on the node of this process. Cheap to clone.
#[derive(Clone, Debug)]
pub struct LocalNode {
    requests: mpsc::Sender<Request>,
    notices: broadcast::Sender<Notice>,
    runtime: Arc<dyn Runtime>,
    gossip: GossipHandle,
    shown: Arc<Mutex<Shown>>,
    token: Arc<str>,
    engine: Option<PathBuf>,
    vault: Arc<Vault>,
    /// What the driver of networks says of this host.
    networks: watch::Receiver<Said>,
    scout: Arc<Scout>,
    images: Option<Arc<Images>>,
    gauges: Gauges,
    pub(super) volume_admin: Option<Arc<VolumeAdmin>>,
}

/// Runs a read in the loop, between two inputs. `None` when the loop has ended.
pub(super) async fn read<T: Send + 'static>(
    requests: &mpsc::Sender<Request>,
    read: impl FnOnce(&Node) -> T + Send + 'static,
) -> Option<T> {
    let (reply, answer) = oneshot::channel();
    let read = Box::new(move |node: &Node| {
        // A reader that has gone away wants no answer.
        let _ = reply.send(read(node));
    });
    requests.send(Request::Read(read)).await.ok()?;
    answer.await.ok()
}

impl LocalNode {
    #[expect(clippy::too_many_arguments, reason = "what a node consists of, each once")]
    pub(crate) fn new(
        requests: mpsc::Sender<Request>,
        notices: broadcast::Sender<Notice>,
        runtime: Arc<dyn Runtime>,
        gossip: GossipHandle,
        shown: Arc<Mutex<Shown>>,
        token: String,
        engine: Option<PathBuf>,
        vault: Arc<Vault>,
        networks: watch::Receiver<Said>,
        scout: Scout,
        images: Option<Arc<Images>>,
        gauges: Gauges,
    ) -> Self {
        Self {
            requests,
            notices,
            runtime,
            gossip,
            shown,
            token: token.into(),
            engine,
            vault,
            networks,
            scout: Arc::new(scout),
            images,
            gauges,
            volume_admin: None,
        }
    }

    pub(crate) fn wall(&self) -> Wall {
        self.scout.clocks.now().wall
    }

    pub(super) fn reporter(&self) -> Reporter {
        Reporter {
            me: self.gossip.node(),
            engine: self.engine.clone(),
            shown: Arc::clone(&self.shown),
            networks: self.networks.clone(),
        }
    }

    /// What this host uses.
    pub(super) async fn own_load(&self, hour: bool) -> HostLoad {
        let (gauges, now) = (self.gauges.clone(), self.scout.clocks.now().wall);
        let tasks = self.tasks(TaskQuery::Node(self.gossip.node())).await;
        HostLoad::read(gauges, tasks, now, hour).await
    }

    /// Runs a read in the loop, between two inputs. `None` when the loop has ended.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        self::read(&self.requests, read).await
    }

    /// Whether the node may go to another cluster, and if one is given, off it goes. That it is busy passes by itself, and
    /// is waited for: whoever starts a node and joins it to a cluster in the next line need not know that it is writing
    /// its first records.
    async fn once_settled(&self, there: Option<Destination>) -> Result<(), CommandError> {
        let until = Instant::now() + SETTLE_TIME;
        loop {
            let may = match there.clone() {
                None => self.read(Node::may_move).await,
                Some(there) => {
                    let (reply, answer) = oneshot::channel();
                    let asked = self.requests.send(Request::Move(there, reply)).await;
                    asked.map_err(|_| loop_is_gone())?;
                    answer.await.ok()
                }
            };
            match may.ok_or_else(loop_is_gone)? {
                Err(error) if error.kind == Refused::Busy && Instant::now() < until => {
                    sleep(LOOK_AGAIN).await;
                }
                answer => return answer,
            }
        }
    }

    /// Has the loop carry out a command, and waits for the answer.
    async fn order(&self, request: impl FnOnce(ToAsker) -> Request) -> Result<Reply, CommandError> {
        let (reply, answer) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| loop_is_gone())?;
        match tokio::time::timeout(COMMAND_DEADLINE, answer).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(loop_is_gone()),
            Err(_) => Err(CommandError::new(
                Refused::NotStored,
                format!(
                    "no answer within {COMMAND_DEADLINE:?}: the change may or may not have been made; look before you try again"
                ),
            )),
        }
    }
}

#[async_trait]
impl Backend for LocalNode {
    async fn command(&self, command: Command) -> Result<Reply, CommandError> {
        self.order(|reply| Request::Command(command, reply)).await
    }

    async fn leave(&self) -> Result<(), CommandError> {
        // The token that it was started with would not let it start as another cluster.
        if self.scout.is_bound() {
            return self.command(Command::Leave).await.map(drop);
        }
        self.order(Request::LeaveAndStay).await.map(drop)
    }

    async fn join(
        &self,
        members: Vec<String>,
        token: &str,
        availability: Availability,
    ) -> Result<(), CommandError> {
        // Asked twice: now, so that nothing is tried in vain, and by the loop at the moment of leaving.
        self.once_settled(None).await?;
        let there = self.scout.destination(token, members, availability).await?;
        self.scout.reach(&there).await?;
        self.once_settled(Some(there)).await
    }

    async fn pending(&self, maintenance: Maintenance) -> Option<Vec<String>> {
        self.read(move |node| node.pending(maintenance)).await
    }

    async fn services(&self) -> Vec<ServiceInfo> {
        self.read(Node::services).await.unwrap_or_default()
    }

    async fn tasks(&self, which: TaskQuery) -> Vec<TaskInfo> {
        self.read(move |node| match which {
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
        self.read(Node::members).await.unwrap_or_default()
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
        networks.retain(|one| !removed || one.id != INGRESS || !one.services.is_empty());
        let said = self.networks.borrow();
        for network in &mut networks {
            network.way = said.ways.get(&network.id).copied().unwrap_or(network.way);
        }
        networks
    }

    fn vault(&self) -> &Vault {
        &self.vault
    }

    async fn conflicts(&self) -> Vec<ConflictInfo> {
        self.read(Node::conflicts).await.unwrap_or_default()
    }

    async fn ordered_hosts(&self) -> HostsInfo {
        self.read(Node::ordered_hosts).await.unwrap_or_default()
    }

    async fn snapshot(&self) -> Option<Snapshot> {
        self.read(Node::snapshot).await
    }

    async fn cluster(&self) -> ClusterInfo {
        let read = |node: &Node| {
            let (version, spec) = node.cluster_spec();
            let members = node.members();
            let created = members.iter().map(|m| m.created).filter(|w| w.0 > 0).min();
            let created = created.unwrap_or_default();
            (node.cluster_id(), node.me(), version, spec, created, node.is_untouched())
        };
        let (id, me, version, spec, created, untouched) =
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
            untouched,
        }
    }

    async fn status(&self) -> StatusInfo {
        let me = self.gossip.node();
        let mine = self.read(move |node| node.members().into_iter().find(|m| m.id == me)).await;
        let mine = mine.flatten();
        let wall = self.scout.clocks.now().wall;
        let certificates = self.read(move |node| node.certificates(wall)).await;
        let closed = self.read(|node| node.closed_routes()).await.unwrap_or_default();
        let remarks = self.read(|node| node.network_remarks()).await.unwrap_or_default();
        let standing = self.read(|node| node.standing_warnings()).await.unwrap_or_default();
        let of_specs = self.read(Node::spec_warnings).await.unwrap_or_default();
        let shown = self.shown.lock().unwrap_or_else(PoisonError::into_inner);
        let profile = mine.as_ref().and_then(|m| m.profile.as_ref()).unwrap_or(&shown.profile);
        StatusInfo {
            name: profile.name.clone(),
            shoal_version: profile.shoal_version.clone(),
            started: profile.started,
            data_dir: shown.settings.data_dir.clone(),
            profile: shown.settings.profile.name().to_owned(),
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
            holding_back: shown.holding_back.clone(),
            warnings: shown
                .trouble
                .at(wall)
                .chain(self.networks.borrow().complaints.iter().cloned())
                .chain(closed)
                .chain(remarks)
                .chain(standing)
                .chain(of_specs)
                .chain(self.volume_admin.as_ref().and_then(|admin| admin.warning()))
                .collect(),
            certificates: certificates.unwrap_or_default(),
        }
    }

    async fn outages(&self) -> Vec<Outage> {
        let wall = self.wall();
        self.read(move |node| node.outages(wall)).await.unwrap_or_default()
    }

    async fn host_reports(&self) -> Vec<(String, HostReport)> {
        let live = self.members().await.into_iter().filter(|member| member.state.holds_claims());
        let asked = live.map(async |member| {
            if !member.is_me {
                return Some((
                    member.name,
                    super::remote_logs::report(&self.gossip, member.id).await?,
                ));
            }
            let clocks = self.scout.clocks;
            let frozen = self.read(move |node| node.tasks_without_lease(clocks.now().at)).await?;
            Some((member.name, self.reporter().report(frozen).await))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    fn token(&self) -> String {
        self.gossip.changed_token().unwrap_or_else(|| self.token.to_string())
    }

    fn ticket(&self) -> Result<String, String> {
        self.gossip.ticket().map(|ticket| ticket.reveal()).map_err(|error| error.to_string())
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
        super::remote_logs::open(&self.gossip, node, task, options).await
    }

    async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.gossip.open_session(node).await
    }

    fn sessions(&self) -> Option<mpsc::Receiver<(NodeId, Session)>> {
        Some(self.gossip.sessions())
    }

    fn allows_privileged(&self) -> bool {
        self.scout.settings.allow_privileged
    }

    fn notices(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    async fn loads(&self, hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        let me = self.gossip.node();
        let live = |member: &MemberInfo| member.state.holds_claims();
        let members = self.members().await.into_iter().filter(live).map(|member| member.id);
        let asked = members.map(async |id| {
            if id != me {
                return (id, super::remote_logs::load(&self.gossip, id, hour).await);
            }
            (id, Ok(self.own_load(hour).await))
        });
        join_all(asked).await
    }

    async fn service_hour(&self, service: &str) -> Vec<ServiceHour> {
        let me = self.gossip.node();
        let live = |member: &MemberInfo| member.state.holds_claims() && member.id != me;
        let members = self.members().await.into_iter().filter(live).map(|member| member.id);
        let asked = members.map(|id| super::remote_logs::hour(&self.gossip, id, service));
        // Who does not say it is left out.
        let mut hours: Vec<ServiceHour> = join_all(asked).await.into_iter().flatten().collect();
        hours.push(self.gauges.hour.of(service));
        hours
    }

    async fn volume_catalog(&self) -> VolumeCatalog {
        self.read(Node::volume_catalog).await.unwrap_or_default()
    }

    fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        self.volume_admin.clone()
    }

    async fn following(&self) -> Vec<ReplicatedVolume> {
        let read = self.read(|node| (node.following(), node.volume_catalog().writers));
        let (views, writers) = read.await.unwrap_or_default();
        let me = self.gossip.node();
        let standbys = views.iter().flat_map(|view| view.copies.keys().copied());
        let hosts: BTreeSet<NodeId> = standbys.chain(writers.values().map(|it| it.id)).collect();
        let asked = hosts.into_iter().map(async |host| {
            if host == me {
                return (host, Some(self.gauges.volumes.all()));
            }
            (host, super::remote_logs::volumes(&self.gossip, host).await)
        });
        let told: BTreeMap<NodeId, Option<HostVolumes>> =
            join_all(asked).await.into_iter().collect();
        // A host that has only just been chosen has nothing to report yet.
        let reported = |host: &NodeId, view: &TenureInfo| {
            Some(told.get(host)?.as_ref()?.0.get(&view.volume).cloned().unwrap_or_default())
        };
        let state = |host: &NodeId, view: &TenureInfo| {
            let mut state: VolumeState = reported(host, view)?;
            if !view.whole.contains(host) && state.behind_ms.take().is_some() {
                NOT_YET_RECORDED.clone_into(&mut state.why);
            }
            Some(state)
        };
        let with_copies = views.into_iter().map(|view| {
            let copies = view.copies.iter().map(|(host, name)| (name.clone(), state(host, &view)));
            let copies = copies.collect();
            let writer = writers.get(&view.volume).and_then(|host| reported(&host.id, &view));
            ReplicatedVolume { tenure: view, writer, copies }
        });
        with_copies.collect()
    }

    async fn images_there(&self, name: &str) -> Vec<ImageThere> {
        match &self.images {
            Some(images) => images.there(name).await,
            None => Vec::new(),
        }
    }

    async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        let Some(images) = &self.images else { return false };
        images.was_pulled_by_a_member(name).await
    }

    async fn image_holders(&self, image: node::images::Content) -> Vec<ImageHolder> {
        let Some(images) = &self.images else { return Vec::new() };
        let holders = images.holders(image).await.into_iter();
        holders.map(|(node, known)| ImageHolder::new(node, known, image)).collect()
    }

    fn requests(&self, services: &BTreeSet<&str>) -> BTreeMap<String, Answered> {
        self.gauges.requests.of(services)
    }

    fn connections(&self) -> BTreeMap<String, u64> {
        self.networks.borrow().connections.clone()
    }

    fn pace(&self) -> Option<&Pace> {
        Some(&self.gauges.pace)
    }

    fn traffic(&self) -> Option<Stats> {
        Some(self.gossip.stats())
    }

    fn engine(&self) -> Option<PathBuf> {
        self.engine.clone()
    }
}
