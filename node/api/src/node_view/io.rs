//! The operations of a [`NodeView`] that involve peers, or components other than the core.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use gossip::{CallError, Session};
use membership::id::{NodeId, ServiceId, TaskId};
use shoal_core::Node;
use shoal_core::images::ImageDigest;
use shoal_images::{ImageHolder, Images, PlannedStarts, RemoteImage};
use shoal_metrics::{HostLoad, Scrape, ServiceHour};
use shoal_model::io::Notice;
use shoal_model::io::answers::{MemberInfo, WriterTermInfo};
use shoal_model::io::command::CommandError;
use shoal_model::reason::wording::NOT_YET_RECORDED;
use shoal_secrets::vault::Vault;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{HostVolumes, ReplicationState as VolumeState};
use tokio::sync::broadcast;

use super::NodeView;
use crate::audit::AuditLog;
use crate::backend::{
    Backend, HostReport, LogOptions, LogStream, LogsUnavailable, ReplicatedVolume, TaskQuery,
};

impl NodeView {
    /// The backend itself, for join tokens, backups and switching clusters.
    pub(crate) fn as_admin(&self) -> Result<&dyn Backend, CommandError> {
        self.require_admin()?;
        Ok(&*self.backend)
    }

    pub(crate) fn vault(&self) -> &Vault {
        &self.handles.vault
    }

    /// The handlers that use it check the volume's name.
    pub(crate) fn volume_admin(&self) -> Option<Arc<VolumeAdmin>> {
        self.handles.volume_admin.clone()
    }

    pub(crate) fn audit(&self) -> Option<AuditLog> {
        if self.scope.is_restricted() { None } else { self.handles.audit.clone() }
    }

    pub(crate) fn notices(&self) -> broadcast::Receiver<Notice> {
        if self.scope.is_restricted() {
            broadcast::channel(1).1
        } else {
            self.handles.notices.subscribe()
        }
    }

    pub(crate) fn pool(&self) -> Option<&str> {
        self.handles.pool.as_deref()
    }

    pub(crate) fn allows_privileged(&self) -> bool {
        self.handles.allows_privileged && !self.scope.is_restricted()
    }

    /// Handlers ask only for tasks that they have found with [`Self::tasks`].
    pub(crate) async fn logs(
        &self,
        node: NodeId,
        task: TaskId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        self.backend.logs(node, task, options).await
    }

    /// Handlers ask only for services that they have found with [`Self::services`] or [`Self::find_service`].
    pub(crate) async fn request_log(
        &self,
        node: NodeId,
        service: ServiceId,
        options: LogOptions,
    ) -> Result<LogStream, LogsUnavailable> {
        self.backend.request_log(node, service, options).await
    }

    pub(crate) async fn open_session(&self, node: NodeId) -> Result<Session, CallError> {
        self.backend.open_session(node).await
    }

    async fn live_members(&self) -> Vec<MemberInfo> {
        let mut members = self.members().await;
        members.retain(|member| member.state.holds_claims());
        members
    }

    /// The reports of the live members, with their names.
    pub(crate) async fn host_reports(&self) -> Vec<(String, HostReport)> {
        let queries = self.live_members().await.into_iter().map(async |member| {
            // A restricted host may not call its peers.
            let is_expected = !member.is_me && self.pool().is_none() && member.profile.is_some();
            let report = self.backend.host_report(member.id).await;
            let mut report = report.or_else(|| is_expected.then(HostReport::missing))?;
            if !self.scope.shows_texts() {
                report.frozen.retain(|(task, _)| {
                    task.rsplit_once('.').is_some_and(|(service, _)| self.scope.shows(service))
                });
                report.images.retain(|image| self.scope.shows(&image.service));
                report.warnings.clear();
            }
            Some((member.name, report))
        });
        join_all(queries).await.into_iter().flatten().collect()
    }

    /// The result of [`Backend::load`] for each live member.
    pub(crate) async fn loads(&self, hour: bool) -> Vec<(NodeId, Result<HostLoad, String>)> {
        let members = self.live_members().await.into_iter();
        let queries =
            members.map(async |member| (member.id, self.backend.load(member.id, hour).await));
        let mut loads = join_all(queries).await;
        for load in loads.iter_mut().filter_map(|(_, load)| load.as_mut().ok()) {
            load.tasks.retain(|task| self.scope.shows(&task.service));
            load.requests.retain(|requests| self.scope.shows(&requests.service));
            load.failed.retain(|service, _| self.scope.shows(service));
        }
        loads
    }

    /// A service's usage per host and minute over the last hour. Members that do not respond are skipped.
    pub(crate) async fn service_hour(&self, service: &str) -> Vec<ServiceHour> {
        if !self.scope.shows(service) {
            return Vec::new();
        }
        let peers = self.live_members().await.into_iter().filter(|member| !member.is_me);
        let queries = peers.map(|peer| self.backend.service_hour(peer.id, service));
        let mut hours: Vec<ServiceHour> = join_all(queries).await.into_iter().flatten().collect();
        hours.push(self.handles.gauges.hour.of(service));
        hours
    }

