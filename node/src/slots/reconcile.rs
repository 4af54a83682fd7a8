//! Reconciles one service: compares the tasks that should run on this node with those that do.
//!
//! Each pass plans from scratch, from the view, the records and the claims. Only the time since a slot became open is
//! remembered. The order of the steps matters: first release slots that are no longer this node's, then claim new ones,
//! then ensure that the owned slots run.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::time::{Millis, Now};
use placement::{misplaced, plan};

use crate::node::Node;
use crate::slot::{Slot, SlotId};
use crate::slots::attempt::{attempt, reopen};
use crate::slots::context::ServicePass;
use crate::slots::misplaced::release_misplaced_global;
use crate::slots::replace::replace;
use crate::slots::step::Step;
use crate::slots::takeover::take_global;
use crate::spec::{Mode, ServiceSpec};
use crate::view::occupancy::is_desired;
use crate::view::to_placement::request;

impl Node {
    /// Reconciles a service. Returns the reason if it must be rolled back, which the caller does as a command.
    pub(crate) fn reconcile(&mut self, id: ServiceId, now: Now) -> Option<String> {
        // An exited task may have been the last writer of a volume, even if its service is gone.
        self.volumes.note_change();
        let Some(service) = self.view.services().get(id).cloned() else {
            self.release_removed_service(id, now, "its service was removed");
            self.forget(id);
            self.expire_lingering_claims(id, now);
            return None;
        };
        if service.shadowed_by.is_some() {
            self.release_removed_service(id, now, "an older service has its name");
            self.expire_lingering_claims(id, now);
            return None;
        }
        if self.view.is_removed_member(self.me) {
            self.release_all(id, now, "this node was removed from the cluster");
            return None;
        }
        // An unreadable spec was probably written by a newer shoal. Leave the running tasks alone.
        let spec = service.spec.clone().ok()?;
        self.expire_lingering_claims(id, now);
        let pass = ServicePass { service: &service, spec: &spec, now };
        self.fence(pass);
        match spec.mode {
            Mode::Replicated => self.reconcile_replicated(pass),
            Mode::Global => self.reconcile_global(pass),
            Mode::ReplicatedJob | Mode::GlobalJob => self.reconcile_job(pass),
        }
        for slot_id in self.tasks.slot_ids(id) {
            self.ensure_running(pass, slot_id);
        }
        self.gate_companions(pass);
        if !service.is_companion() {
            self.reconcile_volumes(&service, &spec, now);
        }
        self.refresh_files(&service, &spec, now);
        // Job tasks are never rolled out: a change starts a new execution.
        if spec.mode.is_job() { None } else { self.coordinate_rollout(&service, &spec, now) }
    }

    /// Releases all slots of a service that no node should run.
    fn release_removed_service(&mut self, id: ServiceId, now: Now, reason: &str) {
        let grace = self.grace(id);
        for slot_id in self.tasks.slot_ids(id) {
            self.release_removed_slot(slot_id, now, reason, grace);
        }
        self.release_all(id, now, reason);
    }

    pub(super) fn release_all(&mut self, id: ServiceId, now: Now, reason: &str) {
        let grace = self.grace(id);
        for slot_id in self.tasks.slot_ids(id) {
            self.tasks.release(slot_id, now, reason, grace);
        }
        for slot_id in self.tasks.retained_slot_ids(id) {
            self.tasks.remove_retained(slot_id);
        }
    }

    fn forget(&mut self, id: ServiceId) {
        self.slots.takeovers.forget_service(id);
        self.slots.rollouts.remove(&id);
        self.slots.exempt.remove(&id);
        self.view.forget_claims(id);
        self.agenda.forget(id);
        self.tasks.forget_history(id);
    }

    fn grace(&self, id: ServiceId) -> Millis {
        self.view
            .services()
            .get(id)
            .and_then(|s| s.spec.as_ref().ok())
            .map_or(Millis(10_000), |spec| spec.stop_grace)
    }

    fn reconcile_replicated(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        for slot_id in self.tasks.slot_ids(service.id) {
            if !is_desired(spec, slot_id.slot) {
                self.release_removed_slot(
                    slot_id,
                    now,
                    "no longer needed: scaled down",
                    spec.stop_grace,
                );
            }
        }
        self.resolve_claim_conflicts(pass);
        self.review_completions(pass);
        self.release_misplaced(pass);
        self.review_groups(pass);
        self.release_handed_over(pass);
        self.take_open_slots(pass);
    }

    fn reconcile_global(&mut self, pass: ServicePass) {
        let id = pass.service.id;
        let own_id = SlotId { service: id, slot: Slot::Node(self.me) };
        for slot_id in self.tasks.slot_ids(id).into_iter().filter(|slot_id| *slot_id != own_id) {
            self.apply_step(Step::Release("no longer needed".into()), pass, slot_id);
        }
        self.review_completions(pass);
        if self.tasks.slots().contains_key(&own_id) {
            let refusal = misplaced(self.view.cluster(), &request(id, pass.spec), self.me);
            self.decide_own(pass, own_id, |cx, own| release_misplaced_global(cx, own, refusal));
        } else if !pass.service.finished.contains(own_id.slot) {
            self.decide(pass, own_id, |_, cx| take_global(cx));
        }
    }

    /// Ensures that an owned slot has a task, and that the task is up to date.
    fn ensure_running(&mut self, pass: ServicePass, slot_id: SlotId) {
        self.tasks.mark_dirty();
        self.decide_own(pass, slot_id, reopen);
        let conflict =
            self.tasks.run(slot_id).and_then(|run| self.address_conflict(&run.addresses));
        self.decide_own(pass, slot_id, |cx, own| match &own.run {
            _ if own.outcome.is_some() => Vec::new(),
            Some(run) => replace(cx, own, run, conflict),
            None => attempt(cx, own),
        });
    }

    /// Whether a slot whose container was exited or stopping when this process found it may have been taken over, by a
    /// node that has not reported its claims yet. Apparent orphans are handled likewise in [`Node::take_open_slots`].
    pub(crate) fn may_run_elsewhere(&self, slot_id: SlotId, now: Now) -> bool {
        let recovered = self.tasks.slots().get(&slot_id).is_some_and(|own| own.recovered);
        let shared = matches!(slot_id.slot, Slot::Index(_));
        recovered && shared && self.view.members().unheard(self.me, now.at).next().is_some()
    }

    /// Whether a node other than this one could take the slot.
    pub(crate) fn others_could_run(&self, slot_id: SlotId, spec: &ServiceSpec) -> bool {
        let Slot::Index(index) = slot_id.slot else { return false };
        let occupancy = self.view.occupancy(slot_id.service);
        let mut request = occupancy.map_or_else(
            || request(slot_id.service, spec),
            |occupancy| occupancy.desired.request.clone(),
        );
        request.passed_over.insert((index, self.me));
        let others = plan(self.view.cluster(), &request, &BTreeMap::new(), &[index]);
        !others.choices.is_empty()
    }
}
