//! Reads the state of processes through libproc, because macOS has no `/proc`.

#![allow(unsafe_code, reason = "nix does not wrap these functions")]

use std::mem::MaybeUninit;

use nix::libc::{self, c_int, pid_t};
use nix::sys::signal::Signal;
use nix::unistd::Pid;

const MAX_CHILDREN: usize = 1_024;

/// Knows only this process. Another one that ignores SIGTERM is killed after the timeout instead of at once.
pub(crate) fn ignores(process: Pid, signal: Signal) -> bool {
    let mut action = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action, the call only writes the current one. All zeros are a valid value too.
    let action = unsafe {
        libc::sigaction(signal as c_int, std::ptr::null(), action.as_mut_ptr());
        action.assume_init()
    };
    process == Pid::this() && action.sa_sigaction == libc::SIG_IGN
}

pub(super) fn is_running(process: Pid) -> bool {
    let mut info = MaybeUninit::<libc::proc_bsdinfo>::zeroed();
    let size = size_of::<libc::proc_bsdinfo>() as c_int;
    // SAFETY: the call writes at most `size` bytes, and any bytes are a valid value.
    let (written, info) = unsafe {
        let buffer = info.as_mut_ptr().cast();
        let written = libc::proc_pidinfo(process.as_raw(), libc::PROC_PIDTBSDINFO, 0, buffer, size);
        (written, info.assume_init())
    };
    written == size && info.pbi_status != libc::SZOMB
}

pub(super) fn children_of(process: Pid) -> Vec<Pid> {
    let mut ids: [pid_t; MAX_CHILDREN] = [0; MAX_CHILDREN];
    let size = size_of_val(&ids) as c_int;
    // SAFETY: the call writes at most `size` bytes.
    unsafe { libc::proc_listchildpids(process.as_raw(), ids.as_mut_ptr().cast(), size) };
    // The entries that were not written are still 0.
    ids.into_iter().filter(|id| *id > 0).map(Pid::from_raw).collect()
}
