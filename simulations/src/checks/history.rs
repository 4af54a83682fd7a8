//! A node starts or stops a container only after it has recorded an event with the service and the reason.

use std::collections::BTreeSet;

use membership::id::TaskId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::At;
use crate::world::history::HistoryStep;
use crate::world::observation::Observation;

#[derive(Debug, Default)]
pub(super) struct History {
    explained: BTreeSet<(TaskId, HistoryStep)>,
}

impl Check for History {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        _: &GroundTruth,
        findings: &mut Findings,
    ) {
        let Observation::History { host, task, step } = *observation else { return };
        let (required, verb) = match step {
            HistoryStep::Start => (HistoryStep::StartExplained, "starts"),
            HistoryStep::Stop => (HistoryStep::EndExplained, "stops"),
            HistoryStep::StartExplained | HistoryStep::EndExplained => {
                self.explained.insert((task, step));
                return;
            }
        };
        findings.judge(Invariant::ExplainedTasks);
        if !self.explained.contains(&(task, required)) {
            let text = format!("{host} {verb} task {task} without an event that says why");
            findings.push(at, Invariant::ExplainedTasks, text);
        }
    }
}
