//! How [bundles](crate::desired::bundles) restrict placement.
//!
//! An owner is placed on a host that has the bundle's data, and among those on one that satisfies its companions' constraints. That
//! second rule is a preference: a sidecar with an impossible constraint must not stop a database or prevent its failover. A
//! companion is placed only on the recorded writer's host.

use std::collections::BTreeMap;

use membership::id::NodeId;
use placement::{
    Accepts, Closed, Cluster, Holder, Pull, Request, eligible, misplaced, next_pull,
    next_stateful_move,
};
use shoal_model::reason::Obstacle;
use shoal_model::slot::{Phase, Slot, SlotId};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::volume_policy::FAILOVER;

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::affinity::is_anchor;
use crate::view::occupancy::DesiredSlots;

/// Whether a host satisfies the constraints and platforms of a request, regardless of its availability.
pub(crate) fn suits(cluster: &Cluster, request: &Request, node: NodeId) -> bool {
    cluster.host(node).is_some_and(|host| {
        let platforms = &request.platforms;
        request.constraints.iter().all(|constraint| constraint.holds(host))
            && (platforms.is_empty() || platforms.iter().any(|platform| platform.fits(host)))
    })
}

/// The hosts that accept new replicas and could be given `slot`, ignoring load.
fn usable_hosts<'c>(
    cluster: &'c Cluster,
    request: &'c Request,
    slot: u32,
) -> impl Iterator<Item = NodeId> + 'c {
    let accepting_hosts =
        cluster.hosts().filter(|host| host.accepts == Accepts::Yes).map(|host| host.id);
    accepting_hosts.filter(move |id| {
        !request.passed_over.contains(&(slot, *id)) && suits(cluster, request, *id)
    })
}

/// Excludes the hosts that `is_allowed` rejects for `slot`, unless no usable host would remain.
pub(crate) fn prefer(
    cluster: &Cluster,
    request: &mut Request,
    slot: u32,
    is_allowed: impl Fn(NodeId) -> bool,
) {
    if usable_hosts(cluster, request, slot).any(&is_allowed) {
        require(cluster, request, slot, is_allowed);
    }
}

/// Excludes the hosts that `is_allowed` rejects for `slot`.
pub(crate) fn require(
    cluster: &Cluster,
    request: &mut Request,
    slot: u32,
    is_allowed: impl Fn(NodeId) -> bool,
) {
    let rejected_hosts = cluster.hosts().map(|host| host.id).filter(|id| !is_allowed(*id));
    request.passed_over.extend(rejected_hosts.map(|id| (slot, id)));
}

/// Keeps a slot on its volume's writer, unless an operator has closed that host to it. While the writer is away the slot
/// waits, so that it neither loses writes nor ends up beside another replica after a reboot.
/// A slot that `may_move`, because it is rebalanced or its host has too many, can also leave a writer that is up.
pub(crate) fn wait_for_writer(
    cluster: &Cluster,
    request: &mut Request,
    slot: u32,
    writer: NodeId,
    may_move: bool,
) {
    if is_away(cluster, writer) {
        require(cluster, request, slot, |id| id == writer);
    } else if !may_move && misplaced(cluster, request, writer).is_none() {
        prefer(cluster, request, slot, |id| id == writer);
    }
}

fn is_away(cluster: &Cluster, node: NodeId) -> bool {
    cluster.host(node).is_some_and(|host| {
        matches!(host.accepts, Accepts::No(Closed::Down | Closed::Unstable | Closed::Settling))
    })
}

/// The next move of a replica with a replicated volume away from `from`: one that spreads all such replicas over the hosts, or else
/// one that spreads those of this service.
pub(crate) fn next_volume_move(
    cluster: &Cluster,
    request: &Request,
    holders: &BTreeMap<u32, Holder>,
    from: NodeId,
) -> Option<(NodeId, Pull)> {
    let stateful_move = next_stateful_move(cluster, request, holders, from);
    let count = |node: NodeId| holders.values().filter(|holder| holder.node == node).count();
    // Moving a host's only replica of the service cannot improve that service's spread.
    if stateful_move.is_some() || count(from) < 2 {
        return stateful_move;
    }
    let (to, pull) = next_pull(cluster, request, holders)?;
    (pull.from == from && count(to) + 1 < count(from)).then_some((to, pull))
}

