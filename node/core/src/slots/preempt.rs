//! Stops this node's tasks for slots of a higher rank, and those beyond their namespace's quota.
//!
//! The node claims the slot at once, which holds the room. Its task waits until the victims have stopped. A victim has not
//! failed, and its slot becomes pending like any other.
//!
//! Room means CPU, memory, generic resources, a host port, or the absence of a service to avoid. An owed replica that
//! has waited for 60 s also preempts borrowing replicas of its own priority, unless its service already runs as many
//! replicas as it is owed.

use std::collections::BTreeMap;

use membership::time::{Millis, Now};
use shoal_model::reason::{Reason, Stop};
use shoal_model::slot::{Slot, SlotId, TaskState};

use crate::slots::Reconciler;
use crate::slots::budget::is_in_doubt;
use crate::slots::capacity::fits_beside;
use crate::slots::context::{RECHECK_DELAY, ServicePass};
use crate::slots::misplaced::stop_then_release;
use crate::slots::start_order::is_blocked;
use crate::slots::step::SlotStep;
use crate::slots::takeover::has_dependencies;
use crate::tasks::edit::SlotEdit;
use crate::view::occupancy::OpenSlot;
use crate::view::preemption::{Preemption, describe_preemption};
use crate::view::ranks::quota_reason;

/// A victim gets its stop grace period, up to this long.
const MAX_GRACE: Millis = Millis(10_000);
/// Borrowed capacity is reclaimed after this time, so that short jobs end by themselves.
const RECLAIM_DELAY: Millis = Millis(60_000);
/// The number of takeover delays between successive candidates for a preemption.
const BACKUP_DELAYS: usize = 4;
/// A slot whose last task failed does not preempt for this long. A crash loop would otherwise clear host after host.
const FAILURE_COOLDOWN: Millis = Millis(600_000);

