//! Asks the user to confirm a step. Each question shows the name of the cluster, if that has one.

use std::io::{self, IsTerminal, Write};

use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};
use crate::{clusters, escape, interrupt};

/// Fails with the text `unchanged` unless the user answers yes. Without a terminal, it fails and names `flag`, which skips
/// the question.
pub(crate) async fn confirm(
    client: &Client,
    question: &str,
    unchanged: &str,
    flag: &str,
) -> Outcome {
    if !io::stdin().is_terminal() {
        return Err(Failure::failed(format!(
            "{unchanged}: add {flag} to proceed without a prompt"
        )));
    }
    ask(client, question, unchanged).await
}

/// Like [`confirm`], for a caller that has found a terminal.
pub(crate) async fn ask(client: &Client, question: &str, unchanged: &str) -> Outcome {
    let name =
        clusters::read_name(client).await.map_err(|failure| failure.with_state(unchanged))?;
    let cluster =
        name.map(|name| format!(" (cluster {})", escape::line(&name))).unwrap_or_default();
    let answer = interrupt::read_blocking({
        let prompt = format!("{question}{cluster} [y/N] ");
        move || {
            let mut answer = String::new();
            io::stderr().write_all(prompt.as_bytes())?;
            io::stdin().read_line(&mut answer).map(|_| answer.trim().to_ascii_lowercase())
        }
    });
    let answer =
        answer.map_err(|_| Failure::new(Code::Interrupted, format!("interrupted; {unchanged}")))?;
    if matches!(answer.as_deref(), Ok("y" | "yes")) {
        return Ok(());
    }
    Err(Failure::failed(unchanged))
}
