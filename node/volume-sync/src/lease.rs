//! Sends write leases to the lease keeper ([`crate::keeper_main`]), which freezes containers when their lease expires.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime};

use membership::time::Instant as BootInstant;
use nix::sys::signal::{Signal, kill};
use nix::sys::socket::{getsockopt, sockopt};
use nix::unistd::Pid;
use shoal_replication::fencing::WriteLease;

use crate::cgroups::container_of;
use crate::frozen_list::{self, reserve_list};
use crate::keeper::{FROZEN_LIST, Keeper};

/// Timeout for the keeper to start, or to acknowledge a request. A keeper that hangs must be replaced before another
/// host can get the lease.
const TIMEOUT: Duration = Duration::from_millis(1_500);
const SOCKET: &str = "leases.sock";
/// Begins a reply. A keeper outlives an upgrade, and is replaced if it replies in another format.
const REPLY_TAG: &str = "frozen";

/// The clock of the leases, which all processes of a host share.
pub(crate) fn now() -> BootInstant {
    BootInstant(u64::try_from(shoal_files::since_boot().as_millis()).unwrap_or(u64::MAX))
}

/// Returns the containers that the keeper of `dir` has frozen, each with the time at which it last froze or thawed any.
pub fn frozen_containers(dir: &Path) -> BTreeMap<String, SystemTime> {
    let list = dir.join(FROZEN_LIST);
    let read =
        frozen_list::read(&list).and_then(|groups| Ok((groups, list.metadata()?.modified()?)));
    let Ok((groups, since)) = read else { return BTreeMap::new() };
    groups.iter().filter_map(|group| Some((container_of(group)?, since))).collect()
}

/// A client of the lease keeper process, which starts the process if necessary.
#[derive(Debug)]
pub struct LeaseKeeperClient {
    command: Command,
    dir: PathBuf,
    connection: Option<UnixStream>,
    /// Keeps the containers frozen while no keeper process is available.
    fallback: Option<Keeper>,
}

impl LeaseKeeperClient {
    /// `command` must start a process that runs [`keeper_main`] for `dir`.
    pub fn new(mut command: Command, dir: &Path) -> Self {
        // Shield the keeper from Ctrl-C, and do not let it hold this process's output pipes open.
        command.process_group(0).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        reserve_list(&dir.join(FROZEN_LIST));
        Self { command, dir: dir.to_owned(), connection: None, fallback: None }
    }

    /// Whether a keeper is running, started by this process or an earlier one.
    pub fn is_running(&mut self) -> bool {
        if self.connection.is_none() {
            self.connection = connect(&self.dir).ok();
        }
        self.connection.is_some()
    }

    /// Replaces the keeper's full set of leases, whose expiries are on the [`shoal_files::since_boot`] clock. Returns the
    /// containers that lack a lease and are frozen.
    ///
    /// # Errors
    /// When the process cannot be started or does not respond. Call [`Self::freeze_all`] then.
    pub fn set_leases(&mut self, leases: &[WriteLease]) -> io::Result<BTreeSet<String>> {
        let request = encode_leases(leases);
        // The keeper may have been killed, or never started.
        let frozen = self.send(&request).or_else(|_| self.start_and_send(&request))?;
        if let Some(fallback) = &mut self.fallback {
            fallback.update(leases.to_vec());
            if !fallback.has_frozen() {
                self.fallback = None;
            }
        }
        Ok(frozen)
    }

    /// Freezes the containers from this process, until [`Self::set_leases`] succeeds. Without a keeper they would keep
    /// writing if this process died. Returns the containers that are frozen.
    pub fn freeze_all(&mut self, leases: &[WriteLease]) -> BTreeSet<String> {
        let expire =
            |lease: &WriteLease| WriteLease { until: Some(BootInstant(0)), ..lease.clone() };
        let fallback = self.fallback.get_or_insert_with(|| Keeper::new(&self.dir));
        fallback.update(leases.iter().map(expire).collect())
    }

