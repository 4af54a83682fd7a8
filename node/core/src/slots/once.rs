//! One-shot tasks: services whose restart policy does not restart an exited task (`none`, or `on-failure` after exit
//! 0). They are typically used for migrations, mailings and cron jobs.
//!
//! A completion must outlive the node that ran the task, so it is recorded as for jobs (`completions`). The node keeps
//! claiming the slot as complete while it is alive. Without such a claim the record applies, and no node takes the
//! slot. As in Swarm, the slot runs again when the template changes (`--force` does that), or when it is added back
//! after a scale-down.

use membership::time::Now;
use shoal_model::reason::Stop;
use shoal_model::slot::{Slot, SlotId, TaskStatus};
use shoal_model::spec::{MAX_JOB_SLOTS, ServiceSpec};

use crate::env::Env;
use crate::peers::state::Peers;
use crate::slots::Reconciler;
use crate::slots::conflicts::better_claim;
use crate::slots::context::{Condition, ServicePass, SlotContext};
use crate::slots::reconcile::may_run_elsewhere;
use crate::slots::step::SlotStep;
use crate::tasks::Tasks;
use crate::tasks::own_slot::OwnSlot;

/// Handles a slot whose current template is recorded as completed. A local task of an earlier template must not be
/// replaced by a new one.
pub(super) fn release_completed(cx: &SlotContext, own_slot: &OwnSlot) -> Vec<SlotStep> {
    let is_outdated = |task: &TaskStatus| task.template != cx.spec.template;
    let can_retire = own_slot
        .outcome
        .as_ref()
        .is_some_and(|outcome| cx.is(Condition::Leaving) || is_outdated(outcome));
    let has_outdated_task = own_slot.run.as_ref().is_some_and(|run| is_outdated(&run.status));
    if can_retire {
        vec![SlotStep::Retire]
    } else if !own_slot.is_taken() || has_outdated_task {
        vec![SlotStep::Release(Stop::SlotCompleted)]
    } else {
        Vec::new()
    }
}

impl Reconciler<'_> {
    /// Records local completions and releases slots that have completed elsewhere.
    pub(super) fn review_completions(&mut self, pass: ServicePass) {
        let ServicePass { service, spec, now } = pass;
        if !spec.restart.can_finish() {
            return;
        }
        self.record_completions(service, spec, Vec::new(), now);
        for slot_id in self.tasks.slot_ids(service.id) {
            if service.finished.contains(slot_id.slot) {
                self.decide_own_slot(pass, slot_id, release_completed);
            }
        }
    }
}

/// Whether the exit of a local task completes its slot. It does not if another node has a better claim: a task
/// found exited after a power loss may have been taken over since.
pub(crate) fn completes_service_slot(
    env: &Env,
    tasks: &Tasks,
    peers: &Peers,
    slot_id: SlotId,
    outcome: &TaskStatus,
    spec: &ServiceSpec,
    now: Now,
) -> bool {
    // A completion record holds only a limited range of slot numbers.
    let is_recordable =
        !matches!(slot_id.slot, Slot::Index(index) if u64::from(index) >= MAX_JOB_SLOTS);
    spec.restart.is_final(outcome.state)
        && is_recordable
        && !peers.in_initial_sync()
        && !may_run_elsewhere(env, tasks, slot_id, now)
        && better_claim(env, tasks, slot_id).is_none()
}
