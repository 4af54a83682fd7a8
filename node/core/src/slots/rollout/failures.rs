//! Finds the new tasks of a rollout that have failed, and decides whether it pauses or rolls back.

use std::collections::BTreeMap;

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::reason::{Reason, Unready};
use shoal_model::slot::{Slot, TaskState, TaskStatus};
use shoal_model::spec::{FailureAction, RestartCondition, ServiceSpec, UpdateConfig};

use super::{BestClaims, RolloutAction};
use crate::desired::rollout::{Rollout, RolloutState};
use crate::tasks::watch::has_failed_watch;

/// A task whose restart delay exceeds the monitoring period is meant to exit, like a periodic job.
pub(in crate::slots) fn is_periodic(spec: &ServiceSpec, monitor: Millis) -> bool {
    spec.restart.delay.is_some_and(|delay| delay > monitor)
}

/// Whether a task shows that its version is broken, although its exit code or its state is not that of a failure.
pub(in crate::slots) fn is_broken(task: &TaskStatus, spec: &ServiceSpec, monitor: Millis) -> bool {
    let must_keep_running =
        spec.restart.condition == RestartCondition::Any && !is_periodic(spec, monitor);
    match task.state {
        TaskState::Complete => must_keep_running && task.since.since(task.created) <= monitor,
        _ => matches!(task.error, Some(Reason::Unready(Unready::SidecarCrashLoop { .. }))),
    }
}

/// The permitted slots whose new task has failed or is broken, each with that task.
pub(in crate::slots) fn failed_tasks(
    spec: &ServiceSpec,
    rollout: &Rollout,
    best_claims: &BestClaims,
    latest_failure: impl Fn(Slot, NodeId) -> Option<TaskStatus>,
) -> BTreeMap<Slot, TaskStatus> {
    let config = rollout.config(spec);
    let mut failed_tasks = BTreeMap::new();
    if config.action != FailureAction::Wait {
        let tasks = best_claims.iter().map(|(slot, (_, claim))| (*slot, &claim.task));
        let broken_tasks = tasks.filter(|(slot, task)| {
            let is_lost = has_failed_watch(task) && task.template == spec.template;
            // A replacement that has ended for that reason may belong to an earlier attempt of the update.
            is_lost && !task.state.is_terminal()
                || rollout.has_created(task)
                    && is_broken(task, spec, config.monitor)
                    && rollout.permitted.contains(slot)
        });
        failed_tasks.extend(broken_tasks.map(|(slot, task)| (slot, task.clone())));
        failed_tasks.extend(failed_slots(rollout, best_claims, latest_failure));
    }
    failed_tasks
}

/// The slots whose new task failed, each with its latest failed task. A claim's failure count is not enough: it may
/// refer to the old template, and while an old task is ready the claim describes that task.
fn failed_slots(
    rollout: &Rollout,
    best_claims: &BestClaims,
    latest_failure: impl Fn(Slot, NodeId) -> Option<TaskStatus>,
) -> BTreeMap<Slot, TaskStatus> {
    rollout
        .permitted
        .iter()
        .filter_map(|slot| best_claims.get(slot).map(|(node, claim)| (slot, node, claim)))
        .filter(|(_, _, claim)| claim.failures > 0)
        .filter_map(|(slot, node, claim)| {
            // A task that is starting has an error too, which says what it waits for.
            let has_failed = claim.task.state.is_terminal() && claim.task.error.is_some();
            let claimed_failure =
                (rollout.has_created(&claim.task) && has_failed).then(|| claim.task.clone());
            claimed_failure.or_else(|| latest_failure(*slot, *node)).map(|task| (*slot, task))
        })
        .collect()
}

/// Returns the spec's failure action if too many new tasks have failed.
pub(in crate::slots) fn on_failures(
    rollout: &Rollout,
    config: UpdateConfig,
    slot_count: usize,
    failed_tasks: &BTreeMap<Slot, TaskStatus>,
) -> Option<RolloutAction> {
    let mut slots = rollout.permitted.iter().chain(failed_tasks.keys());
    let first_failure = slots.find_map(|slot| failed_tasks.get(slot))?;
    let total = slot_count.max(1) as u64;
    let is_tolerated = failed_tasks.len() as u64 * 1000 <= config.max_failures_per_mille * total;
    if is_tolerated {
        return None;
    }
    let is_rollback = rollout.state.is_rollback();
    let reason = describe_failure(first_failure);
    let text = format!(
        "{} paused due to failure or early termination of task {}: {reason}",
        if is_rollback { "rollback" } else { "update" },
        first_failure.id,
    );
    match config.action {
        FailureAction::Continue | FailureAction::Wait => None,
        FailureAction::Rollback if !is_rollback => Some(RolloutAction::RollBack(format!(
            " due to failure or early termination of task {}: {reason}",
            first_failure.id
        ))),
        // A rollback that fails is paused, because there is no earlier version to return to.
        FailureAction::Pause | FailureAction::Rollback => {
            let mut paused_rollout = rollout.clone();
            paused_rollout.state =
                if is_rollback { RolloutState::RollbackPaused } else { RolloutState::Paused };
            paused_rollout.message = text;
            paused_rollout.completed_ms = None;
            Some(RolloutAction::Write(paused_rollout))
        }
    }
}

pub(in crate::slots) fn describe_failure(task: &TaskStatus) -> String {
    task.error.as_ref().map_or_else(|| "it exited".to_owned(), Reason::to_string)
}
