//! Runs remote commands through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for one remote command. Installing Docker takes longest.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);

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
        let stdin = child.stdin.take();
        let feed = async {
            if let Some(mut stdin) = stdin {
                // A command may exit without reading all input. Its exit status reports any failure.
                let _ = stdin.write_all(input).await;
                let _ = stdin.shutdown().await;
            }
        };
        let both = async { tokio::join!(feed, child.wait_with_output()).1 };
        let output = tokio::time::timeout(STEP_TIMEOUT, both)
            .await
            .map_err(|_| format!("the host did not respond within {} s", STEP_TIMEOUT.as_secs()))?
            .map_err(|error| format!("`{program}` failed: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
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
