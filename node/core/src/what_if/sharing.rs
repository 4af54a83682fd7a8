//! Quotas and preemption in a what-if plan, and the queue of slots that wait for capacity.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use placement::{
    Cluster, Holder, PlannedChanges, ReplicaClaims, ServiceLayout, plan_what_if_in_order,
};
use shoal_model::reason::Reason;
use shoal_model::slot::{Slot, SlotId};

use crate::view::preemption::{Contender, Preemption, Residents, describe_preemption};
use crate::view::ranks::{Demand, Ranks, global_slots, quota_reason};
use crate::what_if::{PendingReplica, PredictedStop, ServiceForecast, ServiceSnapshot, Snapshot};

type Layouts = BTreeMap<ServiceId, ServiceLayout>;
type ChangesByService = BTreeMap<ServiceId, PlannedChanges>;
/// The host of each replica that would be preempted, and the reason.
pub(super) type Victims = BTreeMap<SlotId, (NodeId, String)>;

/// A service with slots that no host has claimed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueEntry {
    pub service: ServiceId,
    pub name: String,
    pub priority: i32,
    /// Whether its next slot is within the fair share of its namespace.
    pub is_owed: bool,
    pub running: usize,
    pub waiting: usize,
    /// Why the next slot waits.
    pub reason: String,
}

fn open_slots(service: &ServiceSnapshot) -> Vec<u32> {
    let desired = service.desired.iter().flat_map(|desired| desired.numbered());
    desired.filter(|index| service.holder(Slot::Index(*index)).is_none()).collect()
}

/// Each numbered slot with each node that runs it in a planned state.
fn held(layout: &ServiceLayout) -> impl Iterator<Item = (u32, NodeId)> + '_ {
    let held = match &layout.seats {
        ReplicaClaims::Slots { held, .. } => Some(held),
        ReplicaClaims::EachHost { .. } => None,
    };
    held.into_iter().flatten().flat_map(|(slot, all)| all.iter().map(|holder| (*slot, holder.node)))
}

fn set_holder(layouts: &mut Layouts, slot_id: SlotId, node: Option<NodeId>) {
    if let (Some(ReplicaClaims::Slots { held, .. }), Slot::Index(index)) =
        (layouts.get_mut(&slot_id.service).map(|layout| &mut layout.seats), slot_id.slot)
    {
        held.insert(index, node.map(|node| Holder { node, settled: true }).into_iter().collect());
    }
}

impl Snapshot {
    pub(super) fn ranks(&self) -> Ranks {
        let cluster = self.empty_cluster();
        let demands = Vec::from_iter(self.services.values().filter_map(|service| {
            let desired = service.desired.as_ref()?;
            let slots = (!desired.mode.is_global()).then(|| Vec::from_iter(desired.numbered()));
            let holder = |index: &u32| Some((*index, service.holder(Slot::Index(*index))?.node));
            let holders = slots.iter().flatten().filter_map(holder).collect();
            let mut hosts = Vec::new();
            if slots.is_none() {
                let is_due = |node| desired.includes(Slot::Node(node));
                let is_claimed = |node| service.holder(Slot::Node(node)).is_some();
                hosts = global_slots(&cluster, &desired.request, is_due, is_claimed);
            }
            Some(Demand {
                request: &desired.request,
                tenancy: desired.tenancy.clone(),
                slots,
                hosts,
                holders,
            })
        }));
        Ranks::compute(&demands, &cluster)
    }

    /// The services that wait for a host, in the order in which they get free capacity.
    pub fn queue(&self) -> Vec<QueueEntry> {
        let ranks = self.ranks();
        let mut entries = Vec::new();
        for (id, service) in &self.services {
            let open = open_slots(service);
            let (Some(desired), Some(next)) = (&service.desired, open.first().copied()) else {
                continue;
            };
            let rank = ranks.of(*id, next);
            let reason = service
                .pending
                .get(Slot::Index(next))
                .map(Reason::to_string)
                .unwrap_or_else(|| "a host is about to claim it".to_owned());
            let (waiting, running) = (open.len(), desired.numbered().len() - open.len());
            let entry = QueueEntry {
                service: *id,
                name: service.name.clone(),
                priority: rank.priority,
                is_owed: rank.is_owed,
                running,
                waiting,
                reason,
            };
            // Services whose next slot exceeds their quota go to the end of the queue.
            entries.push(((next >= ranks.first_excess(*id), ranks.order(*id, next)), entry));
        }
        entries.sort_by_key(|(key, _)| *key);
        entries.into_iter().map(|(_, entry)| entry).collect()
    }

