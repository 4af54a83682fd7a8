//! Whose turn it is: taking slots that nobody holds, or whose holder must let go of them.
//!
//! Every node works out its own share of the plan from its view; the first candidate of a slot claims it
//! at once, the next ones after a stagger each without a better one's claim. Why a slot waits is worked out
//! when somebody asks.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::record::Kind;
use membership::time::Instant;
use placement::{misplaced, plan_orphans};

use crate::desired::services::Service;
use crate::node::Node;
use crate::slot::{Epoch, Place, Slot};
use crate::slots::case::Condition::{
    BusyRelieving, DoubtsWhatEnded, InMinority, Ineligible, LacksWhatItNeeds, Leaving, Settling,
    Undecided,
};
use crate::slots::case::{Case, LOOK_AGAIN, Look};
use crate::slots::step::Step;
use crate::spec::files::Reference;
use crate::spec::{Partition, ServiceSpec};
use crate::view::losses::braked;
use crate::view::plans::Choices;
use crate::view::standing::Open;

/// An open slot for which this node's turn comes at `due`. The node has the last word, for it knows its exact load.
pub(super) fn take(case: &Case, relieves: Option<NodeId>, due: Instant) -> Vec<Step> {
    if case.at < due {
        return vec![Step::LookAgain(due)];
    }
    if relieves.is_some() && case.any(&[BusyRelieving, LacksWhatItNeeds])
        || case.is(Undecided)
        || case.has_no_room()
    {
        return vec![case.look_soon()];
    }
    let mut steps = vec![Step::Claim { relieves }];
    steps.extend(case.spec.runs_once().then_some(Step::LetClaimSettle));
    steps
}

/// This node's slot of a global service or job. A node that does not fit has none: nothing is pending there.
pub(super) fn take_global(case: &Case) -> Vec<Step> {
    if case.any(&[Settling, Leaving, InMinority, Undecided]) {
        return vec![case.look_soon()];
    }
    let is_job = case.spec.mode.is_job();
    let mut steps = Vec::from_iter(is_job.then_some(Step::AskWhatEnded));
    if is_job && case.is(DoubtsWhatEnded) {
        steps.push(case.look_soon());
    } else if !case.is(Ineligible) && !case.has_no_room() {
        steps.push(Step::Claim { relieves: None });
    }
    steps
}

impl Node {
    /// Takes those slots that nobody holds, or whose holder must let go, and that are this node's turn.
    pub(super) fn take_open(&mut self, look: Look) {
        let Look { service, spec, now } = look;
        let id = service.id;
        let Some(standing) = self.view.standing(id) else { return };
        let open: Vec<Open> = standing.open().collect();
        if open.is_empty() {
            return;
        }
        let unknown = spec.runs_once() && !self.knows_what_ended(now);
        if unknown
            || self.is_being_changed(id)
            || self.may_take_over(service, spec, now.at).is_err()
        {
            self.agenda.at(id, now.at + LOOK_AGAIN);
            return;
        }
        let mine = self.view.share(id, self.me, now.at);
        let mut ended = Vec::new();
        for slot in open {
            let place = Place { service: id, slot: Slot::Index(slot.index) };
            if let Some(end) = service.has_ends().then(|| self.witnessed_end(place, spec)).flatten()
            {
                ended.push(end);
                continue;
            }
            if self.records.has_unread_end(place, spec.template, now.at)
                || self.records.is_dismissed(place, self.view.registers(), now.at)
            {
                self.agenda.at(id, now.at + LOOK_AGAIN);
                continue;
            }
            // What it has claimed and the view has not heard of yet.
            if self.tasks.slots().contains_key(&place) {
                continue;
            }
            let Some(choices) = self.candidates(service, slot.index, &mine) else { continue };
            let Some(rank) = choices.iter().position(|node| *node == self.me) else { continue };
            let due = self.due(place, spec, (rank, choices.len()), slot, now.at);
            let may = slot.relieves.and_then(|_| self.slots.takeovers.may_relieve_at(place));
            let due = may.map_or(due, |may| due.max(may));
            self.decide(look, place, |_, case| take(case, slot.relieves, due));
        }
        if !ended.is_empty() {
            self.record_ends(service, spec, ended, now);
        }
    }

    /// The candidates of an open slot in rank order, if this node is among them. `planned` is this node's share of the plan.
    fn candidates(&self, service: &Service, index: u32, planned: &Choices) -> Option<Vec<NodeId>> {
        let slot = Slot::Index(index);
        if service.is_companion_slot(slot) {
            return self.may_claim_companion(service, index).then(|| vec![self.me]);
        }
        let mut choices = planned.get(&index)?.clone();
        // A new owner goes to its running companions, so that they need not restart.
        let group = service.group_of(slot).filter(|group| group.is_shared);
        if let Some(host) = group.and_then(|group| self.view.host_of_companions(group)) {
            choices.sort_by_key(|node| *node != host);
        }
        Some(choices)
    }

    /// A record about the service is on its way to the disk. It may say that the slots are not wanted any more, which is why
    /// nobody holds them.
    fn is_being_changed(&self, id: ServiceId) -> bool {
        let about = |kind| self.records.are_on_their_way(kind, &(id.0..=id.0));
        about(Kind::Service) || about(Kind::Scale)
    }

