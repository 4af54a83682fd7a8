//! How [replication groups](crate::desired::groups) restrict placement.
//!
//! An owner is placed on a host that has the group's data, and among those on one that satisfies its companions' constraints. That
//! second rule is a preference: a sidecar with an impossible constraint must not stop a database or prevent its failover. A
//! companion is placed only on the recorded writer's host.

use std::collections::BTreeMap;

use membership::id::NodeId;
use placement::{Accepts, Cluster, Holder, Request, eligible, next_stateful_move};

use crate::desired::groups::Group;
use crate::desired::services::Service;
use crate::slot::{Phase, Place, Slot};
use crate::spec::ServiceSpec;
use crate::view::View;
use crate::view::standing::Wanted;
use crate::view::to_placement::request;

/// Whether a host satisfies the constraints and platforms of a request, regardless of its availability.
pub(crate) fn suits(cluster: &Cluster, request: &Request, node: NodeId) -> bool {
    cluster.host(node).is_some_and(|host| {
        let platforms = &request.platforms;
        request.constraints.iter().all(|constraint| constraint.holds(host))
            && (platforms.is_empty() || platforms.iter().any(|platform| platform.fits(host)))
    })
}

/// The hosts that accept new replicas and could be given `slot`, load aside.
fn usable<'c>(
    cluster: &'c Cluster,
    request: &'c Request,
    slot: u32,
) -> impl Iterator<Item = NodeId> + 'c {
    let open = cluster.hosts().filter(|host| host.accepts == Accepts::Yes).map(|host| host.id);
    open.filter(move |id| {
        !request.passed_over.contains(&(slot, *id)) && suits(cluster, request, *id)
    })
}

/// Excludes the hosts that are not `wanted` for `slot`, unless no usable host would remain.
pub(crate) fn prefer(
    cluster: &Cluster,
    request: &mut Request,
    slot: u32,
    wanted: impl Fn(NodeId) -> bool,
) {
    if usable(cluster, request, slot).any(&wanted) {
        require(cluster, request, slot, wanted);
    }
}

/// Excludes the hosts that are not `wanted` for `slot`.
pub(crate) fn require(
    cluster: &Cluster,
    request: &mut Request,
    slot: u32,
    wanted: impl Fn(NodeId) -> bool,
) {
    let others = cluster.hosts().map(|host| host.id).filter(|id| !wanted(*id));
    request.passed_over.extend(others.map(|id| (slot, id)));
}

/// Why a companion does not run. `host` is the only host it may use, and `owner` the name of the owner's service.
pub(crate) fn companion_waits(
    cluster: &Cluster,
    request: &Request,
    volume: &str,
    owner: Option<&str>,
    host: Option<NodeId>,
) -> String {
    let Some(host) = host.and_then(|id| cluster.host(id)) else {
        return match owner {
            Some(owner) => format!("it shares volume {volume} with {owner}, which does not run"),
            None => format!(
                "volume {volume} has no current writer: start a replicated service that mounts it first"
            ),
        };
    };
    let (name, with) = (&host.name, owner.map(|it| format!(" with {it}")).unwrap_or_default());
    match eligible(cluster, request, host.id) {
        Err(refusal) => {
            format!("it must run{with} on {name}, where volume {volume} is, but {name} {refusal}")
        }
        Ok(()) => format!("it runs{with} on {name}, and waits for volume {volume} there"),
    }
}

impl View {
    /// What a service wants, with the restrictions of its replication groups.
    pub(super) fn wanted(&self, service: &Service) -> Option<Wanted> {
        let mut wanted = Wanted::of(service)?;
        wanted.request = self.request_near_data(service, service.active()?);
        for (slot, group) in service.grouped_slots().filter(|(_, group)| group.is_shared) {
            if service.is_companion_slot(Slot::Index(slot)) {
                continue;
            }
            for companion in self.companion_requests(group) {
                let suited = |id| suits(&self.cluster, &companion, id);
                prefer(&self.cluster, &mut wanted.request, slot, suited);
            }
            // Rebalancing weighs one replica. Its companions would come along and make the target the fullest host in turn.
            wanted.moves &= self.companions_of(group).next().is_none();
        }
        Some(wanted)
    }

