//! Resolves constraints on other services to ids, and keeps services off dedicated hosts.
//!
//! A service refers only to services in its own namespace and pool, because anti-affinity is symmetric and could otherwise
//! displace another team.
//!
//! Anti-affinity is checked like a host port, so the host has the last word. Affinity is checked like a constraint.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use placement::host::DEDICATED;
use placement::{Cluster, Constraint, Host, MaxPerNode, Neighbors, Request};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::sharing::refers_to;

use crate::desired::services::{Service, Services};
use crate::view::View;
use crate::view::to_placement::request;

/// The resolved affinities of a service, and those of others that concern it.
#[derive(Clone, Debug, Default, PartialEq)]
struct Relations {
    constraints: Vec<Constraint>,
    /// Its anti-affinity matches the service itself, so a host may run only one of its replicas.
    avoids_itself: bool,
}

/// The restrictions that a service's spec alone does not show, as of the view's last refresh.
///
/// Each method that changes them returns what has changed, because the desired slots and plans that were derived from the old
/// value are then stale.
#[derive(Debug, Default)]
pub(super) struct Affinities {
    /// The services that have, or are named in, constraints on other services.
    relations: BTreeMap<ServiceId, Relations>,
    /// The hosts on which those services run.
    neighbors: BTreeSet<(NodeId, ServiceId)>,
    has_dedicated_hosts: bool,
}

impl Affinities {
    /// Resolves all constraints again. Returns the services whose relations have changed.
    pub(super) fn resolve(&mut self, services: &Services) -> Vec<ServiceId> {
        let old_relations = std::mem::replace(&mut self.relations, resolve(services));
        let ids = old_relations.keys().chain(self.relations.keys());
        ids.filter(|id| old_relations.get(id) != self.relations.get(id)).copied().collect()
    }

    /// Call after hosts have changed. `is_any_dedicated` tells whether one of those is dedicated. Returns whether the cluster
    /// has gained its first dedicated host or lost its last.
    pub(super) fn update_dedicated_hosts(
        &mut self,
        is_any_dedicated: bool,
        cluster: &Cluster,
    ) -> bool {
        let had_any = self.has_dedicated_hosts;
        // All hosts are searched only if the last dedicated one may have lost its label.
        self.has_dedicated_hosts = is_any_dedicated || had_any && cluster.hosts().any(is_dedicated);
        self.has_dedicated_hosts != had_any
    }

    /// Returns the hosts on which a related service has come or gone.
    fn update_neighbors(&mut self, cluster: &Cluster) -> BTreeSet<NodeId> {
        let old_neighbors = std::mem::replace(&mut self.neighbors, cluster.neighbors().collect());
        self.neighbors.symmetric_difference(&old_neighbors).map(|(node, _)| *node).collect()
    }

    pub(super) fn has_relations(&self) -> bool {
        !self.relations.is_empty()
    }

    pub(super) fn is_related(&self, id: ServiceId) -> bool {
        self.relations.contains_key(&id)
    }

    fn related_services(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.relations.keys().copied()
    }

    fn of(&self, id: ServiceId) -> Option<&Relations> {
        self.relations.get(&id)
    }

    fn request(&self, id: ServiceId, spec: &ServiceSpec) -> Request {
        let mut request = request(id, spec);
        if let Some(relations) = self.of(id) {
            request.constraints.extend_from_slice(&relations.constraints);
            if relations.avoids_itself {
                request.max_per_node = Some(MaxPerNode::Hard(1));
            }
        }
        if self.has_dedicated_hosts && !spec.mode.is_global() {
            avoid_dedicated_hosts(&mut request);
        }
        request
    }
}

pub(crate) fn is_dedicated(host: &Host) -> bool {
    host.node_labels.get(DEDICATED).is_some_and(|value| !value.is_empty())
}

