//! Replication groups in a what-if plan: the owners are planned first, and their companions follow them.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use placement::{
    Cluster, Evening, Holder, Outlook, Refusal, Request, Seats, Work, foresee, misplaced,
    next_stateful_move,
};

use crate::desired::groups::Group;
use crate::desired::services::Service;
use crate::foresight::{Snapshot, Wants};
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::view::affinity::{companion_waits, prefer, require, suits};

type Works = BTreeMap<ServiceId, Work>;
/// The live claims on each slot, the best first.
type Claims = BTreeMap<u32, Vec<Holder>>;

/// How a service shares replicated volumes with others.
#[derive(Clone, Debug, Default)]
pub struct Sharing {
    /// The slots that share a volume with another slot.
    pub roles: BTreeMap<u32, Role>,
    /// A companion keeps the service from being rebalanced.
    pub is_pinned: bool,
}

/// The role of a slot in its replication group.
#[derive(Clone, Debug)]
pub enum Role {
    Owner {
        companions: Vec<ServiceId>,
    },
    Companion {
        volume: String,
        owner: Option<Place>,
        /// The recorded writer, on which a job runs if there is no owner.
        writer: Option<NodeId>,
    },
}

impl Node {
    pub(super) fn snapshot_sharing(&self, service: &Service) -> Sharing {
        let role = |index: u32, group: &Group| {
            if service.is_companion_slot(Slot::Index(index)) {
                let (volume, owner) = (group.name(), group.owner);
                return Some(Role::Companion { volume, owner, writer: group.writer() });
            }
            let companions = self.view.companions_of(group).map(|(service, _)| service.id);
            group.is_shared.then(|| Role::Owner { companions: companions.collect() })
        };
        let slots = service.grouped_slots();
        let roles: BTreeMap<u32, Role> =
            slots.filter_map(|(index, group)| Some((index, role(index, group)?))).collect();
        let moves = self.view.standing(service.id).is_some_and(|it| it.wanted.moves);
        Sharing { is_pinned: !roles.is_empty() && !moves, roles }
    }
}

/// The host that holds a slot in a planned state.
fn holder(works: &Works, place: Place) -> Option<NodeId> {
    let (Seats::Slots { held, .. }, Slot::Index(index)) =
        (&works.get(&place.service)?.seats, place.slot)
    else {
        return None;
    };
    Some(held.get(&index)?.first()?.node)
}

/// The wanted slots and their claims, of a service that is not global.
fn seats(work: &mut Work) -> Option<(&mut BTreeSet<u32>, &mut Claims)> {
    match &mut work.seats {
        Seats::Slots { wanted, held } => Some((wanted, held)),
        Seats::EachHost { .. } => None,
    }
}

impl Snapshot {
    /// All wanted slots that share a volume.
    fn roles(&self) -> impl Iterator<Item = (ServiceId, u32, &Role)> {
        let wants = self.services.iter().filter_map(|(id, it)| Some((*id, it.wants.as_ref()?)));
        wants.flat_map(|(id, wants)| {
            let roles = wants.sharing.roles.iter();
            let wanted = roles.filter(|(index, _)| wants.has(Slot::Index(**index)));
            wanted.map(move |(index, role)| (id, *index, role))
        })
    }

    fn wants(&self, id: ServiceId) -> Option<&Wants> {
        self.services.get(&id)?.wants.as_ref()
    }

    /// Restricts the owners' slots in `request` to the hosts that suit their companions, where possible.
    pub(super) fn prefer_companions(
        &self,
        cluster: &Cluster,
        wants: &Wants,
        request: &mut Request,
    ) {
        for (index, role) in &wants.sharing.roles {
            let Role::Owner { companions } = role else { continue };
            let companions = companions.iter().filter_map(|id| self.wants(*id));
            for companion in companions.filter(|companion| companion.replicas > 0) {
                prefer(cluster, request, *index, |id| suits(cluster, &companion.request, id));
            }
        }
    }

