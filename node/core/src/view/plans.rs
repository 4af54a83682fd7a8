//! Cached placement plans, which are reused as long as the claims follow them.
//!
//! A plan stays valid while claims follow it (see [`placement::plan()`]): a claim by a slot's first candidate changes
//! nothing for the other slots. It is recomputed when another node takes a slot, when a slot opens that it does not
//! cover, when hosts start or stop accepting replicas, when a reservation is released, and when it expires, because
//! loads change.
//!
//! A node with its own view plans all services with open slots together ([`placement::plan_together`]). The replicas of
//! a lost host then go where every other node expects them and where [`crate::what_if`] predicted. In a cluster of
//! more than [`MAX_JOINT_PLAN_HOSTS`] hosts, it computes only its own share of each service, at a cost that depends on
//! the lost replicas rather than on the cluster size. A shared view keeps one plan per service for all its nodes.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::time::{Instant, Millis};
use placement::host::Closed;
use placement::{Accepts, Cluster, Part, Plan, plan_my_orphans, plan_orphans, plan_together};
use shoal_model::slot::{Epoch, Slot, SlotId};
use shoal_model::spec::{Partition, ServiceSpec};

use crate::view::View;
use crate::view::occupancy::{Occupancy, OpenSlot};
use crate::view::placement_state::PlacementState;

/// The lifetime of a plan, in takeover delays.
const PLAN_LIFETIME_DELAYS: u64 = 5;

/// Services are planned together in clusters of up to this many hosts. At that size, one lost host costs each survivor
/// a fraction of a millisecond (`benches/plan.rs` in placement), and the loss of a third of the hosts costs some
/// milliseconds for each.
pub(crate) const MAX_JOINT_PLAN_HOSTS: usize = 100;

/// Candidates of open slots, in rank order.
pub(crate) type SlotCandidates = BTreeMap<u32, Vec<NodeId>>;

/// A plan with the versions of its inputs.
#[derive(Clone, Debug)]
struct CachedPlan {
    choices: SlotCandidates,
    /// The slots for which each node is a candidate.
    by_node: BTreeMap<NodeId, Vec<u32>>,
    /// Slots that no node can take.
    pending: BTreeSet<u32>,
    computed_at: Instant,
    /// [`PlacementState::hosts_version`] when the plan was computed.
    hosts_version: u64,
    /// [`PlacementState::version`] when the plan was computed.
    version: u64,
    /// A slot went to another node than its first candidate, or one has opened that the plan does not cover.
    has_deviated: bool,
}

impl CachedPlan {
    fn new(plan: Plan, placement: &PlacementState, computed_at: Instant) -> Self {
        let mut by_node: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for (slot, candidates) in &plan.choices {
            candidates.iter().for_each(|node| by_node.entry(*node).or_default().push(*slot));
        }
        Self {
            choices: plan.choices,
            by_node,
            pending: plan.pending.into_keys().collect(),
            computed_at,
            hosts_version: placement.hosts_version(),
            version: placement.version(),
            has_deviated: false,
        }
    }

    /// The slots for which `me` is a candidate, with all their candidates.
    fn share(&self, me: NodeId) -> SlotCandidates {
        let own_slots = self.by_node.get(&me).into_iter().flatten();
        own_slots.filter_map(|slot| Some((*slot, self.choices.get(slot)?.clone()))).collect()
    }

    /// Drops the slots that are no longer open, and notes any deviation.
    fn review(&mut self, occupancy: &Occupancy) {
        let open_slots: BTreeSet<u32> = occupancy.open().map(|slot| slot.index).collect();
        let taken_slots: Vec<u32> =
            self.choices.keys().copied().filter(|slot| !open_slots.contains(slot)).collect();
        for slot in taken_slots {
            let first_candidate =
                self.choices.remove(&slot).and_then(|candidates| candidates.first().copied());
            // The plan for the other slots assumes that each slot goes to its first candidate.
            self.has_deviated |= occupancy.planned_owner(slot) != first_candidate;
        }
        self.has_deviated |= open_slots
            .iter()
            .any(|slot| !self.choices.contains_key(slot) && !self.pending.contains(slot));
    }
}

/// The latest plan of each service.
///
/// A plan that has expired, has deviated or was made for other hosts may remain here, so [`Self::is_valid`] must be checked before
/// it is used. It cannot notice a released reservation or a change of ranks or neighbors: the view then clears all plans.
#[derive(Debug)]
pub(super) struct PlanCache {
    lifetime: Millis,
    plans: BTreeMap<ServiceId, CachedPlan>,
}

