//! Plans that are kept: made once, and gone by for as long as nothing departs from them.
//!
//! A plan stays true while claims follow it (see [`placement::plan()`]): a slot that its first candidate has
//! claimed changes nothing for the others. It is made anew when somebody else took a slot, when a slot
//! opened that it does not speak of, when hosts opened or closed, and when it has grown old, because loads
//! have changed since.
//!
//! A node that believes for itself plans all services with open slots together
//! ([`placement::plan_together`]): what a lost host ran then goes where every other node expects it, and where
//! [`crate::foresight`] said it would. In a cluster of more than [`TOGETHER`] hosts it works out its own share of
//! each service alone, which costs what was lost, whatever the size of the cluster. A view that is shared
//! keeps one plan for all its nodes, service by service.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::time::{Instant, Millis};
use placement::{Cluster, Part, Plan, plan_my_orphans, plan_orphans, plan_together};

use crate::slot::{Epoch, Place, Slot};
use crate::spec::{Partition, ServiceSpec};
use crate::view::View;
use crate::view::standing::Open;

/// How many staggers a plan is kept.
const KEPT_STAGGERS: u64 = 5;

/// Up to so many hosts services are planned together. One lost host of so many then costs each survivor a
/// fraction of a millisecond (`benches/plan.rs` of placement), and a lost third of them some milliseconds for each.
pub(crate) const TOGETHER: usize = 100;

/// Candidates of open slots, in rank order.
pub(crate) type Choices = BTreeMap<u32, Vec<NodeId>>;

/// A plan with what it was made from.
#[derive(Clone, Debug)]
pub(crate) struct KeptPlan {
    choices: Choices,
    /// The slots of which each node is a candidate.
    by_node: BTreeMap<NodeId, Vec<u32>>,
    /// Slots that nobody can take.
    pending: BTreeSet<u32>,
    made: Instant,
    hosts: u64,
    /// [`View::version`] when it was made.
    version: u64,
    departed: bool,
}

impl KeptPlan {
    fn new(plan: Plan, view: &View, made: Instant) -> Self {
        let mut by_node: BTreeMap<NodeId, Vec<u32>> = BTreeMap::new();
        for (slot, candidates) in &plan.choices {
            candidates.iter().for_each(|node| by_node.entry(*node).or_default().push(*slot));
        }
        Self {
            choices: plan.choices,
            by_node,
            pending: plan.pending.into_keys().collect(),
            made,
            hosts: view.hosts_version,
            version: view.version,
            departed: false,
        }
    }

    /// The slots of which a node is a candidate, with all candidates.
    fn share(&self, me: NodeId) -> Choices {
        let mine = self.by_node.get(&me).into_iter().flatten();
        mine.filter_map(|slot| Some((*slot, self.choices.get(slot)?.clone()))).collect()
    }
}

impl View {
    /// The open slots of a service of which `me` is a candidate, with all candidates in rank order.
    pub(crate) fn share(&mut self, id: ServiceId, me: NodeId, at: Instant) -> Choices {
        if !self.is_shared() {
            if self.cluster.hosts().len() > TOGETHER {
                return self.share_alone(id, me);
            }
            if !self.stands(id, at) || self.may_have_room(id) {
                self.keep_together(at);
            }
        }
        self.plans.get(&id).map(|kept| kept.share(me)).unwrap_or_default()
    }

    fn share_alone(&self, id: ServiceId, me: NodeId) -> Choices {
        let Some(standing) = self.standing(id) else { return Choices::new() };
        let open: Vec<u32> = standing.open().map(|open| open.index).collect();
        let request = &standing.wanted.request;
        plan_my_orphans(&self.cluster, request, standing.roster(), &open, me)
    }

    /// There is a plan for a service, and it is as good as new.
    fn stands(&self, id: ServiceId, at: Instant) -> bool {
        self.plans.get(&id).is_some_and(|kept| {
            let old = kept.made + self.stagger * KEPT_STAGGERS;
            !kept.departed && kept.hosts == self.hosts_version && at < old
        })
    }

    /// What found no host may find one now. It is not looked for while claims are still due: plans that are
    /// made among them come out another way.
    fn may_have_room(&self, id: ServiceId) -> bool {
        let waits = |kept: &KeptPlan| !kept.pending.is_empty() && kept.version != self.version;
        self.plans.get(&id).is_some_and(waits)
            && self.plans.values().all(|kept| kept.choices.is_empty())
    }

