//! Output options shared by all commands that run a simulation: metrics as a table or JSON, saving a baseline,
//! comparing with a baseline, and the HTML report.

use std::path::PathBuf;

use clap::Args;

use super::{CommandStatus, compare, fail};
use crate::metrics::{RunSummary, table};
use crate::report::{self, ReportInput};
use crate::workloads::scenario::amount;

#[derive(Args, Clone, Debug, Default)]
pub(super) struct OutputFlags {
    /// Output format.
    #[arg(long, value_parser = ["table", "json"])]
    format: Option<String>,
    /// Write a self-contained HTML report to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Save the metrics to this file as a baseline for later runs.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Compare the metrics with this baseline; exit with 1 on a regression.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Tolerated regression relative to the baseline.
    #[arg(long, default_value = "10%", value_parser = amount::share)]
    margin: u32,
}

impl OutputFlags {
    pub(super) fn is_json(&self) -> bool {
        self.format.as_deref() == Some("json")
    }

    /// Returns the first given flag that applies only to a single run.
    pub(super) fn single_run_flag(&self) -> Option<&'static str> {
        let given = [
            ("--html", self.html.is_some()),
            ("--save", self.save.is_some()),
            ("--baseline", self.baseline.is_some()),
        ];
        given.into_iter().find(|(_, given)| *given).map(|(flag, _)| flag)
    }

    /// Writes the requested output files.
    ///
    /// # Errors
    /// Returns a message naming the file that cannot be written.
    pub(super) fn write_files(&self, input: &ReportInput<'_>) -> Result<(), String> {
        let write = |path: &PathBuf, name: &str, text: String| {
            std::fs::write(path, text).map_err(|error| {
                let path = path.display();
                format!("the run finished, but its {name} cannot be written to {path}: {error}")
            })
        };
        if let Some(path) = &self.save {
            let text = serde_json::to_string_pretty(input.summary);
            write(path, "metrics", text.map_err(|error| error.to_string())? + "\n")?;
        }
        let Some(path) = &self.html else { return Ok(()) };
        write(path, "report", report::html(input))?;
        eprintln!("report written to {}", path.display());
        Ok(())
    }

    /// Prints the metrics in the requested format.
    pub(super) fn print(&self, summary: &RunSummary) {
        if self.is_json() {
            outln!("{}", as_json(summary));
        } else {
            outln!("{}", table(summary));
        }
    }

    /// Returns the command's status, given the result of writing the files and the baseline comparison, if any.
    pub(super) fn finish(&self, summary: &RunSummary, saved: Result<(), String>) -> CommandStatus {
        if let Err(error) = saved {
            return fail(error);
        }
        let status = CommandStatus::from_violations(summary.violations);
        match &self.baseline {
            Some(baseline) => {
                status.max(compare::compare_with_baseline(baseline, summary, self.margin))
            }
            None => status,
        }
    }
}

fn as_json(summary: &RunSummary) -> String {
    serde_json::to_string_pretty(summary).unwrap_or_else(|error| error.to_string())
}
