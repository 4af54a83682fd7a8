//! Reconciles one service: compares the tasks that should run on this node with those that do.
//!
//! Each pass plans from scratch, from the view, the records and the claims. Only the time since a slot became open is
//! remembered. The order of the steps matters: first release slots that are no longer this node's, then claim new ones,
//! then ensure that the owned slots run.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::time::{Millis, Now};
use placement::{misplaced, plan};
use shoal_model::reason::Stop;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::{Mode, Partition, ServiceSpec};

use crate::desired::services::Service;
use crate::env::Env;
use crate::slots::attempt::{attempt, reopen};
use crate::slots::companions::gate_companions;
use crate::slots::context::ServicePass;
use crate::slots::lingering::{expire_lingering_claims, release_removed_slot};
use crate::slots::misplaced::{release_misplaced_global, stop_then_release};
use crate::slots::replace::{complete_start_first, replace};
use crate::slots::step::SlotStep;
use crate::slots::takeover::take_global;
use crate::slots::{Reconciler, Slots};
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::occupancy::is_desired;

impl Slots {
    fn forget(&mut self, env: &mut Env, tasks: &mut Tasks, id: ServiceId) {
        self.takeovers.forget_service(id);
        self.rollouts.remove(&id);
        self.exempt_services.remove(&id);
        self.candidate_since.remove(&id);
        self.preempting_since.retain(|slot_id, _| slot_id.service != id);
        self.turn_requests.retain(|slot_id, _| slot_id.service != id);
        self.pending_grants.retain(|(slot_id, _), _| slot_id.service != id);
        self.outdated_members.retain(|slot_id, _| slot_id.service != id);
        self.blocked_at.retain(|slot_id, _| slot_id.service != id);
        env.view.forget_claims(id);
        env.agenda.forget(id);
        tasks.forget_history(id);
    }
}

impl Reconciler<'_> {
    /// Reconciles a service. Returns the reason if it must be rolled back, which the caller does as a command.
    pub(crate) fn reconcile(&mut self, id: ServiceId, now: Now) -> Option<String> {
        // An exited task may have been the last writer of a volume, even if its service is gone.
        self.volumes.note_change();
        self.expire_image_waits(id, now.at);
        let Some(service) = self.env.view.services().snapshot(id) else {
            release_removed_service(self.env, self.tasks, id, now, &Stop::ServiceRemoved);
            self.slots.forget(self.env, self.tasks, id);
            expire_lingering_claims(self.env, self.tasks, self.store, id, now);
            return None;
        };
        // An older service has the same name, so this one must not run.
        if service.shadowed_by.is_some() {
            release_removed_service(self.env, self.tasks, id, now, &Stop::NameTaken);
            expire_lingering_claims(self.env, self.tasks, self.store, id, now);
            return None;
        }
        if self.env.view.is_removed_member(self.env.me) {
            self.release_as_removed_member(&service, now);
            return None;
        }
        // An unreadable spec was probably written by a newer shoal. Leave the running tasks alone.
        let spec = service.spec.as_ref().ok()?;
        expire_lingering_claims(self.env, self.tasks, self.store, id, now);
        let pass = ServicePass { service: &service, spec, now };
        self.apply_fencing(pass);
        self.apply_quota(pass);
        match spec.mode {
            Mode::Replicated => self.reconcile_replicated(pass),
            Mode::Global => self.reconcile_global(pass),
            Mode::ReplicatedJob | Mode::GlobalJob => self.reconcile_job(pass),
        }
        for slot_id in self.tasks.slot_ids(id) {
            self.ensure_running(pass, slot_id);
        }
        if spec.is_member_group {
            self.tasks.slot_ids(id).into_iter().for_each(|slot_id| self.grant_turns(slot_id, now));
        }
        self.apply_start_order(pass);
        gate_companions(self.env, self.tasks, self.volumes, pass);
        if !service.is_companion() {
            self.volume_reconciler().reconcile_volumes(&service, spec, now);
        }
        self.tasks.refresh_files(self.env, &service, spec, now);
        // Job tasks are never rolled out: a change starts a new execution.
        if spec.mode.is_job() { None } else { self.coordinate_rollout(&service, spec, now) }
    }

    /// A member that has not heard of the removal yet would take a released slot at once, so a fenced task stops first.
    fn release_as_removed_member(&mut self, service: &Service, now: Now) {
        if let Some(spec) = service.active().filter(|spec| spec.partition == Partition::Fenced) {
            for slot_id in self.tasks.slot_ids(service.id) {
                self.decide_own_slot(ServicePass { service, spec, now }, slot_id, |_, own_slot| {
                    stop_then_release(own_slot, Stop::HostRemoved)
                });
            }
            if !self.tasks.slot_ids(service.id).is_empty() {
                return;
            }
        }
        release_all(&self.env.view, self.tasks, service.id, now, &Stop::HostRemoved);
    }

    fn reconcile_replicated(&mut self, pass: ServicePass) {
        self.release_surplus(pass);
        self.resolve_claim_conflicts(pass);
        self.review_completions(pass);
        self.review_members(pass);
        self.release_misplaced(pass);
        self.review_bundles(pass);
        self.release_handed_over(pass);
        self.take_open_slots(pass);
    }

    fn reconcile_global(&mut self, pass: ServicePass) {
        let id = pass.service.id;
        let own_slot_id = SlotId { service: id, slot: Slot::Node(self.env.me) };
        for slot_id in self.tasks.slot_ids(id).into_iter().filter(|slot_id| *slot_id != own_slot_id)
        {
            self.apply_step(SlotStep::Release(Stop::NotNeeded), pass, slot_id);
        }
        self.review_completions(pass);
        if self.tasks.slots().contains_key(&own_slot_id) {
            let refusal = misplaced(
                self.env.view.cluster(),
                &self.env.view.request(id, pass.spec),
                self.env.me,
            );
            if !self.outlasts_drain(pass, refusal.as_ref()) {
                self.decide_own_slot(pass, own_slot_id, |cx, own_slot| {
                    release_misplaced_global(cx, own_slot, refusal)
                });
            }
        } else if !pass.service.finished.contains(own_slot_id.slot)
            && pass.service.body.hold.is_none()
        {
            self.decide(pass, own_slot_id, |_, cx| take_global(cx));
        }
    }

    /// Ensures that an owned slot has a task, and that the task is up to date.
    fn ensure_running(&mut self, pass: ServicePass, slot_id: SlotId) {
        self.tasks.mark_dirty();
        if pass.spec.has_stable_members() && !is_desired(pass.spec, slot_id.slot) {
            // It is waiting for its turn in a scale-down.
            return;
        }
        self.decide_own_slot(pass, slot_id, reopen);
        let await_claims_until =
            self.tasks.slots().get(&slot_id).and_then(|own_slot| own_slot.await_claims_until);
        if let Some(until) = await_claims_until.filter(|until| *until > pass.now.at) {
            self.env.agenda.at(slot_id.service, until);
        }
        self.review_watches(pass, slot_id);
        let find_conflict = |reconciler: &Self| {
            let run = reconciler.tasks.run(slot_id)?;
            reconciler.networking.address_conflict(&reconciler.env.view, &run.addresses)
        };
        self.decide(pass, slot_id, |reconciler, cx| {
            let own_slot = reconciler.tasks.slots().get(&slot_id);
            own_slot.map_or_else(Vec::new, |own_slot| {
                complete_start_first(cx, own_slot, || find_conflict(reconciler).is_some())
            })
        });
        let conflict = find_conflict(self);
        self.decide_own_slot(pass, slot_id, |cx, own_slot| match &own_slot.run {
            _ if own_slot.outcome.is_some() => Vec::new(),
            Some(run) => replace(cx, own_slot, run, conflict),
            None => attempt(cx, own_slot),
        });
    }
}

