//! Resolves two claims on one slot. The node with the weaker claim releases it: immediately if its task is not ready,
//! otherwise only once the winner's task is ready.

use std::sync::Arc;

use membership::id::NodeId;
use membership::time::{Instant, Millis};
use placement::misplaced;
use shoal_model::reason::{Activity, MemberReason, Reason, Stop};
use shoal_model::slot::{Claim, Phase, Slot, SlotId};

use crate::env::Env;
use crate::slots::Reconciler;
use crate::slots::context::Condition::{
    CrashLooping, Forbidden, InInitialSync, MissingDependencies, MustRelease, NoAddress,
    OthersClaim,
};
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::step::SlotStep;
use crate::slots::takeover::must_release;
use crate::tasks::Tasks;
use crate::tasks::edit::SlotEdit;
use crate::tasks::own_slot::{OwnSlot, Stage};
use crate::view::members::MemberEntry;
use crate::view::occupancy::{serves, strongest};

/// How often a conflict is decided again while the claims of a member are in doubt.
const RECHECK_INTERVAL: Millis = Millis(1_000);

/// Another live member whose claim beats this node's.
#[derive(Clone, Debug)]
pub(super) struct Rival {
    pub node: NodeId,
    /// The status message of this node's task if it yields.
    pub reason: Stop,
    pub serves: bool,
    /// Whether its task has completed with a template other than the service's current one.
    pub ended_outdated: bool,
    /// If the member was recently down, has restarted or may be dead: the time until which its claims may be stale.
    pub stale_until: Option<Instant>,
    /// It has just returned from the [smaller side](super::majority_side) of a network partition.
    pub was_cut_off: bool,
}

pub(super) fn resolve_conflict(
    cx: &SlotContext,
    own_slot: &OwnSlot,
    rival: Option<Rival>,
) -> Vec<SlotStep> {
    // A completed job slot takes precedence over any other attempt.
    if cx.spec.mode.is_job() && own_slot.outcome.is_some() {
        return Vec::new();
    }
    // The verdict, or the end of the suspicion, decides a provisional claim.
    if own_slot.is_provisional {
        return Vec::new();
    }
    let Some(rival) = rival else {
        // This node's claim is the strongest, so only the marks of a move that is over remain to be cleared.
        let is_replacement_done =
            own_slot.replaces.is_some() && (own_slot.is_ready() || !cx.is(OthersClaim));
        let mut steps = Vec::new();
        if is_replacement_done {
            steps.push(SlotStep::Edit(SlotEdit::ClearReplaces));
        }
        if own_slot.rebalances && !cx.is(OthersClaim) {
            steps.push(SlotStep::Edit(SlotEdit::Rebalances(false)));
        }
        return steps;
    };
    // The record of a replicated volume decides which of its writers stays.
    if rival.was_cut_off && own_slot.is_ready() && cx.spec.replication.is_none() {
        return vec![SlotStep::Claim { replaces: None }, SlotStep::Requeue];
    }
    // The rival's claim may predate this node's freeze or the rival's outage. Do not stop a ready task until the claim
    // has been refreshed.
    if own_slot.is_ready() && (cx.is(InInitialSync) || rival.stale_until.is_some()) {
        return Vec::from_iter(rival.stale_until.map(SlotStep::RecheckAt));
    }
    // Nothing runs on the rival, and its claim will be the weaker one once it is updated.
    let is_current =
        own_slot.run.as_ref().is_some_and(|run| run.task_spec.template == cx.spec.template);
    if rival.ended_outdated && own_slot.is_ready() && is_current {
        return Vec::new();
    }
    let mut steps = Vec::new();
    let is_replacing_rival = own_slot.replaces == Some(rival.node)
        && rival.serves
        && !is_replacement_obsolete(cx, own_slot, rival.node);
    // A start-first replacement has the weaker claim until it is ready, so it yields only if it fails.
    if is_replacing_rival {
        // A missing address counts as a failure: retry later with backoff.
        let is_queued = own_slot.run.as_ref().is_some_and(|run| run.stage == Stage::Queued);
        let has_failed =
            own_slot.failures > 0 || cx.is(CrashLooping) || is_queued && cx.is(NoAddress);
        if !has_failed {
            return steps;
        }
        steps.push(SlotStep::GiveUp { failures: own_slot.failures });
    }
    // Back off even if the task was never ready, because two nodes that keep taking the slot from each other may never
    // get that far.
    steps.extend([SlotStep::Yield, SlotStep::Release(rival.reason)]);
    steps
}

/// Whether a start-first replacement that has not started yet should be abandoned: a dependency is gone, a constraint
/// now excludes this node, or the other node may keep the slot (for example, its drain was cancelled).
fn is_replacement_obsolete(cx: &SlotContext, own_slot: &OwnSlot, other: NodeId) -> bool {
    own_slot.runs().all(|run| run.stage == Stage::Queued)
        && (cx.any(&[MissingDependencies, Forbidden])
            || own_slot.evacuates && !cx.is(MustRelease(other)))
}

