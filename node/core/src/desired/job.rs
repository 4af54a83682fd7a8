//! Progress of a job's current iteration, derived from the records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::record::Kind;
use membership::registers::Registers;
use membership::time::Wall;
use shoal_model::reason::{Fault, Reason};
use shoal_model::slot::{Slot, TemplateId};
use shoal_model::spec::{Mode, ServiceSpec};

use crate::desired::completions::{self, Completions, FinishedSlots};
use crate::desired::schedule::ScheduleState;
use crate::desired::services::JobBody;

/// One iteration of a job, and its progress.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Job {
    pub iteration: u64,
    /// When the iteration was requested.
    pub executed: Wall,
    /// When it began, or was last resumed.
    pub started: Wall,
    /// It has work left, of which none is due until it is resumed.
    pub is_suspended: bool,
    /// When the latest successful iteration before this one ended.
    pub earlier_success: Option<Wall>,
    pub ended: FinishedSlots,
    /// The numbered slots that should run now.
    pub due: Arc<BTreeSet<u32>>,
    /// This iteration runs nothing, because the job is waiting for a tick, or is a cancelled predeploy job.
    pub is_idle: bool,
    pub schedule: Option<ScheduleState>,
    /// For a job with local volumes: where each slot last ran, and so left its data.
    pub last_runs: BTreeMap<u32, LastRun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastRun {
    pub node: NodeId,
    pub template: TemplateId,
}

/// Reads the latest task of each slot that was started in any recorded iteration.
pub(super) fn last_runs(
    registers: &Registers,
    service: ServiceId,
    current: TemplateId,
) -> BTreeMap<u32, LastRun> {
    let records = registers.live_within(Kind::Completions, completions::ids(service));
    let mut bodies: Vec<Completions> =
        records.filter_map(Completions::read).filter(|body| body.service == service).collect();
    bodies.sort_by_key(|body| current.executions_after(body.template));
    let mut runs = BTreeMap::new();
    for task in bodies.iter().flat_map(|body| &body.tasks) {
        if let Slot::Index(index) = task.status.slot
            && task.status.has_started()
        {
            runs.entry(index)
                .or_insert(LastRun { node: task.node, template: task.status.template });
        }
    }
    runs
}

impl FinishedSlots {
    pub(crate) fn has_exceeded_deadline(&self) -> bool {
        self.tasks
            .iter()
            .any(|task| matches!(task.status.error, Some(Reason::Failed(Fault::JobDeadline))))
    }
}

impl Job {
    pub(crate) fn new(
        spec: &ServiceSpec,
        body: JobBody,
        ended: FinishedSlots,
        schedule: Option<ScheduleState>,
    ) -> Self {
        let limit = usize::try_from(spec.max_concurrent).unwrap_or(usize::MAX);
        let numbered =
            if spec.mode == Mode::ReplicatedJob && !body.is_idle { spec.replicas } else { 0 };
        let rules = spec.job_rules();
        // The whole job fails at its deadline, or at the first failed slot if its retry limit is not for each slot.
        let has_failed = ended.has_exceeded_deadline()
            || rules.is_some_and(|rules| !rules.is_limit_per_slot && !ended.failed.is_empty());
        let open =
            (0..numbered).filter(|index| !has_failed && !ended.contains(Slot::Index(*index)));
        let is_suspended = rules.is_some_and(|rules| rules.is_suspended || limit == 0)
            && open.clone().next().is_some();
        Self {
            due: Arc::new(open.take(if is_suspended { 0 } else { limit }).collect()),
            // A tick keeps the start of an earlier run unless the job has a deadline.
            started: Wall(body.started_ms.unwrap_or(0).max(body.executed_ms)),
            is_suspended,
            iteration: body.iteration,
            executed: Wall(body.executed_ms),
            earlier_success: body.succeeded_ms.map(Wall),
            ended,
            is_idle: body.is_idle,
            schedule,
            last_runs: BTreeMap::new(),
        }
    }

    /// Whether the records of this iteration are still needed to find the data of a slot.
    pub(crate) fn has_last_run_in(&self, template: TemplateId) -> bool {
        self.last_runs.values().any(|run| run.template == template)
    }

    /// Whether it is a predeploy job whose update was rolled back. No other job is idle without a schedule.
    pub(crate) fn is_cancelled(&self) -> bool {
        self.is_idle && self.schedule.is_none()
    }

    /// Whether the slot should run now.
    pub(crate) fn is_due(&self, slot: Slot) -> bool {
        match slot {
            Slot::Index(index) => self.due.contains(&index),
            Slot::Node(_) => !self.is_idle && !self.ended.contains(slot),
        }
    }

    pub(crate) fn iteration_of(&self, template: TemplateId) -> u64 {
        template.iteration(self.iteration)
    }
}