/// Explains why a companion is not running. A companion shares a replicated volume with another slot, its owner, and
/// follows it. `host` is the only host it may use, and `owner` the name of the owner's service.
pub(crate) fn companion_wait_reason(
    cluster: &Cluster,
    request: &Request,
    volume: &str,
    owner: Option<&str>,
    host: Option<NodeId>,
) -> Obstacle {
    let volume = volume.to_owned();
    let Some(host) = host.and_then(|id| cluster.host(id)) else {
        return match owner {
            Some(owner) => Obstacle::OwnerNotRunning { volume, owner: owner.to_owned() },
            None => Obstacle::NoWriter { volume },
        };
    };
    let name = &host.name;
    let with_owner = owner.map(|owner| format!("with {owner} ")).unwrap_or_default();
    let place = format!("{with_owner}on {name}");
    match eligible(cluster, request, host.id) {
        Err(refusal) => {
            let refusal = shoal_model::reason::Refusal::from(&refusal).about(name);
            Obstacle::VolumeHostRefuses { place, volume, refusal }
        }
        Ok(()) => Obstacle::VolumeHostNotReady { place, volume },
    }
}

impl View {
    /// The desired slots of a service, with the restrictions of its bundles.
    pub(super) fn desired_slots(&self, service: &Service) -> Option<DesiredSlots> {
        let mut desired = DesiredSlots::of(service)?;
        desired.request = self.request_near_data(service, service.active()?);
        desired.movable &= !is_anchor(&desired.request);
        // A restored service must start nothing until an operator resumes it, so all its slots count as beyond the
        // quota and none is open.
        desired.first_excess =
            if service.body.hold.is_some() { 0 } else { self.ranks().first_excess(service.id) };
        for (slot, host) in self.hosts_of_job_data(service) {
            require(self.cluster(), &mut desired.request, slot, |id| id == host);
        }
        for (slot, bundle) in
            service.slots_with_bundles().filter(|(_, bundle)| bundle.has_partners())
        {
            if service.is_companion_slot(Slot::Index(slot)) {
                continue;
            }
            self.prefer_common_hosts(bundle, &mut desired.request, slot);
            // Rebalancing counts a single replica. Its companions would move too and make the target the fullest host
            // in turn.
            desired.movable &=
                self.companions_of(bundle).next().is_none() && bundle.anchor().is_none();
        }
        self.keep_members_apart(service, &mut desired.request);
        // A crowded slot has its data on a host that may not run that many of the service's replicas.
        let crowded = service.crowded_slots();
        for (slot, writer) in service.awaited_writers() {
            let may_move = desired.movable || crowded.contains(&slot);
            wait_for_writer(self.cluster(), &mut desired.request, slot, writer, may_move);
        }
        Some(desired)
    }

    /// Explains why each slot that waits for its volume's writer is pending.
    pub(crate) fn writer_wait_reasons(
        &self,
        service: &Service,
    ) -> impl Iterator<Item = (u32, Obstacle)> {
        let is_group = service.is_member_group();
        let is_absent = move |writer: NodeId| {
            is_away(self.cluster(), writer) || is_group && !self.members().holds_claims(writer)
        };
        let absent_writers =
            service.awaited_writers().filter(move |(_, writer)| is_absent(*writer));
        absent_writers.filter_map(move |(slot, writer)| {
            let host = self.node_name(writer);
            if is_group {
                let member = format!("{}.{slot}", service.name());
                return Some((slot, Obstacle::MemberDataElsewhere { host, member }));
            }
            let bundle = service.bundle_of(Slot::Index(slot))?;
            let volume = bundle.volumes.first()?.clone();
            if bundle.policy.is_unfenced {
                let term = bundle.term()?;
                let mut standbys = term.in_sync.iter().chain(&term.copies);
                let standby = standbys.find(|id| self.members().holds_claims(**id));
                let standby = standby.map_or("HOST".to_owned(), |id| self.node_name(*id));
                return Some((slot, Obstacle::UnfencedWriter { volume, host, standby }));
            }
            Some((slot, Obstacle::AbsentWriter { volume, host, label: FAILOVER.to_owned() }))
        })
    }

    /// The placement request of a service, restricted to the hosts that have the data of each slot.
    pub(crate) fn request_near_data(&self, service: &Service, spec: &ServiceSpec) -> Request {
        let cluster = self.cluster();
        let mut request = self.request(service.id, spec);
        for (slot, bundle) in service.slots_with_bundles() {
            if service.is_companion_slot(Slot::Index(slot)) {
                require(cluster, &mut request, slot, |id| bundle.is_written_by(id));
                continue;
            }
            // All slots share the request, so volumes that differ between them go by their template.
            let differs = request.volume.take().is_some_and(|other| other != bundle.name());
            let templates = if differs { spec.replication.as_ref() } else { None };
            request.volume = Some(
                templates.map_or_else(|| bundle.name(), |templates| templates.names.join(", ")),
            );
            // The volumes have never had a writer, so any host will do.
            if bundle.terms.is_empty() {
                continue;
            }
            // No host may have all volumes after different histories were joined. The driver then fetches the missing ones.
            let terms = || bundle.terms.iter();
            require(cluster, &mut request, slot, |id| terms().any(|term| term.has_data_on(id)));
            prefer(cluster, &mut request, slot, |id| terms().all(|term| term.has_data_on(id)));
        }
        request
    }

