//! Forwards a node's socket through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.
//!
//! A command opens one ssh connection, and each of its requests is a channel in it. If that connection ends, the next request
//! opens another.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;
use tokio::sync::{Mutex, oneshot};

use crate::terminal::TerminalMode;
use crate::{children, interrupt};

pub const DEFAULT_SOCKET: &str = "/run/shoal/docker.sock";
/// Precedes the state of the socket, because a login script may print other lines.
const MARKER: &str = "shoal-socket:";
/// Ctrl-C and `timeout` signal ssh too, but an interrupted command still needs the node to clean up. ssh keeps an ignored signal ignored.
/// It cannot have its own process group, because it may ask for a passphrase.
const IGNORE_SIGNALS: &str = r#"trap '' INT TERM HUP; exec "$@""#;
/// The limit of macOS, where the default temporary directory already takes half of it. Linux allows 107 bytes.
const MAX_SOCKET_PATH_BYTES: usize = 103;
const PING_TIMEOUT: Duration = Duration::from_secs(60);
const OPTIONS: [&str; 6] = [
    "-T",
    // The end of a master would cut off the user's other connections. An existing master is still used.
    "-oControlMaster=no",
    "-oRemoteCommand=none",
    "-oConnectTimeout=30",
    "-oServerAliveInterval=15",
    "-oStreamLocalBindMask=0177",
];

#[derive(Debug)]
pub struct Tunnel {
    /// `[USER@]HOST[:PORT][/SOCKET]`.
    pub(crate) address: String,
    /// The program and its options.
    ssh: Vec<String>,
    socket: PathBuf,
    connection: Arc<Mutex<Connection>>,
    _directory: TempDir,
}

impl Tunnel {
    /// `ssh` is the program and its options. The error is the reason why the node cannot be reached.
    pub(crate) fn open(ssh: &[String], address: &str) -> Result<Self, String> {
        let address = address.trim_end_matches('/');
        let (directory, socket) =
            create_socket_directory(&std::env::temp_dir()).map_err(|error| error.to_string())?;
        let terminal = TerminalMode::read();
        let connection = Connection::open(ssh, address, &socket, Stdio::inherit());
        // ssh may have been killed while it was asking for a passphrase.
        if connection.is_err() && interrupt::signal().is_some() {
            terminal.restore();
        }
        let connection = Arc::new(Mutex::new(connection?));
        Ok(Self {
            address: address.to_owned(),
            ssh: ssh.to_vec(),
            socket,
            connection,
            _directory: directory,
        })
    }

    /// The local end.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    pub(crate) async fn reopen_if_ended(&self) -> Result<(), String> {
        let mut connection = Arc::clone(&self.connection).lock_owned().await;
        if connection.is_open() {
            return Ok(());
        }
        // Nobody expects a prompt in the middle of a command, whose input may also be in use.
        let ssh = [&self.ssh[..], &["-oBatchMode=yes".to_owned()]].concat();
        let (address, (sender, reopened)) = (self.address.clone(), oneshot::channel());
        // The attempt outlasts a request that times out, and does not delay the end of the process.
        thread::spawn(move || {
            // ssh does not replace the socket that its predecessor has left.
            let _ = std::fs::remove_file(&connection.socket);
            let opened = Connection::open(&ssh, &address, &connection.socket, Stdio::null());
            let _ = sender.send(opened.map(|opened| *connection = opened));
        });
        reopened.await.ok().and_then(Result::ok).ok_or_else(|| {
            "the ssh connection has ended, and a new one without a prompt has failed".to_owned()
        })
    }
}

#[derive(Debug)]
struct Connection {
    socket: PathBuf,
    ssh: Child,
    _parent: mpsc::Sender<()>,
}