impl Reconciler<'_> {
    pub(super) fn resolve_claim_conflicts(&mut self, pass: ServicePass) {
        for slot_id in self.tasks.slot_ids(pass.service.id) {
            // A companion stays on whichever host its owner stays on.
            if pass.service.is_companion_slot(slot_id.slot) && !pass.spec.runs_once() {
                continue;
            }
            let rival = better_claim(self.env, self.tasks, slot_id).map(|(node, claim)| Rival {
                node,
                reason: self.yield_reason(slot_id, node, &claim),
                serves: serves(&claim),
                ended_outdated: claim.phase == Phase::Complete
                    && claim.task.template != pass.spec.template,
                stale_until: self.claims_stale_until(node, pass),
                was_cut_off: claim.phase == Phase::Ready && self.prevails_over(node, pass, slot_id),
            });
            let returning_until =
                rival.as_ref().and_then(|rival| self.peers.stale_until(rival.node, pass.now.at));
            let epoch = |tasks: &Tasks| tasks.slots().get(&slot_id).map(|own_slot| own_slot.epoch);
            let before = epoch(self.tasks);
            self.decide_own_slot(pass, slot_id, |cx, own_slot| {
                resolve_conflict(cx, own_slot, rival)
            });
            if let Some(until) = returning_until
                && epoch(self.tasks) > before
            {
                self.slots.side.note_outbid(slot_id, until);
            }
        }
    }

    /// Whether `rival` has just returned, this node has kept the majority meanwhile, and may also keep its task.
    fn prevails_over(&self, rival: NodeId, pass: ServicePass, slot_id: SlotId) -> bool {
        let Some(own_slot) = self.tasks.slots().get(&slot_id) else { return false };
        self.peers.stale_until(rival, pass.now.at).is_some()
            && self.slots.side.prevails(own_slot.claimed_at, pass.now.at)
            && !self.slots.side.has_outbid(slot_id)
            && !must_release(&self.env.view, slot_id.service, self.env.me)
    }

    /// The reason that this node's task shows if it stops in favour of `rival`.
    fn yield_reason(&self, slot_id: SlotId, rival: NodeId, claim: &Claim) -> Stop {
        let view = &self.env.view;
        let host = view.node_name(rival);
        let refusal = view.occupancy(slot_id.service).and_then(|occupancy| {
            misplaced(view.cluster(), &occupancy.desired.request, self.env.me)
        });
        match refusal {
            Some(refusal) => Stop::Moved { host, refusal: (&refusal).into() },
            None if matches!(claim.task.message, Reason::Activity(Activity::Rebalancing)) => {
                Stop::Rebalanced
            }
            None => Stop::SlotTaken { host },
        }
    }

    /// A member that has restarted may have lost the tasks that its previous process claimed, and one that has died cannot
    /// withdraw its claims. Tasks that must not overlap do not wait for the verdict on such a member.
    fn claims_stale_until(&self, node: NodeId, pass: ServicePass) -> Option<Instant> {
        let view = &self.env.view;
        let at = pass.now.at;
        let is_doubtful = view.members().get(node).is_some_and(|member| {
            view.facts().has_earlier_claims(node, pass.service.id, member.incarnation)
                || self.may_be_dead(member, at) && !pass.spec.moves_stop_first()
        });
        self.peers.stale_until(node, at).or(is_doubtful.then_some(at + RECHECK_INTERVAL))
    }

    /// A node that has just started may see only the accusations of others. A member can also stay partly reachable
    /// indefinitely, so that counts only for as long as a verdict may take.
    fn may_be_dead(&self, member: &MemberEntry, at: Instant) -> bool {
        match member.reason {
            MemberReason::ProcessGone => true,
            MemberReason::PartlyReachable { .. } => {
                at < member.since + self.env.settings.timing.gone_grace
            }
            _ => false,
        }
    }
}

/// The claims of other live members on a slot.
pub(super) fn other_claims(
    env: &Env,
    slot_id: SlotId,
) -> impl Iterator<Item = &(NodeId, Arc<Claim>)> {
    let holders = env.view.claims().on(slot_id).iter();
    holders.filter(|(node, _)| *node != env.me && env.view.members().holds_claims(*node))
}

/// Returns another live member's claim that beats this node's claim on the slot. This node's claim is taken from
/// its current state rather than from the view.
pub(crate) fn better_claim(
    env: &Env,
    tasks: &Tasks,
    slot_id: SlotId,
) -> Option<(NodeId, Arc<Claim>)> {
    let Slot::Index(index) = slot_id.slot else { return None };
    let rival_claims = || other_claims(env, slot_id);
    // Most slots have a single claim, which needs no comparison.
    rival_claims().next()?;
    let own_claim = tasks.slots().get(&slot_id).and_then(|own_slot| own_slot.claim(slot_id.slot));
    let claims = rival_claims().map(|(node, claim)| (*node, claim.as_ref()));
    let claims = claims.chain(own_claim.as_ref().map(|claim| (env.me, claim)));
    let writer = env.view.occupancy(slot_id.service).and_then(|occupancy| occupancy.writer(index));
    let (node, _) = strongest(slot_id.service, index, claims, env.view.cluster(), writer)?;
    rival_claims().find(|(other, _)| *other == node).cloned()
}