impl PlanCache {
    pub(super) fn new(takeover_delay: Millis) -> Self {
        Self { lifetime: takeover_delay * PLAN_LIFETIME_DELAYS, plans: BTreeMap::new() }
    }

    pub(super) fn clear(&mut self) {
        self.plans.clear();
    }

    fn get(&self, id: ServiceId) -> Option<&CachedPlan> {
        self.plans.get(&id)
    }

    fn is_valid(&self, id: ServiceId, placement: &PlacementState, at: Instant) -> bool {
        self.get(id).is_some_and(|cached| {
            !cached.has_deviated
                && cached.hosts_version == placement.hosts_version()
                && at < cached.computed_at + self.lifetime
        })
    }

    /// Whether pending slots may now find a host. This is not checked while planned claims are outstanding, because a
    /// plan computed in between would differ.
    fn may_place_pending(&self, id: ServiceId, placement: &PlacementState) -> bool {
        let has_stale_pending_slots = |cached: &CachedPlan| {
            !cached.pending.is_empty() && cached.version != placement.version()
        };
        self.get(id).is_some_and(has_stale_pending_slots)
            && self.plans.values().all(|cached| cached.choices.is_empty())
    }

    fn replace_all(
        &mut self,
        plans: Vec<(ServiceId, Plan)>,
        placement: &PlacementState,
        at: Instant,
    ) {
        let plans = plans.into_iter();
        self.plans = plans.map(|(id, plan)| (id, CachedPlan::new(plan, placement, at))).collect();
    }

    /// Plans the open slots of one service, regardless of those of the others.
    fn plan_alone(&mut self, id: ServiceId, placement: &PlacementState, at: Instant) {
        self.plans.remove(&id);
        let Some(occupancy) = placement.occupancy(id) else { return };
        let open_slots: Vec<u32> = occupancy.open().map(|slot| slot.index).collect();
        let request = &occupancy.desired.request;
        let plan = plan_orphans(placement.cluster(), request, occupancy.roster(), &open_slots);
        self.plans.insert(id, CachedPlan::new(plan, placement, at));
    }

    fn review(&mut self, id: ServiceId, placement: &PlacementState) {
        let Some(cached) = self.plans.get_mut(&id) else { return };
        match placement.occupancy(id) {
            Some(occupancy) if occupancy.open().next().is_some() => cached.review(occupancy),
            _ => _ = self.plans.remove(&id),
        }
    }
}

impl View {
    /// The open slots of a service for which `me` is a candidate, with all candidates in rank order.
    pub(crate) fn plan_share(&mut self, id: ServiceId, me: NodeId, at: Instant) -> SlotCandidates {
        // For a view that simulated nodes share, the simulation has already planned, through `candidates`.
        if !self.is_shared_in_simulation() {
            if self.cluster().hosts().len() > MAX_JOINT_PLAN_HOSTS {
                return self.plan_own_share(id, me);
            }
            if !self.plans.is_valid(id, &self.placement, at)
                || self.plans.may_place_pending(id, &self.placement)
            {
                self.cache_joint_plans(at);
            }
        }
        self.plans.get(id).map(|cached| cached.share(me)).unwrap_or_default()
    }

    /// Computes only the open slots for which `me` is a candidate, without caching them. This is for large clusters.
    fn plan_own_share(&self, id: ServiceId, me: NodeId) -> SlotCandidates {
        let Some(occupancy) = self.occupancy(id) else { return SlotCandidates::new() };
        let open_slots: Vec<u32> = occupancy.open().map(|slot| slot.index).collect();
        let request = &occupancy.desired.request;
        plan_my_orphans(self.cluster(), request, occupancy.roster(), &open_slots, me)
    }

    /// Plans all services with open slots, taking the starting replicas of the other services into account.
    fn cache_joint_plans(&mut self, at: Instant) {
        let members = self.membership.members();
        let plans = self.placement.plan_moving_services(|id| {
            let spec = self.services.get(id)?.active()?;
            Some(members.has_majority_for(spec))
        });
        self.plans.replace_all(plans, &self.placement, at);
    }

