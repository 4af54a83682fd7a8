//! Makes a node's socket available on this machine through an ssh [login](crate::login).
//!
//! ssh forwards the socket if it can. If the user needs `sudo` for it, or the server forwards no sockets, the login's remote command
//! becomes a [relay](crate::relay) instead. Either way a command logs in once. If that connection ends, the next request opens another.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use shoal_wire::v1::PREVIOUS_RELEASE;
use tempfile::TempDir;
use tokio::sync::{Mutex, oneshot};

use crate::children;
use crate::login::{Attempt, Login, LoginError, MARKER, SILENCE, create_socket_directory};
use crate::relay::{self, Relay};

pub const DEFAULT_SOCKET: &str = "/run/shoal/docker.sock";
const PING_TIMEOUT: Duration = Duration::from_secs(60);
/// A non-interactive login may have a short PATH.
const EXTEND_PATH: &str = r#"PATH="$PATH:/usr/local/bin""#;
const START_NODE: &str =
    "Start it with `systemctl start shoal` on that host, or name another member with --host";
const NOT_RESPONDING: &str = "the node does not respond. Name another member with --host";

#[derive(Debug)]
pub(crate) struct TunnelError {
    /// Why the node cannot be reached.
    pub(crate) reason: String,
    /// The host has refused the user's key or password.
    pub(crate) is_denied: bool,
}

impl From<String> for TunnelError {
    fn from(reason: String) -> Self {
        Self { reason, is_denied: false }
    }
}

impl From<LoginError> for TunnelError {
    fn from(error: LoginError) -> Self {
        let reason = match error {
            LoginError::Failed | LoginError::Timeout(_) => {
                format!("{error}. If that host is down, name another member with --host")
            }
            _ => error.to_string(),
        };
        Self { reason, is_denied: matches!(error, LoginError::Denied) }
    }
}

#[derive(Debug)]
pub struct Tunnel {
    /// `[USER@]HOST[:PORT][/SOCKET]`.
    pub(crate) address: String,
    /// The program and its options.
    ssh: Vec<String>,
    socket: PathBuf,
    /// `None` after a failure to replace it.
    connection: Arc<Mutex<Option<Connection>>>,
    _directory: TempDir,
}

impl Tunnel {
    /// `ssh` is the program and its options.
    pub(crate) fn open(
        ssh: &[String],
        address: &str,
        attempt: Attempt,
    ) -> Result<Self, TunnelError> {
        let address = address.trim_end_matches('/');
        let directory =
            create_socket_directory(&std::env::temp_dir()).map_err(|error| error.to_string())?;
        let socket = directory.path().join("shoal.sock");
        let connection = Connection::open(ssh, address, &socket, attempt)?;
        Ok(Self {
            address: address.to_owned(),
            ssh: ssh.to_vec(),
            socket,
            connection: Arc::new(Mutex::new(Some(connection))),
            _directory: directory,
        })
    }

    /// The local end.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub(crate) async fn reopen_if_ended(&self) -> Result<(), String> {
        let mut connection = Arc::clone(&self.connection).lock_owned().await;
        if connection.as_mut().is_some_and(Connection::is_open) {
            return Ok(());
        }
        let (ssh, address, socket) = (self.ssh.clone(), self.address.clone(), self.socket.clone());
        let (sender, reopened) = oneshot::channel();
        // The attempt outlasts a request that times out, and does not delay the end of the process.
        thread::spawn(move || {
            // The old forward goes first, because the new one has the same name. ssh does not replace the socket that it leaves.
            *connection = None;
            let _ = std::fs::remove_file(&socket);
            // Nobody expects a prompt in the middle of a command, whose input may also be in use.
            let opened = Connection::open(&ssh, &address, &socket, Attempt::Unattended);
            let _ = sender.send(opened.map(|opened| *connection = Some(opened)));
        });
        reopened.await.ok().and_then(Result::ok).ok_or_else(|| {
            "the ssh connection has ended, and a new one without a prompt has failed".to_owned()
        })
    }
}