    /// Plans the services in the order of their ranks, and then lets pending slots preempt until none can.
    pub(super) fn plan_ranked(
        &self,
        cluster: &mut Cluster,
        layouts: &mut Layouts,
        ranks: &Ranks,
        victims: &mut Victims,
    ) -> ChangesByService {
        let first_open = |id| {
            if ranks.is_empty() {
                0
            } else {
                self.services
                    .get(&id)
                    .and_then(|service| open_slots(service).first().copied())
                    .unwrap_or(0)
            }
        };
        let order = |id| ranks.order(id, first_open(id));
        let mut all_changes = plan_what_if_in_order(cluster, layouts, order);
        loop {
            let preemptions = self.plan_preemptions(cluster, layouts, &all_changes, ranks);
            if preemptions.is_empty() {
                return all_changes;
            }
            for (slot_id, candidates) in preemptions {
                let (Slot::Index(index), Some(first)) = (slot_id.slot, candidates.first()) else {
                    continue;
                };
                let name = self.services.get(&slot_id.service).map_or("", |service| &service.name);
                for (victim, rank) in &first.victims {
                    set_holder(layouts, *victim, None);
                    let planned = all_changes.entry(victim.service).or_default();
                    // A replica that the plan itself has placed there would never start.
                    if !matches!(victim.slot, Slot::Index(index) if planned.chosen.remove(&index).is_some())
                    {
                        let reason = describe_preemption(
                            name,
                            slot_id.slot,
                            ranks.of(slot_id.service, index),
                            *rank,
                        );
                        victims.insert(*victim, (first.node, reason.to_string()));
                    }
                }
                set_holder(layouts, slot_id, Some(first.node));
                all_changes
                    .entry(slot_id.service)
                    .or_default()
                    .chosen
                    .insert(index, candidates.iter().map(|candidate| candidate.node).collect());
            }
            // The victims have lost their hosts, so they are planned again, and may preempt others in the next round.
            for (id, again) in plan_what_if_in_order(cluster, layouts, order) {
                let changes = all_changes.entry(id).or_default();
                changes.chosen.extend(again.chosen);
                changes.pending = again.pending;
            }
        }
    }

    /// Applies the preemptions to `cluster`.
    fn plan_preemptions(
        &self,
        cluster: &mut Cluster,
        layouts: &Layouts,
        all_changes: &ChangesByService,
        ranks: &Ranks,
    ) -> Vec<(SlotId, Vec<Preemption>)> {
        let mut planned = Vec::new();
        if ranks.is_empty() {
            return planned;
        }
        let tenancy = |id: &ServiceId| Some(&self.services.get(id)?.desired.as_ref()?.tenancy);
        let preemptible = layouts
            .iter()
            .filter(|(id, _)| tenancy(id).is_some_and(|tenancy| tenancy.is_preemptible));
        let mut residents = Residents::new(preemptible.flat_map(|(id, layout)| {
            held(layout).map(|(slot, node)| {
                (node, Contender { request: &layout.request, slot, rank: ranks.of(*id, slot) })
            })
        }));
        let waiting = all_changes
            .iter()
            .filter(|(id, _)| tenancy(id).is_some_and(|tenancy| tenancy.may_preempt));
        let mut waiting = Vec::from_iter(waiting.filter_map(|(id, forecast)| {
            Some((ranks.order(*id, *forecast.pending.keys().next()?), layouts.get(id)?, forecast))
        }));
        waiting.sort_by_key(|(order, ..)| *order);
        for (_, layout, changes) in waiting {
            let (request, mut holds) = (&layout.request, BTreeMap::new());
            held(layout).for_each(|(_, node)| *holds.entry(node).or_default() += 1);
            // A pending slot that still runs on a host that it should leave preempts nothing.
            let serving = BTreeSet::from_iter(held(layout).map(|(slot, _)| slot));
            let pending = changes.pending.keys().copied().filter(|slot| !serving.contains(slot));
            let pending = pending.map(|slot| Contender {
                request,
                slot,
                rank: ranks.of(request.service, slot),
            });
            planned.extend(residents.make_room_for_all(cluster, pending, holds, usize::MAX));
        }
        planned
    }
}

/// Adds the replicas that would be preempted, and the slots beyond the quota.
pub(super) fn add_displaced(
    service: &ServiceSnapshot,
    ranks: &Ranks,
    victims: &Victims,
    forecast: &mut ServiceForecast,
) {
    let own = victims.iter().filter(|(slot_id, _)| slot_id.service == forecast.id);
    forecast.stops.extend(own.map(|(slot_id, (node, reason))| PredictedStop {
        slot: slot_id.slot,
        node: *node,
        reason: reason.clone(),
    }));
    let first_excess = ranks.first_excess(forecast.id);
    let Some(desired) = service.desired.as_ref() else {
        return;
    };
    let mut excess = Vec::from_iter(ranks.excess_hosts(forecast.id).map(Slot::Node));
    if first_excess < u32::MAX {
        excess.extend(desired.numbered().split_off(&first_excess).into_iter().map(Slot::Index));
    }
    let reason = Reason::Blocked(quota_reason(desired.tenancy.namespace.as_deref()));
    for slot in excess {
        let holder = service.holder(slot);
        forecast.stops.extend(holder.map(|holder| PredictedStop {
            slot,
            node: holder.node,
            reason: reason.to_string(),
        }));
        forecast.pending.push(PendingReplica {
            slot,
            stays_on: None,
            already: holder.is_none() && service.pending.get(slot) == Some(&reason),
            reason: reason.to_string(),
        });
    }
}
