//! The progress of an export or import on standard error: one updating line on a terminal, an occasional line in a log.
//!
//! Without a terminal, a line is written every ten seconds.

use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use indicatif::ProgressBar;
use shoal_model::units::format_size;

use crate::output::note;

const TERMINAL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    /// A description, and the expected number of bytes if it is known.
    phase: Arc<Mutex<(String, Option<u64>)>>,
    bytes: Arc<AtomicU64>,
}

impl Progress {
    pub(crate) fn phase(&self, description: String, total: Option<u64>) {
        *self.phase.lock().unwrap_or_else(PoisonError::into_inner) = (description, total);
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn line(&self) -> String {
        let (description, total) =
            self.phase.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let done = format_size(self.bytes());
        match (self.bytes(), total) {
            (0, _) => description,
            (bytes, Some(total)) if bytes <= total => {
                format!("{description}: {done} of about {}", format_size(total))
            }
            _ => format!("{description}: {done}"),
        }
    }

    /// Shows the progress until `work` has finished.
    pub(crate) async fn show_during<T>(&self, quiet: bool, work: impl Future<Output = T>) -> T {
        let spinner = (!quiet && io::stderr().is_terminal()).then(ProgressBar::new_spinner);
        let showing = async {
            loop {
                if let Some(spinner) = &spinner {
                    spinner.set_message(self.line());
                    tokio::time::sleep(TERMINAL_INTERVAL).await;
                } else {
                    tokio::time::sleep(LOG_INTERVAL).await;
                    if !quiet {
                        note(self.line());
                    }
                }
            }
        };
        let result = tokio::select! {
            result = work => result,
            never = showing => never,
        };
        if let Some(spinner) = spinner {
            spinner.finish_and_clear();
        }
        result
    }
}
