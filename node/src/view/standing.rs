//! How one service stands: the best live claim on each slot, the slots that need somebody, and who holds
//! the rest, counted.
//!
//! Kept up to date place by place: a claim, a member or a host that changes costs what it touches, and
//! not what the service or the cluster has. [`Standing::touch`] looks at one place from scratch and
//! replaces what was noted about it, so the order of changes does not matter.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::time::Instant;
use placement::{Cluster, Holder, Request, Roster, misplaced, race};

use crate::desired::completions::Ended;
use crate::desired::services::Service;
use crate::slot::{Claim, Phase, Place, Slot, TemplateId};
use crate::spec::{Mode, Partition, Restart, ServiceSpec};
use crate::view::claims::strength;
use crate::view::members::Members;

pub(crate) fn serves(claim: &Claim) -> bool {
    matches!(claim.phase, Phase::Ready | Phase::Complete)
}

/// What of a service decides how it stands.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Wanted {
    pub request: Request,
    pub mode: Mode,
    pub replicas: u32,
    /// Of a replicated job: the slots that are due.
    pub due: Arc<BTreeSet<u32>>,
    pub template: TemplateId,
    /// A rollout is under way.
    pub rolling: bool,
    pub restart: Restart,
    /// What runs stops where it is before it begins elsewhere, if it has to leave at all.
    pub once: bool,
    /// Its replicas may be moved to even out load.
    pub moves: bool,
    /// Of a service that is no job: the slots whose work is done for good, by the records.
    pub finished: Arc<Ended>,
    /// Of volumes that one host at a time writes: who began to last.
    pub writers: BTreeMap<u32, NodeId>,
}

impl Wanted {
    pub(crate) fn of(service: &Service) -> Option<Self> {
        let spec = service.active()?;
        Some(Self {
            request: crate::view::to_placement::request(service.id, spec),
            mode: spec.mode,
            replicas: spec.replicas,
            due: service.job.as_ref().map(|job| Arc::clone(&job.due)).unwrap_or_default(),
            template: spec.template,
            rolling: service
                .rollout
                .as_ref()
                .is_some_and(crate::desired::rollout::Rollout::is_running),
            restart: spec.restart,
            once: spec.runs_once() || spec.follows.is_some(),
            moves: spec.moves_for_evenness(),
            finished: Arc::clone(&service.finished),
            writers: service
                .tenures
                .iter()
                .filter(|(slot, _)| {
                    spec.partition == Partition::Fenced
                        || service.is_companion_slot(Slot::Index(**slot))
                })
                .map(|(slot, tenure)| (*slot, tenure.writer))
                .collect(),
        })
    }

    /// Nobody has to take the slot: its work is done, says who claims it, or the records where nobody does.
    fn is_finished(&self, slot: Slot, best: Option<(NodeId, &Claim)>) -> bool {
        match best {
            Some((_, claim)) => !self.mode.is_job() && self.is_over(claim),
            None => self.finished.contains(slot),
        }
    }

    /// What the claim stands for has ended for good.
    fn is_over(&self, claim: &Claim) -> bool {
        let over = claim.phase == Phase::Complete;
        over && (self.mode.is_job() || self.restart.is_final(claim.task.state))
    }

    /// The number under which a wanted slot races; `None` for one that is not wanted.
    fn index(&self, slot: Slot) -> Option<u32> {
        match (self.mode, slot) {
            (Mode::Replicated, Slot::Index(index)) => {
                (1..=self.replicas).contains(&index).then_some(index)
            }
            (Mode::ReplicatedJob, Slot::Index(index)) => self.due.contains(&index).then_some(index),
            (Mode::Global | Mode::GlobalJob, Slot::Node(_)) => Some(0),
            _ => None,
        }
    }

    /// The numbered slots that are wanted.
    fn numbered(&self) -> Vec<u32> {
        match self.mode {
            Mode::Replicated => (1..=self.replicas).collect(),
            Mode::ReplicatedJob => self.due.iter().copied().collect(),
            Mode::Global | Mode::GlobalJob => Vec::new(),
        }
    }

    /// The claim takes room on its host. What has ended for good takes none any more.
    fn weighs(&self, claim: &Claim) -> bool {
        !self.is_over(claim) && !claim.is_farewell()
    }
}

/// Whether the spec of a service that runs for ever wants this slot to run.
pub(crate) fn is_wanted(spec: &ServiceSpec, slot: Slot) -> bool {
    match (spec.mode, slot) {
        (Mode::Replicated, Slot::Index(index)) => (1..=spec.replicas).contains(&index),
        (Mode::Global, Slot::Node(_)) => true,
        _ => false,
    }
}

/// The claims on one slot that count.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Seat {
    /// Live members that claim it, by id.
    live: Vec<NodeId>,
    /// Those of them whose hosts are known: it is counted in their load.
    loaded: Vec<NodeId>,
    /// The best of them, if the slot is wanted.
    best: Option<NodeId>,
    /// As it stands in the roster.
    counted: Option<Holder>,
}

