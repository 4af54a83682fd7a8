//! A node as one caller may use it. Unless the caller is an admin, foreign objects are missing and private fields are removed.
//!
//! Handlers have no other way to the node, so a new handler leaks nothing. This file has the queries of the core. They are
//! served from local memory, because a waiting docker CLI polls fifteen times a second. While the node is stopping, they
//! return `None` or nothing.

mod io;
mod paths;
mod releases;
pub(crate) mod saved_logs;

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::id::{NetworkId, NodeId, ServiceId, TaskId};
use membership::member::EngineState;
use membership::record::Digest;
use shoal_core::Node;
use shoal_core::backups::BackupTarget;
use shoal_core::desired::networks::INGRESS;
use shoal_core::query::coverage::UncoveredVolume;
use shoal_core::query::deploy::{DeployPreview, ServiceDraft};
use shoal_core::query::documents::{DocumentInfo, DocumentedService};
use shoal_core::query::networks::NetworkInfo;
use shoal_core::query::preview::{ActionPreview, ServiceAction};
use shoal_core::query::tasks::TaskList;
use shoal_core::query::trust::TrustInfo;
use shoal_core::query::volumes::{LostWrites, VolumeCatalog};
use shoal_core::what_if::Snapshot;
use shoal_handle::Changes;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::io::answers::{
    AssetInfo, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, VolumeInfo,
};
use shoal_model::io::backups::{SeriesInfo, SeriesProblem};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Maintenance, Reply};
use shoal_model::io::floating::AddressInfo;
use shoal_model::io::hosts::HostsInfo;
use shoal_model::io::notifications::{DeliveryLog, NotificationTarget, Silence};
use shoal_model::io::operations::OperationRecord;
use shoal_model::io::problem::{HIDDEN_BACKUP_PROBLEM, Problem, ProblemKind};
use shoal_model::io::status::NamespaceUsage;
use shoal_model::spec::disruption::BudgetStatus;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;
use shoal_system::clock::wall_now;

use crate::backend::{
    Backend, CLUSTER_NAME, ClusterInfo, Handles, INGRESS_REMOVED, StatusInfo, TaskQuery,
};
use crate::scope::Scope;
use crate::v1::{ClusterIdentity, TLS_API_LABEL};

pub(crate) const NO_TLS_ON_RESTRICTED_HOST: &str = "TLS clients are refused, because a restricted host knows no users: remove api_tls from its settings, and connect to a member";

/// A batch of reads ends with the service that reaches either limit.
const BATCH_SERVICES: usize = 64;
const BATCH_TASKS: usize = 2_000;

pub(crate) type NameFilter = Box<dyn Fn(&str) -> bool + Send>;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct NodeView {
    backend: Arc<dyn Backend>,
    handles: Arc<Handles>,
    scope: Scope,
}

impl NodeView {
    pub(crate) fn unrestricted(backend: Arc<dyn Backend>) -> Self {
        Self { handles: Arc::new(backend.handles()), backend, scope: Scope::Unrestricted }
    }

    pub(crate) fn with_scope(&self, scope: Scope) -> Self {
        Self { scope, ..self.clone() }
    }

    fn require_admin(&self) -> Result<(), CommandError> {
        if self.scope.is_restricted() {
            let text = "permission denied: this needs the role admin";
            return Err(CommandError::new(CommandErrorKind::Forbidden, text));
        }
        Ok(())
    }

    async fn read<T: Default + Send + 'static>(
        &self,
        query: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> T {
        self.handles.core.read(query).await.unwrap_or_default()
    }

    /// Other callers get an empty result.
    async fn read_as_admin<T: Default + Send + 'static>(
        &self,
        query: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> T {
        if self.scope.is_restricted() { T::default() } else { self.read(query).await }
    }

