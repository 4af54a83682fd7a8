//! Watchers attached to a run: the history recorder for the report, and the live view if requested.

use clap::Args;

use crate::cli::watch::{LiveView, WatcherPair};
use crate::report::history::{Recorder, SharedHistory};
use crate::run::snapshot::Watcher;

#[derive(Args, Clone, Debug)]
pub(super) struct WatchFlags {
    /// Show the run live in the terminal.
    #[arg(long, conflicts_with_all = ["verbose", "format"])]
    watch: bool,
    /// Simulated seconds per real second, with --watch.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    speed: u32,
}

impl WatchFlags {
    /// Returns `--watch` if it was given.
    pub(super) fn flag(&self) -> Option<&'static str> {
        self.watch.then_some("--watch")
    }

    /// Returns the watcher and a handle to the history it records. Prints an error and returns `None` if `--watch` was
    /// given without a terminal.
    pub(super) fn watchers(&self, title: &str) -> Option<(Box<dyn Watcher>, SharedHistory)> {
        let (recorder, history) = Recorder::new();
        if !self.watch {
            return Some((Box::new(recorder), history));
        }
        match LiveView::new(title, self.speed) {
            Ok(watch) => Some((Box::new(WatcherPair(recorder, watch)), history)),
            Err(error) => {
                eprintln!("{error}");
                None
            }
        }
    }
}
