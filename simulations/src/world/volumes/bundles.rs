//! Reports to the checks which volumes are one state, where services have joined them by the label.

use shoal_model::spec::bundle;

use super::World;
use crate::models::links::HostIx;
use crate::models::volumes::mounted;
use crate::world::observation::{Observation, VolumeChange};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BundleEvent {
    /// The latest write was made while the host replicated the volume together with these.
    Wrote { with: Vec<String> },
    /// A container was requested, and its node takes the volume to be in a bundle with these.
    Starts { with: Vec<String> },
    /// An operator changes the key of the volume's service. Volumes that were apart in between may have any moments.
    Relabelled,
}

impl World {
    fn observe_bundle(&mut self, host: HostIx, volume: &str, event: BundleEvent) {
        let change = VolumeChange::Bundle(event);
        self.observations.push(Observation::Volume { host, volume: volume.to_owned(), change });
    }

    /// The volumes of the services with a key, other than `volume`, that have the same owner in the host's view.
    pub(super) fn bundled_with(&self, ix: HostIx, volume: &str) -> Vec<String> {
        let Some(core) = self.hosts[ix.i()].core() else { return Vec::new() };
        let Some(owner) = core.node().volume_owner(volume) else { return Vec::new() };
        let mut volumes = Vec::new();
        for service in core.services() {
            if bundle::label(service.spec.fields()).is_some_and(|key| !key.is_empty()) {
                volumes.extend(mounted(&service.spec.fields().task_template));
            }
        }
        volumes.retain(|other| {
            other != volume && core.node().volume_owner(other).as_ref() == Some(&owner)
        });
        volumes
    }

    pub(super) fn observe_bundled_write(&mut self, ix: HostIx, volume: &str) {
        let Some(process) = &self.hosts[ix.i()].process else { return };
        let bundles =
            process.volumes.assignments.values().filter(|bundle| bundle.volumes.len() > 1);
        let mut names = bundles.map(|bundle| bundle.names());
        if let Some(mut with) = names.find(|names| names.iter().any(|name| name == volume)) {
            with.retain(|name| name != volume);
            self.observe_bundle(ix, volume, BundleEvent::Wrote { with });
        }
    }

    pub(in crate::world) fn observe_bundled_start(&mut self, ix: HostIx, volume: &str) {
        let with = self.bundled_with(ix, volume);
        if !with.is_empty() {
            self.observe_bundle(ix, volume, BundleEvent::Starts { with });
        }
    }

    pub fn observe_relabelling(&mut self, ix: HostIx, volume: &str) {
        self.observe_bundle(ix, volume, BundleEvent::Relabelled);
    }
}
