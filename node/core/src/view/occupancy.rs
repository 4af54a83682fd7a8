//! The slot occupancy of one service: the best live claim on each slot, the open slots, and the counts per owner.
//!
//! It is updated slot by slot, so the cost of a changed claim, member or host depends on the affected slots rather than
//! on the size of the service or cluster. [`Occupancy::update_slot`] recomputes one slot from scratch, so the order of
//! changes does not matter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::member::Resources;
use membership::time::{Instant, Wall};
use placement::{Cluster, Holder, Request, Roster, misplaced, race};
use shoal_model::slot::{Claim, Phase, Slot, SlotGaps, SlotId, TemplateId};
use shoal_model::spec::{Mode, Partition, RestartPolicy, ServiceSpec};

use crate::desired::completions::FinishedSlots;
use crate::desired::services::Service;
use crate::view::claims::strength;
use crate::view::members::Members;

/// Whether the task of a claim (a node's statement that it runs a slot) is ready or has completed.
pub(crate) fn serves(claim: &Claim) -> bool {
    matches!(claim.phase, Phase::Ready | Phase::Complete)
}

/// Whether a claim serves, and has done so for the service's `minReadySeconds`.
pub(crate) fn is_available(claim: &Claim, spec: &ServiceSpec, now: Wall) -> bool {
    serves(claim) && spec.is_available(claim.task.since, now)
}

/// The properties of a service that determine its occupancy.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DesiredSlots {
    pub request: Request,
    pub mode: Mode,
    pub replicas: u32,
    pub gaps: SlotGaps,
    /// For a replicated job: the slots that are due.
    pub due: Arc<BTreeSet<u32>>,
    /// This slot and higher ones exceed the quota of the namespace, and are not open. It is 0 while a restored service
    /// waits for an operator to resume it.
    pub first_excess: u32,
    pub template: TemplateId,
    /// Whether a rollout is in progress.
    pub rolling: bool,
    pub restart: RestartPolicy,
    /// Whether a task that has to move must stop before its replacement starts.
    pub stop_first: bool,
    /// Whether rebalancing may move its replicas.
    pub movable: bool,
    /// For a service that is not a job: the slots that are recorded as permanently completed.
    pub finished: Arc<FinishedSlots>,
    /// For slots with single-writer volumes: the most recent writer.
    pub writers: BTreeMap<u32, NodeId>,
}

impl DesiredSlots {
    pub(crate) fn of(service: &Service) -> Option<Self> {
        let spec = service.active()?;
        Some(Self {
            request: crate::view::to_placement::request(service.id, spec),
            mode: spec.mode,
            replicas: spec.replicas,
            gaps: spec.gaps.clone(),
            due: service.job.as_ref().map(|job| Arc::clone(&job.due)).unwrap_or_default(),
            first_excess: u32::MAX,
            template: spec.template,
            rolling: service.needs_coordinator(),
            restart: spec.restart,
            stop_first: spec.moves_stop_first(),
            movable: spec.rebalancing().allows(spec.replicas),
            finished: Arc::clone(&service.finished),
            writers: service
                .writer_terms
                .iter()
                .filter(|(slot, _)| {
                    spec.partition == Partition::Fenced
                        || spec.is_member_group
                        || service.has_operator_writer(Slot::Index(**slot))
                        || service.is_companion_slot(Slot::Index(**slot))
                })
                .map(|(slot, term)| (*slot, term.writer))
                .collect(),
        })
    }

    /// Whether the slot has completed, according to its best claim or, if it has none, the records.
    fn is_finished(&self, slot: Slot, best: Option<(NodeId, &Claim)>) -> bool {
        match best {
            Some((_, claim)) => !self.mode.is_job() && self.is_final(claim),
            None => self.finished.contains(slot),
        }
    }

    /// Whether the claim's task has completed permanently.
    fn is_final(&self, claim: &Claim) -> bool {
        let is_complete = claim.phase == Phase::Complete;
        is_complete && (self.mode.is_job() || self.restart.is_final(claim.task.state))
    }

