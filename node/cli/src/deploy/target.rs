//! The node that a project is deployed through: a socket, the TLS API, or a socket that is forwarded over ssh.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::client::Client;
use crate::exit::{Code, Failure};
use crate::host::{self, DEFAULT_HOST};
use crate::remote::Context;

const READY: &str = "shoal-tunnel-ready";

pub(crate) struct Target {
    pub(super) client: Client,
    /// The directory with the TLS files of the context, if one is used.
    certificates: Option<PathBuf>,
    tunnel: Option<Tunnel>,
}

/// The remote command reads its input to the end, so ssh also exits if this process is killed.
struct Tunnel {
    ssh: Child,
    _directory: TempDir,
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        // This fails only if ssh has already exited.
        let _ = self.ssh.kill().and_then(|()| self.ssh.wait());
    }
}

impl Target {
    pub(crate) fn connect(flag: Option<&str>, context: Option<&str>) -> Result<Self, Failure> {
        let context = context.filter(|name| !name.is_empty());
        let docker_host = std::env::var("DOCKER_HOST").unwrap_or_default();
        let address = flag.filter(|host| !host.is_empty()).unwrap_or(&docker_host);
        if let (Some(address), None) = (address.strip_prefix("ssh://"), context) {
            return Self::forward(address);
        }
        let certificates = context.map(Context::paths).transpose()?.map(|(_, tls)| tls);
        Ok(Self { client: host::client(flag, context)?, certificates, tunnel: None })
    }

    /// `address` is `[USER@]HOST[:PORT][/SOCKET]`.
    fn forward(address: &str) -> Result<Self, Failure> {
        let unreachable = |reason: String| {
            Failure::new(Code::Unreachable, format!("cannot reach ssh://{address}: {reason}"))
        };
        let address = address.trim_end_matches('/');
        let (destination, remote) =
            address.find('/').map_or((address, DEFAULT_HOST.trim_start_matches("unix://")), |at| {
                address.split_at(at)
            });
        let directory = tempfile::tempdir().map_err(|error| unreachable(error.to_string()))?;
        let socket = directory.path().join("shoal.sock");
        let mut ssh = Command::new("ssh")
            .args([
                "-T",
                "-oExitOnForwardFailure=yes",
                "-oConnectTimeout=30",
                "-oServerAliveInterval=15",
                "-oStreamLocalBindMask=0177",
                "-L",
            ])
            .arg(format!("{}:{remote}", socket.display()))
            .args(["--", &format!("ssh://{destination}"), &format!("echo {READY}; cat")])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| unreachable(format!("cannot run ssh: {error}")))?;
        let is_ready = ssh.stdout.as_mut().is_some_and(|output| {
            BufReader::new(output).lines().map_while(Result::ok).any(|line| line.ends_with(READY))
        });
        let tunnel = Tunnel { ssh, _directory: directory };
        if !is_ready {
            return Err(unreachable("ssh has failed; its message is above".to_owned()));
        }
        Ok(Self { client: Client::new(socket), certificates: None, tunnel: Some(tunnel) })
    }

    /// Whether this machine is the node's host.
    pub(super) fn is_local(&self) -> bool {
        matches!(self.client, Client::Local(_)) && self.tunnel.is_none()
    }

    /// Makes a Docker client talk to the node.
    pub(super) fn configure(&self, command: &mut Command) {
        command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_TLS_VERIFY");
        match &self.client {
            Client::Local(socket) => {
                command.env("DOCKER_HOST", format!("unix://{}", socket.display()))
            }
            Client::Remote(remote) => command
                .env("DOCKER_HOST", format!("tcp://{}", remote.address))
                .env("DOCKER_TLS_VERIFY", "1"),
        };
        if let Some(directory) = &self.certificates {
            command.env("DOCKER_CERT_PATH", directory);
        }
    }
}