    /// Replicated volumes with the state that each of their hosts reports.
    pub(crate) async fn replicated_volumes(&self) -> Vec<ReplicatedVolume> {
        let (mut views, writers) =
            self.read(|node| (node.replicated_volumes(), node.volume_catalog().writers)).await;
        views.retain(|view| self.scope.shows(&view.volume));
        let names = Vec::from_iter(views.iter().map(|view| view.volume.clone()));
        let settings = self.read(move |node| {
            Vec::from_iter(
                names.iter().map(|name| (node.volume_size(name), node.volume_owner(name))),
            )
        });
        let settings = settings.await;
        let standbys = views.iter().flat_map(|view| view.copies.keys().copied());
        let hosts: BTreeSet<NodeId> =
            standbys.chain(writers.values().map(|host| host.id)).collect();
        let queries =
            hosts.into_iter().map(async |host| (host, self.backend.host_volumes(host).await));
        let reports: BTreeMap<NodeId, Option<HostVolumes>> =
            join_all(queries).await.into_iter().collect();
        // A host that has only just been chosen has nothing to report yet.
        let reported = |host: &NodeId, view: &WriterTermInfo| {
            Some(reports.get(host)?.as_ref()?.0.get(&view.volume).cloned().unwrap_or_default())
        };
        let state = |host: &NodeId, view: &WriterTermInfo| {
            let mut state: VolumeState = reported(host, view)?;
            let disconnected =
                [CallError::NotConnected, CallError::Lost].map(|error| error.to_string());
            if disconnected.contains(&state.reason) {
                state.reason = format!("not connected to the writer {}", view.writer);
            }
            let is_within_lag = |behind: &mut u64| *behind <= view.policy.max_lag().0;
            if !view.in_sync.contains(host)
                && state.reason.is_empty()
                && state.behind_ms.take_if(is_within_lag).is_some()
            {
                NOT_YET_RECORDED.clone_into(&mut state.reason);
            }
            Some(state)
        };
        let with_copies = views.into_iter().zip(settings).map(|(view, (size, owner))| {
            let copies = view.copies.iter().map(|(host, name)| (name.clone(), state(host, &view)));
            let copies = copies.collect();
            let writer = writers.get(&view.volume).and_then(|host| reported(&host.id, &view));
            ReplicatedVolume { term: view, size, owner, writer, copies }
        });
        with_copies.collect()
    }

    /// The handlers check the caller's right to an image before they fetch it.
    pub(crate) fn images(&self) -> Option<&Arc<Images>> {
        self.handles.images.as_ref()
    }

    /// The handlers check an image's name before they ask for it.
    pub(crate) async fn peer_images(&self, name: &str) -> Vec<RemoteImage> {
        self.backend.peer_images(name).await
    }

    /// Whether another member has an image under this name that it pulled from the name's registry.
    pub(crate) async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        let Some(images) = &self.handles.images else { return false };
        images.was_pulled_by_a_member(name).await
    }

    /// The services whose planned starts would lack an image, each with the reason.
    pub(crate) async fn starts_without_image(
        &self,
        starts: &PlannedStarts,
    ) -> BTreeMap<ServiceId, String> {
        let Some(images) = &self.handles.images else { return BTreeMap::new() };
        images.blocked_starts(starts).await
    }

    /// The reachable members, this one included, that have an image in their engine or as a backup.
    pub(crate) async fn image_holders(&self, image: ImageDigest) -> Vec<ImageHolder> {
        let Some(images) = &self.handles.images else { return Vec::new() };
        let holders = images.holders(image).await.into_iter();
        holders.map(|(node, known)| ImageHolder::new(node, known)).collect()
    }

    /// The input of `/metrics`, which needs a role in the whole cluster. This queries no peer.
    pub(crate) async fn scrape(&self) -> Scrape<'_> {
        let handles = &*self.handles;
        let (members, services, status, tasks) = tokio::join!(
            self.members(),
            self.services(),
            self.status(),
            self.tasks(TaskQuery::Node(handles.me))
        );
        let names: BTreeSet<&str> = services.iter().map(|service| service.name.as_str()).collect();
        let terms = self.read(Node::replicated_volumes).await;
        let local_volumes = self.backend.host_volumes(handles.me).await.unwrap_or_default();
        let supplied_certificates = locked(&handles.gauges.requests.certificates).clone();
        Scrape {
            namespaces: self.namespace_usage().await,
            backups: self.backup_series().await,
            backup_outages: self.read(|node| node.backup_outages(wall_now()).len()).await,
            supplied_certificates,
            notifications: self.read(Node::notification_targets).await,
            requests: handles.gauges.requests.of(&names),
            refused_connections: handles.gauges.requests.refused_connections(),
            connections: self.backend.connections(),
            unprotected_images: handles
                .images
                .iter()
                .flat_map(|images| images.unprotected())
                .collect(),
            timings: Some(&handles.gauges.timings),
            traffic: self.backend.traffic(),
            engine: handles.engine.clone(),
            volumes: (terms, local_volumes),
            members,
            services,
            status,
            tasks,
        }
    }
}