    /// The index that placement hashes for a desired slot; `None` if the slot is not desired.
    fn index(&self, slot: Slot) -> Option<u32> {
        match (self.mode, slot) {
            (Mode::Replicated, Slot::Index(index)) => {
                self.gaps.has_slot(self.replicas, index).then_some(index)
            }
            (Mode::ReplicatedJob, Slot::Index(index)) => self.due.contains(&index).then_some(index),
            (Mode::Global | Mode::GlobalJob, Slot::Node(_)) => Some(0),
            _ => None,
        }
    }

    /// The indexes of the desired numbered slots.
    fn numbered(&self) -> Vec<u32> {
        match self.mode {
            Mode::Replicated => self.gaps.slots(self.replicas).collect(),
            Mode::ReplicatedJob => self.due.iter().copied().collect(),
            Mode::Global | Mode::GlobalJob => Vec::new(),
        }
    }

    /// Whether a replica takes anything from its host that another service might be waiting for.
    pub(crate) fn reserves_anything(&self) -> bool {
        let request = &self.request;
        request.resources != Resources::default()
            || !request.host_ports.is_empty()
            || !request.generic.is_empty()
    }

    /// Whether the claim uses capacity on its host. It does not if its task has completed permanently, or if it only
    /// lingers until the other nodes know that its slot was removed.
    fn uses_capacity(&self, claim: &Claim) -> bool {
        !self.is_final(claim) && !claim.is_lingering()
    }
}

/// Whether the spec of a long-running service includes this slot.
pub(crate) fn is_desired(spec: &ServiceSpec, slot: Slot) -> bool {
    match (spec.mode, slot) {
        (Mode::Replicated, Slot::Index(index)) => spec.gaps.has_slot(spec.replicas, index),
        (Mode::Global, Slot::Node(_)) => true,
        _ => false,
    }
}

/// The live claims on one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SlotClaims {
    /// The live members that claim the slot, sorted by id.
    live: Vec<NodeId>,
    /// The members whose host load includes the slot. Their hosts must be known.
    loaded: Vec<NodeId>,
    /// The member with the best claim, if the slot is desired.
    best: Option<NodeId>,
    /// The node for which the slot is counted in the roster, the service's replica counts by host and zone.
    counted: Option<Holder>,
}

/// A desired slot that a node must take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenSlot {
    pub index: u32,
    /// The node that still serves the slot and has to release it.
    pub replaces: Option<NodeId>,
    /// Since when the slot has needed a new owner, according to this view.
    pub since: Instant,
}

/// The state of one service's slots in the view.
#[derive(Clone, Debug)]
pub(crate) struct Occupancy {
    pub desired: DesiredSlots,
    claims: BTreeMap<Slot, SlotClaims>,
    /// The slots that a node must take, each with the node that has to release it, if any.
    open: BTreeMap<u32, Option<NodeId>>,
    /// Since when each slot has needed a new owner, including slots whose replacement is already starting.
    open_since: BTreeMap<u32, Instant>,
    /// Slots that several live members claim.
    contested: BTreeSet<Slot>,
    /// Slots whose best claim has a different template.
    outdated: BTreeSet<Slot>,
    /// Desired slots that have completed permanently. Completed job slots are no longer desired.
    finished: BTreeSet<u32>,
    /// For each numbered slot, the hosts whose load includes a claim that is not ready yet.
    starting: BTreeMap<u32, Vec<NodeId>>,
    /// The replica counts by host and zone, by which placement spreads the service.
    roster: Roster,
}

impl Occupancy {
    /// Creates an occupancy without any claims.
    pub(crate) fn new(desired: DesiredSlots, at: Instant) -> Self {
        let numbered = desired.numbered().into_iter();
        let (finished, open_slots): (BTreeSet<u32>, BTreeSet<u32>) =
            numbered.partition(|index| desired.is_finished(Slot::Index(*index), None));
        Self {
            desired,
            finished,
            claims: BTreeMap::new(),
            open: open_slots.iter().map(|index| (*index, None)).collect(),
            open_since: open_slots.iter().map(|index| (*index, at)).collect(),
            contested: BTreeSet::new(),
            outdated: BTreeSet::new(),
            starting: BTreeMap::new(),
            roster: Roster::default(),
        }
    }

