//! Slots that share a replicated volume with another slot, and the owners that they follow.
//!
//! A companion claims its slot only on the recorded writer's host and starts only while the volume is open there. It keeps running
//! when the owner's container restarts or is updated. It stops when the owner's slot leaves the host, so that the final replication
//! round contains its last writes. A job needs no owner: without one it runs on the last writer's host.

use membership::time::Millis;
use placement::admits;
use shoal_model::reason::{Obstacle, Stop, Wait};
use shoal_model::slot::{Slot, SlotId};

use crate::desired::bundles::Bundle;
use crate::desired::services::Service;
use crate::env::Env;
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass, next_recheck};
use crate::slots::reconcile::others_could_run;
use crate::slots::step::SlotStep;
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{OwnSlot, TaskRun};
use crate::view::View;
use crate::view::volume_placement::{companion_wait_reason, suits};
use crate::volumes::Volumes;

/// A companion's first task waits this long. A renamed service can reach this host before the removal of its predecessor does, and
/// must not be taken for a companion of it.
const RENAME_WINDOW: Millis = Millis(2_000);

/// The location of the owner's slot, seen from a host on which a companion has a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// This host claims the slot. `has_container` is false between attempts and while the data is being fetched.
    Here {
        has_container: bool,
    },
    /// This host claims the slot, but is handing it over to another.
    Leaving,
    Elsewhere,
    /// The bundle has no owner, or no live host claims its slot.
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

/// Permanently stops the slot's tasks on this host. The claim is released once they are gone.
pub(super) fn depart(own_slot: &OwnSlot, reason: &Stop) -> Vec<SlotStep> {
    if own_slot.handing_over {
        return Vec::new();
    }
    let stop = [SlotStep::StopNext(reason.clone()), SlotStep::Stop(reason.clone())];
    stop.into_iter().chain([SlotStep::Edit(SlotEdit::HandOver), SlotStep::Requeue]).collect()
}

impl Reconciler<'_> {
    /// Stops the slots of a service that may no longer use their replicated volumes on this host.
    pub(super) fn review_bundles(&mut self, pass: ServicePass) {
        if pass.service.bundles.is_empty() {
            return;
        }
        for slot_id in self.tasks.slot_ids(pass.service.id) {
            let Some(bundle) = pass.service.bundle_of(slot_id.slot) else { continue };
            if pass.service.is_companion_slot(slot_id.slot) {
                self.review_companion(pass, slot_id, bundle);
            } else if bundle.owner == Some(slot_id) {
                self.review_owner(pass, slot_id, bundle);
            }
        }
    }

    /// Stops a companion if the slot that it follows, or the right to write their volume, is leaving this host.
    fn review_companion(&mut self, pass: ServicePass, slot_id: SlotId, bundle: &Bundle) {
        let ServicePass { service, spec, now } = pass;
        let owner = owner_of(self.env, self.tasks, bundle);
        let is_superseded = bundle.terms.iter().any(|term| term.writer != self.env.me);
        if !must_stop(owner, is_superseded) {
            // This node is not woken by claims on a service in which it owns no slot.
            if owner == Owner::Nowhere && bundle.owner.is_some() {
                self.env.agenda.at(service.id, next_recheck(now.at));
            }
            return;
        }
        let reason = Stop::VolumeMoves { volume: bundle.name() };
        self.decide_own_slot(pass, slot_id, |cx, own_slot| match &own_slot.outcome {
            // The slot has not completed, so it will run again wherever the volume goes.
            None => depart(own_slot, &reason),
            // The claim is the only evidence of finished work until the record exists.
            Some(_) if service.ended().contains(slot_id.slot) => vec![SlotStep::Retire],
            Some(end) if spec.mode.is_job() || spec.restart.is_final(end.state) => {
                vec![cx.recheck_soon()]
            }
            Some(_) => vec![SlotStep::Release(reason.clone())],
        });
    }

    /// Makes an owner, the slot whose host the companions follow, leave if a volume or a companion needs another host.
    fn review_owner(&mut self, pass: ServicePass, slot_id: SlotId, bundle: &Bundle) {
        let Some(own_slot) =
            self.tasks.slots().get(&slot_id).filter(|own_slot| !own_slot.handing_over)
        else {
            return;
        };
        // The task must stop before it can record itself as the writer again.
        if own_slot.is_taken()
            && pass.service.has_operator_writer(slot_id.slot)
            && bundle.terms.iter().all(|term| term.writer != self.env.me)
            && !self.volumes.has_overwritten_term(&self.env.view, slot_id)
        {
            let reason = Stop::VolumeTakenOver;
            return self.decide_own_slot(pass, slot_id, |_, own_slot| depart(own_slot, &reason));
        }
        if self.peers.in_initial_sync() {
            return;
        }
        let container = own_slot.run.as_ref().filter(|run| !run.is_unstarted());
        let has_container = container.is_some();
        if let Some(volume) =
            container.and_then(|run| unfetched_volume(self.env, pass, slot_id, run, bundle))
        {
            if !self.take_turn(pass, slot_id) {
                return;
            }
            let reason = Stop::VolumeElsewhere { volume: volume.to_string() };
            return self.decide_own_slot(pass, slot_id, |_, own_slot| depart(own_slot, &reason));
        }
        // A former companion may have an older claim than the last owner had, and writer terms must have rising epochs.
        let Some(latest_term) = bundle.term() else { return };
        // Without a common writer, the bundle has been joined from volumes that were written on different hosts.
        let is_joined = bundle.writer().is_none();
        let has_outdated_epoch = own_slot.epoch.0 < latest_term.epoch;
        // A container keeps the epoch of its start, so a restart would forget a later one that cannot be recorded.
        let may_record =
            !has_container || self.volumes.is_leased(&self.env.view, bundle, pass.spec, pass.now);
        if has_outdated_epoch && may_record && (latest_term.writer == self.env.me || is_joined) {
            self.apply_step(SlotStep::Claim { replaces: None }, pass, slot_id);
        }
        if let Some(reason) = reason_to_move(self.env, pass, slot_id, bundle) {
            let has_images = self.preload_on_successor(pass, slot_id);
            // The volume is prepared even without the images, so that both transfers run at the same time.
            if self.volumes.prepare_move(self.env, self.tasks, slot_id, pass.now)
                && has_images
                && self.take_turn(pass, slot_id)
            {
                self.decide_own_slot(pass, slot_id, |_, own_slot| depart(own_slot, &reason));
            }
            self.env.agenda.at(slot_id.service, pass.now.at + RECHECK_DELAY * 5);
        }
    }
}