#[derive(Debug)]
struct Connection {
    /// `None` if ssh forwards the socket.
    relay: Option<Relay>,
    login: Login,
}

impl Connection {
    fn open(
        ssh: &[String],
        address: &str,
        socket: &Path,
        attempt: Attempt,
    ) -> Result<Self, TunnelError> {
        let (destination, remote) =
            address.find('/').map_or((address, DEFAULT_SOCKET), |at| address.split_at(at));
        if destination.is_empty() || remote.contains(['\'', '"', '\\', '$', '`', ':', '\n']) {
            return Err("use the form ssh://[USER@]HOST[:PORT][/SOCKET]".to_owned().into());
        }
        let (destination, command) = (format!("ssh://{destination}"), remote_command(remote));
        let forward = Some(format!("{}:{remote}", socket.display()));
        let (login, state) = Login::open(ssh, &destination, forward, &command, attempt)?;
        let limit = if attempt == Attempt::Quick { SILENCE } else { PING_TIMEOUT };
        let relay = match state.as_str() {
            "ready" if responds(socket, limit)? => None,
            "ready" | "sudo" => Some(start_relay(&login, socket, remote, limit)?),
            "missing" => {
                return Err(format!(
                    "no node runs there, because {remote} does not exist. {START_NODE}"
                )
                .into());
            }
            _ => {
                return Err(format!(
                    "this user may not use {remote}, and cannot run sudo without a password. Log in as root, or run `sudo usermod -aG docker $USER` on that host"
                ).into());
            }
        };
        children::spare(&login.process);
        Ok(Self { relay, login })
    }

    fn is_open(&mut self) -> bool {
        self.login.is_open() && self.relay.as_ref().is_none_or(Relay::is_running)
    }
}