    /// Kills the connected keeper. Its successor takes over the cgroups that it has frozen.
    fn kill_keeper(&mut self) {
        if let Some(connection) = self.connection.take()
            && let Ok(peer) = getsockopt(&connection, sockopt::PeerCredentials)
            && peer.pid() > 0
        {
            let _ = kill(Pid::from_raw(peer.pid()), Signal::SIGKILL);
        }
    }

    fn start_and_send(&mut self, request: &[u8]) -> io::Result<BTreeSet<String>> {
        let mut started = self.start()?;
        let until = Instant::now() + TIMEOUT;
        loop {
            let sent = self.send(request);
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

    fn send(&mut self, request: &[u8]) -> io::Result<BTreeSet<String>> {
        let connection = match self.connection.take() {
            Some(connection) => connection,
            None => connect(&self.dir)?,
        };
        let connection = self.connection.insert(connection);
        let mut reply = String::new();
        let read = connection
            .write_all(request)
            .and_then(|()| BufReader::new(&*connection).read_line(&mut reply));
        match read {
            Ok(1..) => decode_reply(&reply).ok_or_else(|| {
                self.kill_keeper();
                io::Error::other("the lease keeper's reply has an unknown format")
            }),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.kill_keeper();
                Err(io::ErrorKind::TimedOut.into())
            }
            closed => {
                self.connection = None;
                closed.and(Err(io::ErrorKind::BrokenPipe.into()))
            }
        }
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
fn encode_leases(leases: &[WriteLease]) -> Vec<u8> {
    let mut request = Vec::new();
    for lease in leases {
        let until = lease.until.map(|until| until.0.to_string()).unwrap_or_default();
        let parts = [lease.name.as_str(), &until, if lease.is_stopping { "ends" } else { "" }];
        request.extend_from_slice(parts.join("\0").as_bytes());
        for container in &lease.containers {
            request.push(0);
            request.extend_from_slice(container.as_bytes());
        }
        request.push(b'\n');
    }
    request.push(b'\n');
    request
}

pub(crate) fn decode_lease(line: &[u8]) -> Option<WriteLease> {
    let line = String::from_utf8_lossy(line);
    let mut parts = line.split('\0');
    let name = parts.next()?.to_owned();
    let until = parts.next()?.parse().ok().map(BootInstant);
    let is_stopping = parts.next()? == "ends";
    Some(WriteLease { name, until, is_stopping, containers: parts.map(str::to_owned).collect() })
}

pub(crate) fn encode_reply(frozen: &BTreeSet<String>) -> Vec<u8> {
    let parts: Vec<&str> =
        std::iter::once(REPLY_TAG).chain(frozen.iter().map(String::as_str)).collect();
    (parts.join("\0") + "\n").into_bytes()
}

fn decode_reply(line: &str) -> Option<BTreeSet<String>> {
    let mut parts = line.trim_end_matches('\n').split('\0');
    (parts.next()? == REPLY_TAG).then(|| parts.map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_of_a_reply_is_fixed() {
        let frozen = BTreeSet::from(["a".to_owned(), "b".to_owned()]);
        assert_eq!(encode_reply(&frozen), b"frozen\0a\0b\n");
        assert_eq!(decode_reply("frozen\0a\0b\n"), Some(frozen));
        assert_eq!(decode_reply("\n"), None);
    }

    #[test]
    fn leases_round_trip() {
        let lease = |name: &str, until, is_stopping, containers: &[&str]| WriteLease {
            name: name.to_owned(),
            until,
            is_stopping,
            containers: containers.iter().map(|id| (*id).to_owned()).collect(),
        };
        let all = [
            lease("db", Some(BootInstant(7)), false, &["a", "b"]),
            lease("unknown", None, true, &[]),
        ];
        let request = encode_leases(&all);
        let lines: Vec<&[u8]> = request.split(|byte| *byte == b'\n').collect();
        let decoded: Vec<WriteLease> = lines.iter().filter_map(|line| decode_lease(line)).collect();
        assert_eq!(decoded, all);
        assert_eq!(lines[2..], [b"".as_slice(), b""]);
    }
}
