//! The task history per slot, limited cluster-wide by `docker swarm update --task-history-limit`.
//!
//! As in Swarm, the limit includes the slot's current task, and a negative limit means unlimited (here: as many as fit
//! in the node's history fact). Each node keeps at least one ended task per slot regardless of the limit, because the
//! coordinator uses it to detect a failing update.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::registers::Registers;
use membership::time::{Millis, Wall};
use serde_json::Value;
use shoal_model::record_keys;
use shoal_model::slot::{Slot, TaskState, TaskStatus};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::objects::ClusterSpec;

use crate::desired::services::Service;
use crate::env::Env;
use crate::tasks::Tasks;
use crate::view::View;

/// Maximum number of ended tasks per service and node, so that the history fits in one fact.
const HISTORY_PER_SERVICE: usize = 40;

pub(crate) const CRASH_LOOP_WINDOW: Millis = Millis::from_secs(600);

/// The cluster's limit, or `None` if it is not set.
fn limit(registers: &Registers) -> Option<usize> {
    let body = registers.get(&record_keys::CLUSTER_SPEC)?.body.as_deref()?;
    let spec: Value = serde_json::from_slice(body).ok()?;
    let configured = ClusterSpec::from(&spec).orchestration.task_history_retention_limit?;
    Some(usize::try_from(configured).unwrap_or(usize::MAX))
}

impl Tasks {
    /// Adds an ended task to the history, newest first, and drops the tasks that exceed the limit of their slot.
    pub(super) fn add_to_history(&mut self, service: ServiceId, status: TaskStatus) {
        let limit = self.retention;
        let list = self.history.entry(service).or_default();
        list.retain(|old| old.id != status.id);
        list.insert(0, status);
        keep_newest(list, limit);
        list.truncate(HISTORY_PER_SERVICE);
        self.changed.insert(service);
    }

    /// Sets the number of tasks kept per slot.
    pub(crate) fn set_retention(&mut self, limit: usize) {
        self.retention = limit;
        for (service, list) in &mut self.history {
            let before = list.len();
            keep_newest(list, limit);
            if list.len() != before {
                self.changed.insert(*service);
            }
        }
    }

    /// The recent failures of a service's tasks and containers, if that amounts to a crash loop: at least two, and at
    /// least half the number of replicas. Tasks of earlier specs do not count.
    pub(crate) fn repeated_failures(
        &self,
        view: &View,
        id: ServiceId,
        spec: &ServiceSpec,
        now: Wall,
    ) -> Option<usize> {
        self.repeated_failures_among(view, id, spec, now, |_, _| true)
    }

    /// Like [`Self::repeated_failures`], for the tasks that `counts` accepts. The host of a local task is `None`.
    pub(crate) fn repeated_failures_among(
        &self,
        view: &View,
        id: ServiceId,
        spec: &ServiceSpec,
        now: Wall,
        counts: impl Fn(Option<NodeId>, &TaskStatus) -> bool,
    ) -> Option<usize> {
        let ended = self.ended(view, id).filter(|(host, task)| counts(*host, task));
        let failed = ended.map(|(_, task)| task).filter(|task| {
            matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && task.template == spec.template
                && now.since(task.since) <= CRASH_LOOP_WINDOW
        });
        let mut count = failed.map(|task| task.id).collect::<BTreeSet<_>>().len();
        let pods = view.pods_of(id).filter(|(_, pod)| pod.template == spec.template);
        for container in pods.flat_map(|(_, pod)| &pod.containers) {
            if let Some((exit, _)) = container.last_restart()
                && now.since(exit.finished) <= CRASH_LOOP_WINDOW
            {
                count += container.recent_exits.min(container.failures) as usize;
            }
        }
        let slots = || view.claims().slots(id).count();
        (count >= 2 && count * 2 >= slots()).then_some(count)
    }

