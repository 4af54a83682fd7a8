//! Planned work never takes a second member of a group down.
//!
//! Each stop of a ready member is a case. It is a violation if another member is down because of an earlier such stop, however
//! recent, or has been down for so long that its own node cannot have vouched for it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use shoal_model::slot::{Phase, Slot, SlotId};

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::format::ShortSlot;
use crate::world::impairments::Component;
use crate::world::observation::{Observation, OwnView};

/// A host that has had no fault for this long requests a stop soon after it has decided on it.
const CALM: Span = Span::secs(30);
/// From the agreement of the other members to the request of the stop.
const DECISION_TIME: Span = Span::secs(15);
/// A node that has missed the event learns of a container's exit from its next listing.
const DISCOVERY_TIME: Span = Span::secs(60);
const NEEDED: &[Component] = &[Component::Process, Component::Engine];

#[derive(Debug, Default)]
pub(super) struct MemberTurns {
    /// The ready tasks that their nodes have announced as such, and have not begun to stop.
    serving: BTreeSet<TaskId>,
    /// The members that planned work has stopped and that are not back yet, each with its host and that host's view.
    stopped: BTreeMap<SlotId, (HostIx, OwnView)>,
    /// Since when each of these hosts has had no node.
    exited: BTreeMap<HostIx, At>,
    skipped: BTreeSet<SlotId>,
    /// An operator has asked for their replacement, which stops them without a turn.
    replaced: BTreeSet<SlotId>,
}

impl MemberTurns {
    /// Explains why the member `other` is known to be unavailable when slot `own` is stopped.
    fn find_outage(&self, at: At, own: u32, other: SlotId, truth: &GroundTruth) -> Option<String> {
        if self.skipped.contains(&other) || truth.holders(other).len() > 1 {
            return None;
        }
        // A member need not wait for one that a scale-down is about to remove anyway.
        if let Some((host, _)) = self.stopped.get(&other).filter(|(_, view)| view.has_slot(own)) {
            return Some(format!("{host} has stopped"));
        }
        if truth.ready.contains_key(&other) {
            return None;
        }
        let ends = truth.last_ready.get(&other).into_iter().flatten();
        let Some((host, since)) = ends.max_by_key(|(_, since)| **since) else {
            return Some("no host has run".to_owned());
        };
        let has_no_node = self.exited.get(host).is_some_and(|exit| at.since(*exit) > DECISION_TIME);
        let must_know = at.since(*since) > DISCOVERY_TIME
            && truth.health.is_calm(*host, NEEDED, at - DISCOVERY_TIME..);
        let is_known = (has_no_node || must_know) && !truth.has_clone(at, *host);
        is_known.then(|| format!("{host} has lost"))
    }

    fn judge_stop(
        &mut self,
        at: At,
        (host, slot_id): (HostIx, SlotId),
        view: &OwnView,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Slot::Index(own) = slot_id.slot else { return };
        // A duplicate is no loss, and a host with an old copy of its disk may run a member that has moved away.
        let is_judged = truth.holders(slot_id).len() == 1
            && !self.replaced.contains(&slot_id)
            && !self.skipped.contains(&slot_id)
            && !truth.lost_disks.contains_key(&host)
            && !truth.has_clone(at, host)
            && truth.health.is_calm(host, NEEDED, at - CALM..);
        if !findings.applies(Invariant::MemberTurns, is_judged) {
            return;
        }
        let desired = u32::try_from(view.desired).unwrap_or(u32::MAX);
        for index in view.gaps.slots(desired).filter(|index| *index != own) {
            let other = SlotId { slot: Slot::Index(index), ..slot_id };
            if let Some(cause) = self.find_outage(at, own, other, truth) {
                let text = format!(
                    "{host} stops {} although {cause} {}",
                    ShortSlot(slot_id),
                    ShortSlot(other)
                );
                findings.push(at, Invariant::MemberTurns, text);
            }
        }
        self.stopped.insert(slot_id, (host, view.clone()));
    }
}

impl Check for MemberTurns {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Claim { host, slot_id, phase: Phase::Ready, .. } => {
                let is_here =
                    |id: &&TaskId| truth.tasks.get(*id).is_some_and(|task| task.host == *host);
                if !self.stopped.contains_key(slot_id) {
                    self.serving
                        .extend(truth.ready.get(slot_id).into_iter().flatten().filter(is_here));
                }
            }
            Observation::Container { slot_id, transition: Transition::Ready, .. } => {
                self.stopped.remove(slot_id);
            }
            Observation::Container {
                task,
                transition: Transition::NotReady | Transition::Gone,
                ..
            } => {
                self.serving.remove(task);
            }
            Observation::Released { host, task, view: Some(view) }
            | Observation::Stop { host, task, view: Some(view), .. } => {
                // A group that is removed or scaled to 0, and a node that is removed, stop everything.
                if self.serving.remove(task)
                    && view.is_member_group
                    && view.desired > 0
                    && let Some(task) = truth.tasks.get(task)
                {
                    self.judge_stop(at, (*host, task.slot_id), view, truth, findings);
                }
            }
            Observation::ProcessStarted { host, .. } => _ = self.exited.remove(host),
            Observation::ProcessExited { host } => {
                self.exited.insert(*host, at);
                // The engine may never execute the stop, and the next process then adopts the task.
                self.stopped
                    .retain(|slot_id, (by, _)| by != host || !truth.ready.contains_key(slot_id));
            }
            Observation::MemberCommand { slot_id, is_replacement: true } => {
                _ = self.replaced.insert(*slot_id)
            }
            Observation::MemberCommand { slot_id, .. } => _ = self.skipped.insert(*slot_id),
            _ => {}
        }
    }
}
