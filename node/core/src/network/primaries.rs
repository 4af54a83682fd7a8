//! Builds the endpoints that lead to the [primaries](crate::view::primaries) of services, and notices when a service has none.

use std::collections::BTreeMap;

use membership::id::{NetworkId, ServiceId};
use membership::time::{Instant, Millis};
use shoal_model::io::network::config::{AttachedEndpoint, Backend};

use crate::desired::attached::endpoint_id;
use crate::env::Env;
use crate::network::build::backends;
use crate::view::View;

pub(super) fn primary_endpoints(env: &Env, network: NetworkId) -> Vec<AttachedEndpoint> {
    let attached = env.view.attached();
    let endpoint = |(id, name): (&ServiceId, &String)| {
        let primaries = env.view.possible_primaries(*id);
        // Readiness does not count: it may depend on standbys that are themselves looking for the primary.
        let as_primary = |backend: Backend| {
            let primary = primaries.iter().find(|primary| primary.task == backend.task)?;
            let is_suspected = !primary.is_confirmed;
            Some(Backend { ready: true, draining: false, is_suspected, ..backend })
        };
        let replicas = backends(env, network, env.view.services().get(*id)?);
        Some(AttachedEndpoint {
            name: name.to_ascii_lowercase(),
            address: attached.address(network, endpoint_id(name)),
            ports: Vec::new(),
            backends: replicas.into_iter().filter_map(as_primary).collect(),
            members: BTreeMap::new(),
            alias_of: None,
            primary_of: Some(*id),
        })
    };
    attached.primaries.get(&network).into_iter().flatten().filter_map(endpoint).collect()
}

/// The services whose primary probe no task passes, each with the time when this node first saw that.
#[derive(Debug, Default)]
pub(crate) struct MissingPrimaries(BTreeMap<ServiceId, Instant>);

impl MissingPrimaries {
    pub(crate) fn update(&mut self, view: &View, at: Instant) {
        let before = std::mem::take(&mut self.0);
        for id in view.services_with_primary_probes().filter(|id| view.primaries(*id).is_empty()) {
            self.0.insert(id, before.get(&id).copied().unwrap_or(at));
        }
    }

    /// Each service, and how long it has had no primary.
    pub(crate) fn durations(&self, at: Instant) -> impl Iterator<Item = (ServiceId, Millis)> {
        self.0.iter().map(move |(id, since)| (*id, at.since(*since)))
    }
}
