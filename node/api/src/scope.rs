//! The node as a caller sees it who is not an admin: foreign objects are missing, and private fields are removed.
//!
//! Handlers get this in place of the node, so a new handler leaks nothing. A method of [`Backend`] that is not
//! implemented here returns its empty default.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use gossip::{CallError, Session, Stats};
use membership::id::{NodeId, ServiceId, TaskId};
use serde_json::Value;
use shoal_core::desired::networks::INGRESS;
use shoal_core::images::ImageDigest;
use shoal_core::query::networks::NetworkInfo;
use shoal_core::query::outages::{Outage, OutageKind};
use shoal_core::query::volumes::VolumeCatalog;
use shoal_core::view::ranks::NamespaceUsage;
use shoal_core::what_if::Snapshot;
use shoal_engine::DockerClient;
use shoal_images::{ImageHolder, PlannedStarts, RemoteImage};
use shoal_metrics::{HostLoad, LoopTimings, RequestStats, ServiceHour};
use shoal_model::access::Access;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::access::fields::{self, Fields};
use shoal_model::access::role::Role;
use shoal_model::io::Notice;
use shoal_model::io::answers::{
    AssetInfo, Availability, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo, WriterTermInfo,
};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::spec::files::{AssetKind, RedactedBytes};
use shoal_model::spec::schema::TaskTemplate;
use shoal_secrets::vault::Vault;
use shoal_volumes::HostVolumes;
use shoal_volumes::admin::VolumeAdmin;
use tokio::sync::{broadcast, watch};

use crate::backend::{
    Backend, ClusterInfo, HostReport, LogOptions, LogStream, LogsUnavailable, ReplicatedVolume,
    StatusInfo, TaskQuery, UnprotectedImage,
};
use crate::caller::Caller;

pub(crate) struct ScopedBackend {
    pub(crate) node: Arc<dyn Backend>,
    pub(crate) caller: Arc<Caller>,
    /// An object is visible if the caller has this role for it. It depends on the route.
    pub(crate) role: Role,
}

impl ScopedBackend {
    fn shows(&self, name: &str) -> bool {
        self.caller.permissions.has_for(self.role, name)
    }

    fn shows_shared(&self, kind: AllowanceKind, name: &str) -> bool {
        self.shows(name) || self.caller.permissions.shares(self.role, kind, name)
    }

    fn shows_private(&self, name: &str) -> bool {
        self.caller.permissions.has_for(Role::Deployer, name)
    }

    /// Whether free text is visible, which may name any object.
    fn shows_texts(&self) -> bool {
        self.caller.permissions.has_everywhere(Role::Viewer)
    }

    fn restrict(&self, mut service: ServiceInfo) -> Option<ServiceInfo> {
        if self.shows_private(&service.name) {
            return Some(service);
        }
        self.shows(&service.name).then_some(())?;
        for spec in service.previous_spec.iter_mut().chain([&mut service.spec]) {
            spec.edit(|tree| fields::redact(fields::SERVICE, tree));
        }
        Some(service)
    }
}

fn redacted(fields: Fields, mut value: Value) -> Value {
    fields::redact(fields, &mut value);
    value
}

fn forbidden() -> CommandError {
    CommandError::new(CommandErrorKind::Forbidden, "permission denied: this needs the role admin")
}

#[async_trait]
impl Backend for ScopedBackend {
    /// Handlers use `Api::command`, which checks the caller.
    async fn command(&self, _: Command) -> Result<Reply, CommandError> {
        Err(forbidden())
    }

    async fn join(&self, _: Vec<String>, _: &str, _: Availability) -> Result<(), CommandError> {
        Err(forbidden())
    }

    async fn leave(&self) -> Result<(), CommandError> {
        Err(forbidden())
    }

    async fn services(&self) -> Vec<ServiceInfo> {
        self.node.services().await.into_iter().filter_map(|it| self.restrict(it)).collect()
    }

    async fn find_service(&self, reference: &str) -> Option<ServiceInfo> {
        self.restrict(self.node.find_service(reference).await?)
    }

    async fn tasks(&self, query: TaskQuery) -> Vec<TaskInfo> {
        let mut tasks = self.node.tasks(query).await;
        tasks.retain(|task| self.shows(&task.service_name));
        // The tasks of a service are adjacent, and mostly share a template.
        let mut last: Option<(Arc<TaskTemplate>, Arc<TaskTemplate>)> = None;
        for task in tasks.iter_mut().filter(|task| !self.shows_private(&task.service_name)) {
            last.take_if(|(original, _)| !Arc::ptr_eq(original, &task.template));
            let (_, public) = last.get_or_insert_with(|| {
                let json = redacted(fields::TASK_TEMPLATE, task.template.json.parse());
                (Arc::clone(&task.template), Arc::new(TaskTemplate::of(&json)))
            });
            task.template = Arc::clone(public);
        }
        tasks
    }

    async fn members(&self) -> Vec<MemberInfo> {
        self.node.members().await
    }

    async fn assets(&self, kind: AssetKind) -> Vec<AssetInfo> {
        let shared = match kind {
            AssetKind::Secret => AllowanceKind::Secret,
            AssetKind::Config => AllowanceKind::Config,
        };
        let mut assets = self.node.assets(kind).await;
        assets.retain(|asset| self.shows_shared(shared, &asset.name));
        for asset in assets.iter_mut().filter(|asset| !self.shows_private(&asset.name)) {
            asset.content = RedactedBytes::default();
            asset.spec = Arc::new(redacted(fields::ASSET, Value::clone(&asset.spec)).into());
        }
        assets
    }

