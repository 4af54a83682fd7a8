//! Replicas on a host that may not run them any more: a label of the node went, or the service got another constraint.
//!
//! Where another host can take such a slot it does, and the old replica stops when the new one is ready. Where none can, and the
//! node's labels are the reason, the replica is stopped all the same, as in Swarm: a constraint says where something must not be.
//! The slot then waits, with the reason. Where only the service's last update is, the replica goes on and says so: a label with a
//! typing error would else stop the whole service. On a host that is only being drained it goes on until somebody can take it.

use membership::id::{NodeId, ServiceId};
use membership::time::Instant;
use placement::{Refusal, misplaced, plan_orphans};

use crate::desired::services::Service;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::slots::case::{Case, LOOK_AGAIN, Look};
use crate::slots::companions::depart;
use crate::slots::step::Step;
use crate::spec::{Mode, ServiceSpec};
use crate::tasks::own_slot::{NO_HOST, OwnSlot};
use crate::view::View;
use crate::view::standing::Open;
use crate::view::to_placement::request;

/// So many staggers an operator has to give the label to another host, before what runs is stopped.
const PATIENCE: u64 = 2;

/// A constraint keeps the service from this node: nothing of it is begun here.
pub(crate) fn is_forbidden(view: &View, service: &Service, me: NodeId) -> bool {
    let spec = service.active();
    let refusal = spec.and_then(|spec| misplaced(view.cluster(), &request(service.id, spec), me));
    refusal.is_some_and(|refusal| !matches!(refusal, Refusal::Closed(_)))
}

/// Stops first and lets go then: two tasks of the slot at a time would do its work twice, or write the same data.
pub(super) fn stop_then_release(own: &OwnSlot, reason: &str) -> Vec<Step> {
    let why = format!("this node {reason}");
    if own.run.as_ref().is_some_and(|run| !run.is_ahead()) {
        return vec![Step::Stop(why)];
    }
    Vec::from_iter(own.waits_for.is_none().then_some(Step::Release(why)))
}

/// Nobody takes a global service's slot over. What has ended for good is still told of.
pub(super) fn leave_global(case: &Case, own: &OwnSlot, refusal: Option<Refusal>) -> Vec<Step> {
    let over = own.outcome.as_ref().is_some_and(|end| case.spec.restart.is_final(end.state));
    Vec::from_iter(refusal.filter(|_| !over).map(|why| Step::Release(format!("this node {why}"))))
}

/// A replica that no other host can take, from `due` on.
pub(super) fn leave_stuck(case: &Case, refusal: &Refusal, due: Instant, excused: bool) -> Step {
    if case.at < due {
        Step::LookAgain(due)
    } else if excused {
        Step::Remark(NO_HOST, true)
    } else {
        Step::Release(format!("this node {refusal}, and no other can take it"))
    }
}

impl Node {
    pub(super) fn leave_forbidden(&mut self, look: Look) {
        let Look { service, spec, now } = look;
        let Some(standing) = self.view.standing(service.id) else { return };
        let request = standing.wanted.request.clone();
        let Some(refusal) = misplaced(self.view.cluster(), &request, self.me) else {
            if self.slots.excused.remove(&service.id).is_some() {
                for place in self.tasks.places(service.id) {
                    self.take_step(Step::Remark(NO_HOST, false), look, place);
                }
            }
            return;
        };
        if spec.runs_once() {
            for place in self.tasks.places(service.id) {
                self.decide_own(look, place, |_, own| match own.outcome {
                    None => stop_then_release(own, &refusal.to_string()),
                    Some(_) => Vec::new(),
                });
            }
            return;
        }
        if spec.follows.is_some() {
            self.leave_with_volume(look, &refusal);
            return;
        }
        // What others could take is known when they have been heard.
        let unheard = self.view.members().unheard(self.me, now.at).next().is_some();
        if matches!(refusal, Refusal::Closed(_)) || self.peers.is_settling() || unheard {
            return;
        }
        let open: Vec<Open> = standing.open().collect();
        let mine = |open: &&Open| open.relieves == Some(self.me);
        if !open.iter().any(|open| mine(&open)) {
            return;
        }
        let slots: Vec<u32> = open.iter().map(|open| open.index).collect();
        let plan = plan_orphans(self.view.cluster(), &request, standing.roster(), &slots);
        let stuck = open.iter().filter(mine).filter(|open| plan.pending.contains_key(&open.index));
        let stuck: Vec<Open> = stuck.copied().collect();
        for open in stuck {
            let due = open.since + self.settings.stagger * PATIENCE;
            let place = Place { service: service.id, slot: Slot::Index(open.index) };
            let excused = now.at >= due && self.is_excused(service);
            self.decide(look, place, |_, case| vec![leave_stuck(case, &refusal, due, excused)]);
        }
    }

