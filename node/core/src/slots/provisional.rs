//! Provisional starts: replicas of a suspected member are started before the verdict.
//!
//! A provisional claim is not published. Every node therefore makes the same plan at the verdict as it would without
//! them, and a member that turns out to be alive never learns of a rival, so its replicas stay. Endpoints are
//! published, so a provisional replica serves as soon as it is ready.
//!
//! Only stateless services that already expect several replicas at a time start early.
//!
//! Each host starts one replica, and then batches of two, four and eight. A connection that the suspected host has not
//! answered yet goes to another replica when the client retransmits its SYN, after one second at the earliest.

use membership::id::NodeId;
use membership::time::{Millis, Now};
use shoal_model::reason::Stop;
use shoal_model::slot::{Phase, SlotId};
use shoal_model::spec::{Mode, Partition, ServiceSpec};

use crate::desired::rollout::Rollout;
use crate::desired::services::Service;
use crate::slots::Reconciler;
use crate::slots::context::Condition::{MissingDependencies, StopUndecided};
use crate::slots::context::{ServicePass, SlotContext};
use crate::slots::step::SlotStep;
use crate::slots::takeover::may_take_over;
use crate::tasks::edit::SlotEdit;

/// Nothing starts early within this time of another member's loss, because the two may have the same cause.
const QUIET_AFTER_LOSS: Millis = Millis(30_000);

/// This node's share of a suspected member's slots.
#[derive(Debug)]
pub(super) struct EarlyFailover {
    suspect: NodeId,
    /// The slots that have not been started yet, last first.
    waiting: Vec<SlotId>,
    started: Vec<SlotId>,
}

/// Whether a second task of a slot does no harm, in case the suspected host is still running the first.
fn tolerates_duplicates(spec: &ServiceSpec) -> bool {
    // A network volume or share that is named after the slot expects a single writer too.
    let template = &spec.submitted.task_template;
    let is_stateless = template.volume_names().next().is_none() && !template.has_templated_mounts();
    spec.mode == Mode::Replicated
        && spec.partition == Partition::Available
        && !spec.moves_stop_first()
        && is_stateless
        && (spec.replicas > 1 || spec.update.start_first)
}

fn claim_provisionally(cx: &SlotContext) -> Vec<SlotStep> {
    if cx.any(&[StopUndecided, MissingDependencies]) || cx.lacks_capacity() {
        return Vec::new();
    }
    vec![
        SlotStep::Claim { replaces: None },
        SlotStep::Edit(SlotEdit::Provisional(true)),
        SlotStep::Requeue,
    ]
}

impl Reconciler<'_> {
    /// Starts, confirms or withdraws provisional claims.
    pub(crate) fn advance_early_failover(&mut self, now: Now) {
        let suspect = self.env.view.suspect();
        if let Some(ended_failover) =
            self.slots.early_failover.take_if(|failover| Some(failover.suspect) != suspect)
        {
            self.end_early_failover(ended_failover, now);
        }
        let Some(suspect) = suspect else { return };
        let mut failover =
            self.slots.early_failover.take().unwrap_or_else(|| self.plan_early(suspect, now));
        failover.started.retain(|slot_id| !self.withdraw_if_unsuitable(*slot_id, now));
        // A container starts fastest alone, so one starts first, and each that runs makes room for two more.
        let is_running =
            |id: &&SlotId| self.tasks.run(**id).is_some_and(|run| run.running_since.is_some());
        let running_count = failover.started.iter().filter(is_running).count();
        let limit = running_count + (running_count + 1).min(self.env.settings.max_starting);
        while failover.started.len() < limit
            && let Some(slot_id) = failover.waiting.pop()
        {
            if self.start_early(slot_id, now) {
                failover.started.push(slot_id);
            }
        }
        self.slots.early_failover = Some(failover);
    }

    fn plan_early(&self, suspect: NodeId, now: Now) -> EarlyFailover {
        let view = &self.env.view;
        let is_quiet = view.losses().last().is_none_or(|at| now.at.since(at) > QUIET_AFTER_LOSS);
        let mut waiting =
            if is_quiet { view.inherited_from(suspect, self.env.me) } else { Vec::new() };
        waiting.reverse();
        EarlyFailover { suspect, waiting, started: Vec::new() }
    }

    /// Claims a slot of the suspected member without publishing the claim. Returns whether it did.
    fn start_early(&mut self, slot_id: SlotId, now: Now) -> bool {
        let Some(service) = self.env.view.services().get(slot_id.service).cloned() else {
            return false;
        };
        let Some(spec) = service.active() else { return false };
        // Otherwise the provisional replica could be the only ready one when the suspect returns and it is withdrawn.
        let claims = self.env.view.claims().on(slot_id);
        let is_serving = claims.iter().any(|(_, claim)| claim.phase == Phase::Ready);
        tolerates_duplicates(spec)
            && is_serving
            && !service.rollout.as_ref().is_some_and(Rollout::is_running)
            && may_take_over(self.env, self.peers, &service, spec, now.at).is_ok()
            && !self.tasks.slots().contains_key(&slot_id)
            && self.slots.takeovers.failures_before(slot_id, now.at).is_none()
            && self.decide(ServicePass { service: &service, spec, now }, slot_id, |_, cx| {
                claim_provisionally(cx)
            })
    }

    /// Releases a provisional claim if its service was changed so that it must not start early. Returns whether it did.
    fn withdraw_if_unsuitable(&mut self, slot_id: SlotId, now: Now) -> bool {
        let service = self.env.view.services().get(slot_id.service);
        let spec = service.and_then(Service::active);
        let is_withdrawn = spec.is_some_and(|spec| !tolerates_duplicates(spec))
            && self.tasks.slots().get(&slot_id).is_some_and(|own_slot| own_slot.is_provisional);
        if is_withdrawn {
            self.tasks.release(slot_id, now, &Stop::PrecautionForbidden, Millis::ZERO);
        }
        is_withdrawn
    }

    /// Keeps the replicas that were started early if the suspect was declared down, and otherwise stops them.
    fn end_early_failover(&mut self, failover: EarlyFailover, now: Now) {
        let is_down = !self.env.view.members().holds_claims(failover.suspect);
        let name = self.env.view.node_name(failover.suspect);
        for slot_id in failover.started {
            if !self.tasks.slots().get(&slot_id).is_some_and(|own_slot| own_slot.is_provisional) {
                continue;
            }
            if is_down {
                // The verdict has confirmed the suspicion, so the claim can be published.
                self.tasks.edit(slot_id, SlotEdit::Provisional(false));
            } else {
                let reason = Stop::PrecautionUnneeded { host: name.clone() };
                self.tasks.release(slot_id, now, &reason, Millis::ZERO);
            }
        }
    }
}