    async fn networks(&self) -> Vec<NetworkInfo> {
        let mut networks = self.node.networks().await;
        networks.retain(|it| {
            it.id == INGRESS
                || it.spec.fields().ingress
                || self.shows_shared(AllowanceKind::Network, &it.name)
        });
        networks
    }

    async fn local_volumes(&self) -> (Vec<WriterTermInfo>, HostVolumes) {
        let (mut terms, mut local) = self.node.local_volumes().await;
        terms.retain(|term| self.shows(&term.volume));
        local.0.retain(|volume, _| self.shows(volume));
        (terms, local)
    }

    async fn replicated_volumes(&self) -> Vec<ReplicatedVolume> {
        let mut volumes = self.node.replicated_volumes().await;
        volumes.retain(|volume| self.shows(&volume.term.volume));
        volumes
    }

    async fn volume_catalog(&self) -> VolumeCatalog {
        let mut catalog = self.node.volume_catalog().await;
        catalog.writers.retain(|name, _| self.shows(name));
        catalog.mounts.retain(|mount| self.shows(&mount.service));
        catalog.shared.retain(|volume| self.shows_private(&volume.name));
        catalog.conflict_copies.retain(|copy| self.shows(&copy.volume));
        catalog
    }

    /// The handlers that use it check the volume's name.
    fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        self.node.volume_admin()
    }

    fn vault(&self) -> &Vault {
        self.node.vault()
    }

    async fn conflicts(&self) -> Vec<ConflictInfo> {
        let (mut conflicts, services) = tokio::join!(self.node.conflicts(), self.node.services());
        let is_own = |id| services.iter().any(|it| it.id == id && self.shows(&it.name));
        conflicts.retain(|conflict| self.shows_texts() || conflict.service.is_some_and(is_own));
        conflicts.iter_mut().for_each(|conflict| conflict.body = None);
        conflicts
    }

    async fn cluster(&self) -> ClusterInfo {
        ClusterInfo { spec: None, ..self.node.cluster().await }
    }

    async fn namespace_usage(&self) -> Vec<NamespaceUsage> {
        let mut all = self.node.namespace_usage().await;
        all.retain(|usage| self.shows(&usage.name));
        all
    }

    /// `explain` and `queue` render only services that the caller has found, and `plan` needs a role in the whole cluster.
    async fn snapshot(&self) -> Option<Snapshot> {
        self.node.snapshot().await
    }

    async fn status(&self) -> StatusInfo {
        let mut status = self.node.status().await;
        if !self.shows_texts() {
            let is_own = |text: &str| {
                let named =
                    text.strip_prefix("service ").and_then(|it| it.split([':', ' ']).next());
                named.is_some_and(|name| self.caller.permissions.has_for(Role::Viewer, name))
            };
            status.warnings.retain(|text| is_own(text));
        }
        if !self.caller.permissions.has_everywhere(self.role) {
            status.certificates.clear();
        }
        status
    }

    async fn outages(&self) -> Vec<Outage> {
        let mut outages = self.node.outages().await;
        outages.retain(|outage| outage.kind == OutageKind::Host || self.shows(&outage.subject));
        outages
    }

    async fn host_reports(&self) -> Vec<(String, HostReport)> {
        let mut reports = self.node.host_reports().await;
        for (_, report) in reports.iter_mut().filter(|_| !self.shows_texts()) {
            report
                .frozen
                .retain(|(task, _)| task.rsplit_once('.').is_some_and(|it| self.shows(it.0)));
            report.images.retain(|image| self.shows(&image.service));
            report.warnings.clear();
        }
        reports
    }

    fn access(&self) -> watch::Receiver<Arc<Access>> {
        self.node.access()
    }

    fn token(&self) -> String {
        String::new()
    }

    /// Handlers ask only for tasks that they have found with [`Self::tasks`].
    async fn logs(
        &self,
        node: NodeId,
        task: TaskId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        self.node.logs(node, task, options).await
    }

    async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.node.open_session(node).await
    }

    fn notices(&self) -> broadcast::Receiver<Notice> {
        broadcast::channel(1).1
    }

    fn requests(&self, services: &BTreeSet<&str>) -> BTreeMap<String, RequestStats> {
        self.node.requests(services)
    }

    /// Only `/metrics` uses these three, and it needs a role in the whole cluster.
    fn connections(&self) -> BTreeMap<String, u64> {
        self.node.connections()
    }

    fn timings(&self) -> Option<&LoopTimings> {
        self.node.timings()
    }

    fn traffic(&self) -> Option<Stats> {
        self.node.traffic()
    }

    async fn loads(&self, hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        let mut loads = self.node.loads(hour).await;
        for load in loads.iter_mut().filter_map(|(_, load)| load.as_mut().ok()) {
            load.tasks.retain(|task| self.shows(&task.service));
            load.requests.retain(|requests| self.shows(&requests.service));
            load.failed.retain(|service, _| self.shows(service));
        }
        loads
    }

    async fn service_hour(&self, service: &str) -> Vec<ServiceHour> {
        if self.shows(service) { self.node.service_hour(service).await } else { Vec::new() }
    }

    /// The handlers check an image's name before they ask for it.
    async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        self.node.peer_images(name).await
    }

    async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        self.node.was_pulled_by_a_member(name).await
    }

    async fn starts_without_image(&self, starts: &PlannedStarts) -> BTreeMap<ServiceId, String> {
        self.node.starts_without_image(starts).await
    }

    fn unprotected_images(&self) -> Vec<UnprotectedImage> {
        let mut images = self.node.unprotected_images();
        images.retain(|image| self.shows(&image.service));
        images
    }

    async fn image_holders(&self, image: ImageDigest) -> Vec<ImageHolder> {
        self.node.image_holders(image).await
    }

    fn engine(&self) -> Option<DockerClient> {
        self.node.engine()
    }
}
