//! Convergence progress: a bar on a terminal, plain lines otherwise.

use std::cell::RefCell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use super::converge::Progress;
use crate::escape;
use crate::output::note;

/// Minimum interval between lines that report a changed count.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval between lines that report only changed reasons, which alternate while tasks are retried.
const REASON_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct ProgressDisplay {
    name: String,
    quiet: bool,
    bar: Option<ProgressBar>,
    last: RefCell<Option<PrintedLine>>,
}

struct PrintedLine {
    at: Instant,
    counts: (usize, usize),
    line: String,
}

impl ProgressDisplay {
    pub(super) fn new(name: &str, quiet: bool) -> Self {
        let bar = (!quiet && std::io::stderr().is_terminal()).then(|| {
            let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
            let template = "{prefix} [{bar:30}] {pos}/{len}  {wide_msg}";
            let style = ProgressStyle::with_template(template)
                .unwrap_or_else(|_| ProgressStyle::default_bar());
            bar.with_style(style.progress_chars("=> ")).with_prefix(name.to_owned())
        });
        Self { name: name.to_owned(), quiet, bar, last: RefCell::new(None) }
    }

    pub(super) fn print_line(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.println(escape::lines(line)),
            None if !self.quiet => note(line),
            None => {}
        }
    }

    /// `remaining` is how much longer the service must stay stable, once all desired tasks are running.
    pub(super) fn show(&self, progress: &Progress, remaining: Option<Duration>) {
        let reasons: Vec<String> =
            progress.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        let reasons = escape::line(&reasons.join("; "));
        match &self.bar {
            Some(bar) => {
                bar.set_length(u64::try_from(progress.desired).unwrap_or(u64::MAX));
                bar.set_position(u64::try_from(progress.running).unwrap_or(u64::MAX));
                bar.set_message(match remaining.filter(|remaining| !remaining.is_zero()) {
                    Some(remaining) => format!("verifying for {} more s", remaining.as_secs() + 1),
                    None => reasons,
                });
            }
            None if !self.quiet => self.line(progress, &reasons, remaining),
            None => {}
        }
    }

    fn line(&self, progress: &Progress, reasons: &str, remaining: Option<Duration>) {
        let counts = (progress.running, progress.desired);
        let mut line =
            format!("{}: {} of {} {}", self.name, counts.0, counts.1, progress.counted_state());
        if !reasons.is_empty() {
            line = format!("{line} ({reasons})");
        }
        let mut last = self.last.borrow_mut();
        let due = last.as_ref().is_none_or(|previous| {
            let pause = if previous.counts == counts { REASON_INTERVAL } else { COUNT_INTERVAL };
            previous.line != line && (previous.at.elapsed() >= pause || remaining.is_some())
        });
        if due {
            note(&line);
            *last = Some(PrintedLine { at: Instant::now(), counts, line });
        }
    }

    pub(super) fn finish(&self) {
        if let Some(bar) = &self.bar {
            bar.finish();
        }
    }
}
