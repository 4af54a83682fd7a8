//! Asks the user to confirm a step.

use std::io::{self, IsTerminal, Write};

use crate::exit::{Failure, Outcome};

/// Fails with the text `unchanged` unless the user answers yes. Without a terminal, it fails and names `flag`, which skips
/// the question.
pub(crate) fn confirm(question: &str, unchanged: &str, flag: &str) -> Outcome {
    if !io::stdin().is_terminal() {
        return Err(Failure::failed(format!(
            "{unchanged}: add {flag} to proceed without a prompt"
        )));
    }
    ask(question, unchanged)
}

/// Like [`confirm`], for a caller that has found a terminal.
pub(crate) fn ask(question: &str, unchanged: &str) -> Outcome {
    let mut answer = String::new();
    let prompted =
        write!(io::stderr(), "{question} [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    if prompted.is_ok() && matches!(answer.trim().to_ascii_lowercase().as_str(), "y" | "yes") {
        return Ok(());
    }
    Err(Failure::failed(unchanged))
}
