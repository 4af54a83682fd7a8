//! Flags for commands that perform a single run, and the code shared by `random` and `replay`: running a schedule
//! generated from a seed or read from a file.

use std::time::Instant;

use clap::Args;

use super::output::OutputFlags;
use super::watch_flags::WatchFlags;
use crate::kernel::time::At;
use crate::metrics::{Outcome, RunSummary};
use crate::models::engine::EngineBehavior;
use crate::models::node_factory;
use crate::report::{GossipMode, ReportInput};
use crate::workloads::schedule::Schedule;

#[derive(Args, Clone, Debug)]
pub(super) struct PlayFlags {
    #[command(flatten)]
    pub(super) output: OutputFlags,
    #[command(flatten)]
    pub(super) watch: WatchFlags,
    /// Run twice and compare the traces.
    #[arg(long)]
    pub(super) twice: bool,
    /// Log every step to stderr.
    #[arg(long)]
    pub(super) verbose: bool,
}

/// Descriptive text for a run's report.
#[derive(Clone, Copy, Debug)]
pub(super) struct RunDescription<'a> {
    /// The command name recorded in baselines.
    pub(super) command: &'static str,
    pub(super) about: &'a str,
    /// The command line that replays the run.
    pub(super) replay: &'a str,
}

/// A finished run.
#[derive(Debug)]
pub(super) struct FinishedRun {
    pub(super) outcome: Outcome,
    pub(super) summary: RunSummary,
    /// The result of writing the output files.
    pub(super) saved: Result<(), String>,
}

/// Reports a trace mismatch between two runs of one seed and counts it as a violation.
pub(super) fn compare_traces(first: &mut Outcome, second: &Outcome) {
    if first.trace != second.trace {
        outln!("seed {} is not deterministic: {} and {}", first.seed, first.trace, second.trace);
        first.count += 1;
    }
}

impl PlayFlags {
    /// Returns the first given flag that applies only to a single run.
    pub(super) fn single_run_flag(&self) -> Option<&'static str> {
        self.output.single_run_flag().or_else(|| self.watch.flag())
    }

    /// Runs the schedule and writes the requested files. Prints an error and returns `None` if `--watch` was given
    /// without a terminal.
    pub(super) fn run_schedule(
        &self,
        schedule: &Schedule,
        description: RunDescription<'_>,
    ) -> Option<FinishedRun> {
        let title = format!("A random run of {} hosts", schedule.hosts);
        let (watcher, history) = self.watch.watchers(&title)?;
        // Watchers add overhead, so attach them only when a single-run flag was given.
        let watcher = self.single_run_flag().map(|_| watcher);
        let factory = || node_factory::real(node_factory::settings());
        let started = Instant::now();
        let mut outcome = schedule.run_with(self.verbose, factory(), |run| {
            if let Some(watcher) = watcher {
                run.watch(watcher);
            }
        });
        let elapsed = started.elapsed();
        if self.twice {
            compare_traces(&mut outcome, &schedule.run(false, factory()));
        }
        let summary = RunSummary::of(description.command, &outcome, Some(elapsed));
        let engine = EngineBehavior::default();
        let saved = self.output.write_files(&ReportInput {
            title: &title,
            about: description.about,
            look_at: "",
            summary: &summary,
            metrics: &outcome.metrics,
            violations: &outcome.violations,
            history: &history.borrow(),
            origin: At::ZERO,
            start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
            gossip_mode: GossipMode::Modelled,
            replay: description.replay,
        });
        Some(FinishedRun { outcome, summary, saved })
    }
}
