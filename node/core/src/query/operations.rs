//! The warnings and outages about operations that a client has not finished.

use membership::time::Wall;
use shoal_model::io::operations::OperationRecord;
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::rfc3339::with_seconds;

use crate::desired::operations::{read_operation, read_operations};
use crate::node::Node;

impl Node {
    pub fn operation(&self, name: &str) -> Option<OperationRecord> {
        read_operation(self.env.view.registers(), name)
    }

    /// The operations in progress, and those whose interruption has left nothing stopped.
    pub fn operation_warnings(&self, now: Wall) -> Vec<Problem> {
        let mut problems = self.operation_problems(now);
        problems.retain(|problem| problem.kind == ProblemKind::Operation);
        problems
    }

    pub(super) fn operation_problems(&self, now: Wall) -> Vec<Problem> {
        let records = read_operations(self.env.view.registers()).into_iter();
        records.map(|record| self.describe_operation(&record, now)).collect()
    }

    fn describe_operation(&self, record: &OperationRecord, now: Wall) -> Problem {
        let operation = &record.operation;
        let (subject, description) =
            (Subject::Other(operation.subject.clone()), &operation.description);
        let postponed = match self.env.view.list_postponed_jobs(record, now).join(", ").as_str() {
            "" => String::new(),
            jobs => format!("; the scheduled runs of {jobs} wait for it"),
        };
        if record.is_running(now) {
            return Problem::new(
                ProblemKind::Operation,
                subject,
                format!("{description} is in progress{postponed}"),
            );
        }
        let last_seen = with_seconds(record.last_seen);
        let summary = format!(
            "{description} is unfinished; its command was last seen at {last_seen}{postponed}"
        );
        let mut remedy = operation.remedy.clone();
        let stopped = self.env.view.still_stopped(operation);
        if !stopped.is_empty() {
            let counts = stopped.iter().map(|(name, count)| format!("{name}={count}"));
            remedy += &format!(
                ". To start the stopped services with the data as it is, run `shoal service scale {}`",
                Vec::from_iter(counts).join(" ")
            );
        }
        remedy += &format!(
            ". If you have dealt with it otherwise, run `shoal status --dismiss {}`",
            operation.name
        );
        // The command has gone. That is an outage if the operation says so, or if it has left services stopped.
        let is_outage = operation.is_outage || !stopped.is_empty();
        let kind = if is_outage { ProblemKind::Unfinished } else { ProblemKind::Operation };
        Problem::new(kind, subject, summary).with_remedy(remedy)
    }
}
