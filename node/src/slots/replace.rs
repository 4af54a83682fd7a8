//! Replacing one task of this node that is out of date, once its rollout permits: start-first beside the old
//! one, or stop-first as soon as what the new one needs is on this host.

use membership::member::Resources;
use membership::time::{Millis, Now};

use crate::desired::services::Service;
use crate::network::addresses::Trouble;
use crate::node::Node;
use crate::slot::Place;
use crate::slots::reconcile::LOOK_AGAIN;
use crate::spec::{Partition, ServiceSpec, reservation_of};
use crate::tasks::own_slot::{NO_ROOM, Run, Stage};

/// How soon it is looked again whether some host has room for an update.
const ROOM_AGAIN: Millis = Millis(5_000);

impl Node {
    /// A task whose address turned out to be another node's too is replaced: by one beside it, where its engine's
    /// network stays and no port is in the way.
    pub(crate) fn readdress(
        &mut self,
        place: Place,
        service: &Service,
        spec: &ServiceSpec,
        now: Now,
    ) -> bool {
        let Some(own) = self.tasks.slots.get(&place) else { return false };
        let Some(run) = own.run.as_ref().filter(|_| own.next.is_none()) else { return false };
        // The work of a job is not begun anew for it.
        let Some(trouble) = self.trouble(&run.addresses).filter(|_| !spec.mode.is_job()) else {
            return false;
        };
        if now.at < own.not_before {
            return true;
        }
        let beside = spec.host_ports.iter().all(|port| port.published == 0);
        if trouble == Trouble::Lost && beside && !run.is_ahead() {
            self.tasks.attempt(place, service, now, &mut self.rng, true);
            return true;
        }
        let Some(own) = self.tasks.slots.get_mut(&place) else { return false };
        let Some(run) = own.run.take() else { return false };
        own.unready_since = now.at;
        if !run.is_ahead() {
            own.waits_for = Some(run.id());
            own.last = Some(run.status.clone());
        }
        let why = "its address is used by another node too";
        self.tasks.stop_run(place, run, now, why, spec.stop_grace);
        self.dirty.insert(place.service);
        true
    }

    /// What the service asks for since its update may be more than is left here beside all else: another node takes the slot
    /// then. Where none can, the old task runs on, and says why.
    fn has_no_room_for_new(&mut self, place: Place, spec: &ServiceSpec, now: Now) -> bool {
        let Some(own) = self.tasks.slots.get(&place).filter(|own| own.next.is_none()) else {
            return false;
        };
        let Some(run) = &own.run else { return false };
        let mut asks = spec.clone();
        // Where more runs already than the node says that it holds, what asks for no more than before is not to blame.
        let before = reservation_of(&run.recipe.template_json);
        let (cpu, memory) = (spec.reservation.cpu_milli, spec.reservation.memory_bytes);
        if cpu <= before.cpu_milli && memory <= before.memory_bytes {
            asks.reservation = Resources::default();
        }
        if self.has_room(place, &asks) {
            return false;
        }
        let begun = !run.is_ahead();
        if begun && self.will_have_room(place, &asks) {
            self.look_again(place.service, now.at + LOOK_AGAIN);
            return true;
        }
        if begun && !self.others_could_run(place, spec) {
            self.tasks.remark(place, NO_ROOM, true);
            self.look_again(place.service, now.at + ROOM_AGAIN);
            return true;
        }
        let reason = "has no room for what it asks for now";
        if spec.follows.is_some() {
            // It stops before it begins elsewhere, for both write the same data.
            self.leave_job_slot(place, reason, spec, now);
        } else {
            self.tasks.release(place, now, &format!("this node {reason}"), spec.stop_grace);
        }
        self.dirty.insert(place.service);
        true
    }

    /// Rolling update of one slot: stop-first, or start-first beside the old task.
    pub(crate) fn replace_outdated(
        &mut self,
        place: Place,
        service: &Service,
        spec: &ServiceSpec,
        permitted: bool,
        now: Now,
    ) {
        let Some(own) = self.tasks.slots.get_mut(&place) else { return };
        let outdated = |run: &Run| run.recipe.template != spec.template;
        if let Some(next) = own.next.take_if(|next| outdated(next)) {
            self.tasks.stop_run(place, next, now, "overtaken by a newer update", spec.stop_grace);
        }
        let Some(own) = self.tasks.slots.get_mut(&place) else { return };
        if !permitted || !own.run.as_ref().is_some_and(outdated) {
            self.tasks.remark(place, NO_ROOM, false);
            return;
        }
        // Where it may not be started anew it is not stopped for something new either.
        if spec.partition != Partition::Available && !self.view.members.has_majority() {
            return;
        }
        if self.has_no_room_for_new(place, spec, now) {
            return;
        }
        let Some(own) = self.tasks.slots.get_mut(&place) else { return };
        let back = service.rollout.as_ref().is_some_and(|r| r.state.is_back());
        let config = if back { spec.rollback } else { spec.update };
        let beside = config.start_first && spec.host_ports.iter().all(|p| p.published == 0);
        let runs = own.run.as_ref().is_some_and(|run| !run.is_ahead());
        if runs {
            // Failures of the old template neither delay the first attempt of the new nor count against it.
            let failed_before = own.last.as_ref().is_some_and(|l| l.template == spec.template);
            if own.next.is_none() && !failed_before {
                own.failures = 0;
                own.failed_at.clear();
                own.not_before = now.at;
            }
            if own.next.is_none() && now.at >= own.not_before && (beside || self.tasks.engine_ok) {
                self.tasks.attempt(place, service, now, &mut self.rng, true);
                if !beside {
                    self.tasks.prepare(place, service, now);
                }
            }
        }
        let Some(own) = self.tasks.slots.get_mut(&place) else { return };
        if beside && runs {
            // The spec may have turned from stop-first meanwhile.
            if let Some(next) = own.next.as_mut().filter(|next| next.is_ahead()) {
                next.stage = Stage::Queued;
            }
            return;
        }
        // Stop-first: not before what the new one needs is here. What was never started is replaced at once.
        let prepared = own.next.as_ref().is_some_and(|next| next.stage == Stage::Prepared);
        if runs && !prepared {
            return;
        }
        let Some(run) = own.run.take() else { return };
        own.failures = 0;
        own.unready_since = now.at;
        if runs {
            own.waits_for = Some(run.id());
            own.last = Some(run.status.clone());
        }
        own.run = own.next.take().map(|next| Run { stage: Stage::Queued, ..next });
        self.tasks.stop_run(place, run, now, "replaced by a newer task", spec.stop_grace);
        self.dirty.insert(place.service);
    }
}
