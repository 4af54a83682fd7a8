//! The flags of a command that plays one run, and what `random` and `replay` have in common: a run that follows a list
//! of steps, drawn from a seed or read from a file.

use std::time::Instant;

use clap::Args;

use super::keep::KeepFlags;
use super::onlook::WatchFlags;
use crate::cores;
use crate::engine::EngineManner;
use crate::figures::Sheet;
use crate::report::{Material, Spreading};
use crate::run::Outcome;
use crate::schedule::Schedule;
use crate::time::At;

#[derive(Args, Clone, Debug)]
pub(super) struct PlayFlags {
    #[command(flatten)]
    pub(super) keep: KeepFlags,
    #[command(flatten)]
    pub(super) watch: WatchFlags,
    /// Run it twice and compare the traces.
    #[arg(long)]
    pub(super) twice: bool,
    /// Tell what happens, line by line, on the standard error stream.
    #[arg(long)]
    pub(super) tell: bool,
}

/// What a report says of a run besides its figures.
#[derive(Clone, Copy, Debug)]
pub(super) struct Told<'a> {
    /// The command, as baselines name it.
    pub(super) command: &'static str,
    pub(super) about: &'a str,
    /// The line that plays it again.
    pub(super) replay: &'a str,
}

/// A run that is over.
#[derive(Debug)]
pub(super) struct Played {
    pub(super) outcome: Outcome,
    pub(super) sheet: Sheet,
    /// Or what could not be written.
    pub(super) kept: Result<(), String>,
}

/// Says where the same run had another trace the second time, which counts as a violation.
pub(super) fn compare_traces(first: &mut Outcome, again: &Outcome) {
    if first.trace != again.trace {
        say!("seed {} is not deterministic: {} and {}", first.seed, first.trace, again.trace);
        first.count += 1;
    }
}

impl PlayFlags {
    /// The first flag given that is about one run, and so means nothing for several.
    pub(super) fn of_one_run(&self) -> Option<&'static str> {
        self.keep.of_one_run().or_else(|| self.watch.flag())
    }

    /// Plays the schedule and keeps what was asked for. `None` where a picture was asked for and there is no terminal
    /// for it, which has been said.
    pub(super) fn play(&self, schedule: &Schedule, told: Told<'_>) -> Option<Played> {
        let title = format!("A random run of {} hosts", schedule.hosts);
        let (watcher, history) = self.watch.onlookers(&title)?;
        // Onlookers cost a little, and of many runs nobody looks at one.
        let watcher = self.of_one_run().map(|_| watcher);
        let maker = || cores::real(cores::settings());
        let began = Instant::now();
        let mut outcome = schedule.watched(self.tell, maker(), watcher);
        let took = began.elapsed();
        if self.twice {
            compare_traces(&mut outcome, &schedule.run(false, maker()));
        }
        let sheet = Sheet::of(told.command, &outcome, Some(took));
        let engine = EngineManner::default();
        let kept = self.keep.keep(&Material {
            title: &title,
            about: told.about,
            look_at: "",
            sheet: &sheet,
            figures: &outcome.figures,
            violations: &outcome.violations,
            history: &history.borrow(),
            origin: At::ZERO,
            start_ms: (engine.start.0.as_ms(), engine.start.1.as_ms()),
            spreading: Spreading::Modelled,
            replay: told.replay,
        });
        Some(Played { outcome, sheet, kept })
    }
}
