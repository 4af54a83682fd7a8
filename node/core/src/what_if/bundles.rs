//! Bundles in a what-if plan: the owners are planned first, and their companions follow them.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use placement::{
    Cluster, Holder, PlannedChanges, RebalanceMove, Refusal, ReplicaClaims, Request, ServiceLayout,
    misplaced, plan_what_if,
};
use shoal_model::slot::{Slot, SlotId};

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::view::View;
use crate::view::bundles::{has_room, needs_room};
use crate::view::ranks::Ranks;
use crate::view::volume_placement::{
    companion_wait_reason, next_volume_move, prefer, require, suits, wait_for_writer,
};
use crate::what_if::sharing::Victims;
use crate::what_if::{DesiredService, Snapshot};

type Layouts = BTreeMap<ServiceId, ServiceLayout>;
/// The live claims on each slot, best first.
type Claims = BTreeMap<u32, Vec<Holder>>;

/// How a service shares replicated volumes with others.
#[derive(Clone, Debug, Default)]
pub struct VolumeRoles {
    /// The slots that share a volume with another slot.
    pub roles: BTreeMap<u32, BundleRole>,
    /// A companion keeps the service from being rebalanced.
    pub is_pinned: bool,
    /// The host of its bundle has to have room for it.
    pub needs_room: bool,
    /// The slots that wait for their volume's writer instead of failing over.
    pub awaited_writers: BTreeMap<u32, NodeId>,
    /// The slots that no standby could take, with their writers. If they have to move, their data is first copied to a host that can.
    pub copied_on_demand: BTreeMap<u32, NodeId>,
}

/// The role of a slot among those that share a replicated volume. Placement chooses a host for the owner, and the
/// companions run on that host.
#[derive(Clone, Debug)]
pub enum BundleRole {
    Owner {
        companions: Vec<ServiceId>,
    },
    Companion {
        volume: String,
        owner: Option<SlotId>,
        /// The recorded writer, on which a job runs if there is no owner.
        writer: Option<NodeId>,
    },
}

pub(super) fn snapshot_volume_roles(view: &View, service: &Service) -> VolumeRoles {
    let role = |index: u32, bundle: &Bundle| {
        // A bundle that is joining another ends up wherever that is.
        if let Some(anchor) = bundle.anchor() {
            let (volume, owner) = (anchor.name.clone(), anchor.owner);
            return Some(BundleRole::Companion { volume, owner, writer: anchor.writer });
        }
        if service.is_companion_slot(Slot::Index(index)) {
            let (volume, owner) = (bundle.name(), bundle.owner);
            return Some(BundleRole::Companion { volume, owner, writer: bundle.writer() });
        }
        let companions = view.companions_of(bundle).map(|(service, _)| service.id);
        bundle.has_partners().then(|| BundleRole::Owner { companions: companions.collect() })
    };
    let slots = service.slots_with_bundles();
    let roles: BTreeMap<u32, BundleRole> =
        slots.filter_map(|(index, bundle)| Some((index, role(index, bundle)?))).collect();
    let moves = view.occupancy(service.id).is_some_and(|occupancy| occupancy.desired.movable);
    VolumeRoles {
        is_pinned: !roles.is_empty() && !moves,
        needs_room: service.active().is_some_and(needs_room),
        roles,
        awaited_writers: service.awaited_writers().collect(),
        copied_on_demand: copied_on_demand(view, service),
    }
}

fn copied_on_demand(view: &View, service: &Service) -> BTreeMap<u32, NodeId> {
    let mut slots = BTreeMap::new();
    let occupancy = view.occupancy(service.id);
    // Only a limit of replicas per host can keep a standby host from taking the slot.
    if occupancy.is_none_or(|occupancy| occupancy.desired.request.max_per_node.is_none()) {
        return slots;
    }
    for (index, writer) in service.slot_writers() {
        let Some(bundle) = service.bundle_of(Slot::Index(index)) else { continue };
        let is_standby = |host: NodeId| bundle.terms.iter().all(|term| term.has_data_on(host));
        if (bundle.copies > 0 || service.is_member_group())
            && !view.move_target(service, index, writer, |_| false).is_some_and(is_standby)
        {
            slots.insert(index, writer);
        }
    }
    slots
}

