//! The hosts that are eligible for a service, computed with global knowledge, so that the liveness checks only require
//! what is possible.

use std::collections::BTreeSet;
use std::net::IpAddr;

use membership::id::NodeId;
use placement::Host;
use shoal_model::spec::ServiceSpec;

use super::Run;
use crate::world::placement_host;

/// The hosts eligible for one service.
#[derive(Clone, Debug, Default)]
pub(super) struct EligibleHosts {
    pub(super) nodes: Vec<NodeId>,
    /// The number of replicas that fit on them if nothing else runs there.
    pub(super) capacity: u64,
    /// All hosts are equivalent for the service, so its replicas must be balanced.
    pub(super) uniform: bool,
    /// Its tasks run to completion once and are not restarted.
    pub(super) once: bool,
}

/// Returns how many times `requested` fits into `available`; unlimited if `requested` is 0.
fn times(available: u64, requested: u64) -> u64 {
    available.checked_div(requested).unwrap_or(u64::MAX)
}

pub(super) fn parsed(spec: &str) -> Option<ServiceSpec> {
    ServiceSpec::parse(&serde_json::from_str(spec).ok()?).ok()
}

impl Run {
    /// Returns the eligible hosts for a service spec, using the labels that the first active host knows.
    pub(super) fn eligible(&self, spec: &str) -> EligibleHosts {
        let ids: BTreeSet<NodeId> = self.world.active_hosts().map(|host| host.id).collect();
        let (Some(spec), Some(first)) = (parsed(spec), self.first_active_host()) else {
            return EligibleHosts::default();
        };
        let members = self.core(first).members();
        let hosts = members
            .iter()
            .filter(|member| ids.contains(&member.id))
            .filter_map(|member| placement_host(member, IpAddr::from([0, 0, 0, 0])));
        let eligible: Vec<Host> = hosts
            .filter(|host| spec.constraints.iter().all(|constraint| constraint.holds(host)))
            .collect();
        let requested = spec.reservation;
        let on_one = |host: &Host| {
            let (cpu, memory) = (host.capacity.cpu_milli, host.capacity.memory_bytes);
            let max = spec.replicas_per_host().map_or(u64::MAX, u64::from);
            let fits = times(cpu, requested.cpu_milli).min(times(memory, requested.memory_bytes));
            if spec.host_ports.is_empty() { fits.min(max) } else { fits.min(1) }
        };
        let capacities: BTreeSet<(u64, u64)> = eligible
            .iter()
            .map(|host| (host.capacity.cpu_milli, host.capacity.memory_bytes))
            .collect();
        let plain = spec.constraints.is_empty()
            && spec.affinities.is_empty()
            && spec.spread.is_empty()
            && spec.max_per_node == 0
            && spec.replication.is_none()
            && !spec.has_unique_replicas()
            && requested == membership::member::Resources::default();
        EligibleHosts {
            nodes: eligible.iter().map(|host| host.id).collect(),
            capacity: eligible.iter().map(on_one).fold(0, u64::saturating_add),
            once: spec.restart.can_finish(),
            uniform: plain && capacities.len() <= 1 && eligible.len() == ids.len(),
        }
    }
}
