//! Replicas on a host that may no longer run them, because a node label was removed or the service's constraints
//! changed.
//!
//! If another host can take such a slot, it does, and the old replica stops when the new one is ready. If none can and
//! the node's labels are the cause, the replica is stopped anyway, as in Swarm, because a constraint defines where a
//! task must not run. The slot then stays pending, with the reason. If the only cause is the service's last update, the
//! replica keeps running and reports that; otherwise a typo in a label would stop the entire service. On a host that is
//! merely draining, the replica runs until another host can take it.

use membership::id::{NodeId, ServiceId};
use membership::time::Instant;
use placement::{Refusal, misplaced, plan_orphans};
use shoal_model::reason::{Remark, Stop};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::{Mode, ServiceSpec};

use crate::desired::services::Service;
use crate::env::Env;
use crate::slots::companions::depart;
use crate::slots::context::{RECHECK_DELAY, ServicePass, SlotContext};
use crate::slots::reconcile::others_could_run;
use crate::slots::step::SlotStep;
use crate::slots::{Reconciler, Slots};
use crate::tasks::own_slot::OwnSlot;
use crate::view::View;
use crate::view::occupancy::{OpenSlot, is_desired};
use crate::view::to_placement::request;

/// The time, in takeover delays, that an operator has to put the label on another host before the replica is stopped.
const LABEL_GRACE_DELAYS: u64 = 2;

/// Whether a constraint excludes this node, so that no task of the service may start here.
pub(crate) fn is_forbidden(view: &View, service: &Service, me: NodeId) -> bool {
    let spec = service.active();
    let refusal =
        spec.and_then(|spec| misplaced(view.cluster(), &view.request(service.id, spec), me));
    refusal.is_some_and(|refusal| !matches!(refusal, Refusal::Closed(_)))
}

/// Stops the task before releasing the slot, because two concurrent tasks would duplicate its work or write the same
/// data.
pub(super) fn stop_then_release(own_slot: &OwnSlot, reason: Stop) -> Vec<SlotStep> {
    if own_slot.run.as_ref().is_some_and(|run| !run.is_unstarted()) {
        return vec![SlotStep::Stop(reason)];
    }
    Vec::from_iter(own_slot.waits_for.is_none().then_some(SlotStep::Release(reason)))
}

/// Releases a misplaced slot of a global service, which no other node takes over. A permanently completed slot stays
/// claimed.
pub(super) fn release_misplaced_global(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    refusal: Option<Refusal>,
) -> Vec<SlotStep> {
    let is_final = own_slot.outcome.as_ref().is_some_and(|end| cx.spec.restart.is_final(end.state));
    Vec::from_iter(
        refusal.filter(|_| !is_final).map(|refusal| SlotStep::Release(Stop::from(&refusal))),
    )
}

/// Releases a replica that no other host can take, once `due` has passed. With `is_exempt`, only an update of the
/// service excludes this host, and the replica keeps running with a remark.
pub(super) fn release_unplaceable(
    cx: &SlotContext,
    refusal: &Refusal,
    due: Instant,
    is_exempt: bool,
) -> SlotStep {
    if cx.at < due {
        SlotStep::RecheckAt(due)
    } else if is_exempt {
        SlotStep::Remark(Remark::UpdateLacksHost, true)
    } else {
        SlotStep::Release(Stop::Unplaceable { refusal: refusal.into() })
    }
}