/// The host that holds a slot in a planned state.
fn holder(layouts: &Layouts, slot_id: SlotId) -> Option<NodeId> {
    let (ReplicaClaims::Slots { held, .. }, Slot::Index(index)) =
        (&layouts.get(&slot_id.service)?.seats, slot_id.slot)
    else {
        return None;
    };
    Some(held.get(&index)?.first()?.node)
}

/// Returns the desired slots of a non-global service, and their claims.
fn slots_mut(work: &mut ServiceLayout) -> Option<(&mut BTreeSet<u32>, &mut Claims)> {
    match &mut work.seats {
        ReplicaClaims::Slots { wanted: desired_slots, held } => Some((desired_slots, held)),
        ReplicaClaims::EachHost { .. } => None,
    }
}

impl Snapshot {
    /// Returns all desired slots that share a volume.
    fn roles(&self) -> impl Iterator<Item = (ServiceId, u32, &BundleRole)> {
        let desired =
            self.services.iter().filter_map(|(id, service)| Some((*id, service.desired.as_ref()?)));
        desired.flat_map(|(id, desired)| {
            let roles = desired.volume_roles.roles.iter();
            let desired_slots = roles.filter(|(index, _)| desired.includes(Slot::Index(**index)));
            desired_slots.map(move |(index, role)| (id, *index, role))
        })
    }

    fn desired(&self, id: ServiceId) -> Option<&DesiredService> {
        self.services.get(&id)?.desired.as_ref()
    }

    /// Restricts the owners' slots in `request` to the hosts that suit their companions where possible, and to a writer
    /// that they wait for.
    pub(super) fn prefer_companions(
        &self,
        cluster: &Cluster,
        desired: &DesiredService,
        request: &mut Request,
    ) {
        // If such a slot must leave its writer, its data is copied first, so it may go to a host that has none yet.
        for (index, writer) in &desired.volume_roles.copied_on_demand {
            if misplaced(cluster, request, *writer).is_some() {
                request.passed_over.retain(|(slot, _)| slot != index);
            }
        }
        for (index, role) in &desired.volume_roles.roles {
            let BundleRole::Owner { companions } = role else { continue };
            let companions = companions.iter().filter_map(|id| self.desired(*id));
            let companions = Vec::from_iter(companions.filter(|companion| companion.replicas > 0));
            for companion in &companions {
                prefer(cluster, request, *index, |id| suits(cluster, &companion.request, id));
            }
            let lasting = companions.iter().filter(|companion| companion.volume_roles.needs_room);
            let has_room_for_all = |id| {
                let slots =
                    lasting.clone().map(|it| (&it.request, self.count_missing(it, None, id)));
                let own = (&desired.request, self.count_missing(desired, Some(*index), id));
                has_room(cluster, id, slots.chain([own]))
            };
            prefer(cluster, request, *index, has_room_for_all);
        }
        for (index, writer) in &desired.volume_roles.awaited_writers {
            wait_for_writer(cluster, request, *index, *writer, desired.may_rebalance());
        }
    }

    /// Counts the slots of a service that share a volume and that `node` does not run, or only the slot `only`.
    fn count_missing(&self, desired: &DesiredService, only: Option<u32>, node: NodeId) -> usize {
        let service = self.services.get(&desired.request.service);
        let is_missing = |index: &&u32| {
            let claims = service.and_then(|service| service.claims.get(&Slot::Index(**index)));
            only.is_none_or(|only| only == **index)
                && !claims.into_iter().flatten().any(|claim| claim.live && claim.node == node)
        };
        desired.volume_roles.roles.keys().filter(is_missing).count()
    }

    /// Returns the name of a companion's owner, if its slot is desired.
    pub(super) fn owner_name(&self, owner: Option<SlotId>) -> Option<&str> {
        let owner = owner
            .filter(|owner| self.desired(owner.service).is_some_and(|w| w.includes(owner.slot)))?;
        Some(&self.services.get(&owner.service)?.name)
    }