fn owner_of(env: &Env, tasks: &Tasks, bundle: &Bundle) -> Owner {
    let Some(slot_id) = bundle.owner else { return Owner::Nowhere };
    if let Some(own_slot) = tasks.slots().get(&slot_id) {
        let has_container = own_slot.is_taken();
        return if own_slot.handing_over { Owner::Leaving } else { Owner::Here { has_container } };
    }
    let holder =
        env.view.occupancy(slot_id.service).and_then(|occupancy| occupancy.best(slot_id.slot));
    if holder.is_some_and(|node| node != env.me) { Owner::Elsewhere } else { Owner::Nowhere }
}

/// A volume that joined the bundle while the owner's container was running, and whose data is on another host.
fn unfetched_volume(
    env: &Env,
    pass: ServicePass,
    slot_id: SlotId,
    run: &TaskRun,
    bundle: &Bundle,
) -> Option<String> {
    let (Some(replication), Slot::Index(index)) = (&pass.spec.replication, slot_id.slot) else {
        return None;
    };
    let sources = run.task_spec.task_template.volume_names();
    let names: Vec<String> =
        sources.filter_map(|source| replication.expand(source, index).ok()).collect();
    let (mounted_terms, other_terms): (Vec<_>, Vec<_>) =
        bundle.terms.iter().partition(|term| names.contains(&term.volume));
    let foreign_term = other_terms.into_iter().find(|other| {
        other.writer != env.me && mounted_terms.iter().all(|term| term.epoch != other.epoch)
    });
    foreign_term.map(|term| term.volume.clone())
}

/// Returns why the bundle should move to another host that has its data: a companion cannot run here, or it is joining another bundle.
fn reason_to_move(env: &Env, pass: ServicePass, slot_id: SlotId, bundle: &Bundle) -> Option<Stop> {
    let Slot::Index(index) = slot_id.slot else { return None };
    let request = &env.view.occupancy(slot_id.service)?.desired.request;
    if !request.passed_over.contains(&(index, env.me)) || !bundle.is_written_by(env.me) {
        return None;
    }
    let cannot_run_here = |companion| !suits(env.view.cluster(), companion, env.me);
    let reason = if env.view.companion_requests(bundle).iter().any(cannot_run_here) {
        Stop::UnsuitedToCompanion
    } else if bundle.anchor().is_some() || !env.view.has_room_for(bundle, env.me) {
        Stop::VolumeMoves { volume: bundle.name() }
    } else {
        return None;
    };
    others_could_run(env, slot_id, pass.spec).then_some(reason)
}

/// Whether `slot_id` is an owner whose companions still have slots on this host. It keeps its claim until they are
/// gone.
pub(super) fn has_companions_here(
    view: &View,
    tasks: &Tasks,
    service: &Service,
    slot_id: SlotId,
) -> bool {
    let bundle = service.bundle_of(slot_id.slot);
    let Some(bundle) = bundle.filter(|bundle| bundle.is_shared && bundle.owner == Some(slot_id))
    else {
        return false;
    };
    let slot_ids = bundle.services.iter().flat_map(|id| tasks.slot_ids(*id));
    slot_ids.filter(|other| *other != slot_id).any(|other| is_in_bundle(view, bundle, other))
}

