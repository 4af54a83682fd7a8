//! `compare`: compares the metrics of two runs.

use std::path::{Path, PathBuf};

use clap::Args;

use super::{CommandStatus, fail};
use crate::metrics::RunSummary;
use crate::report::compare::{self, MAX_BASELINE_BYTES};
use crate::workloads::scenario::amount;

#[derive(Args, Clone, Debug)]
pub struct CompareFlags {
    /// Metrics of the earlier run, written with --save or --format json.
    baseline: PathBuf,
    /// Metrics of the later run.
    later: PathBuf,
    /// Tolerated regression relative to the baseline.
    #[arg(long, default_value = "10%", value_parser = amount::share)]
    margin: u32,
}

fn read(path: &Path) -> Result<RunSummary, String> {
    let text = shoal_files::read_text(path, MAX_BASELINE_BYTES);
    let text = text.map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
    compare::parse_baseline(&text).map_err(|error| format!("{} {error}", path.display()))
}

pub(super) fn run(flags: &CompareFlags) -> CommandStatus {
    match read(&flags.baseline).and_then(|before| Ok((before, read(&flags.later)?))) {
        Ok((before, later)) => print_comparison(&before, &later, flags.margin),
        Err(error) => fail(error),
    }
}

/// Compares a run with a saved baseline and prints both.
pub(super) fn compare_with_baseline(path: &Path, now: &RunSummary, margin: u32) -> CommandStatus {
    match read(path) {
        Ok(before) => print_comparison(&before, now, margin),
        Err(error) => fail(error),
    }
}

fn print_comparison(before: &RunSummary, now: &RunSummary, margin: u32) -> CommandStatus {
    match compare::compare(before, now, margin) {
        Ok(lines) => {
            outln!("{}", compare::table(&lines));
            if compare::is_worse(&lines) {
                outln!("worse than the baseline by more than {}.{}%", margin / 10, margin % 10);
                CommandStatus::Failure
            } else {
                CommandStatus::Success
            }
        }
        Err(error) => fail(error),
    }
}