    /// When it is this node's turn: `rank` of so many candidates.
    fn due(
        &self,
        place: Place,
        spec: &ServiceSpec,
        (rank, candidates): (usize, usize),
        slot: Open,
        at: Instant,
    ) -> Instant {
        let given_up = self.slots.takeovers.failures_before(place, at).is_some();
        let rank = if given_up { rank + candidates } else { rank };
        let opens = self.view.opens_at(place, spec, slot, self.settings.fence_wait, at);
        let known = self.records.doubt_ended().filter(|_| spec.runs_once()).unwrap_or_default();
        opens.max(known) + self.settings.stagger * rank as u64
    }

    /// Whether a new task of the service could begin here. It could not where a secret, a config or a network is gone,
    /// which is possible when the two sides of a partition go on alone, and where the runtime has no networks. What runs
    /// elsewhere goes on then: who took it over would wait, and relieve nobody of anything else meanwhile.
    pub(crate) fn has_what_it_needs(&self, id: ServiceId) -> bool {
        let service = self.view.services().get(id);
        let Some((service, spec)) = service.and_then(|s| Some((s, s.active()?))) else {
            return false;
        };
        let files = Reference::all(&service.task_template).unwrap_or_default();
        let on_networks = !spec.networks.is_empty() || spec.is_reached_by_all();
        let networks = self.view.networks();
        let usable = |id| {
            networks.get(id).is_some_and(|found| found.unusable.is_none())
                || networks.apart().contains_key(&id)
        };
        files.iter().all(|file| self.view.assets().get(file.kind, file.id).is_some())
            && spec.networks.iter().all(|attachment| usable(attachment.network))
            && (!on_networks || self.peers.profile().has_networks())
    }

    pub(crate) fn reliefs_under_way(&self) -> usize {
        self.tasks.slots().values().filter(|h| h.relieves.is_some() && !h.is_ready()).count()
    }

    /// Another node may not go on with what it runs of the service.
    pub(crate) fn must_let_go(&self, service: ServiceId, node: NodeId) -> bool {
        let standing = self.view.standing(service);
        standing.is_some_and(|standing| {
            misplaced(self.view.cluster(), &standing.wanted.request, node).is_some()
        })
    }

    /// Whether this node may start what others may be running, and why not.
    fn may_take_over(
        &self,
        service: &Service,
        spec: &ServiceSpec,
        at: Instant,
    ) -> Result<(), String> {
        if self.peers.is_settling() {
            return Err("this node has just started and asks its peers first".to_owned());
        }
        if self.peers.is_leaving() {
            return Err("this node is leaving".to_owned());
        }
        if self.peers.holds_back(at) {
            return Err(
                "this node doubts its own connection and holds back for a few seconds".to_owned()
            );
        }
        let older = service.created.ms <= self.started.wall.0;
        if let Some(unheard) = self.view.members().unheard(self.me, at).next().filter(|_| older) {
            let name = self.node_name(unheard);
            return Err(format!("waiting to hear from {name} what it runs"));
        }
        if spec.partition != Partition::Available && !self.view.members().has_majority() {
            let (alive, all) = self.view.members().quorum();
            return Err(format!(
                "no majority: {alive} of {all} members can be reached from here, and this service starts only where more than half can"
            ));
        }
        Ok(())
    }

    /// Why slots of a service wait, as this node sees it, in the operator's words: for those of which it can
    /// tell.
    pub(crate) fn pending_reasons(&self, service: &Service) -> BTreeMap<u32, String> {
        let one = |text: String| BTreeMap::from([(1, text)]);
        if let Some(other) = service.shadowed_by {
            return one(format!(
                "its name is taken by service {other}, which was created first on another side of a partition: remove one of the two, or create this one again under another name"
            ));
        }
        let spec = match &service.spec {
            Ok(spec) => spec,
            Err(reason) => return one(format!("this node cannot read its spec: {reason}")),
        };
        let Some(standing) = self.view.standing(service.id) else { return BTreeMap::new() };
        let open: Vec<u32> =
            standing.open().filter(|o| o.relieves.is_none()).map(|o| o.index).collect();
        if open.is_empty() {
            return BTreeMap::new();
        }
        let doubt = "asking the other nodes what of this service has ended";
        let known = !spec.runs_once() || !self.doubts_what_ended(self.handled);
        let may = self.may_take_over(service, spec, self.handled);
        if let Err(why) = may.and_then(|()| known.then_some(()).ok_or_else(|| doubt.to_owned())) {
            return open.into_iter().map(|index| (index, why.clone())).collect();
        }
        let all: Vec<u32> = standing.open().map(|o| o.index).collect();
        let request = &standing.wanted.request;
        let plan = plan_orphans(self.view.cluster(), request, standing.roster(), &all);
        let mut reasons: BTreeMap<u32, String> =
            plan.pending.iter().map(|(index, reason)| (*index, reason.to_string())).collect();
        let companions =
            open.iter().filter(|index| service.is_companion_slot(Slot::Index(**index)));
        reasons.extend(
            companions.filter_map(|at| Some((*at, self.why_companion_waits(service, *at)?))),
        );
        let members = self.view.members().count();
        if let Some(spread) = self.view.losses().brake(members, self.handled) {
            let was_held = |index: &u32| {
                let place = Place { service: service.id, slot: Slot::Index(*index) };
                self.view.claims().highest(place) > Epoch(0)
            };
            for index in open.into_iter().filter(was_held) {
                reasons.entry(index).or_insert_with(|| braked(members, spread));
            }
        }
        reasons
    }
}
