//! Rebalancing: an underloaded node, such as one that came back empty, gradually takes replicas from overloaded nodes.
//!
//! It runs only after membership has been stable for a while, and only for converged services, so that failover takes
//! priority. An overloaded node takes no part in it.
//! [`shoal_model::spec::rebalance`] decides which services take part.
//!
//! A replica with a replicated volume must stop before it starts elsewhere. The target therefore does not take it; its
//! current host hands it over to a host that has the data. All nodes compute the same next move and make the moves one
//! at a time.
//!
//! A node takes over two replicas at a time.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Instant, Millis, Now};
use placement::{Holder, next_pull, plan};
use shoal_model::reason::Stop;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;

use crate::slots::companions::has_companions_here;
use crate::slots::context::Condition::{InMinority, StopUndecided};
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::misplaced::stop_then_release;
use crate::slots::step::SlotStep;
use crate::slots::takeover::{has_dependencies, replacements_in_progress};
use crate::slots::{Reconciler, Slots};
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::OwnSlot;
use crate::view::occupancy::Occupancy;

/// Maximum number of slots that one node takes over concurrently for rebalancing.
const MAX_CONCURRENT_MOVES: usize = 2;
/// A stateful replica is down while it moves, so it must first have run for this many times the rebalancing delay.
const MIN_UPTIME_FACTOR: u64 = 4;

/// Stops a slot that is being handed over, and releases it once it has stopped.
pub(super) fn hand_over(own_slot: &OwnSlot) -> Vec<SlotStep> {
    if own_slot.handing_over {
        // Other handovers stop the task themselves, with their own reason.
        stop_then_release(own_slot, Stop::Rebalanced)
    } else {
        Vec::new()
    }
}

/// Takes over the replica that placement would move here. Returns no steps if it cannot start yet, for lack of a
/// majority or because running or stopping tasks use the capacity.
pub(super) fn pull(cx: &SlotContext, from: NodeId) -> Vec<SlotStep> {
    if cx.any(&[StopUndecided, InMinority]) || cx.lacks_capacity() {
        return Vec::new();
    }
    vec![
        SlotStep::Claim { replaces: Some(from) },
        SlotStep::Edit(SlotEdit::Rebalances(true)),
        SlotStep::Requeue,
    ]
}

/// Whether a stateful replica may be handed over now. `since` is when it became this node's next move, and
/// `moves_ahead` is the number of other moves that precede it.
pub(super) fn is_due(
    own_slot: &OwnSlot,
    since: Instant,
    moves_ahead: u64,
    rebalance_after: Millis,
    at: Instant,
) -> bool {
    let running_since = own_slot.run.as_ref().and_then(|run| run.running_since);
    let turn_at = since + rebalance_after * moves_ahead;
    running_since.is_some_and(|started_at| {
        at >= (started_at + rebalance_after * MIN_UPTIME_FACTOR).max(turn_at)
    })
}

impl Slots {
    /// The host of each unfinished slot, as input for placement. Only a `settled` slot may be moved by rebalancing.
    pub(super) fn holders(
        &self,
        id: ServiceId,
        occupancy: &Occupancy,
        now: Now,
    ) -> BTreeMap<u32, Holder> {
        let holders = occupancy.best_holders().filter_map(|(slot, node)| {
            let Slot::Index(index) = slot else { return None };
            if occupancy.is_finished(index) {
                return None;
            }
            // Leave a slot that failed on this node where it is; another slot may move instead.
            let slot_id = SlotId { service: id, slot };
            let settled = self.takeovers.failures_before(slot_id, now.at).is_none();
            Some((index, Holder { node, settled }))
        });
        holders.collect()
    }
}

