//! Lets containers stand still for a moment, and sees that they go on whoever is killed.
//!
//! Three look after what is frozen. Who asked for it thaws it when it is done. The guard, a process of its own, knows before
//! anything is frozen what will be, and thaws it when the time is up or its standard input ends, which it does when who asked
//! is killed. When the guard is killed a thread here sees its output end, and thaws. Where both are killed, a small file
//! names what they left, for the next [`Freezer::start`].

use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crate::groups::Group;
use crate::guard::{self, thaw_the_listed};

/// Which part of the time for which they may be frozen groups may take until they stand still. Some kernels never get there with
/// some programs.
const PATIENCE: u32 = 4;
/// How long to wait until groups are told once more to stand still. With control groups of version 1 a process that starts another one
/// at the wrong moment never counts as standing still, until then.
const AGAIN: Duration = Duration::from_millis(5);
/// How long the guard may take to answer: it has nothing else to do.
const GUARD_PATIENCE: Duration = Duration::from_secs(2);

/// Why nothing was frozen. Nothing is frozen after any of these.
#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("there is no control group {0} that can be frozen: its container is gone")]
    Gone(PathBuf),
    #[error("{0} did not stand still in time")]
    TooSlow(PathBuf),
    #[error("cannot freeze {0}: {1}")]
    Group(PathBuf, io::Error),
    #[error("the process that guards frozen containers cannot be used: {0}")]
    Guard(io::Error),
    #[error("cannot keep the list of what is frozen at {0}: {1}")]
    List(PathBuf, io::Error),
}

/// What is frozen now. Whoever takes it out thaws it.
type FrozenGroups = Arc<Mutex<Vec<Group>>>;

/// Freezes control groups and sees that they thaw, whoever is killed.
#[derive(Debug)]
pub struct Freezer {
    command: Command,
    list: PathBuf,
    guard: Option<Guard>,
}

#[derive(Debug)]
struct Guard {
    orders: ChildStdin,
    /// One for each order to guard something; not empty if it cannot. Ends with the process, after what it guarded was thawed.
    answers: Receiver<String>,
    /// What is thawed here when it ends.
    held: FrozenGroups,
}

