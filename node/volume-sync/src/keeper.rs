//! The lease keeper process, which freezes containers when their host's lease on a volume expires.
//!
//! It outlives the node that started it: a killed or hung node stops renewing its leases, and another host may then
//! take over the volume. The keeper receives leases on a socket. It exits when no containers are left to supervise. On
//! SIGTERM it thaws all of them first.
//!
//! It finds a container's cgroup by the container's id, so it never depends on the engine. [`shoal_replication::fencing`] decides.
//!
//! The runtime gives the keeper that id before the container starts. The keeper and a replication round each lock a
//! file of the cgroup, and neither thaws it while the other holds its lock. The node reports a task as frozen only when
//! the keeper has read that state from the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;
use shoal_replication::fencing::{CHECK_INTERVAL, CgroupState, Enforcer, FenceAction, WriteLease};

use crate::cgroups::{Cgroup, Hold, Holder, container_cgroups, container_of};
use crate::confined::leave_container;
use crate::frozen_list;
use crate::lease::{address, connect, decode_lease, encode_reply, now};

/// How long the keeper stays alive without containers, in case another one starts soon.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// File that lists the frozen cgroups, for the next keeper in case this one is killed.
pub(crate) const FROZEN_LIST: &str = "leases.still";

/// A message from a helper thread to the main thread.
enum KeeperEvent {
    Leases(Vec<WriteLease>, UnixStream),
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
    supervise(&events, Keeper::new(dir));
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

fn supervise(events: &Receiver<KeeperEvent>, mut keeper: Keeper) {
    let mut last_busy = Instant::now();
    while last_busy.elapsed() < IDLE_TIMEOUT {
        match events.recv_timeout(Duration::from_millis(CHECK_INTERVAL.0)) {
            Ok(KeeperEvent::Leases(leases, mut reply)) => {
                let _ = reply.write_all(&encode_reply(&keeper.update(leases)));
                last_busy = Instant::now();
            }
            Ok(KeeperEvent::Terminate) => return keeper.thaw_all(),
            Err(RecvTimeoutError::Timeout) => drop(keeper.enforce()),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if keeper.is_busy {
            last_busy = Instant::now();
        }
    }
}

/// Applies the decisions of an [`Enforcer`] to cgroups.
#[derive(Debug)]
pub(crate) struct Keeper {
    /// `None` until the first leases arrive. Cgroups frozen by a previous keeper stay frozen until then.
    enforcer: Option<Enforcer>,
    /// The cgroups of the containers that lack a lease, by container id.
    cgroups: BTreeMap<String, PathBuf>,
    /// The cgroups that the keeper has to thaw.
    frozen: BTreeMap<PathBuf, Option<Hold>>,
    list: PathBuf,
    /// Whether a lease is valid, or a container without one exists.
    is_busy: bool,
}

impl Keeper {
    pub(crate) fn new(dir: &Path) -> Self {
        let list = dir.join(FROZEN_LIST);
        let left = frozen_list::read(&list).unwrap_or_default();
        let cgroups =
            left.iter().filter_map(|dir| Some((container_of(dir)?, dir.clone()))).collect();
        let frozen = left.into_iter().map(|dir| (dir, None)).collect();
        Self { enforcer: None, cgroups, frozen, list, is_busy: false }
    }

    /// Replaces the leases and enforces them. Returns the containers that lack a lease and are frozen.
    pub(crate) fn update(&mut self, leases: Vec<WriteLease>) -> BTreeSet<String> {
        self.enforcer.get_or_insert_default().update(leases, now());
        self.enforce()
    }

    pub(crate) fn has_frozen(&self) -> bool {
        !self.frozen.is_empty()
    }

    fn enforce(&mut self) -> BTreeSet<String> {
        let before: Vec<PathBuf> = self.frozen.keys().cloned().collect();
        let mut observed = BTreeSet::new();
        let Some(actions) = self.decide() else { return observed };
        for (container, action) in actions {
            let Some(group) = self.cgroups.get(&container).and_then(|dir| Cgroup::at(dir)) else {
                continue;
            };
            self.freeze(&group);
            // With cgroup v1, a frozen process does not exit until it is thawed.
            if action == FenceAction::Kill && kill_all(group.dir()) {
                let _ = group.thaw();
            }
            if group.is_frozen().unwrap_or(false) {
                observed.insert(container);
            }
        }
        self.frozen.retain(|dir, hold| {
            let Some(group) = Cgroup::at(dir) else { return false };
            if self.cgroups.values().any(|fenced| fenced == dir) || group.is_held_by(Holder::Reader)
            {
                return true;
            }
            *hold = None;
            group.thaw().is_err()
        });
        if !self.frozen.keys().eq(&before) {
            frozen_list::write(&self.list, self.frozen.keys());
        }
        observed
    }

    /// Looks up the cgroups of the containers that lack a lease, and returns the action for each.
    fn decide(&mut self) -> Option<BTreeMap<String, FenceAction>> {
        let enforcer = self.enforcer.as_mut()?;
        let mut known = std::mem::take(&mut self.cgroups);
        let mut all = None;
        let now = now();
        let actions = enforcer.check(now, |container| {
            // A path names a cgroup in any hierarchy, so that one machine can test both versions of cgroups.
            let dir = if container.starts_with('/') {
                Some(container.into())
            } else {
                known
                    .remove(container)
                    .or_else(|| all.get_or_insert_with(container_cgroups).remove(container))
            };
            let group = dir.as_deref().and_then(Cgroup::at);
            self.cgroups.extend(dir.map(|dir| (container.to_owned(), dir)));
            match group.map(|group| group.is_freeze_requested()) {
                None => CgroupState::Missing,
                Some(Ok(true)) => CgroupState::Frozen,
                Some(_) => CgroupState::Running,
            }
        });
        self.is_busy =
            !actions.is_empty() || enforcer.leases().any(|lease| lease.until > Some(now));
        Some(actions)
    }

    /// Freezes a cgroup, or takes over a reader's freeze. A container that an operator has paused is not taken over.
    fn freeze(&mut self, group: &Cgroup) {
        let is_paused = !self.frozen.contains_key(group.dir())
            && group.is_freeze_requested().unwrap_or(false)
            && !group.is_held_by(Holder::Reader);
        if is_paused {
            return;
        }
        let hold = self.frozen.entry(group.dir().to_owned()).or_default();
        if hold.is_none() {
            *hold = group.hold(Holder::Keeper);
        }
        // One request is not always enough. The next check observes a failure.
        let _ = group.freeze();
    }

    fn thaw_all(self) {
        for group in self.frozen.keys().filter_map(|dir| Cgroup::at(dir)) {
            let _ = group.thaw();
        }
        frozen_list::write(&self.list, []);
    }
}

/// Kills all processes in a cgroup and in its descendants. Returns whether each of them got the signal.
fn kill_all(dir: &Path) -> bool {
    let Ok(members) = std::fs::read_to_string(dir.join("cgroup.procs")) else { return false };
    let mut is_complete = true;
    for id in members.lines().filter_map(|id| id.parse::<i32>().ok()) {
        // A process in another PID namespace is listed as 0.
        is_complete &= id > 0
            && matches!(kill(Pid::from_raw(id), Signal::SIGKILL), Ok(()) | Err(Errno::ESRCH));
    }
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        is_complete &= kill_all(&entry.path());
    }
    is_complete
}