    /// Plans all services, with each companion on the host of its owner, the slot whose volume it shares. Also returns
    /// why companions would wait.
    pub(super) fn plan_bundles(
        &self,
        cluster: &mut Cluster,
        layouts: &mut Layouts,
        ranks: &Ranks,
        victims: &mut Victims,
    ) -> (BTreeMap<ServiceId, PlannedChanges>, BTreeMap<(ServiceId, u32), String>) {
        // Companions keep their load but stay out of the first round. Owners that should join their companions are released.
        let mut claims: BTreeMap<(ServiceId, u32), Vec<Holder>> = BTreeMap::new();
        let mut released = Vec::new();
        for (id, index, role) in self.roles() {
            let slot_id = SlotId { service: id, slot: Slot::Index(index) };
            let host = holder(layouts, slot_id);
            let Some(work) = layouts.get_mut(&id) else { continue };
            let request = work.request.clone();
            let Some((desired_slots, held)) = slots_mut(work) else { continue };
            if let BundleRole::Companion { .. } = role {
                desired_slots.remove(&index);
                claims.insert((id, index), held.remove(&index).unwrap_or_default());
            } else if let Some(host) = host.filter(|host| self.must_join(&request, index, *host)) {
                for claim in held.remove(&index).unwrap_or_default() {
                    cluster.remove_load(claim.node, &request);
                }
                released.push((id, index, host));
            }
        }
        let mut all_changes = self.plan_ranked(cluster, layouts, ranks, victims);
        for (id, index, host) in released {
            all_changes.entry(id).or_default().leaving.insert(index, (host, Refusal::PassedOver));
        }
        let mut reasons = BTreeMap::new();
        for (id, index, role) in self.roles() {
            let BundleRole::Companion { volume, owner, writer } = role else { continue };
            let name = self.owner_name(*owner);
            // A companion follows its owner. If the owner's slot is not desired, it runs on the volume's last writer.
            let host = match *owner {
                Some(owner) if name.is_some() => {
                    holder(layouts, owner).or_else(|| self.stays_on(&all_changes, owner))
                }
                _ => *writer,
            };
            let (Some(work), Some(claims)) = (layouts.get_mut(&id), claims.remove(&(id, index)))
            else {
                continue;
            };
            let changes = all_changes.entry(id).or_default();
            let is_job = self.desired(id).is_some_and(|desired| desired.job.is_some());
            place_companion(cluster, work, (index, claims), (host, is_job), changes);
            if changes.pending.contains_key(&index) {
                let reason =
                    companion_wait_reason(cluster, &work.request, volume, name, host).to_string();
                reasons.insert((id, index), reason);
            }
        }
        (all_changes, reasons)
    }

    /// Whether `request` excludes the owner's host only for the sake of its companions.
    pub(super) fn must_join(&self, request: &Request, index: u32, host: NodeId) -> bool {
        let near_data = self.desired(request.service).map(|desired| &desired.request);
        request.passed_over.contains(&(index, host))
            && near_data.is_some_and(|request| !request.passed_over.contains(&(index, host)))
    }

    /// The host on which an owner keeps running because no other host can take it.
    fn stays_on(
        &self,
        all_changes: &BTreeMap<ServiceId, PlannedChanges>,
        owner: SlotId,
    ) -> Option<NodeId> {
        let Slot::Index(index) = owner.slot else { return None };
        let (node, refusal) = all_changes.get(&owner.service)?.leaving.get(&index)?;
        self.desired(owner.service).filter(|desired| !desired.stops_anyway(refusal)).map(|_| *node)
    }

    /// Adds the rebalancing moves for which a standby copy is made first, and the moves of companions.
    pub(super) fn rebalance_bundles(
        &self,
        cluster: &mut Cluster,
        layouts: &mut Layouts,
        moves: &mut Vec<RebalanceMove>,
    ) {
        while let Some(next) = self.next_spreading_move(cluster, layouts) {
            apply_move(cluster, layouts, next);
            moves.push(next);
        }
        let moved: BTreeSet<SlotId> = moves
            .iter()
            .map(|planned| SlotId { service: planned.service, slot: Slot::Index(planned.slot) })
            .collect();
        for (service, slot, role) in self.roles() {
            let BundleRole::Companion { owner: Some(owner), .. } = role else { continue };
            let slot_id = SlotId { service, slot: Slot::Index(slot) };
            let hosts = holder(layouts, slot_id).zip(holder(layouts, *owner));
            if let Some((from, to)) = hosts.filter(|(from, to)| from != to && moved.contains(owner))
            {
                let next = RebalanceMove { service, slot, from, to };
                apply_move(cluster, layouts, next);
                moves.push(next);
            }
        }
    }

