//! Ends the child processes of an interrupted command, such as a build.
//!
//! A signal from `kill` or from a CI runner reaches only the command itself. The kernel lists the children, so that this covers
//! every program that a command starts, and the programs that these start.

#[cfg_attr(target_os = "linux", path = "children/linux.rs")]
#[cfg_attr(target_os = "macos", path = "children/macos.rs")]
mod processes;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

pub(crate) use self::processes::ignores;
use self::processes::{children_of, is_running};

/// The time between SIGTERM and SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

static SPARED: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

fn lock_spared() -> MutexGuard<'static, Vec<Pid>> {
    SPARED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spares the children that the process was started with. In `shoal volume export db > >(gzip)`, bash makes `gzip` one.
pub(crate) fn spare_existing() {
    lock_spared().extend(children_of(Pid::this()));
}

/// Spares a child that an interrupted command still needs, and that its owner ends.
pub(crate) fn spare(child: &std::process::Child) {
    lock_spared().push(Pid::from_raw(child.id() as i32));
}

/// Returns when the descendants have exited or were killed.
pub fn stop_all() {
    // The lock also keeps the process from exiting while another thread is between the two signals.
    let spared = lock_spared();
    let (mut unvisited, mut running) = (children_of(Pid::this()), Vec::new());
    unvisited.retain(|child| !spared.contains(child));
    while let Some(process) = unvisited.pop() {
        unvisited.extend(children_of(process));
        running.push(process);
    }
    // A signal fails only if its process has exited, or belongs to another user.
    for &process in &running {
        let is_deaf = ignores(process, Signal::SIGTERM);
        let _ = kill(process, if is_deaf { Signal::SIGKILL } else { Signal::SIGTERM });
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    while !running.is_empty() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        running.retain(|process| is_running(*process));
    }
    for process in running {
        let _ = kill(process, Signal::SIGKILL);
    }
}
