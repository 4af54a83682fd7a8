//! The guard process, which thaws cgroups if the process that froze them is killed or takes too long.
//!
//! It reads one request per line from standard input: either the cgroups about to be frozen and a time limit, or a
//! release. It acknowledges each request of the first kind with an empty line, and the cgroups are frozen only after
//! that.

use std::ffi::OsStr;
use std::io::{self, BufRead, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};

use crate::cgroups::Cgroup;
use crate::confined::leave_container;
use crate::freezer::FreezeError;
use crate::frozen_list;

/// The request that reports that all cgroups have been thawed.
pub(crate) const RELEASE: &[u8] = b"\n";

/// Encodes a request to thaw these cgroups after `at_most`, and to record them in the file `list` until then.
pub(crate) fn encode_request(list: &Path, at_most: Duration, groups: &[Cgroup]) -> Vec<u8> {
    let mut request = at_most.as_millis().to_string().into_bytes();
    for path in std::iter::once(list).chain(groups.iter().map(Cgroup::dir)) {
        request.push(0);
        request.extend_from_slice(path.as_os_str().as_bytes());
    }
    request.push(b'\n');
    request
}

/// The cgroups that are frozen, or about to be.
#[derive(Debug, PartialEq, Eq)]
struct Guarded {
    until: Instant,
    list: PathBuf,
    groups: Vec<PathBuf>,
}

impl Guarded {
    /// Parses a request. Returns `None` for a release.
    fn read(line: &[u8], now: Instant) -> Option<Self> {
        let mut parts = line.trim_ascii_end().split(|byte| *byte == 0);
        let at_most = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let mut paths = parts.map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let until = now.checked_add(Duration::from_millis(at_most))?;
        Some(Self { until, list: paths.next()?, groups: paths.collect() })
    }
}

/// Thaws the cgroups in a list file, and empties the file.
pub(crate) fn thaw_listed(list: &Path) -> Result<(), FreezeError> {
    let groups = frozen_list::read(list).map_err(|error| FreezeError::List(list.into(), error))?;
    thaw_all(&groups)?;
    if !groups.is_empty() {
        frozen_list::write(list, []);
    }
    Ok(())
}

fn thaw_all(groups: &[PathBuf]) -> Result<(), FreezeError> {
    let mut thawed = Ok(());
    for dir in groups {
        // Skip cgroups that no longer exist. A failure does not prevent thawing the others.
        if let Some(group) = Cgroup::at(dir)
            && let Err(error) = group.thaw_unless_fenced()
            && Cgroup::at(dir).is_some()
        {
            thawed = Err(FreezeError::Group(dir.into(), error));
        }
    }
    thawed
}

/// Runs the guard: reads requests from standard input, and thaws all cgroups at their deadline or when the input
/// closes.
pub fn guard_main() -> ExitCode {
    leave_container();
    // A service stop or Ctrl-C signals all processes at once, but the guard must outlive its parent.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    let _ = signals.thread_block();
    let (send, requests) = channel();
    // This thread runs until standard input closes or the process exits.
    thread::spawn(move || {
        let mut input = io::stdin().lock();
        let mut line = Vec::new();
        while input.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            if send.send(std::mem::take(&mut line)).is_err() {
                break;
            }
        }
    });
    let mut replies = io::stdout();
    match guard(&requests, &mut replies) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The parent reports the error. If it is gone, the next freezer retries from the list file.
            let _ = writeln!(replies, "{error}");
            ExitCode::FAILURE
        }
    }
}

fn guard(requests: &Receiver<Vec<u8>>, replies: &mut dyn Write) -> Result<(), FreezeError> {
    let mut current: Option<Guarded> = None;
    loop {
        let request = match &current {
            Some(current) => {
                requests.recv_timeout(current.until.saturating_duration_since(Instant::now()))
            }
            None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        if let Some(before) = current.take() {
            // Do not thaw after a release: a cgroup may have been paused by another process since.
            if request.as_deref() != Ok(RELEASE) {
                thaw_all(&before.groups)?;
            }
            frozen_list::write(&before.list, []);
        }
        match request {
            Ok(line) => current = Guarded::read(&line, Instant::now()),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if let Some(current) = &current {
            frozen_list::write(&current.list, &current.groups);
            let replied = replies.write_all(b"\n").and_then(|()| replies.flush());
            replied.map_err(FreezeError::Guard)?;
        }
    }
}
