//! Guarantee 3: a desired replica is never stopped before a better one is ready, unless a priority, a share or an affinity
//! displaces it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::{Phase, Slot, SlotId};
use shoal_model::spec::Partition;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::impairments::Component;
use crate::world::observation::{Observation, OwnView};
use crate::world::sharing::SharingEvent;

/// A duplicate that was ready this recently still counts: the stopping node may not know yet that it is gone.
const PROPAGATION: Span = Span::secs(15);

const PROPAGATION_AFTER_FAULT: Span = Span::secs(120);

/// A node that learns of readiness and of the reason to stop at the same time commits no violation.
const READY_GRACE: Span = Span::ms(100);

/// How long a stop decision stays valid. After that the stop must be justified again.
const DECISION_TTL: Span = Span::secs(2);

#[derive(Debug, Default)]
pub(super) struct MakeBeforeBreak {
    /// Tasks released for a valid reason, and when.
    released: BTreeMap<TaskId, At>,
    /// Tasks stopped for a valid reason. Stops that the engine did not finish are retried.
    stop_requested: BTreeSet<TaskId>,
    /// Slots whose latest task was released by a scale-down.
    scaled_away: BTreeSet<SlotId>,
}

/// Whether the slot has another ready task, or had one until recently.
fn has_duplicate(at: At, truth: &GroundTruth, slot_id: SlotId, task: TaskId, host: HostIx) -> bool {
    // Right after a partition, a node's information about its peers may be as old as the partition.
    let window = |other: HostIx| {
        let is_stable = at.since(truth.stable_since()) > PROPAGATION;
        let needed = [Component::Process, Component::Engine];
        if is_stable || truth.health.is_pair_calm((host, other), &needed, at - PROPAGATION..) {
            PROPAGATION
        } else {
            PROPAGATION_AFTER_FAULT
        }
    };
    let ready = truth.ready.get(&slot_id);
    let just_gone = truth.last_ready.get(&slot_id);
    ready.is_some_and(|ready| ready.iter().any(|other| *other != task))
        || just_gone.is_some_and(|gone| {
            // An overloaded host also sees its own engine's events late.
            let hears_late = |other: HostIx| other != host || truth.overloaded.contains(&host);
            gone.iter().any(|(other, when)| hears_late(*other) && at.since(*when) <= window(*other))
        })
}

/// Whether the host may have lost contact with the majority, and so must stop its fenced replicas.
fn may_be_fenced(at: At, truth: &GroundTruth, host: HostIx) -> bool {
    let is_calm = |other: &&HostIx| {
        truth.health.is_pair_calm(
            (host, **other),
            &[Component::Process],
            at - PROPAGATION_AFTER_FAULT..,
        )
    };
    // A reinstalled host counts twice until its predecessor is retired.
    let members = truth.capacity.len() + truth.lost_disks.values().map(Vec::len).sum::<usize>();
    truth.capacity.keys().filter(is_calm).count() * 2 <= members
}

/// Whether stopping the task now violates the guarantee, given its node's view and the ground truth. Each stop of a
/// desired, ready replica is a case.
fn violates(
    at: At,
    truth: &GroundTruth,
    host: HostIx,
    task: TaskId,
    view: &OwnView,
    findings: &mut Findings,
) -> bool {
    let Some(own) = truth.tasks.get(&task).filter(|own| own.ready) else { return false };
    let desired = match own.slot_id.slot {
        Slot::Index(index) => !view.global && view.has_slot(index),
        // The slot of a global service cannot run anywhere else.
        Slot::Node(_) => view.global && !view.draining,
    };
    // A task that its node has not announced as ready is a cancelled start, not a replica.
    let announced = truth.claims.get(&own.slot_id).and_then(|claims| claims.get(&host));
    let announced = announced.is_some_and(|(_, phase)| *phase == Phase::Ready)
        && at.since(own.since) >= READY_GRACE;
    let out_of_date = own.template.is_some_and(|template| template != view.template);
    // The engine's network may have to be removed before it can be recreated: two containers with the same address
    // would conflict instead of backing each other up.
    let readdressed = truth.has_lost_its_address(host, task);
    // A task that violates a constraint is stopped even if no other host can take it.
    let forbidden = view.forbidden.is_some();
    let by_design = (out_of_date && view.stop_first)
        || view.once
        || forbidden
        || (view.partition == Partition::Fenced && may_be_fenced(at, truth, host))
        || readdressed;
    desired
        && announced
        && findings.applies(Invariant::MakeBeforeBreak, !by_design)
        && !has_duplicate(at, truth, own.slot_id, task, host)
}

impl Check for MakeBeforeBreak {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Released { task, view: Some(view), .. } if !view.global => {
                let slot_id = truth.tasks.get(task).map(|task| task.slot_id);
                let is_gone =
                    |slot_id: &SlotId| matches!(slot_id.slot, Slot::Index(n) if !view.has_slot(n));
                self.scaled_away.extend(slot_id.filter(is_gone));
            }
            Observation::Sharing {
                event: SharingEvent::Preempted { task, .. } | SharingEvent::Displaced(task),
                ..
            } => _ = self.stop_requested.insert(*task),
            Observation::Start { slot_id, .. } => _ = self.scaled_away.remove(slot_id),
            _ => {}
        }
        match observation {
            Observation::Released { host, task, view: Some(view) }
                if !violates(at, truth, *host, *task, view, findings) =>
            {
                self.released.insert(*task, at);
            }
            Observation::Stop { host, slot_id, task, view: Some(view) }
                if !self.stop_requested.contains(task) =>
            {
                let decided =
                    self.released.get(task).is_some_and(|when| at.since(*when) <= DECISION_TTL);
                // An overloaded host may read the claim of a replacement long before the scale-down that ended it.
                let is_surplus =
                    truth.overloaded.contains(host) && self.scaled_away.contains(slot_id);
                if decided || is_surplus || !violates(at, truth, *host, *task, view, findings) {
                    self.stop_requested.insert(*task);
                    return;
                }
                let (slot_id, task) = (ShortSlot(*slot_id), ShortTask(*task));
                let text = format!(
                    "{host} stops the only ready task {task} of {slot_id}, desired in its own view ({:?})",
                    view.partition
                );
                findings.push(at, Invariant::MakeBeforeBreak, text);
            }
            _ => {}
        }
    }
}
