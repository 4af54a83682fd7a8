//! The images that services name, for the driver that keeps backups of them.

use std::collections::BTreeSet;

use membership::member::MemberState;

use crate::desired::services::Service;
use crate::images::backup::ImageCatalog;
use crate::images::{ImageDigest, ImagePeer};
use crate::node::Node;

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

    /// Returns the images of all services' current and previous specs.
    pub fn needed_images(&self) -> BTreeSet<ImageDigest> {
        let services = self.env.view.services().iter();
        let images = services.flat_map(|service| {
            std::iter::once(service.task_template.container().image.as_str())
                .chain(other_images(service))
        });
        images.filter_map(ImageDigest::pinned).collect()
    }

    /// `None` before the initial sync, when services may be missing from it.
    pub fn image_catalog(&self) -> Option<ImageCatalog> {
        if self.peers.in_initial_sync() {
            return None;
        }
        let mut catalog = ImageCatalog::default();
        let pinned = |name: &str| Some((ImageDigest::pinned(name)?, name.to_owned()));
        let terms = Vec::from_iter(self.env.view.writer_terms().iter());
        let mounts = if terms.is_empty() { Vec::new() } else { self.service_mounts() };
        for service in self.env.view.services().iter() {
            for (content, name) in other_images(service).filter_map(pinned) {
                catalog.images.entry(content).or_default().name = name;
            }
            let Some((content, name)) = pinned(&service.task_template.container().image) else {
                continue;
            };
            let image = catalog.images.entry(content).or_default();
            image.name = name;
            for mount in mounts.iter().filter(|mount| mount.service == service.name()) {
                let mounted = terms.iter().filter(|term| mount.names(&term.volume));
                image.standbys.extend(mounted.flat_map(|term| &term.copies));
            }
        }
        let hosts = self.image_peers().into_iter().map(|peer| peer.id).chain([self.env.me]);
        let is_draining = |id| self.env.view.members().state(id) == Some(MemberState::Draining);
        catalog.hosts = hosts.map(|id| (id, is_draining(id))).collect();
        Some(catalog)
    }
}

/// The images of a service's init containers and sidecars, and of the versions that it may return to.
fn other_images(service: &Service) -> impl Iterator<Item = &str> {
    let fallback = service.fallback.iter().flat_map(|it| it.task_template.images());
    service.task_template.images().skip(1).chain(fallback).chain(service.previous_image.as_deref())
}
