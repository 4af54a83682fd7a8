//! Runs remote commands through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.
//!
//! The commands for one host share a [`Login`].

use std::collections::VecDeque;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_system::lock::locked;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::client::login::{Login, destination_arguments, is_openssh};
use crate::interrupt::{self, Interrupted};

/// Timeout for one remote command, from the last input that it has read. Installing Docker takes longest.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
const INPUT_CHUNK_BYTES: usize = 64 * 1024;
/// Each login takes a process and two file descriptors, of which macOS allows 256.
const MAX_LOGINS: usize = 50;
/// How much of the standard output of a failed command is shown.
const MAX_QUOTED_LINES: usize = 10;

/// The value of `--ssh`, and the logins that it has open.
#[derive(Debug)]
pub(super) struct Ssh {
    /// The program and its options.
    pub(super) command: Vec<String>,
    /// Another program than OpenSSH logs in for each command.
    shares_logins: bool,
    /// The oldest comes first.
    logins: Mutex<VecDeque<Login>>,
}

impl Ssh {
    pub(super) fn new(command: &str) -> Arc<Self> {
        let command = Vec::from_iter(command.split_whitespace().map(str::to_owned));
        Arc::new(Self { shares_logins: is_openssh(&command), command, logins: Mutex::default() })
    }

    /// Returns the program and the arguments that precede a remote command. Logs in, unless a login to that host is open.
    fn prepare(&self, destination: &str) -> Result<Vec<String>, String> {
        if self.command.is_empty() {
            return Err("no ssh command was given".to_owned());
        }
        if !self.shares_logins {
            return Ok([self.command.clone(), destination_arguments(destination)].concat());
        }
        let mut logins = locked(&self.logins);
        logins.retain_mut(Login::is_open);
        if let Some(login) = logins.iter().find(|login| login.destination() == destination) {
            return Ok(login.session());
        }
        if logins.len() >= MAX_LOGINS {
            logins.pop_front();
        }
        let login = Login::hold(&self.command, destination).map_err(|error| error.to_string())?;
        let words = login.session();
        logins.push_back(login);
        Ok(words)
    }
}

/// An ssh command and its destination.
#[derive(Clone, Debug)]
pub(super) struct SshTarget {
    ssh: Arc<Ssh>,
    /// `[USER@]HOST`
    pub(super) destination: String,
}

impl SshTarget {
    pub(super) fn new(ssh: &Arc<Ssh>, destination: &str) -> Self {
        Self { ssh: Arc::clone(ssh), destination: destination.to_owned() }
    }

    /// This machine. A shell stands in for ssh, whose arguments are `--`, the destination and the command.
    pub(super) fn local(name: &str) -> Self {
        let command = ["sh", "-c", r#"sh -c "$2""#].map(String::from).to_vec();
        Self::new(&Arc::new(Ssh { command, shares_logins: false, logins: Mutex::default() }), name)
    }

    /// Runs a command line in the remote shell with `input` on standard input, and returns its standard output.
    ///
    /// # Errors
    /// Returns what the command or `ssh` has printed, or a description of the failure.
    pub(super) async fn run(&self, line: &str, input: &[u8]) -> Result<String, String> {
        let interrupted = |_: Interrupted| "interrupted before the next step".to_owned();
        interrupt::check().map_err(interrupted)?;
        // A login changes nothing, so a signal ends it at once.
        let words = self.ssh.prepare(&self.destination);
        interrupt::check().map_err(interrupted)?;
        interrupt::atomic(Self::run_to_end(&words?, line, input)).await.map_err(interrupted)?
    }

    async fn run_to_end(words: &[String], line: &str, input: &[u8]) -> Result<String, String> {
        let (program, arguments) = words.split_first().ok_or("no ssh command was given")?;
        let mut child = Command::new(program)
            .args(arguments)
            .arg(line)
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
        let printed = quote_output(&output.stdout, &output.stderr);
        Err(if printed.is_empty() {
            // The command may be a whole script.
            format!("`{:.80}` failed ({})", line.lines().next().unwrap_or_default(), output.status)
        } else {
            printed
        })
    }
}

/// Returns the end of the standard output, where a forced command or a package manager explains a failure, and the standard error.
fn quote_output(stdout: &[u8], stderr: &[u8]) -> String {
    let (stdout, stderr) = (String::from_utf8_lossy(stdout), String::from_utf8_lossy(stderr));
    let mut lines = Vec::from_iter(stdout.trim().lines().rev().take(MAX_QUOTED_LINES));
    lines.reverse();
    // This also removes the CR with which OpenSSH ends its own messages.
    lines.extend(stderr.trim().lines());
    lines.join("\n")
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

    #[tokio::test]
    async fn a_failure_quotes_both_output_streams() {
        let login = SshTarget::local("host");
        let failure = login.run("seq 11; printf 'denied\\r\\n' >&2; exit 142", b"").await;
        assert_eq!(failure, Err("2\n3\n4\n5\n6\n7\n8\n9\n10\n11\ndenied".to_owned()));
    }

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
