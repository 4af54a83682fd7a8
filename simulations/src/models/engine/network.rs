//! The engine networks that back cluster networks.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use membership::id::NetworkId;
use shoal_model::io::network::engine::{EngineNetwork, ObservedNetwork};
use shoal_model::io::runtime::{ActionResult, StartTask};

use super::Engine;

impl Engine {
    /// Creates the desired networks, removes undesired ones without containers, and returns those that exist.
    pub(super) fn reconcile_networks(&mut self, desired: Option<&[EngineNetwork]>) -> ActionResult {
        if let Some(desired) = desired {
            let used: Vec<_> = self.networks.keys().filter(|id| self.is_used(**id)).collect();
            let used: Vec<_> = used.into_iter().copied().collect();
            self.networks.retain(|id, existing| {
                used.contains(id) || desired.iter().any(|one| one == existing)
            });
            for network in desired {
                self.networks.entry(network.id).or_insert_with(|| network.clone());
            }
        }
        let networks = self.networks.values().map(|network| ObservedNetwork {
            id: network.id,
            subnet: network.subnet,
            gateway: network.gateway,
            used: self.is_used(network.id),
        });
        ActionResult::Networks { found: networks.collect(), failed: Vec::new() }
    }

    /// The networks of the cluster that this engine has.
    pub fn networks(&self) -> impl Iterator<Item = NetworkId> {
        self.networks.keys().copied()
    }

    fn is_used(&self, id: NetworkId) -> bool {
        let running = self.containers.values().filter(|container| container.is_running());
        running.flat_map(|container| &container.addresses).any(|(on, _)| *on == id)
    }

    /// Returns an address of the task that another local container already uses.
    pub(super) fn address_in_use(&self, start: &StartTask) -> Option<Ipv4Addr> {
        let running = self.containers.values().filter(|container| container.is_running());
        let used: BTreeSet<(NetworkId, Ipv4Addr)> =
            running.flat_map(|container| container.addresses.iter().copied()).collect();
        let desired = start.networks.iter().map(|on| (on.network.id, on.address));
        desired.into_iter().find(|one| used.contains(one)).map(|(_, address)| address)
    }

    /// Creates the task's networks if they are missing.
    pub(super) fn make_networks(&mut self, start: &StartTask) {
        for on in &start.networks {
            self.networks.entry(on.network.id).or_insert_with(|| on.network.clone());
        }
    }
}
