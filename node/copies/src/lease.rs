//! Sends write leases to the lease keeper ([`crate::keeper_main`]), which freezes containers when their lease expires.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

/// Timeout for the keeper to start, or to acknowledge a request.
const TIMEOUT: Duration = Duration::from_secs(5);
const SOCKET: &str = "leases.sock";

/// The time until which the containers in some cgroups may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The volume that they write.
    pub name: String,
    /// The expiry, on the [`files::since_boot`] clock. `None` means that it is not known yet, and keeps the previous
    /// expiry.
    pub until: Option<Duration>,
    /// Whether the containers are being stopped. If so, they are killed on expiry instead of frozen.
    pub is_stopping: bool,
    pub groups: Vec<PathBuf>,
}

/// A client of the lease keeper process, which starts the process if necessary.
#[derive(Debug)]
pub struct LeaseKeeperClient {
    command: Command,
    dir: PathBuf,
    connection: Option<UnixStream>,
}

impl LeaseKeeperClient {
    /// `command` must start a process that runs [`keeper_main`] for `dir`.
    pub fn new(mut command: Command, dir: &Path) -> Self {
        // Shield the keeper from Ctrl-C, and do not let it hold this process's output pipes open.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Self { command, dir: dir.to_owned(), connection: None }
    }

    /// Whether a keeper is running, started by this process or an earlier one.
    pub fn is_running(&mut self) -> bool {
        if self.connection.is_none() {
            self.connection = connect(&self.dir).ok();
        }
        self.connection.is_some()
    }

    /// Replaces the keeper's full set of leases.
    ///
    /// # Errors
    /// When the process cannot be started or does not respond.
    pub fn set_leases(&mut self, leases: &[Lease]) -> io::Result<()> {
        let request = encode_leases(leases);
        if self.is_running() && self.send(&request).is_ok() {
            return Ok(());
        }
        // The keeper was killed, or was never started.
        self.connection = None;
        let mut started = self.start()?;
        let until = Instant::now() + TIMEOUT;
        loop {
            let sent = if self.is_running() {
                self.send(&request)
            } else {
                Err(io::ErrorKind::TimedOut.into())
            };
            if sent.is_ok() || Instant::now() > until {
                return sent;
            }
            thread::sleep(Duration::from_millis(5));
            if started.is_finished() {
                if !started.join().unwrap_or(false) {
                    return Err(io::Error::other("the lease keeper process failed to start"));
                }
                // A keeper that was just killed still accepts connections briefly. Its successor then assumes that a
                // keeper is running, and exits.
                thread::sleep(Duration::from_millis(50));
                started = self.start()?;
            }
        }
    }

    /// Starts a keeper. The returned thread finishes when the process exits, with whether it succeeded.
    fn start(&mut self) -> io::Result<JoinHandle<bool>> {
        let mut started = self.command.spawn()?;
        Ok(thread::spawn(move || started.wait().is_ok_and(|status| status.success())))
    }

    fn send(&mut self, send: &[u8]) -> io::Result<()> {
        let Some(connection) = &mut self.connection else {
            return Err(io::ErrorKind::NotConnected.into());
        };
        let mut reply = String::new();
        let ended = connection
            .write_all(send)
            .and_then(|()| BufReader::new(&*connection).read_line(&mut reply));
        if ended.as_ref().is_ok_and(|read| *read > 0) {
            return Ok(());
        }
        self.connection = None;
        ended.and(Err(io::ErrorKind::BrokenPipe.into()))
    }
}

/// Returns the socket's path through `/proc/self/fd`, because the real path may exceed the length limit for sockets.
pub(crate) fn address(dir: &Path) -> io::Result<(File, PathBuf)> {
    let dir = File::open(dir)?;
    let path = Path::new("/proc/self/fd").join(dir.as_raw_fd().to_string()).join(SOCKET);
    Ok((dir, path))
}

pub(crate) fn connect(dir: &Path) -> io::Result<UnixStream> {
    let (_open, path) = address(dir)?;
    let connection = UnixStream::connect(path)?;
    connection.set_read_timeout(Some(TIMEOUT))?;
    connection.set_write_timeout(Some(TIMEOUT))?;
    Ok(connection)
}

/// Encodes one line per lease, followed by an empty line.
fn encode_leases(leases: &[Lease]) -> Vec<u8> {
    let mut request = Vec::new();
    for lease in leases {
        let until = lease.until.map(|until| until.as_millis().to_string()).unwrap_or_default();
        let parts = [lease.name.as_str(), &until, if lease.is_stopping { "ends" } else { "" }];
        request.extend_from_slice(parts.join("\0").as_bytes());
        for group in &lease.groups {
            request.push(0);
            request.extend_from_slice(group.as_os_str().as_bytes());
        }
        request.push(b'\n');
    }
    request.push(b'\n');
    request
}

pub(crate) fn decode_lease(line: &[u8]) -> Option<Lease> {
    let mut parts = line.split(|byte| *byte == 0);
    let name = String::from_utf8(parts.next()?.to_vec()).ok()?;
    let until = std::str::from_utf8(parts.next()?).ok()?.parse().ok().map(Duration::from_millis);
    let is_stopping = parts.next()? == b"ends";
    let groups = parts.map(|path| PathBuf::from(OsStr::from_bytes(path))).collect();
    Some(Lease { name, until, is_stopping, groups })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_round_trip() {
        let lease = |name: &str, until, is_stopping, groups: &[&str]| Lease {
            name: name.to_owned(),
            until,
            is_stopping,
            groups: groups.iter().map(PathBuf::from).collect(),
        };
        let all = [
            lease("db", Some(Duration::from_millis(7)), false, &["/sys/fs/cgroup/a b", "/c"]),
            lease("unknown", None, true, &[]),
        ];
        let request = encode_leases(&all);
        let lines: Vec<&[u8]> = request.split(|byte| *byte == b'\n').collect();
        let decoded: Vec<Lease> = lines.iter().filter_map(|line| decode_lease(line)).collect();
        assert_eq!(decoded, all);
        assert_eq!(lines[2..], [b"".as_slice(), b""]);
    }
}
