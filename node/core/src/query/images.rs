//! The images that services name, for the driver that keeps backups of them.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use placement::Constraint;
use shoal_model::slot::{Phase, Slot};
use shoal_model::spec::registry_auth::RegistryAuth;

use crate::desired::services::Service;
use crate::images::backup::{ImageCatalog, NeededImage, catalog_key};
use crate::images::{ImagePeer, registry_of};
use crate::node::Node;

/// The number of a service's hosts that are asked first for an image without a digest.
const MAX_RUNNERS: usize = 3;

impl Node {
    /// Returns the members that can currently be asked for images.
    pub fn image_peers(&self) -> Vec<ImagePeer> {
        // Members serve no images to a restricted host.
        let members = self.env.view.members().iter().filter(|_| self.env.view.own_pool().is_none());
        members
            .filter(|(id, known)| {
                let engine = known.profile.as_ref().is_some_and(|p| p.runtime == "docker");
                *id != self.env.me && engine && known.is_member() && known.state.holds_claims()
            })
            .map(|(id, known)| ImagePeer { id, name: known.name() })
            .collect()
    }

    /// `None` before the initial sync, when services may be missing from it.
    pub fn image_catalog(&self) -> Option<ImageCatalog> {
        if self.peers.in_initial_sync() {
            return None;
        }
        let mut catalog = ImageCatalog::default();
        let standbys = self.standbys_by_service();
        for service in self.env.view.services().iter() {
            let claims =
                self.env.view.claims().slots(service.id).flat_map(|(_, holders)| holders.iter());
            let ready = claims.filter(|(_, claim)| claim.phase == Phase::Ready);
            let runners: Vec<NodeId> = ready.map(|(node, _)| *node).take(MAX_RUNNERS).collect();
            let excluded = self.excluded_hosts(service);
            for name in all_images(service) {
                let image = catalog.images.entry(catalog_key(name)).or_default();
                name.clone_into(&mut image.name);
                let platforms = service.active().into_iter().flat_map(|spec| &spec.platforms);
                image.architectures.extend(platforms.map(|(_, architecture)| architecture.clone()));
                // The images of earlier versions are only kept. The rest applies to those of the current version.
                if service.task_template.images().any(|current| current == name) {
                    image.standbys.extend(standbys.get(service.name()).into_iter().flatten());
                    image.runners.extend(&runners);
                    if image.services.is_empty() {
                        image.excluded_hosts.clone_from(&excluded);
                    }
                    image.excluded_hosts.retain(|host| excluded.contains(host));
                    let reference = (name.to_owned(), credentials_for(service, name).cloned());
                    image.references.insert(service.id, reference);
                    image
                        .services
                        .insert(service.id, (service.name().to_owned(), service.version()));
                    if let Some(auth) = credentials_for(service, name) {
                        let credentials = (name.to_owned(), auth.clone());
                        if !image.credentials.contains(&credentials) {
                            image.credentials.push(credentials);
                        }
                    }
                }
            }
            if self.is_dormant(service) {
                catalog.dormant_services.insert(service.id, !is_pinned(service));
            }
            if self.has_movable_task(service) {
                catalog.local_services.insert(service.id);
            }
        }
        for name in self.release_images() {
            let image = NeededImage { name, ..NeededImage::default() };
            catalog.images.entry(catalog_key(&image.name)).or_insert(image);
        }
        let hosts = self.image_peers().into_iter().map(|peer| peer.id).chain([self.env.me]);
        let is_draining = |id| self.env.view.members().state(id) == Some(MemberState::Draining);
        catalog.hosts = hosts.map(|id| (id, is_draining(id))).collect();
        let cluster = self.env.view.cluster();
        catalog.architectures = cluster.hosts().map(|host| (host.id, host.arch.clone())).collect();
        Some(catalog)
    }

    /// The hosts that fail one of the service's constraints.
    fn excluded_hosts(&self, service: &Service) -> BTreeSet<NodeId> {
        let (cluster, mut excluded) = (self.env.view.cluster(), BTreeSet::new());
        for constraint in service.active().into_iter().flat_map(|spec| &spec.constraints) {
            excluded
                .extend(cluster.hosts().filter(|host| !constraint.holds(host)).map(|host| host.id));
        }
        excluded
    }

    /// The hosts with standby copies of each service's volumes, by the service's name.
    fn standbys_by_service(&self) -> BTreeMap<String, BTreeSet<NodeId>> {
        let mut by_volume = BTreeMap::<&str, BTreeSet<NodeId>>::new();
        for term in self.env.view.writer_terms().iter() {
            by_volume.entry(term.volume.as_str()).or_default().extend(&term.copies);
        }
        let mut by_service = BTreeMap::<String, BTreeSet<NodeId>>::new();
        let mounts = if by_volume.is_empty() { Vec::new() } else { self.service_mounts() };
        for mount in mounts {
            // All names that a template yields begin with its literal text, from which `{{-` trims spaces.
            let prefix = mount.source.split("{{").next().unwrap_or_default().trim_end();
            let similar =
                by_volume.range(prefix..).take_while(|(name, _)| name.starts_with(prefix));
            for (_, hosts) in similar.filter(|(name, _)| mount.names(name)) {
                by_service.entry(mount.service.clone()).or_default().extend(hosts);
            }
        }
        by_service
    }

    /// Whether the service starts containers later, by a schedule or a request, on the hosts with which this one shares images.
    fn is_dormant(&self, service: &Service) -> bool {
        let view = &self.env.view;
        // A service without credentials may be meant for a host that runs plain processes, where its image is no real one.
        let runs_containers = || {
            let mut profiles =
                view.members().iter().filter_map(|(_, known)| known.profile.as_ref());
            service.body.registry_auth.is_some() || profiles.all(|host| host.runtime == "docker")
        };
        (service.schedule().is_some() || service.is_asleep())
            && service.pool() == view.own_pool()
            && runs_containers()
    }

    /// Whether this host runs a task of the service that would fail over.
    fn has_movable_task(&self, service: &Service) -> bool {
        !is_pinned(service)
            && self.tasks.slot_ids(service.id).into_iter().any(|slot_id| {
                matches!(slot_id.slot, Slot::Index(_))
                    && self.tasks.run(slot_id).is_some_and(|run| run.is_ready())
            })
    }
}

/// Whether the service cannot move: a constraint names one host, or it has no active spec.
fn is_pinned(service: &Service) -> bool {
    service.active().is_none_or(|spec| spec.constraints.iter().any(Constraint::names_one_host))
}

/// A service's credentials go only to the registry of its main image.
fn credentials_for<'a>(service: &'a Service, image: &str) -> Option<&'a RegistryAuth> {
    let main = &service.task_template.container().image;
    if registry_of(main) == registry_of(image) { service.body.registry_auth.as_ref() } else { None }
}

/// The images of all of a service's containers, and of the versions that it may return to.
fn all_images(service: &Service) -> impl Iterator<Item = &str> {
    let fallback = service.fallback.iter().flat_map(|fallback| fallback.task_template.images());
    service
        .task_template
        .images()
        .chain(fallback)
        .chain(service.previous_images.iter().map(String::as_str))
}
