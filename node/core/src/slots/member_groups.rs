//! Keeps each member of a [group](shoal_model::spec::member_group) with its data, and repairs a group that is broken.
//!
//! A member follows the rules of a StatefulSet's pod, with [turns](super::turns) in place of the timeouts. It differs in that it
//! restarts on its host even if that is drained or in a minority, and in that an operator can replace it.

use membership::id::TaskId;
use membership::time::{Instant, Millis, Now};
use shoal_model::reason::Stop;
use shoal_model::slot::SlotId;

use crate::desired::rollout::Rollout;
use crate::desired::skipped_members;
use crate::slots::Reconciler;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::slots::misplaced::{is_forbidden, stop_then_release};
use crate::slots::reconcile::others_could_run;
use crate::slots::step::SlotStep;
use crate::slots::takeover::has_confirmed_majority;
use crate::slots::turns::{is_available_here, is_running, local_members};
use crate::tasks::containers::grace_of;
use crate::view::member_groups::Departure;
use crate::view::occupancy::is_desired;

/// A member that has not been ready for this long since an update began is replaced without a turn. It is longer than an election
/// or a first health check, during which a working member is not ready either.
const REPAIR_DELAY: Millis = Millis::from_secs(15);

/// This node's observations of a member's task since an update made it outdated.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutdatedMember {
    task: TaskId,
    release: Option<u64>,
    /// `None` once it has been ready. The update may then be the reason why it no longer is.
    unready_since: Option<Instant>,
}

