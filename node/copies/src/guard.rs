//! The process that thaws what another one has frozen, when that is killed or takes too long.
//!
//! It reads orders from its standard input, one a line: what will be frozen and for how long, or that all of it is free again.
//! It answers each of the first kind with an empty line, and only then anything is frozen.

use std::ffi::OsStr;
use std::io::{self, BufRead, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{SigSet, Signal};

use crate::confined::leave_container;
use crate::freezer::FreezeError;
use crate::groups::Group;

/// The order that nothing is frozen any more.
pub(crate) const FREE: &[u8] = b"\n";

/// The order to thaw these groups after `at_most`, and to name them in the file `list` until then.
pub(crate) fn order(list: &Path, at_most: Duration, groups: &[Group]) -> Vec<u8> {
    let mut order = at_most.as_millis().to_string().into_bytes();
    for path in std::iter::once(list).chain(groups.iter().map(Group::folder)) {
        order.push(0);
        order.extend_from_slice(path.as_os_str().as_bytes());
    }
    order.push(b'\n');
    order
}

/// What is or will be frozen.
#[derive(Debug, PartialEq, Eq)]
struct Guarded {
    until: Instant,
    list: PathBuf,
    groups: Vec<PathBuf>,
}

impl Guarded {
    /// None if nothing is.
    fn read(line: &[u8], now: Instant) -> Option<Self> {
        let mut parts = line.trim_ascii_end().split(|byte| *byte == 0);
        let at_most = std::str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        let mut paths = parts.map(|path| PathBuf::from(OsStr::from_bytes(path)));
        let until = now.checked_add(Duration::from_millis(at_most))?;
        Some(Self { until, list: paths.next()?, groups: paths.collect() })
    }

    fn write_list(&self) -> io::Result<()> {
        let names = self.groups.iter().flat_map(|group| [group.as_os_str().as_bytes(), b"\n"]);
        std::fs::write(&self.list, names.collect::<Vec<_>>().concat())
    }
}

/// Thaws what a list names, and empties it.
pub(crate) fn thaw_the_listed(list: &Path) -> Result<(), FreezeError> {
    let names = match std::fs::read(list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        names => names.map_err(|error| FreezeError::List(list.into(), error))?,
    };
    let mut thawed = Ok(());
    for name in names.split(|byte| *byte == b'\n').filter(|name| !name.is_empty()) {
        let folder = Path::new(OsStr::from_bytes(name));
        // One that is gone has nobody in it. One that fails does not keep the others.
        if let Some(group) = Group::at(folder)
            && let Err(error) = group.thaw()
            && Group::at(folder).is_some()
        {
            thawed = Err(FreezeError::Group(folder.into(), error));
        }
    }
    thawed?;
    if names.is_empty() { Ok(()) } else { empty(list) }
}

fn empty(list: &Path) -> Result<(), FreezeError> {
    std::fs::write(list, "").map_err(|error| FreezeError::List(list.into(), error))
}

/// Reads orders from standard input; thaws everything when that ends or the time is up.
pub fn guard_main() -> ExitCode {
    leave_container();
    // Who stops a service or presses Ctrl-C tells all its processes at once. This one ends after the other.
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    let _ = signals.thread_block();
    let (send, orders) = channel();
    // Ends with the process, or with standard input.
    thread::spawn(move || {
        let mut input = io::stdin().lock();
        let mut line = Vec::new();
        while input.read_until(b'\n', &mut line).is_ok_and(|read| read > 0) {
            if send.send(std::mem::take(&mut line)).is_err() {
                break;
            }
        }
    });
    let mut answers = io::stdout();
    match guard(&orders, &mut answers) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Who asked says it. If nobody is there any more, the next one tries again by the list.
            let _ = writeln!(answers, "{error}");
            ExitCode::FAILURE
        }
    }
}

fn guard(orders: &Receiver<Vec<u8>>, answers: &mut dyn Write) -> Result<(), FreezeError> {
    let mut held: Option<Guarded> = None;
    loop {
        let order = match &held {
            Some(held) => orders.recv_timeout(held.until.saturating_duration_since(Instant::now())),
            None => orders.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        if let Some(before) = held.take() {
            if order.as_deref() == Ok(FREE) {
                // Not thawed once more: somebody else may have paused it since.
                empty(&before.list)?;
            } else {
                thaw_the_listed(&before.list)?;
            }
        }
        match order {
            Ok(line) => held = Guarded::read(&line, Instant::now()),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
        if let Some(held) = &held {
            held.write_list().map_err(|error| FreezeError::List(held.list.clone(), error))?;
            let answered = answers.write_all(b"\n").and_then(|()| answers.flush());
            answered.map_err(FreezeError::Guard)?;
        }
    }
}