    /// Runs a query for each service, and lets the core answer probes in between.
    async fn read_in_batches<T: Send + 'static>(
        &self,
        services: Vec<ServiceId>,
        query: impl Fn(&Node, ServiceId) -> Option<T> + Copy + Send + 'static,
        count_tasks: fn(&T) -> usize,
    ) -> Option<Vec<T>> {
        let mut remaining = services.into_iter();
        let mut results = Vec::new();
        while !remaining.as_slice().is_empty() {
            let batch = move |node: &Node| {
                let mut tasks = 0;
                for result in
                    remaining.by_ref().take(BATCH_SERVICES).filter_map(|id| query(node, id))
                {
                    tasks += count_tasks(&result);
                    results.push(result);
                    if tasks >= BATCH_TASKS {
                        break;
                    }
                }
                (remaining, results)
            };
            (remaining, results) = self.handles.core.read(batch).await?;
        }
        Some(results)
    }

    /// Handlers use `Api::command`, which checks the caller.
    pub(crate) async fn command(
        &self,
        command: Command,
        author: &str,
    ) -> Result<Reply, CommandError> {
        self.require_admin()?;
        self.handles.core.command_by(command, author).await
    }

    pub(crate) fn changes(&self) -> Changes {
        self.handles.core.changes()
    }

    /// The steps still pending before a reboot or restart.
    pub(crate) async fn pending(&self, maintenance: Maintenance) -> Option<Vec<String>> {
        self.read_as_admin(move |node| Some(node.pending(maintenance))).await
    }

    /// Describes the members of groups that a drain leaves on the host.
    pub(crate) async fn staying_members(&self, host: NodeId) -> Vec<String> {
        self.read_as_admin(move |node| node.staying_members(host)).await
    }

    pub(crate) async fn work_in_progress(&self, host: NodeId) -> Option<Vec<String>> {
        let wall = wall_now();
        self.read_as_admin(move |node| Some(node.work_in_progress(host, wall))).await
    }

    pub(crate) async fn services(&self) -> Vec<ServiceInfo> {
        self.services_with_prefixes(Vec::new(), Vec::new()).await
    }

    /// See [`Node::services_with_prefixes`].
    pub(crate) async fn services_with_prefixes(
        &self,
        ids: Vec<String>,
        names: Vec<String>,
    ) -> Vec<ServiceInfo> {
        let services =
            self.read(move |node| node.services_with_prefixes(&ids, &names)).await.into_iter();
        services.filter_map(|service| self.scope.restrict_service(service)).collect()
    }

    pub(crate) async fn service(&self, id: ServiceId) -> Option<ServiceInfo> {
        self.scope.restrict_service(self.read(move |node| node.service(id)).await?)
    }

    /// The service with this full id or name. Unlike a search in [`Self::services`], it uses an index.
    pub(crate) async fn find_service(&self, reference: &str) -> Option<ServiceInfo> {
        let reference = reference.to_owned();
        self.scope.restrict_service(self.read(move |node| node.find_service(&reference)).await?)
    }

    pub(crate) async fn one_offs(&self) -> Vec<ServiceInfo> {
        self.read_as_admin(Node::one_offs).await
    }

    /// A preview has the complete specs, so it needs the role deployer.
    pub(crate) async fn preview(
        &self,
        service: &ServiceInfo,
        action: ServiceAction,
    ) -> Result<ActionPreview, CommandError> {
        if !self.scope.shows_private(&service.name) {
            self.require_admin()?;
        }
        let id = service.id;
        let preview = self.handles.core.read(move |node| node.preview(id, action, wall_now()));
        preview.await.ok_or_else(shoal_handle::node_stopping)?
    }

    /// Like [`Self::preview`]. Its snapshots have the services of all namespaces.
    pub(crate) async fn preview_deploy(
        &self,
        drafts: Vec<ServiceDraft>,
        removed: Vec<ServiceId>,
    ) -> Result<DeployPreview, CommandError> {
        if !drafts
            .iter()
            .all(|draft| self.scope.shows_private(name_of(&draft.spec).unwrap_or_default()))
        {
            self.require_admin()?;
        }
        let preview =
            self.handles.core.read(move |node| node.preview_deploy(drafts, &removed, wall_now()));
        preview.await.ok_or_else(shoal_handle::node_stopping)
    }

    /// The selected tasks with their history, in no particular order. Repeated placeholders are left out.
    pub(crate) async fn tasks(&self, query: TaskQuery) -> Vec<TaskInfo> {
        self.task_list(query).await.distinct
    }

    pub(crate) async fn task_list(&self, query: TaskQuery) -> TaskList {
        let tasks = match query {
            TaskQuery::All => {
                return self.tasks_of(self.read(Node::services_with_tasks).await).await;
            }
            TaskQuery::Service(id) => return self.tasks_of(vec![id]).await,
            TaskQuery::Node(id) => self.read(move |node| node.tasks_on(id)).await,
            TaskQuery::Task(id) => Vec::from_iter(self.read(move |node| node.find_task(id)).await),
        };
        TaskList { distinct: self.scope.restrict_tasks(tasks), ..TaskList::default() }
    }

    pub(crate) async fn tasks_of(&self, services: Vec<ServiceId>) -> TaskList {
        let query = |node: &Node, id| Some(node.tasks_of(id));
        let lists = self.read_in_batches(services, query, |list| list.distinct.len()).await;
        let mut all = TaskList::default();
        for list in lists.unwrap_or_default() {
            all.distinct.extend(self.scope.restrict_tasks(list.distinct));
            all.repeats.extend(list.repeats);
        }
        all
    }

    /// All members, including this node.
    pub(crate) async fn members(&self) -> Vec<MemberInfo> {
        self.read(Node::members).await
    }

    /// All secrets, or all configs.
    pub(crate) async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo> {
        self.scope.restrict_assets(kind, self.read(move |node| node.assets(kind)).await)
    }

    /// A shortcut for the network with this full id or name. After `None`, search in [`Self::networks`].
    pub(crate) async fn find_network(&self, reference: &str) -> Option<NetworkId> {
        let reference = reference.to_owned();
        self.read_as_admin(move |node| node.find_network(&reference)).await
    }

    pub(crate) async fn networks(&self) -> Vec<NetworkInfo> {
        let (mut networks, spec) = self.read(|node| (node.networks(), node.cluster_spec().1)).await;
        let is_ingress_removed = spec.is_some_and(|spec| spec[INGRESS_REMOVED] == true);
        networks.retain(|network| {
            if network.id == INGRESS {
                return !is_ingress_removed || !network.services.is_empty();
            }
            self.shows_network(network)
        });
        for network in &mut networks {
            network.transport = self.backend.transport(network.id).unwrap_or(network.transport);
        }
        networks
    }

    /// See [`Node::service_networks`].
    pub(crate) async fn service_networks(&self, services: BTreeSet<ServiceId>) -> Vec<NetworkInfo> {
        let mut networks = self.read(move |node| node.service_networks(&services)).await;
        networks.retain(|network| self.shows_network(network));
        networks
    }

    /// See [`Node::task_networks`].
    pub(crate) async fn task_networks(&self, services: BTreeSet<ServiceId>) -> Vec<NetworkInfo> {
        let mut networks = self.read(move |node| node.task_networks(&services)).await;
        networks.retain(|network| self.shows_network(network));
        networks
    }

    fn shows_network(&self, network: &NetworkInfo) -> bool {
        network.id == INGRESS
            || network.spec.fields().ingress
            || self.scope.shows_shared(AllowanceKind::Network, &network.name)
    }

    /// The cluster-wide volume definitions.
    pub(crate) async fn volumes(&self) -> Vec<VolumeInfo> {
        self.read_as_admin(Node::volumes).await
    }

    /// The volumes in the cluster's records. Unlike [`Self::replicated_volumes`], this queries no peer.
    pub(crate) async fn volume_catalog(&self) -> VolumeCatalog {
        let mut catalog = self.read(Node::volume_catalog).await;
        catalog.writers.retain(|name, _| self.scope.shows(name));
        catalog.mounts.retain(|mount| self.scope.shows(&mount.service));
        catalog.shared.retain(|volume| self.scope.shows_private(&volume.name));
        catalog.conflict_copies.retain(|copy| self.scope.shows(&copy.volume));
        catalog
    }

    pub(crate) async fn lost_writes(&self) -> Vec<LostWrites> {
        let mut all = self.read(|node| node.lost_writes(wall_now())).await;
        all.retain(|lost| self.scope.shows(&lost.volume));
        all
    }

    pub(crate) async fn removal_losses(&self, hosts: BTreeSet<NodeId>) -> Option<Vec<String>> {
        self.read_as_admin(move |node| Some(node.removal_losses(&hosts))).await
    }

    pub(crate) async fn records_digest(&self) -> Option<Digest> {
        self.read_as_admin(|node| Some(node.root())).await
    }

    pub(crate) async fn runs_task(&self, task: TaskId) -> Option<bool> {
        self.read_as_admin(move |node| Some(node.runs_task(task))).await
    }

    /// The documents whose name has this prefix and passes the filter.
    pub(crate) async fn documents(
        &self,
        prefix: String,
        filter: NameFilter,
    ) -> Option<Vec<DocumentInfo>> {
        self.read_as_admin(move |node| Some(node.documents(&prefix, filter))).await
    }

    /// The number of services with a document, and the bytes of documents, whose names have these prefixes.
    pub(crate) async fn measure_documents(
        &self,
        services: String,
        documents: String,
    ) -> (usize, usize) {
        let measure = move |node: &Node| {
            let found = node.documents(&documents, |_| true);
            let bytes: usize =
                found.iter().map(|info| info.document.content.bytes.bytes().len()).sum();
            (node.documented_services(|name| name.starts_with(&services)).len(), bytes)
        };
        self.read_as_admin(measure).await
    }

    /// The services that are stored with a document.
    pub(crate) async fn documented_services(
        &self,
        filter: NameFilter,
        with_tasks: bool,
    ) -> Option<Vec<DocumentedService>> {
        let services =
            self.read_as_admin(move |node| Some(node.documented_services(filter))).await?;
        let query = move |node: &Node, id| node.documented_service(id, with_tasks);
        self.read_in_batches(services, query, |service| service.tasks.distinct.len()).await
    }

    pub(crate) async fn budgets_of(&self, id: ServiceId) -> Option<Vec<BudgetStatus>> {
        self.read_as_admin(move |node| Some(node.budgets_of(id))).await
    }

    pub(crate) async fn conflicts(&self) -> Vec<ConflictInfo> {
        let mut conflicts = self.read(Node::conflicts).await;
        if !self.scope.shows_texts() {
            let visible = self.services().await;
            conflicts.retain(|conflict| {
                visible.iter().any(|service| conflict.service == Some(service.id))
            });
        }
        if self.scope.is_restricted() {
            conflicts.iter_mut().for_each(|conflict| conflict.body = None);
        }
        conflicts
    }

    pub(crate) async fn cluster(&self) -> ClusterInfo {
        let query = |node: &Node| {
            let admissions = node.members().into_iter().map(|member| member.created);
            let created = admissions.filter(|admitted| admitted.0 > 0).min().unwrap_or_default();
            (node.cluster_id(), node.cluster_spec(), created, node.is_untouched())
        };
        let (id, (version, spec), created, pristine) = self.read(query).await;
        ClusterInfo {
            id,
            me: self.handles.me,
            my_addr: self.backend.address().to_string(),
            created,
            updated: created,
            version,
            spec: if self.scope.is_restricted() { None } else { spec.map(Arc::unwrap_or_clone) },
            pristine,
        }
    }

    /// Every caller may read it.
    pub(crate) async fn cluster_identity(&self) -> ClusterIdentity {
        let query = |node: &Node| (node.cluster_id(), node.cluster_spec().1, node.lineage());
        let (id, spec, mut lineage) = self.read(query).await;
        let (spec, lineage) =
            (spec.unwrap_or_default(), lineage.restores.pop().unwrap_or_default());
        let stored = &spec[CLUSTER_NAME];
        let name = stored["Name"].as_str().map(str::to_owned);
        let (name, restored_from) =
            if stored["Lineage"] == lineage { (name, None) } else { (None, name) };
        ClusterIdentity { id: id.to_string(), lineage: Some(lineage), name, restored_from }
    }

    /// `explain` and `queue` render only services that the caller has found, and `plan` needs a role in the whole cluster.
    pub(crate) async fn snapshot(&self) -> Option<Snapshot> {
        self.handles.core.read(Node::snapshot).await
    }

    pub(crate) async fn status(&self) -> StatusInfo {
        let me = self.members().await.into_iter().find(|member| member.is_me);
        let (profile, health) = me.map(|me| (me.profile, me.health)).unwrap_or_default();
        let process = self.backend.process_status();
        let profile = profile.unwrap_or(process.initial_profile);
        let wall = wall_now();
        let mut warnings = process.warnings;
        if self.pool().is_some() && profile.labels.contains_key(TLS_API_LABEL) {
            warnings.push(Problem::of_cluster(ProblemKind::HostWarning, NO_TLS_ON_RESTRICTED_HOST));
        }
        warnings.extend(self.read(move |node| node.warnings(wall)).await);
        warnings.retain(|warning| self.scope.shows_warning(warning));
        let mut certificates = Vec::new();
        if self.scope.allows(|permissions, role| permissions.has_everywhere(role)) {
            certificates = self.read(move |node| node.certificates(wall)).await;
        }
        StatusInfo {
            name: profile.name,
            shoal_version: profile.shoal_version,
            started: profile.started,
            data_dir: process.data_dir,
            profile: process.timing_profile.to_owned(),
            runtime: process.runtime.to_owned(),
            engine: health.map_or(EngineState::Ok, |health| health.engine),
            engine_version: profile.engine_version,
            os: profile.os,
            arch: profile.arch,
            cpus: profile.capacity.cpu_milli.div_ceil(1000),
            memory_bytes: profile.capacity.memory_bytes,
            failover_suspension: process.failover_suspension,
            warnings,
            certificates,
        }
    }

    /// Empty unless a namespace has a weight, a quota or a priority limit.
    pub(crate) async fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        let mut all = self.read(Node::namespace_usage).await;
        all.retain(|usage| self.scope.shows(&usage.name));
        all
    }

    /// The outages that this node can see without asking a peer.
    pub(crate) async fn outages(&self) -> Vec<Problem> {
        let wall = wall_now();
        let mut outages = self.read(move |node| node.outages(wall)).await;
        outages.retain(|outage| {
            outage.kind == ProblemKind::Host || self.scope.shows(outage.subject.name())
        });
        let restrict = |outage: Problem| {
            if self.scope.shows_private(outage.subject.name()) {
                outage
            } else {
                outage.for_viewers()
            }
        };
        outages.into_iter().map(restrict).collect()
    }

    pub(crate) async fn backup_targets(&self) -> Vec<BackupTarget> {
        self.read_as_admin(Node::backup_targets).await
    }

    pub(crate) async fn lineage(&self) -> shoal_core::backups::Lineage {
        self.read_as_admin(Node::lineage).await
    }

    pub(crate) async fn backup_series(&self) -> Vec<SeriesInfo> {
        let mut all = self.read(|node| node.backup_series(wall_now())).await;
        all.retain(|series| self.scope.shows(&series.subject));
        for series in &mut all {
            if series.problem.is_some() && !self.scope.shows_private(&series.subject) {
                series.problem =
                    Some(SeriesProblem { summary: HIDDEN_BACKUP_PROBLEM.to_owned(), error: None });
            }
        }
        all
    }

    pub(crate) async fn notification_targets(&self) -> Vec<(NotificationTarget, DeliveryLog)> {
        self.read_as_admin(Node::notification_targets).await
    }

    pub(crate) async fn uncovered_volumes(&self) -> Vec<UncoveredVolume> {
        let mut all = self.read(Node::uncovered_volumes).await;
        all.retain(|volume| self.scope.shows(&volume.name));
        for volume in &mut all {
            volume.services.retain(|service| self.scope.shows(service));
        }
        all
    }

    pub(crate) async fn protection_hint(&self) -> Option<String> {
        // A restricted host does not know the targets.
        if self.pool().is_some() { None } else { self.read_as_admin(Node::protection_hint).await }
    }

    pub(crate) async fn operation(&self, name: String) -> Option<OperationRecord> {
        self.read_as_admin(move |node| node.operation(&name)).await
    }

    pub(crate) async fn accepts_ipv6(&self) -> bool {
        self.read(Node::accepts_ipv6).await
    }

    pub(crate) async fn floating_addresses(&self) -> Vec<AddressInfo> {
        self.read(Node::floating_addresses).await
    }

    pub(crate) async fn silences(&self) -> Vec<Silence> {
        self.read_as_admin(|node| node.silences(wall_now())).await
    }

    /// Token rotations and revocations.
    pub(crate) async fn trust(&self) -> TrustInfo {
        self.read_as_admin(Node::trust).await
    }

    pub(crate) async fn provisioned_hosts(&self) -> HostsInfo {
        self.read_as_admin(Node::provisioned_hosts).await
    }
}