/// A wanted slot that somebody must take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Open {
    pub index: u32,
    /// It is still served by this node, which has to let go of it.
    pub relieves: Option<NodeId>,
    /// Since when it has been in need, by this view.
    pub since: Instant,
}

/// One service's slots, as the view has them.
#[derive(Clone, Debug)]
pub(crate) struct Standing {
    pub wanted: Wanted,
    seats: BTreeMap<Slot, Seat>,
    /// Slots that somebody must take, with the node that has to let go.
    open: BTreeMap<u32, Option<NodeId>>,
    /// Since when slots have been in need, those included for which relief is on its way.
    needy_since: BTreeMap<u32, Instant>,
    /// Slots that several live members claim.
    contested: BTreeSet<Slot>,
    /// Slots whose best claim is of another template.
    outdated: BTreeSet<Slot>,
    /// Wanted slots whose work is done for good; of jobs they are wanted no more.
    finished: BTreeSet<u32>,
    /// Hosts whose loads count a claim on a numbered slot that does not serve yet.
    starting: BTreeMap<u32, Vec<NodeId>>,
    roster: Roster,
}

impl Standing {
    /// Without a single claim.
    pub(crate) fn new(wanted: Wanted, at: Instant) -> Self {
        let numbered = wanted.numbered().into_iter();
        let (finished, slots): (BTreeSet<u32>, BTreeSet<u32>) =
            numbered.partition(|index| wanted.is_finished(Slot::Index(*index), None));
        Self {
            wanted,
            finished,
            seats: BTreeMap::new(),
            open: slots.iter().map(|index| (*index, None)).collect(),
            needy_since: slots.iter().map(|index| (*index, at)).collect(),
            contested: BTreeSet::new(),
            outdated: BTreeSet::new(),
            starting: BTreeMap::new(),
            roster: Roster::default(),
        }
    }

    /// Keeps in mind since when slots were in need before the service changed.
    pub(crate) fn remember_needs(&mut self, before: &Self) {
        for (index, since) in &mut self.needy_since {
            if let Some(earlier) = before.needy_since.get(index) {
                *since = *earlier;
            }
        }
    }

    /// Looks at one place from scratch.
    pub(crate) fn touch(
        &mut self,
        place: Place,
        holders: &[(NodeId, Arc<Claim>)],
        members: &Members,
        cluster: &mut Cluster,
        at: Instant,
    ) {
        let slot = place.slot;
        let old = self.seats.remove(&slot).unwrap_or_default();
        let live: Vec<(NodeId, &Claim)> = holders
            .iter()
            .filter(|(node, _)| members.holds_claims(*node))
            .map(|(node, claim)| (*node, claim.as_ref()))
            .collect();
        let mut seat =
            Seat { live: live.iter().map(|(node, _)| *node).collect(), ..Seat::default() };
        let heavy = live.iter().filter(|(_, claim)| self.wanted.weighs(claim));
        seat.loaded = heavy.map(|(node, _)| *node).collect();
        for gone in old.loaded.iter().filter(|node| !seat.loaded.contains(node)) {
            cluster.remove_load(*gone, &self.wanted.request);
        }
        seat.loaded.retain(|node| {
            old.loaded.contains(node) || cluster.add_load(*node, &self.wanted.request)
        });
        let best = self.wanted.index(slot).and_then(|index| {
            let writer = self.wanted.writers.get(&index).copied();
            let strongest = strongest(place.service, index, live.iter().copied(), cluster, writer);
            seat.best = strongest.map(|(node, _)| node);
            strongest
        });
        note(&mut self.contested, slot, seat.live.len() > 1);
        let outdated = best.is_some_and(|(_, c)| c.task.template != self.wanted.template);
        note(&mut self.outdated, slot, outdated);
        if let (Slot::Index(index), false) = (slot, self.wanted.mode.is_global()) {
            self.note_starting(index, &live, &seat.loaded);
            // A holder whose profile has not come yet: nothing can be counted there.
            let held = self.settle_need(index, best, &seat.live, cluster, at);
            seat.counted = held.filter(|held| cluster.host(held.node).is_some());
            self.recount(index, old.counted, seat.counted, cluster);
        }
        if !seat.live.is_empty() {
            self.seats.insert(slot, seat);
        }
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

    /// Whether a slot needs somebody; gives who holds it as far as plans are concerned.
    fn settle_need(
        &mut self,
        index: u32,
        best: Option<(NodeId, &Claim)>,
        live: &[NodeId],
        cluster: &Cluster,
        at: Instant,
    ) -> Option<Holder> {
        self.open.remove(&index);
        let wanted = self.wanted.index(Slot::Index(index)).is_some();
        let finished = wanted && self.wanted.is_finished(Slot::Index(index), best);
        if finished {
            self.finished.insert(index);
        } else {
            self.finished.remove(&index);
        }
        if finished || !wanted {
            self.needy_since.remove(&index);
            return None;
        }
        let Some((node, claim)) = best else {
            self.open.insert(index, None);
            self.needy_since.entry(index).or_insert(at);
            return None;
        };
        // What runs once is not begun again beside itself: its node stops it first and lets go. Where the records say that the
        // work is done, it is claimed because of a change that has not come here yet: the old work is not begun for that. And
        // whoever has let go for a record that has not come here yet asks nobody to take over.
        let stays = self.wanted.once
            || claim.is_farewell()
            || self.wanted.finished.contains(Slot::Index(index))
            || misplaced(cluster, &self.wanted.request, node).is_none();
        if stays {
            self.needy_since.remove(&index);
            return Some(Holder { node, settled: serves(claim) });
        }
        self.needy_since.entry(index).or_insert(at);
        if let Some(relief) = live.iter().find(|other| **other != node) {
            return Some(Holder { node: *relief, settled: false });
        }
        // What does not serve has nothing to hand over, but is not another node's to judge: its holder
        // lets go when it sees a better claim.
        self.open.insert(index, Some(node));
        None
    }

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

    /// The host that holds it moves to another zone: it is counted anew when it is touched next.
    pub(crate) fn uncount(&mut self, slot: Slot, node: NodeId) {
        let (Some(seat), Slot::Index(index)) = (self.seats.get_mut(&slot), slot) else { return };
        if let Some(held) = seat.counted.take_if(|held| held.node == node) {
            self.roster.release(index, held.node, held.settled);
        }
    }

    /// Takes all that this service puts on hosts away.
    pub(crate) fn unload(&self, cluster: &mut Cluster) {
        for node in self.seats.values().flat_map(|seat| &seat.loaded) {
            cluster.remove_load(*node, &self.wanted.request);
        }
    }

    /// Equal but for since when.
    #[cfg(test)]
    pub(crate) fn stands_like(&self, other: &Self) -> bool {
        let needy = |s: &Self| s.needy_since.keys().copied().collect::<Vec<_>>();
        self.wanted == other.wanted
            && self.seats == other.seats
            && self.open == other.open
            && needy(self) == needy(other)
            && self.contested == other.contested
            && self.outdated == other.outdated
            && self.finished == other.finished
            && self.starting == other.starting
            && self.roster == other.roster
    }

    pub(crate) fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Hosts that count a claim which does not serve yet, once for each.
    pub(crate) fn starting(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.starting.values().flatten().copied()
    }

    /// Plans of other services are made beside this one's: slots are open or about to be served.
    pub(crate) fn is_moving(&self) -> bool {
        !self.open.is_empty() || !self.starting.is_empty()
    }

    /// The slots that somebody must take.
    pub(crate) fn open(&self) -> impl Iterator<Item = Open> + '_ {
        self.open.iter().map(|(index, relieves)| Open {
            index: *index,
            relieves: *relieves,
            since: self.needy_since.get(index).copied().unwrap_or_default(),
        })
    }

