//! The outcome of a command that has received a signal. [`shoal_client::interrupt`] stops its requests.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

pub(crate) use shoal_client::interrupt::*;

use crate::exit::{Code, Failure, Outcome};
use crate::output::note;

static IS_NORMAL_END: AtomicBool = AtomicBool::new(false);

impl From<Interrupted> for Failure {
    fn from(_: Interrupted) -> Self {
        Self::new(Code::Interrupted, "interrupted")
    }
}

/// From this call on, the signals no longer end the process directly.
pub(crate) fn install() -> io::Result<()> {
    shoal_client::interrupt::install(|text| note(text))
}

/// Runs a whole command.
pub(crate) async fn run_command(command: impl Future<Output = Outcome>) -> Outcome {
    tokio::select! {
        biased;
        outcome = command => crate::lease::report_loss().and(outcome)?,
        () = overdue() => return Err(Failure::new(Code::Interrupted, UNFINISHED)),
    }
    // After a success, a shell would go on with the next command of its script.
    if signal().is_some() && !IS_NORMAL_END.load(Ordering::SeqCst) {
        return Err(Failure::new(
            Code::Interrupted,
            "interrupted, but the command had already done all its work",
        ));
    }
    Ok(())
}

/// For a command that runs until it is told to stop, and has then succeeded.
pub(crate) async fn run_until_stopped(work: impl Future<Output = Outcome>) -> Outcome {
    match cancellable(work).await {
        Ok(outcome) if signal().is_none() => outcome,
        _ => {
            IS_NORMAL_END.store(true, Ordering::SeqCst);
            Ok(())
        }
    }
}