impl Reconciler<'_> {
    pub(super) fn review_members(&mut self, pass: ServicePass) {
        if !pass.spec.is_member_group {
            return;
        }
        for slot_id in self.tasks.slot_ids(pass.service.id) {
            self.leave_foreign_data(pass, slot_id);
            self.observe_outdated_member(pass, slot_id);
            self.end_skip(pass, slot_id);
        }
        if self.peers.is_shutting_down() {
            self.stop_members_together(pass.now);
        }
    }

    /// Stops this host's members of all groups, once each has its turn. They keep their claims and their containers, and start here
    /// again after the boot.
    fn stop_members_together(&mut self, now: Now) {
        let members = local_members(&self.env.view, self.tasks);
        if !self.take_turns(&members, now) {
            return;
        }
        for slot_id in members {
            let grace = grace_of(self.env.view.services(), slot_id);
            self.tasks.stop_next(slot_id, now, &Stop::HostShuttingDown, grace);
            self.tasks.stop_and_retain(slot_id, now, &Stop::HostShuttingDown, grace);
        }
    }

    /// Whether a member is still running here. A shutdown restarts the others until then, because another host may be waiting for them.
    pub(super) fn runs_any_member(&self) -> bool {
        let members = local_members(&self.env.view, self.tasks);
        members.into_iter().any(|slot_id| is_running(self.tasks, slot_id))
    }

    /// Stops a task whose local data is no longer the member's, before it can record itself as the writer again. A term
    /// is the record of which host writes a volume, and its generation counts how often an operator has given up the
    /// data.
    fn leave_foreign_data(&mut self, pass: ServicePass, slot_id: SlotId) {
        let (view, me) = (&self.env.view, self.env.me);
        let Some(own_slot) = self.tasks.slots().get(&slot_id) else { return };
        let Some(bundle) = pass.service.bundle_of(slot_id.slot) else { return };
        let Some(latest) = bundle.term() else { return };
        let is_foreign = if own_slot.is_taken() {
            // A late record of the previous writer may have overwritten this task's term. The epochs of a host that has missed a
            // replacement say nothing about that.
            let is_successor = latest.generation == 0 && latest.epoch < own_slot.epoch.0
                || self.volumes.has_overwritten_term(view, slot_id);
            latest.starts_empty
                || bundle.terms.iter().all(|term| term.writer != me) && !is_successor
        } else {
            !bundle.terms.iter().any(|term| term.has_data_on(me))
                && !self.volumes.has_overwritten_term(view, slot_id)
                || view.awaits_primary(pass.service, slot_id.slot, pass.now.wall)
        };
        if !is_foreign {
            return;
        }
        let reason = Stop::MemberReplaced { host: view.node_name(latest.writer) };
        self.decide_own_slot(pass, slot_id, |_, own_slot| {
            let mut steps = vec![SlotStep::StopNext(reason.clone())];
            steps.extend(stop_then_release(own_slot, reason));
            steps
        });
    }

    /// Tracks since when a task of an older template has been unready, for `needs_repair`.
    fn observe_outdated_member(&mut self, pass: ServicePass, slot_id: SlotId) {
        let outdated = &mut self.slots.outdated_members;
        let before = outdated.remove(&slot_id);
        let Some(run) = self.tasks.run(slot_id) else { return };
        if run.is_unstarted() || run.task_spec.template == pass.spec.template {
            return;
        }
        let (task, release) = (run.id(), pass.service.rollout.as_ref().map(Rollout::release));
        let unready_since = match before {
            _ if run.is_ready() => None,
            Some(before) if (before.task, before.release) == (task, release) => {
                before.unready_since
            }
            _ => Some(pass.now.at),
        };
        outdated.insert(slot_id, OutdatedMember { task, release, unready_since });
    }

    /// Whether the member was already broken when the update began, so that stopping it takes nothing away.
    pub(super) fn needs_repair(&self, slot_id: SlotId, at: Instant) -> bool {
        let since =
            self.slots.outdated_members.get(&slot_id).and_then(|member| member.unready_since);
        since.is_some_and(|since| at >= since + REPAIR_DELAY)
    }

    /// Deletes the record that lets planned work ignore this member, as soon as the member is available again.
    fn end_skip(&mut self, pass: ServicePass, slot_id: SlotId) {
        if !skipped_members::has_record(self.env.view.registers(), slot_id) {
            return;
        }
        self.env.agenda.at(slot_id.service, pass.now.at + RECHECK_DELAY * 5);
        if self.store.busy()
            || self.env.view.departure(self.env.me) != Departure::Staying
            || !is_available_here(self.tasks, slot_id, pass.now)
        {
            return;
        }
        let key = skipped_members::key_of(slot_id).untyped();
        if let Ok(Some(record)) =
            self.store.draft(self.env, self.peers, key.kind, key.id, None, pass.now)
        {
            self.store.push_own(vec![record]);
        }
    }

    /// Whether this host must start the member although placement offers it none, because it is drained, paused or has
    /// another member.
    pub(super) fn must_restart_here(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        pass.spec.is_member_group
            && self.has_member_data(pass, slot_id)
            && self.tasks.engine_ok()
            && !is_forbidden(&self.env.view, pass.service, self.env.me)
            && !others_could_run(self.env, slot_id, pass.spec)
    }

    /// Whether the rules of a group, if the service is one, allow a claim on this host.
    pub(super) fn may_claim_member(&mut self, pass: ServicePass, slot_id: SlotId) -> bool {
        if self.env.view.awaits_primary(pass.service, slot_id.slot, pass.now.wall) {
            return false;
        }
        if !pass.spec.is_member_group || self.has_member_data(pass, slot_id) {
            return true;
        }
        // The view may lack this node's latest claims.
        if self
            .tasks
            .slot_ids(slot_id.service)
            .iter()
            .any(|other| is_desired(pass.spec, other.slot))
        {
            return false;
        }
        // A recorded writer of its volumes already tells every node where the member belongs.
        if pass.service.bundle_of(slot_id.slot).is_some_and(|bundle| !bundle.terms.is_empty()) {
            return true;
        }
        // Nothing binds the member to a host yet, so both sides of a network partition would start it.
        let has_majority = self.env.view.members().has_majority()
            && has_confirmed_majority(self.env, self.peers, pass.now.at);
        self.slots.awaits_majority |= !has_majority;
        has_majority
    }

    fn has_member_data(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        pass.service.bundle_of(slot_id.slot).is_some_and(|bundle| bundle.is_written_by(self.env.me))
    }
}