    /// The next move that spreads replicas with replicated volumes. Its target need not have a copy of the data yet.
    fn next_spreading_move(&self, cluster: &Cluster, layouts: &Layouts) -> Option<RebalanceMove> {
        layouts
            .iter()
            .filter(|(_, layout)| layout.may_pull && layout.request.volume.is_some())
            .find_map(|(id, work)| {
                let (desired, mut request) = (self.desired(*id)?, work.request.clone());
                let is_companion = |slot: &u32| {
                    matches!(
                        desired.volume_roles.roles.get(slot),
                        Some(BundleRole::Companion { .. })
                    )
                };
                request.passed_over.retain(|(slot, _)| is_companion(slot));
                self.prefer_companions(cluster, desired, &mut request);
                let settled = |index| {
                    let node = holder(layouts, SlotId { service: *id, slot: Slot::Index(index) })?;
                    Some((index, Holder { node, settled: true }))
                };
                let held: BTreeMap<u32, Holder> =
                    desired.numbered().into_iter().map(settled).collect::<Option<_>>()?;
                let hosts: BTreeSet<NodeId> = held.values().map(|holder| holder.node).collect();
                let mut hosts = hosts.into_iter();
                let (to, pull) =
                    hosts.find_map(|from| next_volume_move(cluster, &request, &held, from))?;
                Some(RebalanceMove { service: *id, slot: pull.slot, from: pull.from, to })
            })
    }
}

fn apply_move(cluster: &mut Cluster, layouts: &mut Layouts, next: RebalanceMove) {
    let Some(work) = layouts.get_mut(&next.service) else { return };
    cluster.remove_load(next.from, &work.request);
    cluster.add_load(next.to, &work.request);
    if let Some((_, held)) = slots_mut(work) {
        held.insert(next.slot, vec![Holder { node: next.to, settled: true }]);
    }
}

/// Puts one companion, with its current claims, back into `work` on `host`, and notes the result in `changes`. If
/// `host` is `None`, no host may take it.
fn place_companion(
    cluster: &mut Cluster,
    work: &mut ServiceLayout,
    (index, claims): (u32, Vec<Holder>),
    (host, is_job): (Option<NodeId>, bool),
    changes: &mut PlannedChanges,
) {
    work.request.passed_over.retain(|(slot, _)| *slot != index);
    require(cluster, &mut work.request, index, |id| Some(id) == host);
    let refusal = |node| misplaced(cluster, &work.request, node);
    // A drained host keeps a companion for as long as it keeps the owner, unless the companion is a job.
    let stays = |claim: &&Holder| {
        let may_stay = |reason: Refusal| matches!(reason, Refusal::Closed(_)) && !is_job;
        Some(claim.node) == host && refusal(claim.node).is_none_or(may_stay)
    };
    let mut kept: Vec<Holder> = claims.iter().filter(stays).copied().collect();
    if let Some(old) = claims.first()
        && kept.is_empty()
    {
        changes.leaving.insert(index, (old.node, refusal(old.node).unwrap_or(Refusal::PassedOver)));
    }
    for gone in claims.iter().filter(|claim| !kept.contains(claim)) {
        cluster.remove_load(gone.node, &work.request);
    }
    // The companion does not run on `host` yet, so it is planned alone to see whether it fits there.
    if kept.is_empty() {
        let seats = ReplicaClaims::Slots { wanted: [index].into(), held: BTreeMap::new() };
        let mut alone =
            Layouts::from([(work.request.service, ServiceLayout { seats, ..work.clone() })]);
        for planned in plan_what_if(cluster, &mut alone).into_values() {
            let chosen = planned.chosen.values().flatten();
            kept.extend(chosen.map(|node| Holder { node: *node, settled: true }));
            changes.chosen.extend(planned.chosen);
            changes.pending.extend(planned.pending);
            changes.barred.extend(planned.barred);
        }
    }
    if let Some((desired_slots, held)) = slots_mut(work) {
        desired_slots.insert(index);
        held.insert(index, kept);
    }
}