    /// The slots of `lost` for which `heir` will be the first candidate once `lost` is down.
    pub(crate) fn inherited_from(&self, lost: NodeId, heir: NodeId) -> Vec<SlotId> {
        let mut cluster = self.cluster().clone();
        cluster.set_accepts(lost, Accepts::No(Closed::Down));
        let slots: BTreeSet<SlotId> = self.claims.slots_of(lost).collect();
        let ids: BTreeSet<ServiceId> =
            slots.iter().map(|slot_id| slot_id.service).chain(self.placement.moving()).collect();
        let services: Vec<_> = self
            .placement
            .planning_order(ids.into_iter())
            .into_iter()
            .filter_map(|id| self.occupancy(id))
            .map(|occupancy| (occupancy, occupancy.without(lost)))
            .collect();
        let parts = services.iter().map(|(occupancy, (roster, orphans))| Part {
            request: &occupancy.desired.request,
            roster,
            orphans: orphans.clone(),
            starting: occupancy.starting().filter(|node| *node != lost).collect(),
            may_start: true,
        });
        let parts: Vec<Part<'_>> = parts.collect();
        let mut inherited = Vec::new();
        for (part, plan) in parts.iter().zip(plan_together(&mut cluster, &parts)) {
            let heir_choices =
                plan.choices.iter().filter(|(_, nodes)| nodes.first() == Some(&heir));
            let service = part.request.service;
            inherited.extend(
                heir_choices.map(|(index, _)| SlotId { service, slot: Slot::Index(*index) }),
            );
        }
        // The plans also cover slots that were already open, which are not inherited.
        inherited.retain(|slot_id| slots.contains(slot_id));
        inherited
    }

    /// The loads with which a service's open slots are planned. The claims of services that are planned later
    /// count only once they are ready.
    pub(crate) fn cluster_for_planning(&self, id: ServiceId) -> Cluster {
        let mut cluster = self.cluster().clone();
        let order = self
            .placement
            .planning_order(BTreeSet::from_iter(self.placement.moving().chain([id])).into_iter());
        let later_services = order.iter().skip_while(|other| **other != id).skip(1);
        if self.cluster().hosts().len() <= MAX_JOINT_PLAN_HOSTS {
            for occupancy in later_services.filter_map(|other| self.occupancy(*other)) {
                occupancy
                    .starting()
                    .for_each(|node| _ = cluster.remove_load(node, &occupancy.desired.request));
            }
        }
        cluster
    }

    /// Updates a service's plan after its slots changed: drops the slots that were claimed and notes any deviation.
    pub(crate) fn review_plan(&mut self, id: ServiceId) {
        self.plans.review(id, &self.placement);
    }

    /// All candidates of the given open slots, from a valid plan.
    pub(crate) fn candidates(
        &mut self,
        id: ServiceId,
        slots: &[u32],
        at: Instant,
    ) -> BTreeSet<NodeId> {
        if !self.plans.is_valid(id, &self.placement, at) {
            self.plans.plan_alone(id, &self.placement, at);
        }
        let Some(cached) = self.plans.get(id) else { return BTreeSet::new() };
        slots.iter().filter_map(|slot| cached.choices.get(slot)).flatten().copied().collect()
    }

    /// When the first candidate of an open slot may take it.
    pub(crate) fn opens_at(
        &self,
        slot_id: SlotId,
        spec: &ServiceSpec,
        open_slot: OpenSlot,
        at: Instant,
    ) -> Instant {
        let mut due = open_slot.since;
        // The node that still runs the slot is reachable and releases it itself, so there is nothing to wait for.
        if open_slot.replaces.is_some() {
            return due;
        }
        // A `fenced` slot must never run twice, so it waits until an unreachable node has stopped it. A slot with a
        // replicated volume is protected by its lease instead, which takes less time.
        if spec.partition == Partition::Fenced && spec.replication.is_none() {
            due = self.fenced_until(slot_id, spec, open_slot.since);
        }
        // After a mass loss of members, the takeovers of slots that have run before are spread over time.
        if self.claims.highest(slot_id) > Epoch(0)
            && let Slot::Index(index) = slot_id.slot
            && let Some(spread) = self.losses().throttle(self.members().count(), at)
        {
            // The delay depends only on the slot, so that all its candidates add the same one.
            let jitter = (slot_id.service.0 as u64) ^ (u64::from(index) * 0x9e37_79b9);
            due += Millis(jitter % spread.0.max(1));
        }
        due
    }
}
