//! Nodes with the process runtime on the loopback device, for benchmarks that need neither root nor Docker.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::process::Process;
use crate::wait::{secs, wait_for};

/// Time for a new node to connect to one peer. All nodes share this machine's CPUs.
const JOIN_DELAY: Duration = Duration::from_millis(55);

/// A node process. Dropping it kills the node, but not its tasks.
#[derive(Debug)]
pub struct Node {
    child: Child,
    pub socket: PathBuf,
    addr: SocketAddr,
}

impl Drop for Node {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Node {
    /// Starts node number `index` with its files in `dir`. `join` is a member's address and the token.
    pub fn start(
        shoal: &Path,
        dir: &Path,
        flags: &[&str],
        index: usize,
        join: Option<(SocketAddr, &str)>,
    ) -> Result<Node> {
        let name = format!("n{index}");
        let addr = free_addr()?;
        let socket = dir.join(format!("{name}.sock"));
        let log = std::fs::File::create(dir.join(format!("{name}.log")))?;
        let mut command = Command::new(shoal);
        command
            .args(["up", "--runtime", "process", "--config", "/dev/null"])
            .args(flags)
            .args(["--name", &name, "--listen", &addr.to_string(), "--log", "warn"])
            .arg("--data-dir")
            .arg(dir.join(&name))
            .args(["--api", &format!("unix://{}", socket.display())])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        if let Some((member, token)) = join {
            command.args(["--join", &member.to_string(), "--token", token]);
        }
        let child = command.spawn().with_context(|| format!("starting {}", shoal.display()))?;
        let node = Node { child, socket, addr };
        wait_for("the node to respond", secs(30), || node.cli(shoal, &["status"]))?;
        Ok(node)
    }

    pub fn process(&self) -> Result<Process> {
        Process::with_pid(self.child.id().try_into()?).context("the node has exited")
    }

    /// Runs a command of shoal's CLI against this node, and returns its output.
    pub fn cli(&self, shoal: &Path, args: &[&str]) -> Result<String> {
        let host = format!("unix://{}", self.socket.display());
        let output = Command::new(shoal).args(["--host", &host]).args(args).output()?;
        if !output.status.success() {
            bail!("shoal {args:?}: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// Returns a loopback address whose port was free a moment ago.
pub fn free_addr() -> Result<SocketAddr> {
    for _ in 0..50 {
        let addr = UdpSocket::bind("127.0.0.1:0")?.local_addr()?;
        if TcpListener::bind(addr).is_ok() {
            return Ok(addr);
        }
    }
    bail!("no port is free for both UDP and TCP")
}

/// Adds nodes until there are `count`.
pub async fn grow(
    nodes: &mut Vec<Node>,
    count: usize,
    shoal: &Path,
    dir: &Path,
    flags: &[&str],
) -> Result<()> {
    let token = nodes[0].cli(shoal, &["token"])?.trim().to_owned();
    while nodes.len() < count {
        let (index, join) = (nodes.len(), Some((nodes[0].addr, token.as_str())));
        nodes.push(Node::start(shoal, dir, flags, index, join)?);
        tokio::time::sleep(JOIN_DELAY * u32::try_from(index)?).await;
    }
    Ok(())
}

/// Sends one request on a new connection, as the CLI does, and returns the raw response.
pub async fn request(socket: &Path, method: &str, path: &str, body: &str) -> Result<String> {
    let mut stream = tokio::net::UnixStream::connect(socket).await?;
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: shoal\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await?;
    stream.write_all(body.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Parses the JSON body of a response. The JSON must have no line breaks if it is chunked.
pub fn body(response: &str) -> Result<Value> {
    let (head, body) = response.split_once("\r\n\r\n").context("response has no header")?;
    let body: String = if head.contains("transfer-encoding: chunked") {
        body.lines().skip(1).step_by(2).collect()
    } else {
        body.to_owned()
    };
    serde_json::from_str(&body)
        .with_context(|| format!("not JSON: {}", body.chars().take(200).collect::<String>()))
}