impl Reconciler<'_> {
    pub(super) fn release_handed_over(&mut self, pass: ServicePass) {
        for slot_id in self.tasks.slot_ids(pass.service.id) {
            let has_companions =
                has_companions_here(&self.env.view, self.tasks, pass.service, slot_id);
            self.decide_own_slot(pass, slot_id, |cx, own_slot| match hand_over(own_slot) {
                // The owner keeps its claim until its companions have stopped, so that their last writes are
                // replicated.
                steps if has_companions && matches!(steps[..], [SlotStep::Release(_)]) => {
                    vec![cx.recheck_soon()]
                }
                steps => steps,
            });
        }
    }

    /// A replica that started here after another one was given up, and is stable, shows that the cause is gone. The
    /// service would otherwise stay unevenly spread for up to an hour.
    fn end_recovered_backoffs(&mut self, at: Instant) {
        self.slots.takeovers.end_recovered(at, |slot_id, given_up_at| {
            let slot_ids = self.tasks.slot_ids(slot_id.service).into_iter();
            let ready_runs =
                slot_ids.filter_map(|slot_id| self.tasks.run(slot_id)).filter(|run| run.is_ready());
            let mut start_times = ready_runs.filter_map(|run| run.running_since);
            start_times
                .any(|since| since > given_up_at && at >= since + self.env.settings.stable_after)
        });
    }

    /// Starts the next rebalancing moves that involve this node: a handover from it, or a takeover by it.
    pub(crate) fn rebalance(&mut self, now: Now) {
        self.end_recovered_backoffs(now.at);
        // Nothing has changed since the last check found nothing to do.
        if self.slots.balanced_at == Some(self.env.view.version())
            && !self.slots.takeovers.has_failures()
            && !self.scaling.allows_pulls()
        {
            return;
        }
        let is_quiet = now.at.since(self.env.view.member_state_changed_at())
            >= self.env.settings.rebalance_after;
        // Ignore members that are down: their last report, often "in initial sync", never changes.
        let are_all_stable = self
            .env
            .view
            .members()
            .iter()
            .filter(|(id, member)| member.state.holds_claims() && !self.env.view.is_foreign(*id))
            .all(|(_, member)| member.state != MemberState::Unstable && !member.in_initial_sync());
        let is_below_limit = replacements_in_progress(self.tasks) < MAX_CONCURRENT_MOVES;
        let is_cluster_settled = is_quiet && are_all_stable;
        let is_overloaded = self.peers.slowdown(now.at) > 1 || self.tasks.is_engine_slow();
        // The view lacks provisional claims, so their slots would be claimed a second time.
        let has_provisional_claims = self.slots.early_failover.is_some();
        if !is_cluster_settled
            || !is_below_limit
            || has_provisional_claims
            || self.peers.in_initial_sync()
            || self.peers.is_leaving()
            || is_overloaded
        {
            return;
        }
        let mut has_pending_move = self.hand_over_next(now);
        // The target of the next move may need a standby copy first.
        let spreading_move = self.env.view.next_spreading_move(self.env.me);
        self.env.agenda.mark_dirty(spreading_move.map(|(slot_id, _)| slot_id.service));
        let ids: Vec<ServiceId> = self.env.view.services().ids().collect();
        for id in ids {
            let occupancy =
                self.env.view.occupancy(id).filter(|occupancy| occupancy.may_be_pulled());
            let Some(occupancy) = occupancy else { continue };
            let desired = &occupancy.desired;
            let mut holders = self.slots.holders(id, occupancy, now);
            for (slot, holder) in &mut holders {
                holder.settled &= self.scaling.allows_pull(id, *slot);
            }
            let next_move =
                placement::pull(self.env.view.cluster(), &desired.request, &holders, self.env.me);
            let Some(next_move) = next_move else {
                continue;
            };
            if !has_dependencies(&self.env.view, self.peers, id) {
                continue;
            }
            let slot_id = SlotId { service: id, slot: Slot::Index(next_move.slot) };
            if let Some(service) = self.env.view.services().snapshot(id)
                && let Some(spec) = service.active()
                && self.env.view.exhausted_budget(&service).is_none()
                && self.decide(ServicePass { service: &service, spec, now }, slot_id, |_, cx| {
                    pull(cx, next_move.from)
                })
            // The claim changes the loads, so the next move is planned in a later pass.
            {
                return;
            }
            // Continue with the other services.
            has_pending_move = true;
        }
        if !has_pending_move {
            self.slots.balanced_at = Some(self.env.view.version());
        }
    }

    /// Hands over a stateful replica if that is the cluster's next move. Returns `true` while a move of this node is
    /// pending.
    fn hand_over_next(&mut self, now: Now) -> bool {
        // Without a majority, the target might not be allowed to start it.
        if !self.env.view.members().has_majority() {
            return false;
        }
        let changed_at = self.env.view.member_state_changed_at();
        self.slots.handovers.retain(|_, (_, at)| *at >= changed_at);
        // All nodes visit the services in the same order, and each move ahead of this node's delays it by one period.
        let mut moves_ahead = 0;
        for id in Vec::from_iter(self.env.view.services().ids()) {
            let Some(occupancy) = self.env.view.occupancy(id) else { continue };
            let desired = &occupancy.desired;
            let Some(service) = self.env.view.services().get(id) else { continue };
            let is_unique = service.bundles.is_empty()
                && service.active().is_some_and(ServiceSpec::has_unique_replicas);
            // Companions have no volume of their own to place: they move with their owner.
            let is_stateful = desired.request.volume.is_some() || is_unique;
            if !is_stateful || !desired.movable || desired.rolling {
                continue;
            }
            if !occupancy.is_converged() {
                // The service may be in the middle of a move.
                moves_ahead += 1;
                continue;
            }
            if self.env.view.exhausted_budget(service).is_some() {
                continue;
            }
            let mut holders = self.slots.holders(id, occupancy, now);
            let next_move = next_pull(self.env.view.cluster(), &desired.request, &holders);
            let Some((to, pull)) = next_move else { continue };
            if pull.from != self.env.me {
                moves_ahead += 1;
                continue;
            }
            let slot_id = SlotId { service: id, slot: Slot::Index(pull.slot) };
            let since = match self.slots.next_handover {
                Some((selected_slot, since)) if selected_slot == slot_id => since,
                _ => now.at,
            };
            self.slots.next_handover = Some((slot_id, since));
            let rebalance_after = self.env.settings.rebalance_after;
            let own_slot = self.tasks.slots().get(&slot_id);
            // The target has declined this move before, for a reason that only it knows. Every attempt means downtime.
            let running_since = own_slot.and_then(|own_slot| own_slot.run.as_ref()?.running_since);
            let last_handover = self.slots.handovers.get(&slot_id).zip(running_since);
            let has_come_back = last_handover.is_some_and(|((target, at), started_at)| {
                *target == to
                    && (*at..*at + rebalance_after * MIN_UPTIME_FACTOR).contains(&started_at)
            });
            if has_come_back {
                continue;
            }
            if !own_slot.is_some_and(|own_slot| {
                is_due(own_slot, since, moves_ahead, rebalance_after, now.at)
            }) {
                return true;
            }
            // Check that the released slot would go to the target rather than come back here.
            let mut cluster = self.env.view.cluster_for_planning(id);
            cluster.remove_load(self.env.me, &desired.request);
            holders.remove(&pull.slot);
            let placement = plan(&cluster, &desired.request, &holders, &[pull.slot]);
            let first_candidate =
                placement.choices.get(&pull.slot).and_then(|candidates| candidates.first());
            if first_candidate != Some(&to) {
                continue;
            }
            let Some(service) = self.env.view.services().snapshot(id) else { continue };
            let Some(spec) = service.active() else { continue };
            let has_images =
                self.preload_on(Some(to), ServicePass { service: &service, spec, now }, slot_id);
            // The volume is prepared even without the images, so that both transfers run at the same time.
            if !self.volumes.prepare_move(self.env, self.tasks, slot_id, now) || !has_images {
                return true;
            }
            self.tasks.edit(slot_id, SlotEdit::HandOver);
            self.slots.handovers.insert(slot_id, (to, now.at));
            self.slots.next_handover = None;
            self.env.agenda.mark_dirty([id]);
            return true;
        }
        self.slots.next_handover = None;
        false
    }
}