    /// The placement request of a service, restricted to the hosts that have the data of each slot.
    pub(crate) fn request_near_data(&self, service: &Service, spec: &ServiceSpec) -> Request {
        let (cluster, mut request) = (&self.cluster, request(service.id, spec));
        for (slot, group) in service.grouped_slots() {
            if service.is_companion_slot(Slot::Index(slot)) {
                require(cluster, &mut request, slot, |id| group.is_written_by(id));
                continue;
            }
            request.volume = Some(group.name());
            if group.tenures.is_empty() {
                continue;
            }
            // No host may have all volumes after different histories were joined. The driver then fetches the missing ones.
            let tenures = || group.tenures.iter();
            require(cluster, &mut request, slot, |id| tenures().any(|it| it.is_at(id)));
            prefer(cluster, &mut request, slot, |id| tenures().all(|it| it.is_at(id)));
        }
        request
    }

    /// The services in a group, other than the owner's, that have something to run.
    pub(crate) fn companions_of<'v>(
        &'v self,
        group: &'v Group,
    ) -> impl Iterator<Item = (&'v Service, &'v ServiceSpec)> {
        let owner = group.owner.map(|place| place.service);
        let others = group.services.iter().filter(move |id| Some(**id) != owner);
        let services = others.filter_map(|id| self.services.get(*id));
        let has_work = |service: &&Service| {
            service.grouped_slots().any(|(slot, _)| !service.finished.contains(Slot::Index(slot)))
        };
        services.filter(has_work).filter_map(|service| Some((service, service.active()?)))
    }

    pub(crate) fn companion_requests(&self, group: &Group) -> Vec<Request> {
        self.companions_of(group).map(|(service, spec)| request(service.id, spec)).collect()
    }

    /// A live host on which companions of the group still hold unfinished slots.
    pub(crate) fn host_of_companions(&self, group: &Group) -> Option<NodeId> {
        let services = group.services.iter().filter_map(|id| self.services.get(*id));
        let claims = services.flat_map(|service| {
            let is_member = |slot: Slot| {
                service.is_companion_slot(slot)
                    && service.group_of(slot).is_some_and(|its| its.volumes == group.volumes)
            };
            let slots = self.claims.slots(service.id).filter(move |(slot, _)| is_member(*slot));
            slots.flat_map(|(_, holders)| holders)
        });
        let running = claims.filter(|(node, claim)| {
            self.members.holds_claims(*node)
                && claim.phase != Phase::Complete
                && !claim.is_farewell()
        });
        running.map(|(node, _)| *node).min_by_key(|node| (!group.is_written_by(*node), *node))
    }

    /// The slot that `from` should hand over next to spread the replicated volumes, and its target. The target may have no
    /// standby copy yet: it is then given one. A move whose target has the data comes first.
    pub(crate) fn next_spreading_move(&self, from: NodeId) -> Option<(Place, NodeId)> {
        if self.cluster.stateful(from) < 2 {
            return None;
        }
        let next = |needs_data: bool| {
            self.standings.iter().find_map(|(id, standing)| {
                let wanted = &standing.wanted;
                let moves = wanted.request.volume.is_some() && wanted.moves && !wanted.rolling;
                if !moves || !standing.is_whole() || standing.roster().on(from) == 0 {
                    return None;
                }
                let service = self.services.get(*id)?;
                let holder = |(slot, node)| match slot {
                    Slot::Index(index) => Some((index, Holder { node, settled: true })),
                    Slot::Node(_) => None,
                };
                let held: BTreeMap<u32, Holder> =
                    standing.best_holders().filter_map(holder).collect();
                let mut request = wanted.request.clone();
                if !needs_data {
                    self.ignore_data(service, &mut request);
                }
                let (to, pull) = next_stateful_move(&self.cluster, &request, &held, from)?;
                Some((Place { service: *id, slot: Slot::Index(pull.slot) }, to))
            })
        };
        next(true).or_else(|| next(false))
    }

    /// Admits the hosts that an owner's slot could use if they had a standby copy.
    fn ignore_data(&self, service: &Service, request: &mut Request) {
        for (slot, group) in service.grouped_slots() {
            if service.is_companion_slot(Slot::Index(slot)) {
                continue;
            }
            request.passed_over.retain(|(other, _)| *other != slot);
            for companion in self.companion_requests(group) {
                prefer(&self.cluster, request, slot, |id| suits(&self.cluster, &companion, id));
            }
        }
    }
}
