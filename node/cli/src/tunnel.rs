//! Forwards a node's socket through the user's `ssh`, so that its configuration, keys, agent and known hosts apply.
//!
//! A command opens one ssh connection, and each of its requests is a channel in it.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

pub(crate) const DEFAULT_SOCKET: &str = "/run/shoal/docker.sock";
/// Precedes the state of the socket, because a login script may print other lines.
const MARKER: &str = "shoal-socket:";
/// Ctrl-C reaches ssh too, but an interrupted command still needs the node to clean up. ssh keeps an ignored signal ignored.
/// It cannot have its own process group, because it may ask for a passphrase.
const IGNORE_INTERRUPT: &str = r#"trap '' INT; exec "$@""#;
const PING_TIMEOUT: Duration = Duration::from_secs(60);
const OPTIONS: [&str; 5] = [
    "-T",
    "-oRemoteCommand=none",
    "-oConnectTimeout=30",
    "-oServerAliveInterval=15",
    "-oStreamLocalBindMask=0177",
];

#[derive(Debug)]
pub(crate) struct Tunnel {
    /// `[USER@]HOST[:PORT][/SOCKET]`.
    pub(crate) address: String,
    socket: PathBuf,
    ssh: Child,
    _directory: TempDir,
}

impl Tunnel {
    /// `ssh` is the program and its options. The error is the reason why the node cannot be reached.
    pub(crate) fn open(ssh: &[String], address: &str) -> Result<Self, String> {
        let address = address.trim_end_matches('/');
        let (destination, remote) =
            address.find('/').map_or((address, DEFAULT_SOCKET), |at| address.split_at(at));
        if destination.is_empty() || remote.contains(['\'', '"', '\\', '$', '`', ':', '\n']) {
            return Err("use the form ssh://[USER@]HOST[:PORT][/SOCKET]".to_owned());
        }
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let socket = directory.path().join("shoal.sock");
        let child = Command::new("sh")
            .args(["-c", IGNORE_INTERRUPT, "shoal"])
            .args(ssh)
            .args(OPTIONS)
            .args(["-L", &format!("{}:{remote}", socket.display())])
            .args(["--", &format!("ssh://{destination}"), &remote_command(remote)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot run ssh: {error}"))?;
        let mut tunnel =
            Self { address: address.to_owned(), socket, ssh: child, _directory: directory };
        match tunnel.read_state().as_deref() {
            Some("ready") if tunnel.socket.exists() => tunnel.check_forwarding().map(|()| tunnel),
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

    /// The local end.
    pub(crate) fn socket(&self) -> &Path {
        &self.socket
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

impl Drop for Tunnel {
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
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            drop(listener);
            stream.write_all(b"HTTP").and_then(|()| stream.read_to_end(&mut Vec::new()))
        });
        (directory, format!("root@host:22{}", socket.display()))
    }

    #[test]
    fn each_failure_names_its_cause() {
        let (_directory, address) = serve_once();
        assert!(open(FAKE_SSH, &address).unwrap().socket().exists());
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
    fn ssh_survives_an_interrupt() {
        let (_directory, address) = serve_once();
        open(&format!("kill -INT $$; {FAKE_SSH}"), &address).unwrap();
    }
}