    /// Carries over the times at which slots became open from before the service changed.
    pub(crate) fn inherit_open_times(&mut self, old_occupancy: &Self) {
        for (index, since) in &mut self.open_since {
            if let Some(old_since) = old_occupancy.open_since.get(index) {
                *since = *old_since;
            }
        }
    }

    /// Recomputes the state of one slot from scratch. Returns whether that released a reservation.
    pub(crate) fn update_slot(
        &mut self,
        slot_id: SlotId,
        holders: &[(NodeId, Arc<Claim>)],
        members: &Members,
        cluster: &mut Cluster,
        at: Instant,
    ) -> bool {
        let slot = slot_id.slot;
        let old_entry = self.claims.remove(&slot).unwrap_or_default();
        let live_claims: Vec<(NodeId, &Claim)> = holders
            .iter()
            .filter(|(node, _)| members.holds_claims(*node))
            .map(|(node, claim)| (*node, claim.as_ref()))
            .collect();
        let mut entry = SlotClaims {
            live: live_claims.iter().map(|(node, _)| *node).collect(),
            ..SlotClaims::default()
        };
        let loading_claims =
            live_claims.iter().filter(|(_, claim)| self.desired.uses_capacity(claim));
        entry.loaded = loading_claims.map(|(node, _)| *node).collect();
        let mut has_freed = false;
        for former_host in old_entry.loaded.iter().filter(|node| !entry.loaded.contains(node)) {
            cluster.remove_load(*former_host, &self.desired.request);
            has_freed = self.desired.reserves_anything();
        }
        // A host that placement does not know yet takes no load, so none must be removed from it later.
        entry.loaded.retain(|node| {
            old_entry.loaded.contains(node) || cluster.add_load(*node, &self.desired.request)
        });
        // A slot that is not desired has no best claim, although its claims still load their hosts.
        let best = self.desired.index(slot).and_then(|index| {
            let writer = self.desired.writers.get(&index).copied();
            let strongest =
                strongest(slot_id.service, index, live_claims.iter().copied(), cluster, writer);
            entry.best = strongest.map(|(node, _)| node);
            strongest
        });
        set_included(&mut self.contested, slot, entry.live.len() > 1);
        let is_outdated =
            best.is_some_and(|(_, claim)| claim.task.template != self.desired.template);
        set_included(&mut self.outdated, slot, is_outdated);
        if let (Slot::Index(index), false) = (slot, self.desired.mode.is_global()) {
            self.note_starting(index, &live_claims, &entry.loaded);
            // An owner whose profile has not arrived yet cannot be counted.
            let holder = self.update_open(index, best, &entry.live, cluster, at);
            entry.counted = holder.filter(|holder| cluster.host(holder.node).is_some());
            self.recount(index, old_entry.counted, entry.counted, cluster);
        }
        if !entry.live.is_empty() {
            self.claims.insert(slot, entry);
        }
        has_freed
    }

    fn note_starting(&mut self, index: u32, live: &[(NodeId, &Claim)], loaded: &[NodeId]) {
        let starting = live.iter().filter(|(node, claim)| !serves(claim) && loaded.contains(node));
        let starting: Vec<NodeId> = starting.map(|(node, _)| *node).collect();
        if starting.is_empty() {
            self.starting.remove(&index);
        } else {
            self.starting.insert(index, starting);
        }
    }

