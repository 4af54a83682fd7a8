//! The lease keeper process, which freezes containers when their host's lease on a volume expires.
//!
//! It outlives the node that started it: a killed or hung node stops renewing its leases, and another host may then
//! take over the volume. The keeper receives leases on a socket. It exits when no containers are left to supervise. On
//! SIGTERM it thaws all of them first.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use files::since_boot;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

use crate::cgroups::Cgroup;
use crate::confined::leave_container;
use crate::guard::thaw_listed;
use crate::lease::{Lease, address, connect, decode_lease};

/// Interval between expiry checks: the maximum delay of a freeze, not counting the time that freezing takes.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the keeper stays alive without containers, in case another one starts soon.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// File that lists the frozen cgroups, for the next keeper in case this one is killed.
const FROZEN_LIST: &str = "leases.still";

/// A message from a helper thread to the main thread.
enum KeeperEvent {
    Leases(Vec<Lease>, UnixStream),
    Terminate,
}

/// Runs the lease keeper, which receives leases on a socket in `dir`.
pub fn keeper_main(dir: &Path) -> ExitCode {
    leave_container();
    let signals = SigSet::from_iter([Signal::SIGTERM]);
    let _ = signals.thread_block();
    let listener = match listen(dir) {
        Ok(Some(listener)) => listener,
        // Another keeper is already running.
        Ok(None) => return ExitCode::SUCCESS,
        Err(_) => return ExitCode::FAILURE,
    };
    let (send, events) = channel();
    let signal_sender = send.clone();
    thread::spawn(move || {
        let _ = signals.wait();
        let _ = signal_sender.send(KeeperEvent::Terminate);
    });
    thread::spawn(move || {
        for connection in listener.incoming().map_while(Result::ok) {
            let send = send.clone();
            thread::spawn(move || read_leases(connection, &send));
        }
    });
    supervise(&events, &dir.join(FROZEN_LIST));
    if let Ok((_open, path)) = address(dir) {
        let _ = std::fs::remove_file(path);
    }
    ExitCode::SUCCESS
}

fn listen(dir: &Path) -> io::Result<Option<UnixListener>> {
    if connect(dir).is_ok() {
        return Ok(None);
    }
    let (_open, path) = address(dir)?;
    let _ = std::fs::remove_file(&path);
    UnixListener::bind(&path).map(Some)
}

fn read_leases(connection: UnixStream, send: &Sender<KeeperEvent>) {
    let Ok(reader) = connection.try_clone() else { return };
    let mut leases = Vec::new();
    for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
        if !line.is_empty() {
            leases.extend(decode_lease(&line));
            continue;
        }
        let Ok(reply) = connection.try_clone() else { return };
        if send.send(KeeperEvent::Leases(std::mem::take(&mut leases), reply)).is_err() {
            return;
        }
    }
}

#[derive(Debug, Default)]
struct LeasedVolume {
    until: Option<Duration>,
    is_stopping: bool,
    groups: BTreeSet<PathBuf>,
}

/// The keeper's leases, and the cgroups that it has frozen.
#[derive(Debug, Default)]
struct KeeperState {
    /// Whether leases have been received at least once.
    has_leases: bool,
    volumes: BTreeMap<String, LeasedVolume>,
    /// The cgroups frozen by the keeper.
    frozen: BTreeSet<PathBuf>,
}

fn supervise(events: &Receiver<KeeperEvent>, list: &Path) {
    let mut state = KeeperState::default();
    // Cgroups frozen by a previous keeper stay frozen until the leases are known.
    let left = std::fs::read(list).unwrap_or_default();
    let left = left.split(|byte| *byte == b'\n').filter(|name| !name.is_empty());
    state.frozen = left.map(|name| PathBuf::from(OsStr::from_bytes(name))).collect();
    let mut last_busy = Instant::now();
    loop {
        match events.recv_timeout(CHECK_INTERVAL) {
            Ok(KeeperEvent::Leases(leases, mut reply)) => {
                state.update(leases);
                state.enforce(since_boot(), list);
                let _ = reply.write_all(b"\n");
            }
            Ok(KeeperEvent::Terminate) => {
                let _ = thaw_listed(list);
                return;
            }
            Err(RecvTimeoutError::Timeout) => state.enforce(since_boot(), list),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if state.volumes.values().any(|volume| !volume.groups.is_empty()) {
            last_busy = Instant::now();
        } else if last_busy.elapsed() > IDLE_TIMEOUT {
            return;
        }
    }
}

impl KeeperState {
    fn update(&mut self, leases: Vec<Lease>) {
        self.has_leases = true;
        let mut before = std::mem::take(&mut self.volumes);
        for Lease { name, until, is_stopping, groups } in leases {
            let mut volume = before.remove(&name).unwrap_or_default();
            volume.until = until.or(volume.until);
            volume.is_stopping = is_stopping;
            volume.groups.extend(groups);
            self.volumes.insert(name, volume);
        }
    }

    /// Freezes the cgroups whose lease has expired, and thaws those whose lease is valid.
    fn enforce(&mut self, now: Duration, list: &Path) {
        let before = self.frozen.clone();
        let mut known = BTreeSet::new();
        for volume in self.volumes.values_mut() {
            volume.groups.retain(|dir| Cgroup::at(dir).is_some());
            // An unknown expiry leaves the cgroups as a previous keeper left them.
            let expired = volume.until.map(|until| until <= now);
            for dir in &volume.groups {
                known.insert(dir.clone());
                let Some(group) = Cgroup::at(dir) else { continue };
                let is_frozen = self.frozen.contains(dir);
                match expired {
                    Some(true) if volume.is_stopping => {
                        kill_all(dir);
                        self.frozen.remove(dir);
                        let _ = group.thaw();
                    }
                    // Also refreeze a cgroup that was thawed after a replication round, or for which one request was
                    // not enough. A cgroup paused by another process is not taken over.
                    Some(true)
                        if (is_frozen && !group.is_frozen().unwrap_or(true)
                            || !group.is_freeze_requested().unwrap_or(true))
                            && group.freeze().is_ok() =>
                    {
                        self.frozen.insert(dir.clone());
                    }
                    Some(false) if is_frozen => {
                        self.frozen.remove(dir);
                        let _ = group.thaw();
                    }
                    _ => {}
                }
            }
        }
        // These cgroups are gone, or their volumes no longer need a lease.
        if self.has_leases {
            for dir in self.frozen.clone().difference(&known) {
                self.frozen.remove(dir);
                let _ = Cgroup::at(dir).map(|group| group.thaw());
            }
        }
        if self.frozen != before {
            let names = self.frozen.iter().flat_map(|name| [name.as_os_str().as_bytes(), b"\n"]);
            let _ = std::fs::write(list, names.collect::<Vec<_>>().concat());
        }
    }
}

/// Kills all processes in a cgroup and in its descendants.
fn kill_all(dir: &Path) {
    let inner = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let is_dir = |entry: &std::fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    inner.filter(is_dir).for_each(|entry| kill_all(&entry.path()));
    let members = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
    for id in members.lines().filter_map(|id| id.parse().ok()) {
        let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
    }
}
