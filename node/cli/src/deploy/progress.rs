//! Shows the state of all services of a rollout: a block that is redrawn on a terminal, and a line for each change otherwise.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use terminal_size::{Width, terminal_size_of};

use crate::escape;
use crate::output::note;

/// The reasons of a task that is retried alternate.
const LINE_INTERVAL: Duration = Duration::from_secs(1);
/// A block that is higher than the terminal cannot be redrawn.
const MAX_BLOCK_LINES: usize = 16;

pub(super) struct Display {
    started: Instant,
    is_quiet: bool,
    block: Option<ProgressBar>,
    /// The last line of each service, and when it was printed.
    printed: BTreeMap<String, (String, Instant)>,
}

impl Display {
    pub(super) fn new(service_count: usize, is_quiet: bool) -> Self {
        let has_block =
            !is_quiet && service_count <= MAX_BLOCK_LINES && std::io::stderr().is_terminal();
        let block = has_block.then(|| {
            let style = ProgressStyle::with_template("{msg}");
            ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
                .with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()))
        });
        Self { started: Instant::now(), is_quiet, block, printed: BTreeMap::new() }
    }

    pub(super) fn print_line(&self, line: &str) {
        match &self.block {
            Some(block) => block.suspend(|| note(line)),
            None => note(line),
        }
    }

    /// With `is_last`, every change is printed, however recent the previous one is.
    pub(super) fn show(&mut self, lines: &[(&str, String)], is_last: bool) {
        let elapsed = self.started.elapsed().as_secs_f32();
        if let Some(block) = &self.block {
            let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
            // A line that wraps would not be erased.
            let columns = terminal_size_of(std::io::stderr())
                .map_or(usize::MAX, |(Width(columns), _)| columns.into());
            let rows = lines.iter().map(|(name, text)| {
                let row = escape::line(&format!("{name:width$}  {text}"));
                String::from_iter(row.chars().take(columns.saturating_sub(1)))
            });
            let rows = Vec::from_iter(rows.chain([format!("{elapsed:.1} s")]));
            return block.set_message(if lines.is_empty() {
                String::new()
            } else {
                rows.join("\n")
            });
        }
        for (name, text) in lines {
            let is_due = self.printed.get(*name).is_none_or(|(last, at)| {
                last != text && (is_last || at.elapsed() >= LINE_INTERVAL)
            });
            if is_due && !self.is_quiet {
                note(escape::line(&format!("[{elapsed:5.1} s] {name}: {text}")));
                self.printed.insert((*name).to_owned(), (text.clone(), Instant::now()));
            }
        }
    }
}

impl Drop for Display {
    fn drop(&mut self) {
        if let Some(block) = &self.block {
            block.finish();
            note("");
        }
    }
}
