//! `membership`: simulates membership only, without services.

use super::{CommandStatus, speed};
use crate::kernel::time::Span;
use crate::workloads::membership;

pub(super) fn run(args: &membership::Args) -> CommandStatus {
    let started = std::time::Instant::now();
    let is_json = args.format.as_deref() == Some("json");
    let result = membership::run(args).and_then(|reports| {
        let simulated_secs: u64 = reports.iter().map(|report| report.virtual_seconds).sum();
        let text = if is_json {
            serde_json::to_string_pretty(&reports)?
        } else {
            membership::table(&reports)
        };
        outln!("{text}");
        if !is_json {
            outln!("{}", speed(Span::secs(simulated_secs), started.elapsed()));
        }
        Ok(reports.iter().filter(|report| report.is_failure()).count() as u64)
    });
    match result {
        Ok(failures) => CommandStatus::from_violations(failures),
        Err(error) => {
            outln!("the run was aborted: {error}");
            CommandStatus::Error
        }
    }
}
