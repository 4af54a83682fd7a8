//! The warnings and outages about operations that a client has not finished.

use membership::time::Wall;
use shoal_model::io::operations::OperationRecord;
use shoal_model::rfc3339::with_seconds;

use super::outages::{Outage, OutageKind};
use crate::commands::operations::still_stopped;
use crate::desired::operations::{read_operation, read_operations};
use crate::node::Node;

struct Report {
    subject: String,
    text: String,
    is_outage: bool,
}

impl Node {
    pub fn operation(&self, name: &str) -> Option<OperationRecord> {
        read_operation(self.env.view.registers(), name)
    }

    /// The operations in progress, and those whose interruption has left nothing stopped.
    pub fn operation_warnings(&self, now: Wall) -> Vec<String> {
        let reports = self.operation_reports(now);
        reports.filter(|report| !report.is_outage).map(|report| report.text).collect()
    }

    pub(super) fn operation_outages(&self, now: Wall) -> impl Iterator<Item = Outage> {
        let outages = self.operation_reports(now).filter(|report| report.is_outage);
        outages.map(|Report { subject, text, .. }| Outage {
            kind: OutageKind::Unfinished,
            subject,
            text,
        })
    }

    fn operation_reports(&self, now: Wall) -> impl Iterator<Item = Report> {
        let records = read_operations(self.env.view.registers()).into_iter();
        records.map(move |record| self.describe_operation(&record, now))
    }

    fn describe_operation(&self, record: &OperationRecord, now: Wall) -> Report {
        let operation = &record.operation;
        let (subject, description) = (operation.subject.clone(), &operation.description);
        if record.is_running(now) {
            return Report {
                subject,
                text: format!("{description} is in progress"),
                is_outage: false,
            };
        }
        let mut text = format!(
            "{description} is unfinished; its command was last seen at {}. {}",
            with_seconds(record.last_seen),
            operation.remedy
        );
        let stopped = still_stopped(&self.env.view, operation);
        if !stopped.is_empty() {
            let counts = stopped.iter().map(|(name, count)| format!("{name}={count}"));
            text += &format!(
                ". To start the stopped services with the data as it is, run `shoal service scale {}`",
                Vec::from_iter(counts).join(" ")
            );
        }
        text += &format!(
            ". If you have dealt with it otherwise, run `shoal status --dismiss {}`",
            operation.name
        );
        Report { subject, text, is_outage: operation.is_outage || !stopped.is_empty() }
    }
}
