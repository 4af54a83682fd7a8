//! Freezes containers briefly, and guarantees that they are thawed even if processes are killed.
//!
//! There are several layers of protection. Normally the caller thaws the cgroups when it is done. The guard, a separate
//! process, receives the cgroups before they are frozen, and thaws them at the deadline or when its standard input
//! closes because the caller was killed. If the guard is killed, a thread in this process sees its output close and
//! thaws them. If both are killed, a small file lists the frozen cgroups for the next [`Freezer::start`].
//!
//! None of them thaws a cgroup whose lease has expired in the meantime. The lease keeper takes that over.

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::cgroups::{Cgroup, Hold, Holder};
use crate::guard::{self, thaw_listed};
use crate::lock;

/// Reaching the frozen state may take the permitted freeze time divided by this. Some workloads never freeze on some
/// kernels.
const FREEZE_WAIT_DIVISOR: u32 = 4;
/// Interval for repeating the freeze request. With cgroup v1, a process that forks at the wrong moment keeps the cgroup
/// from freezing until the request is repeated.
const REFREEZE_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for the guard's acknowledgement. The guard is otherwise idle.
const GUARD_TIMEOUT: Duration = Duration::from_secs(2);

/// A failure to freeze. No cgroup is left frozen after any of these.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("cannot freeze cgroup {0}: its container no longer exists")]
    Gone(PathBuf),
    #[error("{0} did not freeze in time")]
    Timeout(PathBuf),
    #[error("cannot freeze {0}: {1}")]
    Group(PathBuf, io::Error),
    #[error("the freeze guard process is unavailable: {0}")]
    Guard(io::Error),
    #[error("cannot access the list of frozen cgroups at {0}: {1}")]
    List(PathBuf, io::Error),
}

/// The currently frozen cgroups. The thread that removes a cgroup from this list thaws it.
type FrozenGroups = Arc<Mutex<Vec<Cgroup>>>;

/// Freezes cgroups, and guarantees that they are thawed even if processes are killed.
#[derive(Debug)]
pub struct Freezer {
    command: Command,
    list: PathBuf,
    guard: Option<Guard>,
}

#[derive(Debug)]
struct Guard {
    requests: ChildStdin,
    /// One reply per guard request: empty on success, otherwise an error. Closes when the guard has exited and its
    /// cgroups are thawed.
    replies: Receiver<String>,
    /// The cgroups that this process thaws if the guard exits.
    guarded: FrozenGroups,
}

impl Freezer {
    /// Starts a freezer. `guard` is the command for a process that runs [`crate::guard_main`]. `list` is a dedicated
    /// file that lists the frozen cgroups. Any cgroups already listed were left by killed processes, and are thawed.
    ///
    /// # Errors
    /// When the guard cannot be started, or the list cannot be read.
    pub fn start(guard: Command, list: &Path) -> Result<Self, FreezeError> {
        thaw_listed(list)?;
        let mut freezer = Self { command: guard, list: list.into(), guard: None };
        freezer.guard = Some(freezer.start_guard().map_err(FreezeError::Guard)?);
        Ok(freezer)
    }

    /// Sends a request to the guard and waits for its acknowledgement. A guard that fails is dropped, and the next call
    /// starts a new one.
    fn arm_guard(&mut self, at_most: Duration, groups: &[Cgroup]) -> io::Result<()> {
        let mut guard = match self.guard.take() {
            Some(guard) => guard,
            None => self.start_guard()?,
        };
        // Register these before freezing, so that the watcher thread thaws them if the guard exits.
        lock(&guard.guarded).extend_from_slice(groups);
        let written = guard.requests.write_all(&guard::encode_request(&self.list, at_most, groups));
        match guard.replies.recv_timeout(GUARD_TIMEOUT) {
            Ok(reply) if reply.is_empty() => {
                self.guard = Some(guard);
                Ok(())
            }
            Ok(refusal) => Err(io::Error::other(refusal)),
            Err(RecvTimeoutError::Timeout) => Err(io::ErrorKind::TimedOut.into()),
            Err(RecvTimeoutError::Disconnected) => {
                Err(written.err().unwrap_or(io::ErrorKind::BrokenPipe.into()))
            }
        }
    }

