//! Checks whether the hosts can run the services of a bundle side by side, and still let them fail over.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::spec::ServiceSpec;

use super::Obstacle;
use super::units::Unit;

#[derive(Clone, Debug, Default)]
pub struct Amounts {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub generic: BTreeMap<String, u64>,
}

/// A host as it would be without the stack's services that have replicated volumes.
#[derive(Clone, Debug, Default)]
pub struct Host {
    pub name: String,
    /// Whether it takes new replicas now.
    pub is_available: bool,
    /// The names of the services whose constraints and platforms it satisfies.
    pub suitable: BTreeSet<String>,
    /// Those of them for which it has room, each taken alone.
    pub admitted: BTreeSet<String>,
    pub free: Amounts,
}

impl Host {
    fn admits(&self, spec: &ServiceSpec) -> bool {
        self.admitted.contains(&spec.name)
    }

    fn has_room_for(&self, specs: &[&ServiceSpec]) -> bool {
        let fits = |free: u64, each: &dyn Fn(&ServiceSpec) -> u64| {
            let needs = specs.iter().map(|spec| each(spec).saturating_mul(peak_replicas(spec)));
            needs.fold(0, u64::saturating_add) <= free
        };
        let mut kinds = specs.iter().flat_map(|spec| spec.generic.keys());
        specs.iter().all(|spec| self.admits(spec))
            && fits(self.free.cpu_milli, &|spec| spec.reservation.cpu_milli)
            && fits(self.free.memory_bytes, &|spec| spec.reservation.memory_bytes)
            && kinds.all(|kind| {
                let free = self.free.generic.get(kind).copied().unwrap_or(0);
                fits(free, &|spec| spec.generic.get(kind).copied().unwrap_or(0))
            })
    }
}

/// A service that is scaled to zero still needs its place.
pub(super) fn peak_replicas(spec: &ServiceSpec) -> u64 {
    spec.scale.map_or(spec.replicas, |range| range.max).max(1).into()
}

fn specs_of<'a>(units: &[&Unit<'a>]) -> Vec<&'a ServiceSpec> {
    units.iter().flat_map(|unit| &unit.services).map(|service| &service.spec).collect()
}

pub(super) fn count_admitting(hosts: &[Host], unit: &Unit<'_>) -> usize {
    let specs = specs_of(&[unit]);
    hosts.iter().filter(|host| host.has_room_for(&specs)).count()
}

pub(super) fn can_take(hosts: &[Host], name: &str, units: &[&Unit<'_>]) -> bool {
    hosts.iter().any(|host| host.name == name && host.has_room_for(&specs_of(units)))
}

fn find_common_port(own: &[&ServiceSpec], others: &[&ServiceSpec]) -> Option<u16> {
    let taken = Vec::from_iter(others.iter().flat_map(|spec| &spec.host_ports));
    let mut ports = own.iter().flat_map(|spec| &spec.host_ports).filter(|port| port.published != 0);
    let common = ports.find(|port| {
        taken
            .iter()
            .any(|other| (other.published, other.protocol) == (port.published, port.protocol))
    });
    common.map(|port| port.published)
}

/// Returns why `unit` cannot join the units `inside`.
pub(super) fn find_obstacle(
    hosts: &[Host],
    unit: &Unit<'_>,
    inside: &[&Unit<'_>],
) -> Option<Obstacle> {
    let (own, others) = (specs_of(&[unit]), specs_of(inside));
    if others.is_empty() {
        return None;
    }
    if let Some(port) = find_common_port(&own, &others) {
        return Some(Obstacle::HostPort(port));
    }
    let all = [own, others].concat();
    let takes_any = |host: &&Host| all.iter().any(|spec| host.admits(spec));
    // If only one host can run any of them, the bundle takes no failover away.
    let needed = hosts.iter().filter(takes_any).count().clamp(1, 2);
    let suits_all = |host: &&Host| all.iter().all(|spec| host.suitable.contains(&spec.name));
    let suitable = Vec::from_iter(hosts.iter().filter(suits_all));
    if suitable.len() < needed {
        return Some(Obstacle::Constraints {
            only: suitable.first().map(|host| host.name.clone()),
        });
    }
    let (roomy, tight): (Vec<&Host>, Vec<&Host>) =
        suitable.into_iter().partition(|host| host.has_room_for(&all));
    if let Some(host) = tight.first()
        && roomy.len() < needed
    {
        return Some(Obstacle::NoRoom(host.name.clone()));
    }
    let can_start =
        |spec: &&ServiceSpec| hosts.iter().any(|host| host.is_available && host.admits(spec));
    let must_wait = !roomy.iter().any(|host| host.is_available) && all.iter().all(can_start);
    must_wait.then_some(Obstacle::Unavailable)
}
