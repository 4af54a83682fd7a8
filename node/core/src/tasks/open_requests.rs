//! Postpones the stop of a draining task while any node still sends traffic to it.
//!
//! A report is a lease, so a node that fails cannot hold a task. The wait ends after the task's stop grace period at the
//! latest. The task then has that period again after the signal, because a slow client must not cost it a clean exit.

use std::collections::BTreeMap;

use membership::id::{NodeId, TaskId};
use membership::time::{Instant, Millis};
use shoal_model::spec::Partition;

use crate::desired::services::Services;
use crate::tasks::Tasks;

/// How long a report is valid.
const REPORT_TTL: Millis = Millis(5_000);

#[derive(Clone, Debug)]
pub(crate) struct RequestWait {
    /// The end of the drain period, in which the first reports arrive.
    earliest: Instant,
    deadline: Instant,
    /// When the report of each node expires.
    reports: BTreeMap<NodeId, Instant>,
}

impl RequestWait {
    pub(super) fn new(earliest: Instant, deadline: Instant) -> Self {
        Self { earliest, deadline, reports: BTreeMap::new() }
    }

    /// Applies a node's report, and returns when the task is to be stopped.
    fn update(&mut self, from: NodeId, is_busy: bool, at: Instant) -> Instant {
        self.reports.insert(from, if is_busy { at + REPORT_TTL } else { at });
        let last = self.reports.values().copied().fold(at, Instant::max);
        last.min(self.deadline).max(self.earliest)
    }
}

impl Tasks {
    /// Notes that `from` still sends traffic to the tasks in `busy`, and to no other draining task.
    pub(crate) fn on_open_requests(
        &mut self,
        services: &Services,
        from: NodeId,
        busy: &[TaskId],
        at: Instant,
    ) {
        for (task, stopping) in self.stopping.iter_mut() {
            // Fencing and the handover of volumes have deadlines of their own.
            let may_wait = services.active_spec(stopping.slot_id.service).is_none_or(|spec| {
                spec.partition != Partition::Fenced && spec.replication.is_none()
            });
            if let Some(wait) = &mut stopping.request_wait
                && may_wait
                && stopping.tries == 0
            {
                stopping.retry_at = wait.update(from, busy.contains(task), at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stop_waits_for_the_last_node_but_not_beyond_the_deadline() {
        let at = |seconds: u64| Instant::default() + Millis(seconds * 1_000);
        let mut wait = RequestWait::new(at(2), at(20));
        for (second, node, is_busy, stop) in [
            (0, 1, false, 2),
            (1, 1, true, 6),
            (2, 2, true, 7),
            (3, 2, false, 6),
            (4, 1, false, 4),
            (19, 1, true, 20),
        ] {
            assert_eq!(
                wait.update(NodeId(node), is_busy, at(second)),
                at(stop),
                "after {second} s"
            );
        }
    }
}
