//! The images that services name, for the driver that keeps backups of them.

use serde_json::Value;

use membership::member::MemberState;

use crate::desired::tenures::Tenure;
use crate::images::Content;
use crate::images::backup::ImageCatalog;
use crate::node::Node;

impl Node {
    /// `None` before the initial sync, when services may be missing from it.
    pub fn image_catalog(&self) -> Option<ImageCatalog> {
        if self.peers.is_settling() {
            return None;
        }
        let mut catalog = ImageCatalog::default();
        let pinned = |spec: &Value| {
            let name = spec.pointer("/TaskTemplate/ContainerSpec/Image")?.as_str()?;
            Some((Content::pinned(name)?, name.to_owned()))
        };
        let tenures: Vec<Tenure> =
            Tenure::all(self.view.registers()).filter(|tenure| !tenure.removed).collect();
        let mounts = if tenures.is_empty() { Vec::new() } else { self.service_mounts() };
        for service in self.view.services().iter() {
            if let Some((content, name)) = service.body.previous.as_ref().and_then(pinned) {
                catalog.images.entry(content).or_default().name = name;
            }
            let Some((content, name)) = pinned(&service.shown) else { continue };
            let image = catalog.images.entry(content).or_default();
            image.name = name;
            for mount in mounts.iter().filter(|mount| mount.service == service.name()) {
                let mounted = tenures.iter().filter(|tenure| mount.names(&tenure.volume));
                image.standbys.extend(mounted.flat_map(|tenure| &tenure.copies));
            }
        }
        let hosts = self.givers().into_iter().map(|giver| giver.id).chain([self.me]);
        let is_draining = |id| self.view.members().state(id) == Some(MemberState::Draining);
        catalog.hosts = hosts.map(|id| (id, is_draining(id))).collect();
        Some(catalog)
    }
}