    fn start_guard(&mut self) -> io::Result<Guard> {
        let mut process = self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (requests, output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        let (reply, replies) = channel();
        let (guarded, list) = (FrozenGroups::default(), self.list.clone());
        let watched = guarded.clone();
        thread::Builder::new().name("freezer".into()).spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // The receiver is gone if the reply came too late.
                let _ = reply.send(line);
            }
            // The guard was killed, or is no longer needed.
            for group in std::mem::take(&mut *lock(&watched)) {
                let _ = group.thaw_unless_fenced();
            }
            if let Err(error) = thaw_listed(&list) {
                tracing::error!(%error, "cannot thaw the cgroups left frozen by a guard");
            }
            let _ = process.wait();
        })?;
        Ok(Guard { requests, replies, guarded })
    }

    /// Freezes all cgroups or none, waiting up to a quarter of `at_most` for them to freeze. They are thawed when the
    /// result is dropped, or after `at_most` at the latest. Cgroups that were already paused stay paused.
    ///
    /// # Errors
    /// See [`FreezeError`]; nothing is frozen then.
    pub fn freeze(
        &mut self,
        groups: &[PathBuf],
        at_most: Duration,
    ) -> Result<Frozen<'_>, FreezeError> {
        let mut all = Vec::new();
        for dir in groups {
            all.push(Cgroup::at(dir).ok_or_else(|| FreezeError::Gone(dir.clone()))?);
        }
        let _holds = all.iter().filter_map(|group| group.hold(Holder::Reader)).collect();
        let mut ours = Vec::new();
        for group in &all {
            if !group.is_freeze_requested().map_err(failed(group))? {
                ours.push(group.clone());
            }
        }
        let started = Instant::now();
        // Retry once, because the guard may have been killed since the last call.
        let armed = self.arm_guard(at_most, &ours).or_else(|_| self.arm_guard(at_most, &ours));
        armed.map_err(FreezeError::Guard)?;
        // From here on, dropping `frozen` on an error thaws the cgroups.
        let (since, until) = (Instant::now(), started + at_most);
        let frozen = Frozen { freezer: self, all, ours, since, until, is_released: false, _holds };
        let mut requested = None::<Instant>;
        loop {
            if requested.is_none_or(|requested| requested.elapsed() > REFREEZE_INTERVAL) {
                for group in &frozen.ours {
                    group.freeze().map_err(failed(group))?;
                }
                // If the guard died before this freeze, the watcher thread has already run and will not thaw these
                // cgroups.
                let guard = frozen.freezer.guard.as_ref();
                if guard.is_none_or(|guard| lock(&guard.guarded).len() != frozen.ours.len()) {
                    return Err(FreezeError::Guard(io::ErrorKind::BrokenPipe.into()));
                }
                requested = Some(Instant::now());
            }
            let Some(group) = first_unfrozen(&frozen.all)? else { return Ok(frozen) };
            if since.elapsed() > at_most / FREEZE_WAIT_DIVISOR {
                return Err(FreezeError::Timeout(group.dir().into()));
            }
            thread::sleep(Duration::from_micros(200));
        }
    }
}

fn first_unfrozen(groups: &[Cgroup]) -> Result<Option<&Cgroup>, FreezeError> {
    for group in groups {
        if !group.is_frozen().map_err(failed(group))? {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

fn failed(group: &Cgroup) -> impl FnOnce(io::Error) -> FreezeError + use<> {
    let dir = group.dir().to_owned();
    move |error| match error.raw_os_error() {
        Some(nix::libc::ENOENT | nix::libc::ENODEV) => FreezeError::Gone(dir),
        _ => FreezeError::Group(dir, error),
    }
}

/// Cgroups that stay frozen until this is dropped.
#[derive(Debug)]
pub struct Frozen<'a> {
    freezer: &'a mut Freezer,
    all: Vec<Cgroup>,
    /// The cgroups frozen by this freezer, excluding those that were already paused.
    ours: Vec<Cgroup>,
    since: Instant,
    until: Instant,
    is_released: bool,
    _holds: Vec<Hold>,
}

impl Frozen<'_> {
    /// Returns when the first freeze request was made.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Thaws the cgroups, and returns whether all of them stayed frozen until now.
    #[must_use = "data read during the freeze is consistent only if this returns true"]
    pub fn thaw(mut self) -> bool {
        let stayed_frozen = self.all.iter().all(|group| group.is_frozen().unwrap_or(false));
        let in_time = Instant::now() < self.until;
        self.release();
        stayed_frozen && in_time
    }

    fn release(&mut self) {
        if std::mem::replace(&mut self.is_released, true) {
            return;
        }
        for group in &self.ours {
            // This fails only for a cgroup that no longer exists.
            let _ = group.thaw_unless_fenced();
        }
        if let Some(guard) = &mut self.freezer.guard {
            lock(&guard.guarded).clear();
            // A guard that has exited has nothing left to release.
            let _ = guard.requests.write_all(guard::RELEASE);
        }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.release();
    }
}
