//! Runs `shoal dashboard` as a user would.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result, ensure};

/// A dashboard process, killed on drop.
#[derive(Debug)]
pub struct Dashboard {
    process: Child,
    /// Kept open because the process exits when its stdout is closed.
    _stdout: BufReader<ChildStdout>,
    /// The dashboard's URL, including its key.
    pub address: String,
}

impl Dashboard {
    /// Starts a dashboard for the node at the URL `host`.
    ///
    /// # Errors
    /// Fails if the process does not start or prints no address.
    pub fn open(binary: &Path, host: &str) -> Result<Self> {
        let mut process = Command::new(binary)
            .args(["--host", host, "dashboard"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let mut address = String::new();
        let mut stdout = BufReader::new(process.stdout.take().context("no output")?);
        stdout.read_line(&mut address)?;
        ensure!(address.starts_with("http://127.0.0.1:"), "{address}");
        Ok(Self { process, _stdout: stdout, address: address.trim().to_owned() })
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