    /// Plans all services that have open slots, each beside what is about to be served of the others.
    fn keep_together(&mut self, at: Instant) {
        let majority = self.members.has_majority();
        let (ids, parts): (Vec<ServiceId>, Vec<Part<'_>>) = self
            .moving
            .iter()
            .filter_map(|id| {
                let standing = self.standings.get(id)?;
                let spec = self.services.get(*id)?.active()?;
                let part = Part {
                    request: &standing.wanted.request,
                    roster: standing.roster(),
                    orphans: standing.open().map(|open| open.index).collect(),
                    starting: standing.starting().collect(),
                    may_start: majority || spec.partition == Partition::Available,
                };
                Some((*id, part))
            })
            .unzip();
        let plans = plan_together(&mut self.cluster, &parts);
        let kept = ids.into_iter().zip(plans);
        self.plans = kept.map(|(id, plan)| (id, KeptPlan::new(plan, self, at))).collect();
    }

    /// The loads with which a service's open slots are planned. Services are planned in the order of their ids, so the claims of
    /// later services count only once they are ready.
    pub(crate) fn cluster_for_planning(&self, id: ServiceId) -> Cluster {
        let mut cluster = self.cluster.clone();
        let later = self.moving.iter().filter(|other| **other > id);
        let later = later.filter(|_| self.cluster.hosts().len() <= TOGETHER);
        for standing in later.filter_map(|other| self.standings.get(other)) {
            standing
                .starting()
                .for_each(|node| _ = cluster.remove_load(node, &standing.wanted.request));
        }
        cluster
    }

    /// The service's slots changed: drops from its plan what was carried out, and notes what departed from it.
    pub(crate) fn review_plan(&mut self, id: ServiceId) {
        let Some(mut kept) = self.plans.remove(&id) else { return };
        let Some(standing) = self.standing(id) else { return };
        let open: BTreeSet<u32> = standing.open().map(|open| open.index).collect();
        if open.is_empty() {
            return;
        }
        let taken: Vec<u32> =
            kept.choices.keys().copied().filter(|slot| !open.contains(slot)).collect();
        for slot in taken {
            let first = kept.choices.remove(&slot).and_then(|c| c.first().copied());
            kept.departed |= standing.taker(slot) != first;
        }
        kept.departed |= open
            .iter()
            .any(|slot| !kept.choices.contains_key(slot) && !kept.pending.contains(slot));
        self.plans.insert(id, kept);
    }

    /// All candidates of some open slots, from a plan that is as good as new.
    pub(crate) fn candidates(
        &mut self,
        id: ServiceId,
        slots: &[u32],
        at: Instant,
    ) -> BTreeSet<NodeId> {
        if !self.stands(id, at) {
            self.keep_plan(id, at);
        }
        let Some(kept) = self.plans.get(&id) else { return BTreeSet::new() };
        slots.iter().filter_map(|slot| kept.choices.get(slot)).flatten().copied().collect()
    }

    fn keep_plan(&mut self, id: ServiceId, at: Instant) {
        self.plans.remove(&id);
        let Some(standing) = self.standing(id) else { return };
        let open: Vec<u32> = standing.open().map(|open| open.index).collect();
        let request = &standing.wanted.request;
        let plan = plan_orphans(&self.cluster, request, standing.roster(), &open);
        let kept = KeptPlan::new(plan, self, at);
        self.plans.insert(id, kept);
    }

    /// A member that cannot be reached may be running the slot, in another part of a cluster that is cut.
    fn may_run_apart(&self, place: Place) -> bool {
        let tenures = self.services.get(place.service).map(|service| &service.tenures);
        let writer = match place.slot {
            Slot::Index(index) => tenures.and_then(|all| Some(all.get(&index)?.writer)),
            Slot::Node(_) => None,
        };
        // Who writes a volume is known to be the only one.
        writer.map_or_else(
            || self.members.iter().any(|(_, known)| known.belongs() && !known.state.holds_claims()),
            |writer| !self.members.holds_claims(writer),
        )
    }

    /// When the first candidate of an open slot may take it.
    pub(crate) fn opens_at(
        &self,
        place: Place,
        spec: &ServiceSpec,
        open: Open,
        fence_wait: Millis,
        at: Instant,
    ) -> Instant {
        let mut due = open.since;
        let was_held = self.claims.highest(place) > Epoch(0);
        if open.relieves.is_none() && was_held {
            // What follows with its data is lent by the members, which takes less time.
            let waits = spec.partition == Partition::Fenced && spec.follows.is_none();
            if waits && self.may_run_apart(place) {
                due += fence_wait;
            }
            if let (Slot::Index(index), Some(spread)) =
                (place.slot, self.losses.brake(self.members.count(), at))
            {
                let spot = (place.service.0 as u64) ^ (u64::from(index) * 0x9e37_79b9);
                due += Millis(spot % spread.0.max(1));
            }
        }
        due
    }
}