fn is_in_bundle(view: &View, bundle: &Bundle, slot_id: SlotId) -> bool {
    let service = view.services().get(slot_id.service);
    let other_bundle = service.and_then(|service| service.bundle_of(slot_id.slot));
    other_bundle.is_some_and(|other_bundle| other_bundle.volumes == bundle.volumes)
}

/// Whether this node may claim the open slot of a companion.
pub(super) fn may_claim_companion(env: &Env, tasks: &Tasks, service: &Service, index: u32) -> bool {
    let (Some(bundle), Some(occupancy)) =
        (service.bundle_of(Slot::Index(index)), env.view.occupancy(service.id))
    else {
        return false;
    };
    let has_owner =
        bundle.owner.is_none() || matches!(owner_of(env, tasks, bundle), Owner::Here { .. });
    let owned_count = u32::try_from(tasks.slot_ids(service.id).len()).unwrap_or(u32::MAX);
    has_owner
        && admits(env.view.cluster(), &occupancy.desired.request, env.me, index, owned_count)
            .is_ok()
}

/// Blocks the companions of a service until their volumes are open, and wakes the companions of its owners.
pub(super) fn gate_companions(
    env: &mut Env,
    tasks: &mut Tasks,
    volumes: &Volumes,
    pass: ServicePass,
) {
    let ServicePass { service, now, .. } = pass;
    if service.bundles.is_empty() {
        return;
    }
    for slot_id in tasks.slot_ids(service.id) {
        let Some(bundle) = service.bundle_of(slot_id.slot) else { continue };
        if !service.is_companion_slot(slot_id.slot) {
            // The companions depend on this slot, but are reconciled with their own services.
            let others = bundle.services.iter().copied().filter(|id| *id != service.id);
            env.agenda.mark_dirty(others);
            continue;
        }
        let Some(own_slot) = tasks.slots().get(&slot_id) else { continue };
        let queued_task = own_slot.run.as_ref().filter(|run| run.is_unstarted()).map(TaskRun::id);
        // A task whose start was requested and postponed has had its window, and keeps the runtime's explanation.
        // Its `reason` is taken when the start is requested.
        let is_new = |run: &TaskRun| {
            run.is_unstarted() && run.reason.is_some() && now.at < run.since + RENAME_WINDOW
        };
        let may_be_renamed = own_slot.last.is_none() && own_slot.run.as_ref().is_some_and(is_new);
        let is_blocked = own_slot.outcome.is_some()
            || may_be_renamed
            || tasks.is_stopping(slot_id)
            || !are_volumes_open(env, tasks, volumes, pass, bundle);
        tasks.edit(slot_id, SlotEdit::Volume { pending: is_blocked, remark: None });
        let Some(task) = queued_task else { continue };
        if is_blocked {
            let reason = Obstacle::VolumeNotOpen { volume: bundle.name() };
            tasks.wait_for(slot_id, task, Wait::Data, reason.into(), now);
        }
        env.agenda.at(service.id, next_recheck(now.at));
    }
}

/// Whether a companion may use the bundle's volumes on this host. Without an owner, this host must be their recorded
/// writer, and have any lease that they need.
fn are_volumes_open(
    env: &Env,
    tasks: &Tasks,
    volumes: &Volumes,
    pass: ServicePass,
    bundle: &Bundle,
) -> bool {
    // The volumes of a removed service are no longer known, so any of its tasks may have this bundle's open.
    let is_predecessor = |slot_id: SlotId| match env.view.services().get(slot_id.service) {
        None => true,
        Some(_) => bundle.owner.is_none() && is_in_bundle(&env.view, bundle, slot_id),
    };
    if tasks.stopping().values().any(|task| is_predecessor(task.slot_id)) {
        return false;
    }
    match bundle.owner {
        Some(_) => bundle.volumes.iter().all(|volume| volumes.is_volume_open(env, tasks, volume)),
        None => {
            bundle.is_written_by(env.me)
                && volumes.is_leased(&env.view, bundle, pass.spec, pass.now)
        }
    }
}

/// Explains why the open slot of a companion is not claimed.
pub(super) fn companion_pending_reason(
    view: &View,
    service: &Service,
    index: u32,
) -> Option<Obstacle> {
    let bundle = service.bundle_of(Slot::Index(index))?;
    let request = &view.occupancy(service.id)?.desired.request;
    let owner = bundle.owner.and_then(|slot_id| view.services().get(slot_id.service));
    let host = match bundle.owner {
        Some(slot_id) => {
            view.occupancy(slot_id.service).and_then(|occupancy| occupancy.best(slot_id.slot))
        }
        None => bundle.writer(),
    };
    let owner = owner.map(Service::name);
    Some(companion_wait_reason(view.cluster(), request, &bundle.name(), owner, host))
}
