//! The label `shoal.logs.keep`, with which a task's output is not saved when it ends.

use super::{SpecError, SubmittedSpec, invalid};

/// Container label: `0` saves no [log](docs/operations/monitoring.md#logs-of-ended-tasks) when a task ends.
///
/// It is a container label, so that it is still known when a container outlives its service.
pub const KEEP_LABEL: &str = "shoal.logs.keep";

/// # Errors
/// The label has another value than 0.
pub fn check(spec: &SubmittedSpec) -> Result<(), SpecError> {
    match spec.task_template.container().labels.get(KEEP_LABEL) {
        Some(value) if value != "0" => Err(invalid(format!(
            "label {KEEP_LABEL}: the only value is 0, which saves no log of an ended task"
        ))),
        _ => Ok(()),
    }
}