    /// Updates whether the slot is open, that is, needs a node to take it. Returns the node that planning counts it
    /// for: `None` if it is open, finished or not desired.
    fn update_open(
        &mut self,
        index: u32,
        best: Option<(NodeId, &Claim)>,
        live: &[NodeId],
        cluster: &Cluster,
        at: Instant,
    ) -> Option<Holder> {
        self.open.remove(&index);
        let is_desired = self.desired.index(Slot::Index(index)).is_some();
        let is_finished = is_desired && self.desired.is_finished(Slot::Index(index), best);
        if is_finished {
            self.finished.insert(index);
        } else {
            self.finished.remove(&index);
        }
        if is_finished || !is_desired {
            self.open_since.remove(&index);
            return None;
        }
        let Some((node, claim)) = best else {
            self.open.insert(index, None);
            self.open_since.entry(index).or_insert(at);
            return None;
        };
        // A run-once task is never replaced start-first: its node stops it and then releases the slot. If the records
        // mark the slot as completed, the claim is due to a change that has not arrived here yet, and the old work must
        // not be rerun. A lingering claim, whose record has not arrived here yet, needs no takeover either.
        let stays_with_owner = self.desired.stop_first
            || claim.is_lingering()
            || self.desired.finished.contains(Slot::Index(index))
            || misplaced(cluster, &self.desired.request, node).is_none();
        if stays_with_owner {
            self.open_since.remove(&index);
            return Some(Holder { node, settled: serves(claim) });
        }
        self.open_since.entry(index).or_insert(at);
        // Another live claim means that the replacement is already starting, so the slot is not open.
        if let Some(replacement) = live.iter().find(|other| **other != node) {
            return Some(Holder { node: *replacement, settled: false });
        }
        // A task that is not ready has nothing to hand over, but only its owner decides that: it releases the slot when
        // it sees a better claim.
        self.open.insert(index, Some(node));
        None
    }

