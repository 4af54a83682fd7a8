//! Runs remote commands through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::interrupt;

/// Timeout for one remote command, from the last input that it has read. Installing Docker takes longest.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const INPUT_CHUNK_BYTES: usize = 64 * 1024;

/// An ssh command and its destination.
#[derive(Clone, Debug)]
pub(crate) struct SshTarget {
    /// The ssh binary and its options.
    pub(crate) ssh: Vec<String>,
    /// `[USER@]HOST`
    pub(crate) destination: String,
}

/// Splits the value of `--ssh`.
pub(super) fn split_command(command: &str) -> Vec<String> {
    command.split_whitespace().map(str::to_owned).collect()
}

impl SshTarget {
    pub(crate) fn new(command: &str, destination: &str) -> Self {
        Self { ssh: split_command(command), destination: destination.to_owned() }
    }

    /// This machine. A shell stands in for ssh, whose arguments are `--`, the destination and the command.
    pub(crate) fn local(name: &str) -> Self {
        let ssh = ["sh", "-c", r#"sh -c "$2""#].map(String::from).to_vec();
        Self { ssh, destination: name.to_owned() }
    }

    /// Runs a command line in the remote shell with `input` on standard input, and returns its standard output.
    ///
    /// # Errors
    /// Returns the standard error of the command or of `ssh`, or a description of the failure.
    pub(crate) async fn run(&self, line: &str, input: &[u8]) -> Result<String, String> {
        let result = interrupt::atomic(self.run_to_end(line, input)).await;
        result.unwrap_or_else(|_| Err("interrupted before the next step".to_owned()))
    }

    async fn run_to_end(&self, line: &str, input: &[u8]) -> Result<String, String> {
        let (program, options) = self.ssh.split_first().ok_or("no ssh command was given")?;
        let mut child = Command::new(program)
            .args(options)
            // Keeps the destination from being parsed as an option.
            .args(["--", &self.destination, line])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("cannot run `{program}`: {error}"))?;
        let stalled = feed_until_stalled(child.stdin.take(), input);
        let output = tokio::select! {
            output = child.wait_with_output() => output.map_err(|error| format!("`{program}` failed: {error}"))?,
            () = stalled => return Err(format!("the host did not respond within {} s", STEP_TIMEOUT.as_secs())),
        };
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        // Ctrl-C reaches ssh too, which then exits with 255 or by the signal.
        if interrupt::check().is_err() && matches!(output.status.code(), None | Some(255)) {
            return Err("interrupted during a step, which may still be running there".to_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let stderr = stderr.trim();
        Err(if stderr.is_empty() {
            format!("`{line}` failed ({})", output.status)
        } else {
            // OpenSSH ends its own messages with CRLF.
            stderr.replace("\r\n", "\n")
        })
    }
}

/// Writes `input` and closes the pipe. Returns once the command has read nothing for [`STEP_TIMEOUT`].
async fn feed_until_stalled(stdin: Option<impl AsyncWrite + Unpin>, input: &[u8]) {
    if let Some(mut stdin) = stdin {
        for chunk in input.chunks(INPUT_CHUNK_BYTES) {
            match timeout(STEP_TIMEOUT, stdin.write_all(chunk)).await {
                Ok(Ok(())) => {}
                // A command may exit without reading all input. Its exit status reports any failure.
                Ok(Err(_)) => break,
                Err(_) => return,
            }
        }
    }
    sleep(STEP_TIMEOUT).await;
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_upload_may_take_any_time_while_the_host_reads_it() {
        let completes = async |pause| {
            let (stdin, mut host) = tokio::io::duplex(INPUT_CHUNK_BYTES);
            let (input, mut buffer) = (vec![0; 10 * INPUT_CHUNK_BYTES], vec![0; INPUT_CHUNK_BYTES]);
            let reading = async {
                while host.read(&mut buffer).await.unwrap() > 0 {
                    sleep(pause).await;
                }
            };
            tokio::select! {
                () = reading => true,
                () = feed_until_stalled(Some(stdin), &input) => false,
            }
        };
        assert_eq!(
            [completes(STEP_TIMEOUT / 4).await, completes(STEP_TIMEOUT * 2).await],
            [true, false]
        );
    }
}
