//! Reads the state of processes from `/proc`.

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use procfs::process::Process;

pub(crate) fn ignores(process: Pid, signal: Signal) -> bool {
    let status = Process::new(process.as_raw()).and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & (1 << (signal as i32 - 1)) != 0)
}

pub(super) fn is_running(process: Pid) -> bool {
    Process::new(process.as_raw()).is_ok_and(|process| process.is_alive())
}

pub(super) fn children_of(process: Pid) -> Vec<Pid> {
    let threads = Process::new(process.as_raw()).and_then(|process| process.tasks());
    let threads = threads.into_iter().flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    children.map(|child| Pid::from_raw(child.cast_signed())).collect()
}