    /// Moves the slot in the replica counts from its old holder to its new one.
    fn recount(&mut self, index: u32, old: Option<Holder>, new: Option<Holder>, cluster: &Cluster) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.roster.release(index, old.node, old.settled);
        }
        if let Some((new, host)) = new.and_then(|new| Some((new, cluster.host(new.node)?))) {
            self.roster.hold(index, host, new.settled);
        }
    }

    /// Removes the slot from the roster because its host is changing zone. The next update counts it again.
    pub(crate) fn uncount(&mut self, slot: Slot, node: NodeId) {
        let (Some(entry), Slot::Index(index)) = (self.claims.get_mut(&slot), slot) else { return };
        if let Some(holder) = entry.counted.take_if(|holder| holder.node == node) {
            self.roster.release(index, holder.node, holder.settled);
        }
    }

    /// Removes this service's load from all hosts.
    pub(crate) fn unload(&self, cluster: &mut Cluster) {
        for node in self.claims.values().flat_map(|entry| &entry.loaded) {
            cluster.remove_load(*node, &self.desired.request);
        }
    }

    /// Equality that ignores timestamps.
    #[cfg(test)]
    pub(crate) fn is_equivalent(&self, other: &Self) -> bool {
        let open_slots =
            |occupancy: &Self| occupancy.open_since.keys().copied().collect::<Vec<_>>();
        self.desired == other.desired
            && self.claims == other.claims
            && self.open == other.open
            && open_slots(self) == open_slots(other)
            && self.contested == other.contested
            && self.outdated == other.outdated
            && self.finished == other.finished
            && self.starting == other.starting
            && self.roster == other.roster
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// The roster and the open slots as they would be if `lost` were down.
    pub(crate) fn without(&self, lost: NodeId) -> (Roster, Vec<u32>) {
        let mut roster = self.roster.clone();
        let mut open_slots: BTreeSet<u32> = self.open.keys().copied().collect();
        for (slot, entry) in self.claims.iter().filter(|(_, entry)| entry.live == [lost]) {
            if let (Slot::Index(index), Some(holder)) = (slot, entry.counted) {
                roster.release(*index, holder.node, holder.settled);
                open_slots.insert(*index);
            }
        }
        (roster, open_slots.into_iter().collect())
    }

    /// The host of each claim that counts as load but is not ready yet.
    pub(crate) fn starting(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.starting.values().flatten().copied()
    }

    /// Whether slots are open or starting, so that the plans of other services must take this one into account.
    pub(crate) fn is_moving(&self) -> bool {
        !self.open.is_empty() || !self.starting.is_empty()
    }

    /// The slots that a node must take.
    pub(crate) fn open(&self) -> impl Iterator<Item = OpenSlot> + '_ {
        self.open.range(..self.desired.first_excess).map(|(index, replaces)| OpenSlot {
            index: *index,
            replaces: *replaces,
            since: self.open_since.get(index).copied().unwrap_or_default(),
        })
    }

    /// The slots that would be open without the quota.
    pub(crate) fn excess(&self) -> impl DoubleEndedIterator<Item = u32> + '_ {
        self.open.range(self.desired.first_excess..).map(|(index, _)| *index)
    }

    /// Each claim that is part of its host's load, in slot order.
    pub(crate) fn loaded(&self) -> impl DoubleEndedIterator<Item = (Slot, NodeId)> + '_ {
        self.claims.iter().flat_map(|(slot, entry)| entry.loaded.iter().map(|node| (*slot, *node)))
    }

    /// The owner of a numbered slot for planning purposes. During a handover, this is the new node.
    pub(crate) fn planned_owner(&self, index: u32) -> Option<NodeId> {
        Some(self.claims.get(&Slot::Index(index))?.counted?.node)
    }

    /// The most recent writer of a slot with a single-writer volume.
    pub(crate) fn writer(&self, index: u32) -> Option<NodeId> {
        self.desired.writers.get(&index).copied()
    }

    /// The node with the best claim on a desired slot.
    pub(crate) fn best(&self, slot: Slot) -> Option<NodeId> {
        self.claims.get(&slot)?.best
    }

    /// The desired slots, each with the node that has the best claim.
    pub(crate) fn best_holders(&self) -> impl Iterator<Item = (Slot, NodeId)> + '_ {
        self.claims.iter().filter_map(|(slot, entry)| Some((*slot, entry.best?)))
    }

    /// The holders of the numbered slots other than `index`. All count as ready, so that a plan respects their limit per host.
    pub(crate) fn other_holders(&self, index: u32) -> BTreeMap<u32, Holder> {
        let mut holders = BTreeMap::new();
        for (slot, entry) in &self.claims {
            if let (Slot::Index(other), Some(holder)) = (*slot, entry.counted)
                && other != index
            {
                holders.insert(other, Holder { settled: true, ..holder });
            }
        }
        holders
    }

    /// Whether every slot has either completed or is served by exactly one member that may keep it.
    pub(crate) fn is_converged(&self) -> bool {
        self.contested.is_empty()
            && self.open_since.is_empty()
            && self.roster.settled() + self.finished.len() as u64
                == u64::from(self.desired.replicas)
    }

    /// Whether rebalancing may start one of the replicas on another node before it stops here.
    pub(crate) fn may_be_pulled(&self) -> bool {
        let DesiredSlots { mode, movable, stop_first, rolling, .. } = self.desired;
        mode == Mode::Replicated && movable && !stop_first && !rolling && self.is_converged()
    }

    /// Whether a desired slot has completed permanently.
    pub(crate) fn is_finished(&self, index: u32) -> bool {
        self.finished.contains(&index)
    }

    /// Whether several live members claim the slot.
    pub(crate) fn is_contested(&self, slot: Slot) -> bool {
        self.contested.contains(&slot)
    }

    pub(crate) fn has_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Whether the service may affect nodes that own none of its slots.
    pub(crate) fn is_unconverged(&self) -> bool {
        self.desired.mode.is_global()
            || self.desired.rolling
            || !self.open.is_empty()
            || !self.outdated.is_empty()
    }
}

fn set_included(set: &mut BTreeSet<Slot>, slot: Slot, is_included: bool) {
    if is_included {
        set.insert(slot);
    } else {
        set.remove(&slot);
    }
}

/// Returns the winning claim on a slot. `writer` is the most recent writer of a single-writer volume. Its claim wins,
/// so that its data is not set aside as a conflict copy in favour of older data.
pub(crate) fn strongest<'c>(
    service: ServiceId,
    index: u32,
    mut claims: impl Iterator<Item = (NodeId, &'c Claim)>,
    cluster: &Cluster,
    writer: Option<NodeId>,
) -> Option<(NodeId, &'c Claim)> {
    let mut best = claims.next()?;
    // The hash is computed only if there is a second claim, which is rare.
    let strength_of = |(node, claim): (NodeId, &'c Claim)| {
        let weight = crate::view::to_placement::weight_of(cluster, node);
        (Some(node) == writer, strength(claim, node, race(service, index, node, weight)))
    };
    for claim in claims {
        if strength_of(claim) > strength_of(best) {
            best = claim;
        }
    }
    Some(best)
}