impl Connection {
    fn open(ssh: &[String], address: &str, socket: &Path, errors: Stdio) -> Result<Self, String> {
        let (destination, remote) =
            address.find('/').map_or((address, DEFAULT_SOCKET), |at| address.split_at(at));
        if destination.is_empty() || remote.contains(['\'', '"', '\\', '$', '`', ':', '\n']) {
            return Err("use the form ssh://[USER@]HOST[:PORT][/SOCKET]".to_owned());
        }
        let mut command = Command::new("sh");
        command
            .args(["-c", IGNORE_SIGNALS, "shoal"])
            .args(ssh)
            .args(OPTIONS)
            .args(["-L", &format!("{}:{remote}", socket.display())])
            .args(["--", &format!("ssh://{destination}"), &remote_command(remote)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        let (ssh, _parent) =
            spawn_dependent(command).map_err(|error| format!("cannot run ssh: {error}"))?;
        let mut connection = Self { socket: socket.to_owned(), ssh, _parent };
        match connection.read_state().as_deref() {
            Some("ready") if connection.socket.exists() => {
                connection.check_forwarding()?;
                children::spare(&connection.ssh);
                Ok(connection)
            }
            Some("ready") => Err(
                "ssh has not forwarded the socket: check that your ssh configuration does not set ClearAllForwardings"
                    .to_owned(),
            ),
            Some("missing") => Err(format!(
                "no node runs there, because {remote} does not exist. Start it with `systemctl start shoal` on that host, or name another member with --host"
            )),
            Some(_) => Err(format!(
                "this user may not use {remote}. Log in as root, or run `sudo usermod -aG docker $USER` on that host"
            )),
            None => Err(
                "ssh has failed; its message is above. If that host is down, name another member with --host"
                    .to_owned(),
            ),
        }
    }

    /// The process may have ended while the forward goes on, in a master that it has used.
    fn is_open(&mut self) -> bool {
        matches!(self.ssh.try_wait(), Ok(None)) || UnixStream::connect(&self.socket).is_ok()
    }

    /// ssh accepts a connection before it asks the server, and closes it after a refusal.
    fn check_forwarding(&self) -> Result<(), String> {
        let pinged = UnixStream::connect(&self.socket).and_then(|mut stream| {
            stream.set_read_timeout(Some(PING_TIMEOUT))?;
            stream.write_all(b"HEAD /_ping HTTP/1.0\r\n\r\n")?;
            stream.read_exact(&mut [0])
        });
        pinged.map_err(|error| match error.kind() {
            ErrorKind::WouldBlock => "the node does not respond; name another member with --host".to_owned(),
            _ => "the node has stopped, or the ssh server does not forward Unix sockets. That needs AllowTcpForwarding and AllowStreamLocalForwarding in OpenSSH, or Dropbear 2024.84 or later".to_owned(),
        })
    }

    fn read_state(&mut self) -> Option<String> {
        let lines = BufReader::new(self.ssh.stdout.as_mut()?).split(b'\n').map_while(Result::ok);
        let mut lines = lines.map(|line| String::from_utf8_lossy(&line).into_owned());
        lines.find_map(|line| Some(line.split_once(MARKER)?.1.trim().to_owned()))
    }
}

/// Prints the state of the socket, and reads its input to the end, so that ssh also exits if this process is killed.
fn remote_command(socket: &str) -> String {
    let state = format!(
        r#"if [ -w "{socket}" ]; then s=ready; elif LC_ALL=C ls "{socket}" 2>&1 | grep -q "No such"; then s=missing; else s=denied; fi"#
    );
    format!("sh -c '{state}; echo {MARKER}$s; exec cat'")
}

/// Starts a process that the kernel kills when this process ends, or when the returned sender is dropped.
///
/// The kernel watches the thread that has started the process, so that thread has to stay. Only Linux can do this.
/// Elsewhere, ssh exits at the end of its input.
fn spawn_dependent(mut command: Command) -> std::io::Result<(Child, mpsc::Sender<()>)> {
    #[cfg(target_os = "linux")]
    #[allow(unsafe_code, reason = "the signal must be set between fork and exec")]
    {
        use std::os::unix::process::CommandExt;

        use nix::sys::prctl::set_pdeathsig;
        use nix::sys::signal::Signal;
        // SAFETY: the hook only makes a system call. It neither allocates nor takes a lock.
        unsafe { command.pre_exec(|| Ok(set_pdeathsig(Signal::SIGKILL)?)) };
    }
    let ((spawned, child), (owner, dropped)) = (mpsc::channel(), mpsc::channel());
    thread::Builder::new().spawn(move || {
        let _ = spawned.send(command.spawn());
        let _ = dropped.recv();
    })?;
    Ok((child.recv().map_err(std::io::Error::other)??, owner))
}

/// Returns a temporary directory, and a path in it that is short enough for a socket.
fn create_socket_directory(parent: &Path) -> std::io::Result<(TempDir, PathBuf)> {
    let create = |parent: &Path| {
        let directory = tempfile::tempdir_in(parent)?;
        let socket = directory.path().join("shoal.sock");
        Ok((directory, socket))
    };
    match create(parent) {
        Ok((_, socket)) if socket.as_os_str().len() > MAX_SOCKET_PATH_BYTES => {
            create(Path::new("/tmp"))
        }
        created => created,
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This fails only if ssh has already exited.
        let _ = self.ssh.kill().and_then(|()| self.ssh.wait());
    }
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
        Tunnel::open(&["sh", "-c", ssh, "ssh"].map(String::from), address)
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
            (FAKE_SSH, &address, "does not forward Unix sockets"),
            ("exit 255", &address, "ssh has failed"),
            ("echo shoal-socket:denied", &address, "usermod"),
            ("echo shoal-socket:ready", &address, "ClearAllForwardings"),
        ] {
            let reason = open(ssh, address).unwrap_err();
            assert!(reason.contains(cause), "{reason}");
        }
    }

    #[test]
    fn a_long_temporary_directory_is_not_used_for_the_socket() {
        let parent = tempfile::Builder::new().prefix(&"a".repeat(100)).tempdir().unwrap();
        let (_directory, socket) = create_socket_directory(parent.path()).unwrap();
        std::os::unix::net::UnixListener::bind(socket).unwrap();
    }

    #[test]
    fn ssh_survives_signals_and_is_no_master() {
        let (_directory, address) = serve_once();
        let check = r#"case "$*" in *-oControlMaster=no*) ;; *) exit 1 ;; esac"#;
        let signals = "kill -INT $$; kill -TERM $$; kill -HUP $$";
        open(&format!("{check}; {signals}; {FAKE_SSH}"), &address).unwrap();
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
            tunnel.connection.lock().await.ssh.id()
        };
        let first = process().await;
        assert_eq!(process().await, first);
        {
            let ssh = &mut tunnel.connection.lock().await.ssh;
            ssh.kill().and_then(|()| ssh.wait()).unwrap();
        }
        // The socket of a real ssh stays, and refuses connections.
        std::fs::remove_file(tunnel.socket()).unwrap();
        std::fs::write(tunnel.socket(), "").unwrap();
        assert_ne!(process().await, first);
        UnixStream::connect(tunnel.socket()).unwrap();
    }
}
