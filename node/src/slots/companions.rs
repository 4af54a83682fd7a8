//! Slots that share a replicated volume with another slot, and the owners that they follow.
//!
//! A companion claims its slot only on the recorded writer's host and starts only while the volume is open there. It keeps running
//! when the owner's container restarts or is updated. It stops when the owner's slot leaves the host, so that the final replication
//! round contains its last writes. A job needs no owner: without one it runs on the last writer's host.

use membership::time::Millis;
use placement::admits;

use crate::desired::groups::Group;
use crate::desired::services::Service;
use crate::desired::volumes::mounted;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::slots::case::{LOOK_AGAIN, Look};
use crate::slots::step::Step;
use crate::tasks::edit::Edit;
use crate::tasks::own_slot::{OwnSlot, Run};
use crate::view::affinity::{companion_waits, suits};

/// A companion's first task waits this long. A renamed service can reach this host before the removal of its predecessor does, and
/// must not be taken for a companion of it.
const RENAME_WINDOW: Millis = Millis(2_000);

/// Where the owner's slot is, seen from a host on which a companion holds a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// This host holds the slot. `has_container` is false between attempts and while the data is being fetched.
    Here {
        has_container: bool,
    },
    Leaving,
    Elsewhere,
    /// The group has no owner, or no live host claims its slot.
    Nowhere,
}

/// Whether a companion must stop. `is_superseded`: the records name another host as the writer.
pub(super) fn must_stop(owner: Owner, is_superseded: bool) -> bool {
    match owner {
        Owner::Leaving | Owner::Elsewhere => true,
        // After a network partition two owners may run for a moment. Their claims decide, and the companions follow.
        Owner::Here { has_container: true } => false,
        Owner::Here { has_container: false } | Owner::Nowhere => is_superseded,
    }
}

/// Stops the slot's tasks for good on this host. The claim is released once they are gone.
pub(super) fn depart(own: &OwnSlot, why: &str) -> Vec<Step> {
    if own.hands_over {
        return Vec::new();
    }
    let stop = [Step::StopNext(why.into()), Step::Stop(why.into())];
    stop.into_iter().chain([Step::Edit(Edit::HandOver), Step::LookNext]).collect()
}

impl Node {
    /// Stops the slots of a service that may no longer use their replicated volumes on this host.
    pub(super) fn review_groups(&mut self, look: Look) {
        if look.service.groups.is_empty() {
            return;
        }
        for place in self.tasks.places(look.service.id) {
            let Some(group) = look.service.group_of(place.slot) else { continue };
            if look.service.is_companion_slot(place.slot) {
                self.review_companion(look, place, group);
            } else if group.owner == Some(place) {
                self.review_owner(look, place, group);
            }
        }
    }

    fn owner_of(&self, group: &Group) -> Owner {
        let Some(place) = group.owner else { return Owner::Nowhere };
        if let Some(own) = self.tasks.slots().get(&place) {
            let has_container = own.is_taken();
            return if own.hands_over { Owner::Leaving } else { Owner::Here { has_container } };
        }
        let holder = self.view.standing(place.service).and_then(|it| it.best(place.slot));
        if holder.is_some_and(|node| node != self.me) { Owner::Elsewhere } else { Owner::Nowhere }
    }

    fn review_companion(&mut self, look: Look, place: Place, group: &Group) {
        let Look { service, spec, now } = look;
        let owner = self.owner_of(group);
        let is_superseded = group.tenures.iter().any(|tenure| tenure.writer != self.me);
        if !must_stop(owner, is_superseded) {
            // This node is not woken for claims on a service of which it holds nothing.
            if owner == Owner::Nowhere && group.owner.is_some() {
                self.agenda.at(service.id, now.at + LOOK_AGAIN);
            }
            return;
        }
        let why = format!("volume {} moves to another host", group.name());
        self.decide_own(look, place, |case, own| match &own.outcome {
            None => depart(own, &why),
            // The claim is the only evidence of finished work until the record exists.
            Some(_) if service.ended().contains(place.slot) => vec![Step::Retire],
            Some(end) if spec.mode.is_job() || spec.restart.is_final(end.state) => {
                vec![case.look_soon()]
            }
            Some(_) => vec![Step::Release(why.clone())],
        });
    }

    fn review_owner(&mut self, look: Look, place: Place, group: &Group) {
        let Some(own) = self.tasks.slots().get(&place).filter(|own| !own.hands_over) else {
            return;
        };
        if self.peers.is_settling() {
            return;
        }
        let container = own.run.as_ref().filter(|run| !run.is_ahead());
        if let Some(volume) = container.and_then(|run| self.unfetched(look, place, run, group)) {
            let why = format!("volume {volume} must be fetched from another host first");
            return self.decide_own(look, place, |_, own| depart(own, &why));
        }
        // A former companion may have an older claim than the last owner had, and writer terms must have rising epochs.
        let Some(latest) = group.tenure() else { return };
        let is_joined = group.writer().is_none();
        if own.epoch.0 < latest.epoch && (latest.writer == self.me || is_joined) {
            self.take_step(Step::Claim { relieves: None }, look, place);
        }
        if self.should_join_companions(look, place, group) {
            if self.prepare_move(place, look.now) {
                let why = "this node does not satisfy the constraints of a service that shares its volume";
                self.decide_own(look, place, |_, own| depart(own, why));
            }
            self.agenda.at(place.service, look.now.at + LOOK_AGAIN * 5);
        }
    }