    /// Who has a numbered slot as far as plans are concerned: where it is being handed over, the new node.
    pub(crate) fn taker(&self, index: u32) -> Option<NodeId> {
        Some(self.seats.get(&Slot::Index(index))?.counted?.node)
    }

    /// Who began last to write the data of a slot that one host at a time writes.
    pub(crate) fn writer(&self, index: u32) -> Option<NodeId> {
        self.wanted.writers.get(&index).copied()
    }

    /// Whose claim on a wanted slot stands.
    pub(crate) fn best(&self, slot: Slot) -> Option<NodeId> {
        self.seats.get(&slot)?.best
    }

    /// Wanted slots with their best holders.
    pub(crate) fn best_holders(&self) -> impl Iterator<Item = (Slot, NodeId)> + '_ {
        self.seats.iter().filter_map(|(slot, seat)| Some((*slot, seat.best?)))
    }

    /// Every slot is served by one member, which may go on doing so, or done with.
    pub(crate) fn is_whole(&self) -> bool {
        self.contested.is_empty()
            && self.needy_since.is_empty()
            && self.roster.settled() + self.finished.len() as u64 == u64::from(self.wanted.replicas)
    }

    /// The work of a wanted slot is done for good.
    pub(crate) fn is_finished(&self, index: u32) -> bool {
        self.finished.contains(&index)
    }

    /// Several live members claim it.
    pub(crate) fn is_contested(&self, slot: Slot) -> bool {
        self.contested.contains(&slot)
    }

    pub(crate) fn has_outdated(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// It may concern nodes that hold none of its slots.
    pub(crate) fn is_restless(&self) -> bool {
        self.wanted.mode.is_global()
            || self.wanted.rolling
            || !self.open.is_empty()
            || !self.outdated.is_empty()
    }
}

fn note(set: &mut BTreeSet<Slot>, slot: Slot, belongs: bool) {
    if belongs {
        set.insert(slot);
    } else {
        set.remove(&slot);
    }
}

/// The claim that stands of several on one slot. `writer`: who began last to write its data, where one host at a time does. What
/// that one wrote is not to be set aside for what another had written before.
pub(crate) fn strongest<'c>(
    service: ServiceId,
    index: u32,
    mut claims: impl Iterator<Item = (NodeId, &'c Claim)>,
    cluster: &Cluster,
    writer: Option<NodeId>,
) -> Option<(NodeId, &'c Claim)> {
    let mut best = claims.next()?;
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