/// Keeps a service off dedicated hosts, unless it asks for them.
pub(crate) fn avoid_dedicated_hosts(request: &mut Request) {
    let undedicated = Constraint::undedicated();
    let asks_for_them = request.constraints.iter().any(|constraint| {
        constraint.is_equality() && constraint.key().eq_ignore_ascii_case(undedicated.key())
    });
    if !asks_for_them {
        request.constraints.push(undedicated);
    }
}

/// Turns each constraint that names other services into constraints on both sides, with the ids of those services.
fn resolve(services: &Services) -> BTreeMap<ServiceId, Relations> {
    // A canary or a predeploy job is matched as the service that it was derived from.
    let origin = |service: &Service| service.origin.map_or(service.id, |(id, _)| id);
    let original = |service: &Service| services.get(origin(service));
    let seniority = |id: &ServiceId| {
        services
            .get(*id)
            .map(|service| (service.priority(), Reverse((service.created, service.id))))
    };
    let mut relations: BTreeMap<ServiceId, Relations> = BTreeMap::new();
    let mut defining_services =
        Vec::from_iter(services.index().with_affinity.iter().filter_map(|id| services.get(*id)));
    // The oldest service is resolved first, so that a cycle is broken at its youngest member.
    defining_services.sort_by_key(|service| (service.created, service.id));
    for service in defining_services {
        let (Some(spec), Some(definer)) = (service.active(), original(service)) else { continue };
        for affinity in &spec.affinities {
            let is_meant = |other: &Service| {
                other.namespace == definer.namespace
                    && other.pool() == definer.pool()
                    && refers_to(affinity, &definer.submitted, &other.submitted)
            };
            let named_services = services.iter().filter(|other| {
                origin(other) != definer.id && original(other).is_some_and(is_meant)
            });
            let mut add = |id, constraint: &Constraint, neighbors| {
                relations
                    .entry(id)
                    .or_default()
                    .constraints
                    .push(constraint.clone().with_neighbors(neighbors))
            };
            // An equality asks to run beside the named services, which become this service's anchors.
            if affinity.is_equality() {
                let anchors: BTreeSet<ServiceId> = named_services
                    .filter(|other| other.origin.is_none())
                    .map(|other| other.id)
                    .collect();
                // In a cycle the services would chase each other, so the youngest follows nobody.
                if !follows(&relations, &anchors, service.id) {
                    let mut add = |id, neighbors| {
                        relations
                            .entry(id)
                            .or_default()
                            .constraints
                            .push(affinity.clone().with_neighbors(neighbors))
                    };
                    anchors.iter().for_each(|id| add(*id, Neighbors::Anchor));
                    add(service.id, Neighbors::Near(anchors));
                }
                continue;
            }
            // Anti-affinity is symmetric. The service with the lower priority yields, or else the younger one.
            let (seniors, juniors): (BTreeSet<_>, BTreeSet<_>) = named_services
                .map(|other| other.id)
                .partition(|id| seniority(id) > seniority(&service.id));
            let reverse_constraint =
                Constraint::parse(&format!("service.name!={}", service.name()))
                    .unwrap_or_else(|_| affinity.clone());
            seniors.iter().for_each(|id| {
                add(*id, &reverse_constraint, Neighbors::Avoids([service.id].into()))
            });
            juniors.iter().for_each(|id| {
                add(*id, &reverse_constraint, Neighbors::YieldsTo([service.id].into()))
            });
            add(service.id, affinity, Neighbors::YieldsTo(seniors));
            add(service.id, affinity, Neighbors::Avoids(juniors));
            relations.entry(service.id).or_default().avoids_itself |= is_meant(definer);
        }
    }
    relations
}

/// The services that a request must run near.
pub(crate) fn anchors(constraints: &[Constraint]) -> impl Iterator<Item = ServiceId> + '_ {
    let anchor_sets = constraints.iter().filter_map(|constraint| match constraint.neighbors() {
        Some(Neighbors::Near(ids)) => Some(ids),
        _ => None,
    });
    anchor_sets.flatten().copied()
}