    /// The name of a companion's owner, if its slot is wanted.
    pub(super) fn owner_name(&self, owner: Option<Place>) -> Option<&str> {
        let owner = owner.filter(|it| self.wants(it.service).is_some_and(|w| w.has(it.slot)))?;
        Some(&self.services.get(&owner.service)?.name)
    }

    /// [`foresee`], with each companion on the host of its owner. Also returns why companions would wait.
    pub(super) fn foresee_groups(
        &self,
        cluster: &mut Cluster,
        works: &mut Works,
    ) -> (BTreeMap<ServiceId, Outlook>, BTreeMap<(ServiceId, u32), String>) {
        // Companions keep their load but stay out of the first round. Owners that should join their companions are released.
        let mut claims: BTreeMap<(ServiceId, u32), Vec<Holder>> = BTreeMap::new();
        let mut released = Vec::new();
        for (id, index, role) in self.roles() {
            let place = Place { service: id, slot: Slot::Index(index) };
            let host = holder(works, place);
            let Some(work) = works.get_mut(&id) else { continue };
            let request = work.request.clone();
            let Some((wanted, held)) = seats(work) else { continue };
            if let Role::Companion { .. } = role {
                wanted.remove(&index);
                claims.insert((id, index), held.remove(&index).unwrap_or_default());
            } else if let Some(host) = host.filter(|host| self.must_join(&request, index, *host)) {
                for claim in held.remove(&index).unwrap_or_default() {
                    cluster.remove_load(claim.node, &request);
                }
                released.push((id, index, host));
            }
        }
        let mut outlooks = foresee(cluster, works);
        for (id, index, host) in released {
            outlooks.entry(id).or_default().leaving.insert(index, (host, Refusal::PassedOver));
        }
        let mut reasons = BTreeMap::new();
        for (id, index, role) in self.roles() {
            let Role::Companion { volume, owner, writer } = role else { continue };
            let name = self.owner_name(*owner);
            let host = match owner.filter(|_| name.is_some()) {
                Some(owner) => holder(works, owner).or_else(|| self.stays_on(&outlooks, owner)),
                None => *writer,
            };
            let (Some(work), Some(claims)) = (works.get_mut(&id), claims.remove(&(id, index)))
            else {
                continue;
            };
            let outlook = outlooks.entry(id).or_default();
            let is_job = self.wants(id).is_some_and(|wants| wants.job.is_some());
            follow(cluster, work, (index, claims), (host, is_job), outlook);
            if outlook.pending.contains_key(&index) {
                let why = companion_waits(cluster, &work.request, volume, name, host);
                reasons.insert((id, index), why);
            }
        }
        (outlooks, reasons)
    }

    /// Whether `request` excludes the owner's host only for the sake of its companions.
    pub(super) fn must_join(&self, request: &Request, index: u32, host: NodeId) -> bool {
        let near_data = self.wants(request.service).map(|wants| &wants.request);
        request.passed_over.contains(&(index, host))
            && near_data.is_some_and(|it| !it.passed_over.contains(&(index, host)))
    }

    /// The host on which an owner keeps running because no other host can take it.
    fn stays_on(&self, outlooks: &BTreeMap<ServiceId, Outlook>, owner: Place) -> Option<NodeId> {
        let Slot::Index(index) = owner.slot else { return None };
        let (node, refusal) = outlooks.get(&owner.service)?.leaving.get(&index)?;
        self.wants(owner.service).filter(|wants| !wants.stops_anyway(refusal)).map(|_| *node)
    }

    /// Adds the rebalancing moves for which a standby copy is made first, and the moves of companions.
    pub(super) fn even_out_groups(
        &self,
        cluster: &mut Cluster,
        works: &mut Works,
        evenings: &mut Vec<Evening>,
    ) {
        while let Some(next) = self.next_spreading_move(cluster, works) {
            carry_out(cluster, works, next);
            evenings.push(next);
        }
        let moved: BTreeSet<Place> = evenings
            .iter()
            .map(|it| Place { service: it.service, slot: Slot::Index(it.slot) })
            .collect();
        for (service, slot, role) in self.roles() {
            let Role::Companion { owner: Some(owner), .. } = role else { continue };
            let place = Place { service, slot: Slot::Index(slot) };
            let hosts = holder(works, place).zip(holder(works, *owner));
            if let Some((from, to)) = hosts.filter(|(from, to)| from != to && moved.contains(owner))
            {
                let next = Evening { service, slot, from, to };
                carry_out(cluster, works, next);
                evenings.push(next);
            }
        }
    }