    /// Whether nothing but updates of the service keeps it from this node, since this node's labels were set.
    fn is_excused(&mut self, service: &Service) -> bool {
        let Some(known) = self.view.members().get(self.me) else { return false };
        let labelled = known.settings.stamp;
        if self.slots.excused.get(&service.id) == Some(&labelled) {
            return true;
        }
        let allowed = |spec: &ServiceSpec| {
            misplaced(self.view.cluster(), &request(service.id, spec), self.me).is_none()
        };
        let before = service.previous().and_then(|spec| ServiceSpec::parse(&spec).ok());
        let excused = labelled < service.stamp && before.as_ref().is_some_and(allowed);
        if excused {
            self.slots.excused.insert(service.id, labelled);
        }
        excused
    }

    /// What is to be said of an update whose constraints no node satisfies.
    pub(crate) fn nowhere(
        &self,
        id: ServiceId,
        old: Option<&ServiceSpec>,
        new: &ServiceSpec,
    ) -> Option<String> {
        let other = old.is_some_and(|old| old.constraints != new.constraints);
        let is_replicated = new.follows.is_some() || old.is_some_and(|old| old.follows.is_some());
        if !other || new.mode != Mode::Replicated || new.runs_once() || is_replicated {
            return None;
        }
        let (cluster, request) = (self.view.cluster(), request(id, new));
        let fits = |id| {
            let refusal = misplaced(cluster, &request, id);
            refusal.is_none_or(|refusal| matches!(refusal, Refusal::Closed(_)))
        };
        (!cluster.hosts().any(|host| fits(host.id)))
            .then(|| "no node satisfies the constraints: what runs goes on where it is, and nothing new is started".to_owned())
    }

    /// The task stops before the next one begins, for both write the same data. So it goes on until a host can take it that has
    /// the data, or until it is certain that there will be none.
    fn leave_with_volume(&mut self, look: Look, refusal: &Refusal) {
        let Look { service, spec, now } = look;
        let Some(standing) = self.view.standing(service.id) else { return };
        let wanted = standing.wanted.request.clone();
        let cluster = self.view.cluster();
        let fits = |id| id != self.me && misplaced(cluster, &wanted, id).is_none();
        // One that is down may come back; one that has left will not.
        let belongs = |id| self.view.members().get(id).is_some_and(|known| known.belongs());
        let some_fit = cluster.hosts().any(|host| fits(host.id) && belongs(host.id));
        let copies = spec.follows.as_ref().is_some_and(|follows| follows.copies > 0);
        let waits = matches!(refusal, Refusal::Closed(_)) || copies && some_fit;
        for place in self.tasks.places(service.id) {
            if service.is_companion_slot(place.slot) {
                // On a drained host it leaves with its owner.
                if !matches!(refusal, Refusal::Closed(_)) {
                    let why = format!("this node {refusal}");
                    self.decide_own(look, place, |_, own| depart(own, &why));
                }
                continue;
            }
            let stays = waits && !self.others_could_run(place, spec);
            let stays = stays || !self.prepare_move(place, now);
            let is_shared = service.group_of(place.slot).is_some_and(|group| group.is_shared);
            self.decide_own(look, place, |_, own| match stays {
                true => vec![Step::LookAgain(now.at + LOOK_AGAIN * 5)],
                false if is_shared => depart(own, &format!("this node {refusal}")),
                false => stop_then_release(own, &refusal.to_string()),
            });
        }
    }
}