/// Whether other services follow this one. Rebalancing would make them move too.
pub(crate) fn is_anchor(request: &Request) -> bool {
    request.constraints.iter().any(|constraint| constraint.neighbors() == Some(&Neighbors::Anchor))
}

/// Whether one of `followers` runs near `anchor`, directly or not.
fn follows(
    relations_by_service: &BTreeMap<ServiceId, Relations>,
    followers: &BTreeSet<ServiceId>,
    anchor: ServiceId,
) -> bool {
    let mut pending = Vec::from_iter(followers.iter().copied());
    let mut visited = followers.clone();
    while let Some(id) = pending.pop() {
        let next_anchors = relations_by_service
            .get(&id)
            .into_iter()
            .flat_map(|relations| anchors(&relations.constraints));
        pending.extend(next_anchors.filter(|id| visited.insert(*id)));
    }
    visited.contains(&anchor)
}

impl View {
    /// The placement request of a service, with its relations to other services, to dedicated hosts and to unconfirmed ones.
    pub(crate) fn request(&self, id: ServiceId, spec: &ServiceSpec) -> Request {
        self.without_closed_hosts(self.affinities.request(id, spec))
    }

    /// The request by which hosts are chosen for a service's data. A copy beside a service that it avoids would be of no use,
    /// whichever of the two yields. An unconfirmed host may keep one, because a copy listens on no port.
    pub(crate) fn request_for_data(&self, id: ServiceId, spec: &ServiceSpec) -> Request {
        let mut request = self.affinities.request(id, spec);
        for constraint in &mut request.constraints {
            if let Some(Neighbors::Avoids(ids)) = constraint.neighbors() {
                *constraint = constraint.clone().with_neighbors(Neighbors::YieldsTo(ids.clone()));
            }
        }
        request
    }

    /// Whether the two services must not share a host.
    pub(crate) fn avoids(&self, id: ServiceId, other: ServiceId) -> bool {
        self.affinities.of(id).is_some_and(|relations| {
            relations.avoids_itself && id == other || relations.constraints.iter().any(|constraint| {
                matches!(constraint.neighbors(), Some(Neighbors::Avoids(ids) | Neighbors::YieldsTo(ids)) if ids.contains(&other))
            })
        })
    }

    /// The affinities of a service that restrict nothing, for example because of a misspelt name.
    pub(crate) fn unmatched_affinities<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = &'a Constraint> {
        let relations = self.affinities.of(service.id);
        // An anti-affinity with no ids has matched no service.
        let restricts = |constraint: &&Constraint| match constraint.neighbors() {
            Some(Neighbors::Avoids(ids) | Neighbors::YieldsTo(ids)) => !ids.is_empty(),
            other => matches!(other, Some(Neighbors::Near(_))),
        };
        let has_effect = move |affinity: &Constraint| {
            relations.is_some_and(|relations| {
                relations.avoids_itself
                    || relations
                        .constraints
                        .iter()
                        .filter(restricts)
                        .any(|constraint| constraint.to_string() == affinity.to_string())
            })
        };
        service
            .active()
            .into_iter()
            .flat_map(|spec| &spec.affinities)
            .filter(move |affinity| !has_effect(affinity))
    }

    /// Call after slots of related services have changed. Invalidates the slots whose neighbors have come or gone.
    pub(super) fn refresh_neighbors(&mut self) {
        let changed_hosts = self.affinities.update_neighbors(self.placement.cluster());
        if !changed_hosts.is_empty() {
            self.plans.clear();
        }
        let slots = changed_hosts.into_iter().flat_map(|node| self.claims.slots_of(node));
        self.changes
            .invalidate_slots(slots.filter(|slot_id| self.affinities.is_related(slot_id.service)));
        let unconverged = self.placement.unconverged();
        self.changes.report_services(
            self.affinities.related_services().filter(|id| unconverged.contains(id)),
        );
    }
}