    fn next_spreading_move(&self, cluster: &Cluster, works: &Works) -> Option<Evening> {
        works.iter().filter(|(_, it)| it.may_pull && it.request.volume.is_some()).find_map(
            |(id, work)| {
                let (wants, mut request) = (self.wants(*id)?, work.request.clone());
                let is_companion = |slot: &u32| {
                    matches!(wants.sharing.roles.get(slot), Some(Role::Companion { .. }))
                };
                request.passed_over.retain(|(slot, _)| is_companion(slot));
                self.prefer_companions(cluster, wants, &mut request);
                let settled = |index| {
                    let node = holder(works, Place { service: *id, slot: Slot::Index(index) })?;
                    Some((index, Holder { node, settled: true }))
                };
                let held: BTreeMap<u32, Holder> =
                    wants.numbered().into_iter().map(settled).collect::<Option<_>>()?;
                let hosts: BTreeSet<NodeId> = held.values().map(|it| it.node).collect();
                let mut hosts = hosts.into_iter();
                let (to, pull) =
                    hosts.find_map(|from| next_stateful_move(cluster, &request, &held, from))?;
                Some(Evening { service: *id, slot: pull.slot, from: pull.from, to })
            },
        )
    }
}

fn carry_out(cluster: &mut Cluster, works: &mut Works, next: Evening) {
    let Some(work) = works.get_mut(&next.service) else { return };
    cluster.remove_load(next.from, &work.request);
    cluster.add_load(next.to, &work.request);
    if let Some((_, held)) = seats(work) {
        held.insert(next.slot, vec![Holder { node: next.to, settled: true }]);
    }
}

/// Puts one companion, with its present claims, back into `work` on `host`, and notes the result in `outlook`.
fn follow(
    cluster: &mut Cluster,
    work: &mut Work,
    (index, claims): (u32, Vec<Holder>),
    (host, is_job): (Option<NodeId>, bool),
    outlook: &mut Outlook,
) {
    work.request.passed_over.retain(|(slot, _)| *slot != index);
    require(cluster, &mut work.request, index, |id| Some(id) == host);
    let refusal = |node| misplaced(cluster, &work.request, node);
    // A drained host keeps a companion for as long as it keeps the owner, unless the companion is a job.
    let stays = |claim: &&Holder| {
        let may_stay = |why: Refusal| matches!(why, Refusal::Closed(_)) && !is_job;
        Some(claim.node) == host && refusal(claim.node).is_none_or(may_stay)
    };
    let mut kept: Vec<Holder> = claims.iter().filter(stays).copied().collect();
    if let Some(old) = claims.first().filter(|_| kept.is_empty()) {
        outlook.leaving.insert(index, (old.node, refusal(old.node).unwrap_or(Refusal::PassedOver)));
    }
    for gone in claims.iter().filter(|claim| !kept.contains(claim)) {
        cluster.remove_load(gone.node, &work.request);
    }
    if kept.is_empty() {
        let seats = Seats::Slots { wanted: [index].into(), held: BTreeMap::new() };
        let mut alone = Works::from([(work.request.service, Work { seats, ..work.clone() })]);
        for planned in foresee(cluster, &mut alone).into_values() {
            let chosen = planned.chosen.values().flatten();
            kept.extend(chosen.map(|node| Holder { node: *node, settled: true }));
            outlook.chosen.extend(planned.chosen);
            outlook.pending.extend(planned.pending);
            outlook.barred.extend(planned.barred);
        }
    }
    if let Some((wanted, held)) = seats(work) {
        wanted.insert(index);
        held.insert(index, kept);
    }
}