impl Slots {
    /// Whether this node is excluded only by service updates made after its labels were set.
    fn is_exempt_from_constraints(&mut self, env: &Env, service: &Service) -> bool {
        let Some(member) = env.view.members().get(env.me) else { return false };
        let labels_stamp = member.settings.stamp;
        // The result is kept, because a second update replaces the previous spec from which it was derived.
        if self.exempt_services.get(&service.id) == Some(&labels_stamp) {
            return true;
        }
        let allows_this_node = |spec: &ServiceSpec| {
            // Other services may have moved since. That is the update's doing only if it changed the affinities.
            let request =
                match service.active().is_some_and(|current| current.affinities == spec.affinities)
                {
                    true => env.view.request(service.id, spec),
                    false => request(service.id, spec),
                };
            misplaced(env.view.cluster(), &request, env.me).is_none()
        };
        let previous_spec = service.previous().and_then(|spec| ServiceSpec::parse(&spec).ok());
        let is_exempt =
            labels_stamp < service.stamp && previous_spec.as_ref().is_some_and(allows_this_node);
        if is_exempt {
            self.exempt_services.insert(service.id, labels_stamp);
        }
        is_exempt
    }
}

impl Reconciler<'_> {
    /// Whether this is the pod of a DaemonSet, and the only reason to stop it is a drain that exempts those.
    pub(super) fn outlasts_drain(&self, pass: ServicePass, refusal: Option<&Refusal>) -> bool {
        let me = self.env.view.members().get(self.env.me);
        pass.spec.is_daemon_set()
            && matches!(refusal, Some(Refusal::Closed(_)))
            && me.is_some_and(|member| member.settings.keeps_daemon_sets)
            && !self.peers.is_leaving()
    }

    /// Releases the slots of a replicated service that may no longer run on this host, as far as that is up to this
    /// node.
    pub(super) fn release_misplaced(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        let Some(occupancy) = self.env.view.occupancy(service.id) else { return };
        let request = occupancy.desired.request.clone();
        let Some(refusal) = misplaced(self.env.view.cluster(), &request, self.env.me) else {
            // This node satisfies the constraints again, so the remark no longer holds.
            if self.slots.exempt_services.remove(&service.id).is_some() {
                for slot_id in self.tasks.slot_ids(service.id) {
                    self.apply_step(
                        SlotStep::Remark(Remark::UpdateLacksHost, false),
                        pass,
                        slot_id,
                    );
                }
            }
            return self.release_crowded(pass);
        };
        // A shutdown stops the members of groups in place, and they keep their claims.
        if spec.is_member_group && self.peers.is_shutting_down() {
            return;
        }
        if spec.runs_once() {
            for slot_id in self.tasks.slot_ids(service.id) {
                // Both calls start a wait, so neither may be skipped because of the other.
                let has_images = spec.mode.is_job() || self.preload_on_successor(pass, slot_id);
                if !self.may_stop_for_move(pass, slot_id) || !has_images {
                    continue;
                }
                self.decide_own_slot(pass, slot_id, |_, own_slot| match own_slot.outcome {
                    None => stop_then_release(own_slot, Stop::from(&refusal)),
                    Some(_) => Vec::new(),
                });
            }
            return;
        }
        if spec.moves_stop_first() {
            self.release_misplaced_stateful(pass, &refusal);
            return;
        }
        // Wait for all members' claims before concluding that none can take the slots.
        let has_unheard_members =
            self.env.view.members().unheard(self.env.me, now.at).next().is_some();
        if matches!(refusal, Refusal::Closed(_))
            || self.peers.in_initial_sync()
            || has_unheard_members
        {
            return;
        }
        let open_slots = Vec::from_iter(occupancy.open());
        let me = self.env.me;
        let is_held_here = |open_slot: &&OpenSlot| open_slot.replaces == Some(me);
        // A slot that never had a task has no published claim, so it would occupy capacity that every plan takes to be free.
        let mut unpublished_slots = self.tasks.slot_ids(service.id);
        unpublished_slots.retain(|slot_id| {
            self.env.view.claims().on(*slot_id).iter().all(|(node, _)| *node != me)
        });
        for slot_id in unpublished_slots {
            self.decide_own_slot(pass, slot_id, |_, own_slot| match own_slot.run {
                None => stop_then_release(own_slot, Stop::from(&refusal)),
                Some(_) => Vec::new(),
            });
        }
        let occupancy = self.env.view.occupancy(service.id);
        let Some(occupancy) = occupancy else {
            return;
        };
        if !open_slots.iter().any(|open_slot| is_held_here(&open_slot)) {
            return;
        }
        let slots: Vec<u32> = open_slots.iter().map(|open_slot| open_slot.index).collect();
        let plan = plan_orphans(self.env.view.cluster(), &request, occupancy.roster(), &slots);
        // A slot that the plan gives to another host is released when that host's replica is ready.
        let local_slots = open_slots.iter().filter(is_held_here);
        let is_unplaceable = |open_slot: &&OpenSlot| plan.pending.contains_key(&open_slot.index);
        let unplaceable_slots: Vec<OpenSlot> =
            local_slots.filter(is_unplaceable).copied().collect();
        for open_slot in unplaceable_slots {
            let due = open_slot.since + self.env.settings.takeover_delay * LABEL_GRACE_DELAYS;
            let slot_id = SlotId { service: service.id, slot: Slot::Index(open_slot.index) };
            let is_exempt =
                now.at >= due && self.slots.is_exempt_from_constraints(self.env, service);
            self.decide(pass, slot_id, |_, cx| {
                vec![release_unplaceable(cx, &refusal, due, is_exempt)]
            });
        }
    }

    /// Moves a replica with a replicated volume off a host that has more than its limit, which happens when the limit is added to
    /// a running service. Only the highest such slot moves, and only while all others are ready.
    fn release_crowded(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        let Some(index) = service.crowded_slots().pop() else { return };
        let slot_id = SlotId { service: service.id, slot: Slot::Index(index) };
        let is_written_here = service
            .bundle_of(slot_id.slot)
            .is_some_and(|bundle| bundle.is_written_by(self.env.me) && !bundle.is_shared);
        if !is_written_here || !self.tasks.slots().contains_key(&slot_id) {
            return;
        }
        let mut others = self.env.view.ready_slots(service);
        others.retain(|(other, _)| *other != slot_id);
        let are_others_ready = spec.is_member_group || others.len() + 1 >= spec.replicas as usize;
        if !are_others_ready || !others_could_run(self.env, slot_id, spec) {
            return;
        }
        // The volume is prepared even without the images, so that both transfers run at the same time.
        let has_images = self.preload_on_successor(pass, slot_id);
        let may_stop = self.volumes.prepare_move(self.env, self.tasks, slot_id, now)
            && has_images
            && self.take_turn(pass, slot_id);
        self.decide_own_slot(pass, slot_id, |_, own_slot| match may_stop {
            true => stop_then_release(own_slot, Stop::TooManyReplicas),
            false => vec![SlotStep::RecheckAt(now.at + RECHECK_DELAY * 5)],
        });
    }

    /// Moves misplaced slots whose task must stop before its successor starts, since both have the same data or
    /// identity. It therefore keeps running until a host with the data can take it, or until it is certain that
    /// none can. An update that no host satisfies does not stop it.
    fn release_misplaced_stateful(&mut self, pass: ServicePass, refusal: &Refusal) {
        let ServicePass { service, spec, now } = pass;
        let Some(occupancy) = self.env.view.occupancy(service.id) else { return };
        let request = occupancy.desired.request.clone();
        let cluster = self.env.view.cluster();
        let fits = |id| id != self.env.me && misplaced(cluster, &request, id).is_none();
        // A host that is down may come back; a host that has left will not.
        let belongs = |id| self.env.view.members().get(id).is_some_and(|member| member.belongs());
        let has_other_host = cluster.hosts().any(|host| fits(host.id) && belongs(host.id));
        let has_standby_copies =
            spec.replication.as_ref().is_some_and(|replication| replication.copies > 0);
        // A closed host accepts no new replicas of any service, for example because it is drained.
        let is_closed = matches!(refusal, Refusal::Closed(_));
        let waits_for_successor = is_closed || has_standby_copies && has_other_host;
        // The services of a bundle are updated one by one, and none leaves for a host to which the others cannot follow.
        let partners = service.bundle_partners();
        let has_common_host = cluster.hosts().any(|host| {
            fits(host.id) && belongs(host.id) && self.env.view.suits_all(&partners, host.id)
        });
        let is_exempt = !is_closed
            && !has_common_host
            && self.slots.is_exempt_from_constraints(self.env, service);
        // A dead engine never confirms a stop, and only a volume is worth waiting for it.
        let is_abandoned = is_closed && !self.tasks.engine_ok() && spec.replication.is_none();
        for slot_id in self.tasks.slot_ids(service.id) {
            if !is_desired(spec, slot_id.slot) {
                continue;
            }
            let run = self.tasks.slots().get(&slot_id).and_then(|own_slot| own_slot.run.as_ref());
            let has_started = run.is_some_and(|run| !run.is_unstarted());
            // Not even a constraint stops a member that no other host can take.
            let is_needed = has_started
                && !is_closed
                && self.env.view.is_member_staying(service, slot_id.slot, self.env.me);
            let keeps_running = is_exempt && has_started || is_needed;
            self.apply_step(
                SlotStep::Remark(Remark::UpdateLacksHost, keeps_running),
                pass,
                slot_id,
            );
            if keeps_running {
                continue;
            }
            if service.is_companion_slot(slot_id.slot) {
                // On a drained host it leaves with its owner.
                if !is_closed {
                    let reason = Stop::from(refusal);
                    self.decide_own_slot(pass, slot_id, |_, own_slot| depart(own_slot, &reason));
                }
                continue;
            }
            let must_stay = (waits_for_successor || spec.is_member_group && has_started)
                && !others_could_run(self.env, slot_id, spec);
            // The download runs alongside the other waits.
            let lacks_images = !must_stay && !self.preload_on_successor(pass, slot_id);
            // Each check may start a wait or a transfer, so it runs only when the earlier ones have passed.
            let must_stay = must_stay || !self.may_stop_for_move(pass, slot_id);
            let must_stay =
                must_stay || !self.volumes.prepare_move(self.env, self.tasks, slot_id, now);
            let must_stay =
                must_stay || lacks_images || !is_abandoned && !self.take_turn(pass, slot_id);
            let is_shared = service.bundle_of(slot_id.slot).is_some_and(|bundle| bundle.is_shared);
            self.decide_own_slot(pass, slot_id, |_, own_slot| match must_stay {
                true => vec![SlotStep::RecheckAt(now.at + RECHECK_DELAY * 5)],
                false if is_abandoned => vec![SlotStep::Release(Stop::from(refusal))],
                false if is_shared => depart(own_slot, &Stop::from(refusal)),
                false => stop_then_release(own_slot, Stop::from(refusal)),
            });
        }
    }
}

/// Returns a warning for an update whose constraints no node satisfies.
pub(crate) fn unsatisfiable_constraints_warning(
    view: &View,
    id: ServiceId,
    old: Option<&ServiceSpec>,
    new: &ServiceSpec,
) -> Option<String> {
    // A stored spec also has the constraints of its namespace, and the one that keeps it off restricted hosts.
    let constraints_changed = old.is_some_and(|old| !old.constraints.starts_with(&new.constraints));
    if !constraints_changed || new.mode != Mode::Replicated || new.runs_once() {
        return None;
    }
    let cluster = view.cluster();
    let request = request(id, new);
    let fits = |id| {
        let refusal = misplaced(cluster, &request, id);
        view.pool_of(id) == new.submitted.pool()
            && refusal.is_none_or(|refusal| matches!(refusal, Refusal::Closed(_)))
    };
    (!cluster.hosts().any(|host| fits(host.id)))
        .then(|| "no node satisfies the constraints: running tasks stay where they are, and no new tasks are started".to_owned())
}