/// Releases all slots of a service that no node should run.
fn release_removed_service(
    env: &mut Env,
    tasks: &mut Tasks,
    id: ServiceId,
    now: Now,
    reason: &Stop,
) {
    let grace = grace(&env.view, id);
    for slot_id in tasks.slot_ids(id) {
        release_removed_slot(env, tasks, slot_id, now, reason, grace);
    }
    release_all(&env.view, tasks, id, now, reason);
}

pub(super) fn release_all(view: &View, tasks: &mut Tasks, id: ServiceId, now: Now, reason: &Stop) {
    let grace = grace(view, id);
    for slot_id in tasks.slot_ids(id) {
        tasks.release(slot_id, now, reason, grace);
    }
    for slot_id in tasks.retained_slot_ids(id) {
        tasks.remove_retained(slot_id);
    }
}

fn grace(view: &View, id: ServiceId) -> Millis {
    view.services()
        .get(id)
        .and_then(|service| service.spec.as_ref().ok())
        .map_or(Millis(10_000), |spec| spec.stop_grace)
}

/// Whether a slot whose container was exited or stopping when this process found it may have been taken over, by a
/// node that has not reported its claims yet. Apparent orphans are handled likewise in [`Reconciler::take_open_slots`].
pub(crate) fn may_run_elsewhere(env: &Env, tasks: &Tasks, slot_id: SlotId, now: Now) -> bool {
    let is_recovered = tasks.slots().get(&slot_id).is_some_and(|own_slot| own_slot.recovered);
    // No other node can take the slot of a global service.
    let can_move = matches!(slot_id.slot, Slot::Index(_));
    is_recovered && can_move && env.view.members().unheard(env.me, now.at).next().is_some()
}

/// Whether a node other than this one could take the slot.
pub(crate) fn others_could_run(env: &Env, slot_id: SlotId, spec: &ServiceSpec) -> bool {
    let Slot::Index(index) = slot_id.slot else { return false };
    let occupancy = env.view.occupancy(slot_id.service);
    let mut request = occupancy.map_or_else(
        || env.view.request(slot_id.service, spec),
        |occupancy| occupancy.desired.request.clone(),
    );
    request.passed_over.insert((index, env.me));
    // The other replicas matter only for a limit per host.
    let holders = match occupancy {
        Some(occupancy) if request.max_per_node.is_some() => occupancy.other_holders(index),
        _ => BTreeMap::new(),
    };
    let placement = plan(env.view.cluster(), &request, &holders, &[index]);
    !placement.choices.is_empty()
}
