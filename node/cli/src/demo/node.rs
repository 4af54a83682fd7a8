//! A demo node: a child process with its own data directory, socket and log.

use std::fs::File;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use shoal_wire::v1::Status;
use tokio::process::{Child, Command};

use crate::client::Client;
use crate::exit::{Failure, Outcome};

/// Timeout for a node to respond on its socket.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Number of log lines shown when a node fails to start.
const LOG_LINES: usize = 8;

#[derive(Debug)]
pub(super) struct DemoNode {
    pub(super) name: String,
    pub(super) addr: SocketAddr,
    pub(super) socket: PathBuf,
    pub(super) data_dir: PathBuf,
    log: PathBuf,
    child: Child,
    /// Empty until the node has responded.
    pub(super) id: String,
}

/// Returns a port on 127.0.0.1 that is currently free for both UDP and TCP.
pub(super) fn free_addr() -> Result<SocketAddr, Failure> {
    const TRIES: usize = 50;
    for _ in 0..TRIES {
        let Ok(udp) = UdpSocket::bind("127.0.0.1:0") else { continue };
        if let Ok(addr) = udp.local_addr()
            && TcpListener::bind(addr).is_ok()
        {
            return Ok(addr);
        }
    }
    Err(Failure::failed("no free port on 127.0.0.1 for a demo node"))
}

impl DemoNode {
    /// Starts the process. Store the result before calling [`Self::wait_until_ready`], so that cleanup kills and reaps
    /// the process even if startup fails.
    pub(super) fn spawn(
        dir: &Path,
        name: &str,
        join: Option<(SocketAddr, &Path)>,
        flags: &[String],
    ) -> Result<Self, Failure> {
        let addr = free_addr()?;
        let cannot = |action: &str, error: std::io::Error| {
            Failure::failed(format!("cannot {action} for demo node {name}: {error}"))
        };
        let (socket, data_dir) = (dir.join(format!("{name}.sock")), dir.join(name));
        let log = dir.join(format!("{name}.log"));
        let log_file = File::create(&log).map_err(|e| cannot("create the log file", e))?;
        let binary = std::env::current_exe().map_err(|e| cannot("locate the shoal binary", e))?;
        let mut command = Command::new(binary);
        command
            .arg("up")
            .args(["--name", name, "--listen", &addr.to_string(), "--profile", "local"])
            .arg("--data-dir")
            .arg(&data_dir)
            .args(["--api", &format!("unix://{}", socket.display())])
            // Ignore this host's settings file.
            .args(["--config", "/dev/null"])
            // The nodes share one engine.
            .args(["--backup-images", "false"])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log_file)
            // Keep Ctrl-C from reaching the nodes: the demo handles it, and still needs them to respond.
            .process_group(0)
            // Never leave a node running, even on an error path.
            .kill_on_drop(true);
        for (key, _) in std::env::vars_os() {
            if key.to_string_lossy().starts_with("SHOAL_") {
                command.env_remove(key);
            }
        }
        if let Some((member, token)) = join {
            command.args(["--join", &member.to_string(), "--token-file"]).arg(token);
        }
        let child = command.spawn().map_err(|e| cannot("start the process", e))?;
        Ok(Self { name: name.to_owned(), addr, socket, data_dir, log, child, id: String::new() })
    }

    /// Waits until the node responds, and records its id.
    pub(super) async fn wait_until_ready(&mut self) -> Outcome {
        let name = self.name.clone();
        match tokio::time::timeout(READY_TIMEOUT, self.poll_status()).await {
            Ok(Ok(status)) => {
                self.id = status.node.id;
                Ok(())
            }
            Ok(Err(reason)) => {
                let tail = self.log_tail();
                Err(Failure::failed(format!("demo node {name} {reason}:\n{tail}")))
            }
            Err(_) => Err(Failure::failed(format!(
                "demo node {name} did not respond within {} s:\n{}",
                READY_TIMEOUT.as_secs(),
                self.log_tail()
            ))),
        }
    }

    pub(super) fn client(&self) -> Client {
        Client::new(self.socket.clone())
    }

    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    async fn poll_status(&mut self) -> Result<Status, String> {
        let client = self.client();
        loop {
            if let Ok(status) = client.get_as("/shoal/v1/status").await {
                return Ok(status);
            }
            if let Ok(Some(status)) = self.child.try_wait() {
                return Err(format!("exited during startup ({status})"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let from = lines.len().saturating_sub(LOG_LINES);
        lines[from..].iter().map(|line| format!("  {line}")).collect::<Vec<_>>().join("\n")
    }

    /// Sends SIGKILL and waits for the process to exit. Idempotent.
    pub(super) async fn kill(&mut self) {
        // An error means that it has already exited.
        let _ = self.child.kill().await;
    }
}