    /// A volume that joined the group while the owner's container was running, and whose data is on another host.
    fn unfetched(&self, look: Look, place: Place, run: &Run, group: &Group) -> Option<String> {
        let (Some(follows), Slot::Index(index)) = (&look.spec.follows, place.slot) else {
            return None;
        };
        let sources = mounted(&run.recipe.template_json);
        let names: Vec<String> =
            sources.filter_map(|source| follows.expand(source, index).ok()).collect();
        let (own, others): (Vec<_>, Vec<_>) =
            group.tenures.iter().partition(|tenure| names.contains(&tenure.volume));
        let foreign = others.into_iter().find(|other| {
            other.writer != self.me && own.iter().all(|tenure| tenure.epoch != other.epoch)
        });
        foreign.map(|tenure| tenure.volume.clone())
    }

    /// Whether a companion cannot run here, and another host that has the data could run the whole group.
    fn should_join_companions(&self, look: Look, place: Place, group: &Group) -> bool {
        let (Some(standing), Slot::Index(index)) = (self.view.standing(place.service), place.slot)
        else {
            return false;
        };
        let unsuited = |companion| !suits(self.view.cluster(), companion, self.me);
        standing.wanted.request.passed_over.contains(&(index, self.me))
            && group.is_written_by(self.me)
            && self.view.companion_requests(group).iter().any(unsuited)
            && self.others_could_run(place, look.spec)
    }

    /// Whether `place` is an owner whose companions still hold slots on this host. It keeps its claim until they are gone.
    pub(super) fn has_companions_here(&self, service: &Service, place: Place) -> bool {
        let group = service.group_of(place.slot);
        let Some(group) = group.filter(|it| it.is_shared && it.owner == Some(place)) else {
            return false;
        };
        let places = group.services.iter().flat_map(|id| self.tasks.places(*id));
        places.filter(|other| *other != place).any(|other| self.is_in(group, other))
    }

    fn is_in(&self, group: &Group, place: Place) -> bool {
        let service = self.view.services().get(place.service);
        let its = service.and_then(|service| service.group_of(place.slot));
        its.is_some_and(|its| its.volumes == group.volumes)
    }

    /// Whether this node may claim the open slot of a companion.
    pub(super) fn may_claim_companion(&self, service: &Service, index: u32) -> bool {
        let (Some(group), Some(standing)) =
            (service.group_of(Slot::Index(index)), self.view.standing(service.id))
        else {
            return false;
        };
        let has_owner = group.owner.is_none() || matches!(self.owner_of(group), Owner::Here { .. });
        let holds = u32::try_from(self.tasks.places(service.id).len()).unwrap_or(u32::MAX);
        has_owner
            && admits(self.view.cluster(), &standing.wanted.request, self.me, index, holds).is_ok()
    }

    /// Holds back the companions of a service until their volumes are open, and wakes the companions of its owners.
    pub(super) fn gate_companions(&mut self, look: Look) {
        let Look { service, now, .. } = look;
        if service.groups.is_empty() {
            return;
        }
        for place in self.tasks.places(service.id) {
            let Some(group) = service.group_of(place.slot) else { continue };
            if !service.is_companion_slot(place.slot) {
                let others = group.services.iter().copied().filter(|id| *id != service.id);
                self.agenda.now(others);
                continue;
            }
            let Some(own) = self.tasks.slots().get(&place) else { continue };
            let queued = own.run.as_ref().filter(|run| run.is_ahead()).map(Run::id);
            let is_new = |run: &Run| run.is_ahead() && now.at < run.since + RENAME_WINDOW;
            let may_be_renamed = own.last.is_none() && own.run.as_ref().is_some_and(is_new);
            let lacks = own.outcome.is_some()
                || may_be_renamed
                || self.tasks.is_going(place)
                || !self.is_open(look, group);
            self.tasks.edit(place, Edit::Volume { lacks, remark: None });
            let Some(task) = queued else { continue };
            if lacks {
                let why = format!("until volume {} is ready on this host", group.name());
                self.tasks.wait_for(place, task, "waiting for its data", &why, now);
            }
            self.agenda.at(service.id, now.at + LOOK_AGAIN);
        }
    }

    fn is_open(&self, look: Look, group: &Group) -> bool {
        // The volumes of a removed service are no longer known, so any of its tasks may have this group's open.
        let is_predecessor = |place: Place| match self.view.services().get(place.service) {
            None => true,
            Some(_) => group.owner.is_none() && self.is_in(group, place),
        };
        if self.tasks.stopping().values().any(|task| is_predecessor(task.place)) {
            return false;
        }
        match group.owner {
            Some(_) => group.volumes.iter().all(|volume| self.is_volume_open(volume)),
            None => group.is_written_by(self.me) && self.is_leased(group, look.spec, look.now),
        }
    }

    /// Why the open slot of a companion is not claimed.
    pub(super) fn why_companion_waits(&self, service: &Service, index: u32) -> Option<String> {
        let group = service.group_of(Slot::Index(index))?;
        let request = &self.view.standing(service.id)?.wanted.request;
        let owner = group.owner.and_then(|place| self.view.services().get(place.service));
        let host = match group.owner {
            Some(place) => self.view.standing(place.service).and_then(|it| it.best(place.slot)),
            None => group.writer(),
        };
        let owner = owner.map(Service::name);
        Some(companion_waits(self.view.cluster(), request, &group.name(), owner, host))
    }
}
