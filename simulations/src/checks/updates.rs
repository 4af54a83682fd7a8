//! An update stops an old replica that serves only while it is going well: it is not paused, and the slots that it has
//! replaced are ready.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::time::Wall;
use shoal_model::slot::{Phase, SlotId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::world::deployments::{DeploymentEvent, Replacement};
use crate::world::format::{ShortSlot, ShortTask};
use crate::world::impairments::Component;
use crate::world::observation::Observation;

/// The time in which a change reaches the nodes of a cluster without faults.
const PROPAGATION: Span = Span::secs(1);
/// For this long after a fault, views may differ, and two coordinators may each permit other slots.
const RECOVERY: Span = Span::secs(20);

#[derive(Debug, Default)]
pub(super) struct Updates {
    /// For each update, the slots in which it has replaced a ready task, with the host and the time.
    replaced: BTreeMap<(ServiceId, Wall), BTreeMap<SlotId, (HostIx, At)>>,
    /// Since when a host's claim on a slot has not been ready.
    unready_since: BTreeMap<(SlotId, HostIx), At>,
}

impl Updates {
    /// Whether a new task runs in the slot on that host, and no node has claimed the slot as ready for a while.
    fn is_known_unready(
        &self,
        at: At,
        truth: &GroundTruth,
        (slot_id, host): (SlotId, HostIx),
        replacement: &Replacement,
    ) -> bool {
        let has_new_task = truth
            .known_running(at, host)
            .any(|task| task.slot_id == slot_id && task.template == Some(replacement.new_template));
        let mut was_ready = truth.last_ready.get(&slot_id).into_iter().flatten();
        let is_served_elsewhere = truth.holders(slot_id).iter().any(|other| *other != host)
            || was_ready.any(|(other, until)| *other != host && at.since(*until) < RECOVERY);
        let since = self.unready_since.get(&(slot_id, host));
        has_new_task
            && !is_served_elsewhere
            && since.is_some_and(|since| at.since(*since) > PROPAGATION)
    }

    fn judge(
        &mut self,
        at: At,
        host: HostIx,
        replacement: &Replacement,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Some(old) = truth.tasks.get(&replacement.task) else { return };
        // A task that still waits for its start gets the new version at any time, which is no step of the update.
        let claim = truth.claims.get(&old.slot_id).and_then(|claims| claims.get(&host));
        if claim.is_none_or(|(_, phase)| *phase != Phase::Ready) {
            return;
        }
        let update = (old.slot_id.service, replacement.update);
        self.replaced.entry(update).or_default().insert(old.slot_id, (host, at));
        let is_serving = old.ready
            && truth.health.is_calm(
                host,
                &[Component::Process, Component::Engine],
                at - RECOVERY..,
            )
            && at.since(old.since) > PROPAGATION
            && !truth.has_lost_its_address(host, replacement.task);
        let mut earlier = Vec::from_iter(&self.replaced[&update]);
        earlier.retain(|(slot_id, _)| **slot_id != old.slot_id);
        if !is_serving || earlier.is_empty() && !replacement.is_paused {
            return;
        }
        earlier.retain(|(_, (other, since))| {
            let period = *since - RECOVERY..;
            !replacement.tolerates_unready_slots
                && !truth.has_clone(at, *other)
                && truth.health.is_pair_calm((host, *other), &[Component::Process], period)
        });
        if !findings.applies(Invariant::Updates, replacement.is_paused || !earlier.is_empty()) {
            return;
        }
        let unready = earlier.into_iter().find(|(slot_id, (other, _))| {
            self.is_known_unready(at, truth, (**slot_id, *other), replacement)
        });
        let reason = match unready {
            _ if replacement.is_paused => "its update is paused".to_owned(),
            Some((slot_id, _)) => format!("the replaced {} is not ready", ShortSlot(*slot_id)),
            None => return,
        };
        let task = ShortTask(replacement.task);
        findings.push(at, Invariant::Updates, format!("{host} stops {task}, although {reason}"));
    }
}

impl Check for Updates {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Claim { host, slot_id, phase: Phase::Starting, .. } => {
                self.unready_since.entry((*slot_id, *host)).or_insert(at);
            }
            Observation::Claim { host, slot_id, .. }
            | Observation::ClaimWithdrawn { host, slot_id } => {
                self.unready_since.remove(&(*slot_id, *host));
            }
            Observation::Deployment { host, event: DeploymentEvent::Replaced(replacement) } => {
                self.judge(at, *host, replacement, truth, findings);
            }
            _ => {}
        }
    }
}
