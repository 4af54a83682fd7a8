//! Signals a command at a defined point of its work.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A field of the status in `dir`, the directory of a process or a thread in `/proc`. It is `None` once that is gone.
fn read_status(dir: &Path, field: &str) -> Option<String> {
    let status = fs::read_to_string(dir.join("status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(field)?.trim().to_owned()))
}

/// Sends the signal, and returns when its handler has run or the command has ended. On a busy machine, another thread of the
/// command could otherwise go on with the next step first.
pub(crate) fn deliver(command: Pid, signal: Signal) {
    // The command may have ended if it has sent two requests at once.
    let _ = kill(command, signal);
    let process = PathBuf::from(format!("/proc/{command}"));
    let is_pending = || {
        let pending = u64::from_str_radix(&read_status(&process, "ShdPnd:")?, 16).ok()?;
        let has_exited = read_status(&process, "State:")?.starts_with('Z');
        Some(pending & (1 << (signal as i32 - 1)) != 0 && !has_exited)
    };
    while is_pending() == Some(true) {
        thread::sleep(POLL_INTERVAL);
    }
    // Any thread may have taken the signal and then lost the CPU. It does not sleep before it has finished the handler.
    let is_busy = |state: String| state.starts_with(['R', 'D']);
    for task in fs::read_dir(process.join("task")).into_iter().flatten().flatten() {
        while read_status(&task.path(), "State:").is_some_and(is_busy) {
            thread::sleep(POLL_INTERVAL);
        }
    }
}