impl Reconciler<'_> {
    /// Stops and releases this node's unfinished slots that are beyond the quota of their namespace.
    pub(super) fn apply_quota(&mut self, pass: ServicePass) {
        if !pass.service.namespace.as_ref().is_some_and(|namespace| namespace.share.has_quota()) {
            return;
        }
        let quota = Box::new(Reason::Blocked(quota_reason(pass.service.namespace.as_deref())));
        for slot_id in self.tasks.slot_ids(pass.service.id) {
            // The ranks favour a global task that is running, but learn of an adopted one only through its claim.
            let is_unranked = matches!(slot_id.slot, Slot::Node(_))
                && self.tasks.run(slot_id).is_some()
                && self.env.view.claims().on(slot_id).is_empty();
            if self.env.view.ranks().exceeds_quota(slot_id) && !is_unranked {
                self.decide_own_slot(pass, slot_id, |_, own_slot| match own_slot.outcome {
                    None => stop_then_release(own_slot, Stop::OverQuota { quota: quota.clone() }),
                    Some(_) => Vec::new(),
                });
            }
        }
    }

    /// The pending slots of the service for which this node can make room, with all their candidates.
    pub(super) fn own_preemptions(&mut self, pass: ServicePass) -> BTreeMap<u32, Vec<Preemption>> {
        let mut preemptions = self.env.view.preemptions(pass.service.id);
        preemptions.retain(|_, candidates| {
            candidates.iter().any(|candidate| candidate.node == self.env.me)
        });
        let is_current = |slot_id: &SlotId| {
            slot_id.service != pass.service.id
                || matches!(slot_id.slot, Slot::Index(index) if preemptions.contains_key(&index))
        };
        self.slots.preempting_since.retain(|slot_id, _| is_current(slot_id));
        preemptions
    }

    /// Evicts local tasks and claims the slot, once the hosts ahead of this one in `candidates` have had their time.
    pub(super) fn preempt_when_due(
        &mut self,
        pass: ServicePass,
        slot_id: SlotId,
        slot: OpenSlot,
        candidates: &[Preemption],
    ) {
        let service = pass.service;
        let at = pass.now.at;
        let Some(position) = candidates.iter().position(|candidate| candidate.node == self.env.me)
        else {
            return;
        };
        let victims = &candidates[position].victims;
        let rank = self.env.view.ranks().of(service.id, slot.index);
        // The slot may have been pending for long. All its candidates would then be overdue at once.
        let mut since = *self.slots.preempting_since.entry(slot_id).or_insert(at);
        // A victim of the same priority only borrows capacity, and gets time to end by itself.
        if victims.iter().any(|(_, victim)| victim.priority == rank.priority) {
            since = since.max(slot.since + RECLAIM_DELAY);
        }
        // The candidates differ when their views do, so a backup waits longer than for an ordinary claim.
        let due = self.takeover_time(
            pass,
            slot_id,
            (position * BACKUP_DELAYS, candidates.len()),
            OpenSlot { since, ..slot },
        );
        if at < due {
            return self.env.agenda.at(service.id, due);
        }
        if !self.may_preempt(pass, slot_id)
            || !self.fits_without(pass, slot_id, &candidates[position])
        {
            self.slots.preempting_since.remove(&slot_id);
            return self.env.agenda.at(service.id, at + RECHECK_DELAY * 5);
        }
        for (victim, victim_rank) in victims {
            self.evict(
                *victim,
                &describe_preemption(service.name(), slot_id.slot, rank, *victim_rank),
                pass.now,
            );
        }
        let claim = [SlotStep::Claim { replaces: None }]
            .into_iter()
            .chain(pass.spec.runs_once().then_some(SlotStep::AwaitCompetingClaims));
        let attempt =
            if self.is_held(pass, slot_id) { SlotStep::AttemptFallback } else { SlotStep::Attempt };
        for step in claim.chain([attempt, SlotStep::Edit(SlotEdit::AwaitRoom)]) {
            self.apply_step(step, pass, slot_id);
        }
    }

    /// Nothing is stopped for a task that cannot start, keeps failing, or is probably still running elsewhere.
    fn may_preempt(&self, pass: ServicePass, slot_id: SlotId) -> bool {
        let ServicePass { service, spec, now } = pass;
        let attempts = self
            .known_tasks(slot_id)
            .filter(|task| task.has_started() || task.state > TaskState::Shutdown);
        let has_failed = attempts.max_by_key(|task| task.created).is_some_and(|last| {
            matches!(last.state, TaskState::Failed | TaskState::Rejected)
                && last.template == spec.template
                && now.wall.since(last.since) < FAILURE_COOLDOWN
        });
        !has_failed
            && self.tasks.engine_ok()
            && !self.tasks.has_undecided_stop(slot_id)
            && !is_in_doubt(self.env, self.peers, slot_id, now.at)
            && has_dependencies(&self.env.view, self.peers, service.id)
            && !is_blocked(&self.env.view, service)
    }

    /// Whether the slot fits once the victims are gone. This uses the exact local state, because the view may lack this
    /// node's latest claims.
    fn fits_without(&self, pass: ServicePass, slot_id: SlotId, preemption: &Preemption) -> bool {
        let stays = |other: &SlotId| {
            preemption.victims.iter().all(|(victim, _)| victim != other)
                && self.tasks.slots().get(other).is_some_and(|own_slot| !own_slot.handing_over)
        };
        let remaining_slots = self.tasks.occupied(&self.env.view).filter(stays).collect();
        fits_beside(
            &self.env.view,
            self.peers,
            remaining_slots,
            slot_id,
            pass.spec,
            pass.spec.reservation,
        )
    }

    fn evict(&mut self, victim: SlotId, reason: &Stop, now: Now) {
        let Some(spec) = self.env.view.services().active_spec(victim.service) else {
            return;
        };
        let grace = spec.stop_grace.min(MAX_GRACE);
        self.tasks.edit(victim, SlotEdit::LimitGrace(MAX_GRACE));
        if spec.runs_once() {
            // Its claim stays until it has stopped, so that it does not run twice.
            self.tasks.stop_next(victim, now, reason, grace);
            self.tasks.stop(victim, now, reason, grace);
            self.tasks.edit(victim, SlotEdit::HandOver);
            self.tasks.edit(victim, SlotEdit::ExplainStop(reason.clone()));
        } else {
            self.tasks.release(victim, now, reason, grace);
        }
        self.env.agenda.mark_dirty([victim.service]);
    }
}
