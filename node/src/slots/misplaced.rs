//! Replicas on a host that may not run them any more: a label of the node went, or the service got another constraint.
//!
//! Where another host can take such a slot it does, and the old replica stops when the new one is ready. Where none can, and the
//! node's labels are the reason, the replica is stopped all the same, as in Swarm: a constraint says where something must not be.
//! The slot then waits, with the reason. Where only the service's last update is, the replica goes on and says so: a label with a
//! typing error would else stop the whole service. On a host that is only being drained it goes on until somebody can take it.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::time::Now;
use placement::{Refusal, misplaced, plan, plan_orphans};

use crate::desired::services::Service;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::slots::reconcile::LOOK_AGAIN;
use crate::spec::{Mode, ServiceSpec};
use crate::tasks::own_slot::NO_HOST;
use crate::view::View;
use crate::view::standing::Open;
use crate::view::to_placement::request;

/// So many staggers an operator has to give the label to another host, before what runs is stopped.
const PATIENCE: u64 = 2;

/// A constraint keeps the service from this node: nothing of it is begun here.
pub(crate) fn is_forbidden(view: &View, service: &Service, me: NodeId) -> bool {
    let spec = service.active();
    let refusal = spec.and_then(|spec| misplaced(&view.cluster, &request(service.id, spec), me));
    refusal.is_some_and(|refusal| !matches!(refusal, Refusal::Closed(_)))
}

impl Node {
    pub(crate) fn leave_forbidden(&mut self, service: &Service, spec: &ServiceSpec, now: Now) {
        let Some(standing) = self.view.standing(service.id) else { return };
        let request = standing.wanted.request.clone();
        let Some(refusal) = misplaced(&self.view.cluster, &request, self.me) else {
            if self.excused.remove(&service.id).is_some() {
                for place in self.tasks.places(service.id) {
                    self.tasks.remark(place, NO_HOST, false);
                }
            }
            return;
        };
        if spec.runs_once() {
            for place in self.tasks.places(service.id) {
                if self.tasks.slots.get(&place).is_some_and(|held| held.outcome.is_none()) {
                    self.leave_job_slot(place, &refusal.to_string(), spec, now);
                }
            }
            return;
        }
        if spec.follows.is_some() {
            self.leave_with_volume(service, spec, &refusal, now);
            return;
        }
        // What others could take is known when they have been heard.
        let unheard = self.view.members.unheard(self.me, now.at).next().is_some();
        if matches!(refusal, Refusal::Closed(_)) || self.settling.on() || unheard {
            return;
        }
        let open: Vec<Open> = standing.open().collect();
        let mine = |open: &&Open| open.relieves == Some(self.me);
        if !open.iter().any(|open| mine(&open)) {
            return;
        }
        let slots: Vec<u32> = open.iter().map(|open| open.index).collect();
        let plan = plan_orphans(&self.view.cluster, &request, standing.roster(), &slots);
        let stuck = open.iter().filter(mine).filter(|open| plan.pending.contains_key(&open.index));
        let stuck: Vec<Open> = stuck.copied().collect();
        let why = format!("this node {refusal}, and no other can take it");
        for open in stuck {
            let due = open.since + self.settings.stagger * PATIENCE;
            if now.at < due {
                self.look_again(service.id, due);
                continue;
            }
            let place = Place { service: service.id, slot: Slot::Index(open.index) };
            if self.is_excused(service) {
                self.tasks.remark(place, NO_HOST, true);
            } else {
                self.tasks.release(place, now, &why, spec.stop_grace);
            }
        }
    }

    /// Whether nothing but updates of the service keeps it from this node, since this node's labels were set.
    fn is_excused(&mut self, service: &Service) -> bool {
        let Some(known) = self.view.members.get(self.me) else { return false };
        let labelled = known.settings.stamp;
        if self.excused.get(&service.id) == Some(&labelled) {
            return true;
        }
        let allowed = |spec: &ServiceSpec| {
            misplaced(&self.view.cluster, &request(service.id, spec), self.me).is_none()
        };
        let before = service.previous().and_then(|spec| ServiceSpec::parse(&spec).ok());
        let excused = labelled < service.stamp && before.as_ref().is_some_and(allowed);
        if excused {
            self.excused.insert(service.id, labelled);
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
        if !other || new.mode != Mode::Replicated || new.runs_once() || new.follows.is_some() {
            return None;
        }
        let (cluster, request) = (&self.view.cluster, request(id, new));
        let fits = |id| {
            let refusal = misplaced(cluster, &request, id);
            refusal.is_none_or(|refusal| matches!(refusal, Refusal::Closed(_)))
        };
        (!cluster.hosts().any(|host| fits(host.id)))
            .then(|| "no node satisfies the constraints: what runs goes on where it is, and nothing new is started".to_owned())
    }

    /// The task stops before the next one begins, for both write the same data. So it goes on until a host can take it that has
    /// the data, or until it is certain that there will be none.
    fn leave_with_volume(
        &mut self,
        service: &Service,
        spec: &ServiceSpec,
        refusal: &Refusal,
        now: Now,
    ) {
        let Some(standing) = self.view.standing(service.id) else { return };
        let wanted = standing.wanted.request.clone();
        let cluster = &self.view.cluster;
        let fits = |id| id != self.me && misplaced(cluster, &wanted, id).is_none();
        // One that is down may come back; one that has left will not.
        let belongs = |id| self.view.members.get(id).is_some_and(|known| known.belongs());
        let some_fit = cluster.hosts().any(|host| fits(host.id) && belongs(host.id));
        let copies = spec.follows.as_ref().is_some_and(|follows| follows.copies > 0);
        let waits = matches!(refusal, Refusal::Closed(_)) || copies && some_fit;
        for place in self.tasks.places(service.id) {
            let Slot::Index(index) = place.slot else { continue };
            let mut request = wanted.clone();
            request.passed_over.insert((index, self.me));
            let others = plan(&self.view.cluster, &request, &BTreeMap::new(), &[index]);
            if others.choices.is_empty() && waits {
                self.look_again(service.id, now.at + LOOK_AGAIN * 5);
            } else {
                self.leave_job_slot(place, &refusal.to_string(), spec, now);
            }
        }
    }
}
