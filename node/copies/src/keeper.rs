//! The process that has containers stand still once nobody lends their host the volume any more.
//!
//! It outlives whoever started it: a node that was killed or hangs asks nobody, and another host may go on with the volume then.
//! It hears of leases on a socket. It ends when no container is left to look after; at SIGTERM it lets all of them go on first.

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

use crate::confined::leave_container;
use crate::groups::Group;
use crate::guard::thaw_the_listed;
use crate::lease::{Lease, address, connect, read};

/// How late containers stand still, at most, beside the time that freezing takes.
const LOOK: Duration = Duration::from_millis(50);
/// It stays for so long when nothing is left to do: the next container may come in a moment.
const IDLE: Duration = Duration::from_secs(20);
/// Names what stands still, for the next one should this be killed.
const STILL: &str = "leases.still";

/// What the threads of the process tell its first one.
enum Told {
    Leases(Vec<Lease>, UnixStream),
    Free,
}

/// Looks after the containers of which it is told by way of `folder`.
pub fn keeper_main(folder: &Path) -> ExitCode {
    leave_container();
    let signals = SigSet::from_iter([Signal::SIGTERM]);
    let _ = signals.thread_block();
    let listener = match listen(folder) {
        Ok(Some(listener)) => listener,
        // Another one was faster.
        Ok(None) => return ExitCode::SUCCESS,
        Err(_) => return ExitCode::FAILURE,
    };
    let (send, told) = channel();
    let free = send.clone();
    thread::spawn(move || {
        let _ = signals.wait();
        let _ = free.send(Told::Free);
    });
    thread::spawn(move || {
        for connection in listener.incoming().map_while(Result::ok) {
            let send = send.clone();
            thread::spawn(move || read_leases(connection, &send));
        }
    });
    look_after(&told, &folder.join(STILL));
    if let Ok((_open, path)) = address(folder) {
        let _ = std::fs::remove_file(path);
    }
    ExitCode::SUCCESS
}

fn listen(folder: &Path) -> io::Result<Option<UnixListener>> {
    if connect(folder).is_ok() {
        return Ok(None);
    }
    let (_open, path) = address(folder)?;
    let _ = std::fs::remove_file(&path);
    UnixListener::bind(&path).map(Some)
}

fn read_leases(connection: UnixStream, send: &Sender<Told>) {
    let Ok(reader) = connection.try_clone() else { return };
    let mut leases = Vec::new();
    for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
        if !line.is_empty() {
            leases.extend(read(&line));
            continue;
        }
        let Ok(answer) = connection.try_clone() else { return };
        if send.send(Told::Leases(std::mem::take(&mut leases), answer)).is_err() {
            return;
        }
    }
}

#[derive(Debug, Default)]
struct Leased {
    until: Option<Duration>,
    ends: bool,
    groups: BTreeSet<PathBuf>,
}

/// What it knows and has done.
#[derive(Debug, Default)]
struct Keeping {
    /// Somebody has said what is lent.
    is_told: bool,
    volumes: BTreeMap<String, Leased>,
    /// Groups that stand still because of it.
    still: BTreeSet<PathBuf>,
}

fn look_after(told: &Receiver<Told>, list: &Path) {
    let mut keeping = Keeping::default();
    // What an earlier one had stand still does so until it is known what is lent.
    let left = std::fs::read(list).unwrap_or_default();
    let left = left.split(|byte| *byte == b'\n').filter(|name| !name.is_empty());
    keeping.still = left.map(|name| PathBuf::from(OsStr::from_bytes(name))).collect();
    let mut busy = Instant::now();
    loop {
        match told.recv_timeout(LOOK) {
            Ok(Told::Leases(leases, mut answer)) => {
                keeping.take(leases);
                keeping.look(since_boot(), list);
                let _ = answer.write_all(b"\n");
            }
            Ok(Told::Free) => {
                let _ = thaw_the_listed(list);
                return;
            }
            Err(RecvTimeoutError::Timeout) => keeping.look(since_boot(), list),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        if keeping.volumes.values().any(|kept| !kept.groups.is_empty()) {
            busy = Instant::now();
        } else if busy.elapsed() > IDLE {
            return;
        }
    }
}

impl Keeping {
    fn take(&mut self, leases: Vec<Lease>) {
        self.is_told = true;
        let mut before = std::mem::take(&mut self.volumes);
        for Lease { name, until, ends, groups } in leases {
            let mut kept = before.remove(&name).unwrap_or_default();
            kept.until = until.or(kept.until);
            kept.ends = ends;
            kept.groups.extend(groups);
            self.volumes.insert(name, kept);
        }
    }

    /// Has those stand still whose time is over, and the others go on.
    fn look(&mut self, now: Duration, list: &Path) {
        let before = self.still.clone();
        let mut known = BTreeSet::new();
        for kept in self.volumes.values_mut() {
            kept.groups.retain(|folder| Group::at(folder).is_some());
            // Not known, and nobody said anything before: an earlier one has seen to it.
            let over = kept.until.map(|until| until <= now);
            for folder in &kept.groups {
                known.insert(folder.clone());
                let Some(group) = Group::at(folder) else { continue };
                let stands = self.still.contains(folder);
                match over {
                    Some(true) if kept.ends => {
                        kill_all(folder);
                        self.still.remove(folder);
                        let _ = group.thaw();
                    }
                    // Also where it was thawed since, after a copy was compared, and where one order was not enough. What somebody
                    // else has paused is not this one's.
                    Some(true)
                        if (stands && !group.is_frozen().unwrap_or(true)
                            || !group.is_told_to_freeze().unwrap_or(true))
                            && group.freeze().is_ok() =>
                    {
                        self.still.insert(folder.clone());
                    }
                    Some(false) if stands => {
                        self.still.remove(folder);
                        let _ = group.thaw();
                    }
                    _ => {}
                }
            }
        }
        // Anybody may write these now, or they are gone.
        if self.is_told {
            for folder in self.still.clone().difference(&known) {
                self.still.remove(folder);
                let _ = Group::at(folder).map(|group| group.thaw());
            }
        }
        if self.still != before {
            let names = self.still.iter().flat_map(|name| [name.as_os_str().as_bytes(), b"\n"]);
            let _ = std::fs::write(list, names.collect::<Vec<_>>().concat());
        }
    }
}

/// With the groups that the container has made itself.
fn kill_all(folder: &Path) {
    let inner = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let is_folder = |entry: &std::fs::DirEntry| entry.file_type().is_ok_and(|kind| kind.is_dir());
    inner.filter(is_folder).for_each(|entry| kill_all(&entry.path()));
    let members = std::fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
    for id in members.lines().filter_map(|id| id.parse().ok()) {
        let _ = kill(Pid::from_raw(id), Signal::SIGKILL);
    }
}