fn lock(held: &FrozenGroups) -> MutexGuard<'_, Vec<Group>> {
    held.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Freezer {
    /// `guard` is the command line of a process that runs [`crate::guard_main`]. `list` is a file of its own, which names what
    /// is frozen; what is named there already was left by processes that were killed, and is thawed.
    ///
    /// # Errors
    /// When the guard cannot be started, or the list not be read.
    pub fn start(guard: Command, list: &Path) -> Result<Self, FreezeError> {
        thaw_the_listed(list)?;
        let mut freezer = Self { command: guard, list: list.into(), guard: None };
        freezer.guard = Some(freezer.start_guard().map_err(FreezeError::Guard)?);
        Ok(freezer)
    }

    /// Gives the guard an order and waits until it has it. One that fails is forgotten, and the next call starts another.
    fn tell_guard(&mut self, at_most: Duration, groups: &[Group]) -> io::Result<()> {
        let mut guard = match self.guard.take() {
            Some(guard) => guard,
            None => self.start_guard()?,
        };
        // Before anything is frozen: whoever sees the guard end thaws these.
        lock(&guard.held).extend_from_slice(groups);
        let written = guard.orders.write_all(&guard::order(&self.list, at_most, groups));
        match guard.answers.recv_timeout(GUARD_PATIENCE) {
            Ok(answer) if answer.is_empty() => {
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
        let (orders, output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        let (answer, answers) = channel();
        let (held, list) = (FrozenGroups::default(), self.list.clone());
        let watched = held.clone();
        thread::Builder::new().name("freezer".into()).spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                // Nobody listens any more when an answer came too late.
                let _ = answer.send(line);
            }
            // It was killed, or is not needed any more.
            for group in std::mem::take(&mut *lock(&watched)) {
                let _ = group.thaw();
            }
            if let Err(error) = thaw_the_listed(&list) {
                tracing::error!(%error, "cannot thaw what a guard left");
            }
            let _ = process.wait();
        })?;
        Ok(Guard { orders, answers, held })
    }

    /// Freezes all groups or none; waits at most a quarter of `at_most` until they stand still. They go on when the result is
    /// dropped, at the latest after `at_most`. What somebody else has paused stays paused.
    ///
    /// # Errors
    /// See [`FreezeError`]; nothing is frozen then.
    pub fn freeze(
        &mut self,
        groups: &[PathBuf],
        at_most: Duration,
    ) -> Result<Frozen<'_>, FreezeError> {
        let mut all = Vec::new();
        for folder in groups {
            all.push(Group::at(folder).ok_or_else(|| FreezeError::Gone(folder.clone()))?);
        }
        let mut ours = Vec::new();
        for group in &all {
            if !group.is_told_to_freeze().map_err(failed(group))? {
                ours.push(group.clone());
            }
        }
        let began = Instant::now();
        // The guard may have been killed since the last time.
        let told = self.tell_guard(at_most, &ours).or_else(|_| self.tell_guard(at_most, &ours));
        told.map_err(FreezeError::Guard)?;
        // Thaws what is frozen by then if anything fails from here on.
        let (since, until) = (Instant::now(), began + at_most);
        let frozen = Frozen { freezer: self, all, ours, since, until, is_over: false };
        let mut told = None::<Instant>;
        loop {
            if told.is_none_or(|told| told.elapsed() > AGAIN) {
                for group in &frozen.ours {
                    group.freeze().map_err(failed(group))?;
                }
                // Killed before they were frozen, it was too early for others to thaw them.
                let guard = frozen.freezer.guard.as_ref();
                if guard.is_none_or(|guard| lock(&guard.held).len() != frozen.ours.len()) {
                    return Err(FreezeError::Guard(io::ErrorKind::BrokenPipe.into()));
                }
                told = Some(Instant::now());
            }
            let Some(group) = first_that_moves(&frozen.all)? else { return Ok(frozen) };
            if since.elapsed() > at_most / PATIENCE {
                return Err(FreezeError::TooSlow(group.folder().into()));
            }
            thread::sleep(Duration::from_micros(200));
        }
    }
}

fn first_that_moves(groups: &[Group]) -> Result<Option<&Group>, FreezeError> {
    for group in groups {
        if !group.is_frozen().map_err(failed(group))? {
            return Ok(Some(group));
        }
    }
    Ok(None)
}

fn failed(group: &Group) -> impl FnOnce(io::Error) -> FreezeError + use<> {
    let folder = group.folder().to_owned();
    move |error| match error.raw_os_error() {
        Some(nix::libc::ENOENT | nix::libc::ENODEV) => FreezeError::Gone(folder),
        _ => FreezeError::Group(folder, error),
    }
}

/// Control groups that stand still until this is dropped.
#[derive(Debug)]
pub struct Frozen<'a> {
    freezer: &'a mut Freezer,
    all: Vec<Group>,
    /// Without those that somebody else has paused.
    ours: Vec<Group>,
    since: Instant,
    until: Instant,
    is_over: bool,
}

impl Frozen<'_> {
    /// When the first of them was told to stand still.
    pub fn since(&self) -> Instant {
        self.since
    }

    /// Lets them go on, and says whether all of them stood still until now.
    #[must_use = "what was done meanwhile counts only if they stood still"]
    pub fn thaw(mut self) -> bool {
        let stood_still = self.all.iter().all(|group| group.is_frozen().unwrap_or(false));
        let in_time = Instant::now() < self.until;
        self.end();
        stood_still && in_time
    }

    fn end(&mut self) {
        if std::mem::replace(&mut self.is_over, true) {
            return;
        }
        for group in &self.ours {
            // What fails is a group that is gone.
            let _ = group.thaw();
        }
        if let Some(guard) = &mut self.freezer.guard {
            lock(&guard.held).clear();
            // If it has ended, nothing is left for it to do.
            let _ = guard.orders.write_all(guard::FREE);
        }
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.end();
    }
}