    /// The services that are in a bundle or are joining it, and have something to run, other than the one whose host they follow.
    pub(crate) fn companions_of<'v>(
        &'v self,
        bundle: &'v Bundle,
    ) -> impl Iterator<Item = (&'v Service, &'v ServiceSpec)> {
        let owner = bundle.owner.map(|slot_id| slot_id.service);
        let companion_ids = bundle.hosted_services().iter().filter(move |id| Some(**id) != owner);
        let services = companion_ids.filter_map(|id| self.services.get(*id));
        let has_work = |service: &&Service| {
            service
                .slots_with_bundles()
                .any(|(slot, _)| !service.finished.contains(Slot::Index(slot)))
        };
        services.filter(has_work).filter_map(|service| Some((service, service.active()?)))
    }

    pub(crate) fn companion_requests(&self, bundle: &Bundle) -> Vec<Request> {
        self.companions_of(bundle).map(|(service, spec)| self.request(service.id, spec)).collect()
    }

    /// A live host on which companions of the bundle still claim unfinished slots.
    pub(crate) fn host_of_companions(&self, bundle: &Bundle) -> Option<NodeId> {
        let services = bundle.services.iter().filter_map(|id| self.services.get(*id));
        let claims = services.flat_map(|service| {
            let is_member = |slot: Slot| {
                service.is_companion_slot(slot)
                    && service.bundle_of(slot).is_some_and(|other| other.volumes == bundle.volumes)
            };
            let slots = self.claims.slots(service.id).filter(move |(slot, _)| is_member(*slot));
            slots.flat_map(|(_, holders)| holders)
        });
        let running_claims = claims.filter(|(node, claim)| {
            self.members().holds_claims(*node)
                && claim.phase != Phase::Complete
                && !claim.is_lingering()
        });
        running_claims
            .map(|(node, _)| *node)
            .min_by_key(|node| (!bundle.is_written_by(*node), *node))
    }

    /// The slot that `from` should hand over next to spread the replicated volumes, and its target. The target may have no
    /// standby copy yet: it is then given one. A move whose target has the data comes first.
    pub(crate) fn next_spreading_move(&self, from: NodeId) -> Option<(SlotId, NodeId)> {
        if self.cluster().stateful(from) < 2 {
            return None;
        }
        // With `needs_data`, only the hosts that already have a copy of the slot's volumes are targets.
        let find_move = |needs_data: bool| {
            self.placement.occupancies().iter().find_map(|(id, occupancy)| {
                let desired = &occupancy.desired;
                let is_movable =
                    desired.request.volume.is_some() && desired.movable && !desired.rolling;
                if !is_movable || !occupancy.is_converged() || occupancy.roster().on(from) == 0 {
                    return None;
                }
                let service = self.services.get(*id)?;
                let holder = |(slot, node)| match slot {
                    Slot::Index(index) => Some((index, Holder { node, settled: true })),
                    Slot::Node(_) => None,
                };
                let holders: BTreeMap<u32, Holder> =
                    occupancy.best_holders().filter_map(holder).collect();
                let mut request = desired.request.clone();
                if !needs_data {
                    self.ignore_data(service, &mut request);
                }
                let (to, pull) = next_volume_move(self.cluster(), &request, &holders, from)?;
                Some((SlotId { service: *id, slot: Slot::Index(pull.slot) }, to))
            })
        };
        find_move(true).or_else(|| find_move(false))
    }

    /// Admits the hosts that an owner's slot could use if they had a standby copy.
    fn ignore_data(&self, service: &Service, request: &mut Request) {
        for (slot, bundle) in service.slots_with_bundles() {
            if service.is_companion_slot(Slot::Index(slot)) {
                continue;
            }
            // This lifts all exclusions of hosts for the slot, so the companions' preferences are applied again.
            request.passed_over.retain(|(other, _)| *other != slot);
            for companion in self.companion_requests(bundle) {
                prefer(self.cluster(), request, slot, |id| suits(self.cluster(), &companion, id));
            }
        }
    }
}