/// Whether a request reaches the node. ssh accepts a connection before it asks the server, and closes it after a refusal.
///
/// # Errors
/// The connection stays open, but without a response.
fn responds(socket: &Path, limit: Duration) -> Result<bool, String> {
    let pinged = UnixStream::connect(socket).and_then(|mut stream| {
        stream.set_read_timeout(Some(limit))?;
        stream.write_all(b"HEAD /_ping HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0])
    });
    match pinged {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Err(NOT_RESPONDING.to_owned()),
        pinged => Ok(pinged.is_ok()),
    }
}

/// Asks the [`remote_command`] for a relay, which takes the place of the forward at `socket`. The node at the `remote` socket
/// must respond within `limit`.
fn start_relay(
    login: &Login,
    socket: &Path,
    remote: &str,
    limit: Duration,
) -> Result<Relay, TunnelError> {
    let failed = |error: io::Error| format!("cannot start the relay: {error}");
    // If ssh has ended, reading says why.
    let _ = (&login.stream).write_all(b"\n");
    if login.read_state()? != "relay" {
        return Err(format!(
            "ssh cannot forward {remote}, and that host has no shoal {PREVIOUS_RELEASE} or later to relay it. Check that the node is running, and that shoal is on the PATH there"
        ).into());
    }
    let stream = login.stream.try_clone().map_err(failed)?;
    // ssh has not created it if its configuration sets ClearAllForwardings.
    let _ = std::fs::remove_file(socket);
    let relay = Relay::start(socket, stream).map_err(failed)?;
    if responds(socket, limit)? {
        Ok(relay)
    } else {
        Err(format!("the node has stopped. {START_NODE}").into())
    }
}

/// Reports the state of the socket, and waits. After a line of input it becomes the relay, or reports that the host has none.
/// A shoal without the relay exits with 2. The script is a single line, which every login shell passes on.
fn remote_command(socket: &str) -> String {
    let relay = relay::COMMAND;
    let script = [
        format!("{EXTEND_PATH}; sudo="),
        format!(r#"if [ -w "{socket}" ]; then s=ready"#),
        format!(r#"elif LC_ALL=C ls "{socket}" 2>&1 | grep -q "No such"; then s=missing"#),
        r#"elif sudo -n true 2>/dev/null; then s=sudo sudo="sudo -n""#.to_owned(),
        format!("else s=denied; fi; echo {MARKER}$s; read -r request || exit"),
        format!(r#"if p=$(command -v shoal); then $sudo "$p" {relay} "{socket}" 2>&1"#),
        "[ $? = 2 ] || exit; fi".to_owned(),
        format!("echo {MARKER}none; exec cat"),
    ];
    format!("sh -c '{}'", script.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stands in for ssh: it creates the local end of `-L`, and runs the last argument after a banner.
    const FAKE_SSH: &str = r#"
        while [ "$1" != -L ]; do shift; done
        ln -s "${2#*:}" "${2%%:*}"
        printf 'Welcome \377\nno newline'
        exec sh -c "$5""#;

    fn open(ssh: &str, address: &str) -> Result<Tunnel, String> {
        let script = format!(r#"[ "$1" != -G ] || exit; {ssh}"#);
        let ssh = ["sh", "-c", &script, "ssh"].map(String::from);
        Tunnel::open(&ssh, address, Attempt::Patient).map_err(|error| error.reason)
    }

    /// Returns the address of a node that responds to one connection.
    fn serve_once() -> (TempDir, String) {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("node.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            drop(listener);
            stream.write_all(b"HTTP").and_then(|()| stream.read_to_end(&mut Vec::new()))
        });
        (directory, format!("root@host:22{}", socket.display()))
    }

    #[test]
    fn each_failure_names_its_cause() {
        let (_directory, address) = serve_once();
        open(FAKE_SSH, &address).unwrap();
        for (ssh, address, cause) in [
            (FAKE_SSH, "host/no/such/socket", "no node runs there"),
            (FAKE_SSH, "host/a'b", "use the form"),
            (FAKE_SSH, "", "use the form"),
            ("exit 255", &address, "ssh has failed"),
            ("echo shoal-socket:denied", &address, "usermod"),
            ("echo Log in as ubuntu; exit 142", &address, "and said: Log in as ubuntu"),
            ("echo shoal-socket:ready; read -r a; echo shoal-socket:none", &address, "to relay it"),
            ("echo shoal-socket:sudo; read -r a; echo shoal-socket:relay", &address, "has stopped"),
        ] {
            let reason = open(ssh, address).unwrap_err();
            assert!(reason.contains(cause), "{reason}");
        }
    }

    #[test]
    fn ssh_survives_signals() {
        let (_directory, address) = serve_once();
        open(&format!("kill -INT $$; kill -TERM $$; kill -HUP $$; {FAKE_SSH}"), &address).unwrap();
    }

    #[tokio::test]
    async fn a_connection_that_has_ended_is_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let node = directory.path().join("node.sock");
        let listener = std::os::unix::net::UnixListener::bind(&node).unwrap();
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let _ =
                    stream.write_all(b"HTTP").and_then(|()| stream.read_to_end(&mut Vec::new()));
            }
        });
        let tunnel = open(FAKE_SSH, &format!("host{}", node.display())).unwrap();
        let process = async || {
            tunnel.reopen_if_ended().await.unwrap();
            tunnel.connection.lock().await.as_ref().unwrap().login.process.id()
        };
        let first = process().await;
        assert_eq!(process().await, first);
        {
            let mut connection = tunnel.connection.lock().await;
            let ssh = &mut connection.as_mut().unwrap().login.process;
            ssh.kill().and_then(|()| ssh.wait()).unwrap();
        }
        // The socket of a real ssh stays, and refuses connections.
        std::fs::remove_file(tunnel.socket()).unwrap();
        std::fs::write(tunnel.socket(), "").unwrap();
        assert_ne!(process().await, first);
        UnixStream::connect(tunnel.socket()).unwrap();
    }
}
