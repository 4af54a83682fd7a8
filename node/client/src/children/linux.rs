//! Reads the state of processes from `/proc`.

use std::fs;

use nix::sys::signal::Signal;
use nix::unistd::Pid;

pub(crate) fn ignores(process: Pid, signal: Signal) -> bool {
    let mask = read_status(process, "SigIgn:").and_then(|mask| u64::from_str_radix(&mask, 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal as i32 - 1)) != 0)
}

pub(super) fn is_running(process: Pid) -> bool {
    read_status(process, "State:").is_some_and(|state| !state.starts_with(['Z', 'X']))
}

fn read_status(process: Pid, key: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(key)?.trim().to_owned()))
}

pub(super) fn children_of(process: Pid) -> Vec<Pid> {
    let mut children = Vec::new();
    for thread in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten() {
        let list = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        let ids = list.split_whitespace().filter_map(|id| id.parse().ok());
        children.extend(ids.map(Pid::from_raw));
    }
    children
}