    /// The ended tasks of a service in the histories of all nodes. The host of a local task is `None`.
    pub(crate) fn ended<'a>(
        &'a self,
        view: &'a View,
        id: ServiceId,
    ) -> impl Iterator<Item = (Option<NodeId>, &'a TaskStatus)> {
        let others = view
            .histories_of(id)
            .flat_map(|((_, host), ended)| ended.iter().map(move |task| (Some(*host), task)));
        self.history().get(&id).into_iter().flatten().map(|task| (None, task)).chain(others)
    }

    /// Whether a job is executing, and every slot that should run has already failed in this execution.
    pub(crate) fn is_retrying(&self, view: &View, service: &Service) -> bool {
        let Some((spec, job)) = service.active().zip(service.job.as_ref()) else { return false };
        let failed = self.ended(view, service.id).filter(|(_, task)| {
            matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && task.template == spec.template
        });
        let failed = BTreeSet::from_iter(failed.map(|(_, task)| task.slot));
        let claimed = view.claims().slots(service.id).map(|(slot, _)| slot);
        let slots = claimed.chain(job.due.iter().copied().map(Slot::Index));
        view.is_executing(service)
            && slots.filter(|slot| job.is_due(*slot)).all(|slot| failed.contains(&slot))
    }

    /// The failed attempts of each slot in a job's current execution. A claim has the full count, and the histories cover slots
    /// that have moved or finished.
    pub(crate) fn count_job_failures(&self, view: &View, service: &Service) -> BTreeMap<Slot, u64> {
        let template = service.active().map(|spec| spec.template);
        let failed = self.ended(view, service.id).filter(|(_, task)| {
            matches!(task.state, TaskState::Failed | TaskState::Rejected)
                && Some(task.template) == template
        });
        let mut counts = BTreeMap::<Slot, u64>::new();
        for (slot, _) in BTreeSet::from_iter(failed.map(|(_, task)| (task.slot, task.id))) {
            *counts.entry(slot).or_default() += 1;
        }
        let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
        for (_, claim) in claims.filter(|(_, claim)| Some(claim.task.template) == template) {
            let count = counts.entry(claim.slot).or_default();
            *count = u64::from(claim.failures).max(*count);
        }
        counts
    }

    /// Applies the history limit from the cluster settings.
    pub(crate) fn retention_changed(&mut self, env: &Env) {
        let limit = limit(env.view.registers()).unwrap_or(env.settings.history);
        if limit != self.retention {
            self.set_retention(limit);
        }
    }
}

/// Drops the tasks that exceed the limit of their slot, but always keeps the newest.
fn keep_newest(list: &mut Vec<TaskStatus>, limit: usize) {
    let mut seen: BTreeMap<Slot, usize> = BTreeMap::new();
    list.retain(|task| {
        let seen = seen.entry(task.slot).or_default();
        *seen += 1;
        *seen <= limit.max(1)
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::clock::Stamp;
    use membership::id::CellId;
    use membership::record::Record;
    use serde_json::json;

    fn limit_of(spec: &Value) -> Option<usize> {
        let record = Record {
            cell: CellId(0),
            key: record_keys::CLUSTER_SPEC,
            stamp: Stamp { ms: 1, counter: 0 },
            writer: NodeId(1),
            ancestors: Vec::new(),
            body: Some(serde_json::to_vec(spec).unwrap()),
        };
        limit(&Registers::load(CellId(0), vec![record]))
    }

    #[test]
    fn limit_comes_from_the_cluster_spec_and_negative_is_unlimited() {
        let of = |limit: i64| json!({"Orchestration": {"TaskHistoryRetentionLimit": limit}});
        assert_eq!(limit_of(&of(2)), Some(2));
        assert_eq!(limit_of(&of(0)), Some(0));
        assert_eq!(limit_of(&of(-1)), Some(usize::MAX));
        assert_eq!(limit_of(&json!({"Name": "default"})), None);
        assert_eq!(limit(&Registers::load(CellId(0), Vec::new())), None);
    }
}
