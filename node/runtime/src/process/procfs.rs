//! Reads process and host information from /proc.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use membership::member::Resources;
use procfs::process::{Stat, all_processes};
use procfs::{Current, Meminfo};

use crate::{HostError, HostInfo};

/// The environment variable that identifies a task's process.
pub(super) const TASK_ID_VAR: &str = "SHOAL_TASK_ID";

/// A process identity. The PID alone is not enough, because PIDs are reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Process {
    pub(super) pid: u32,
    /// Clock ticks from the boot of the host to the start of the process.
    pub(super) start_ticks: u64,
}

fn stat(pid: u32) -> Option<Stat> {
    procfs::process::Process::new(i32::try_from(pid).ok()?).ok()?.stat().ok()
}

impl Process {
    pub(super) fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, start_ticks: stat(pid)?.starttime })
    }

    /// Returns whether the PID has been reused, which implies that its process group is empty.
    pub(super) fn is_replaced(self) -> bool {
        stat(self.pid).is_some_and(|now| now.starttime != self.start_ticks)
    }

    /// Returns whether the process is still running. A zombie counts as exited.
    pub(super) fn is_alive(self) -> bool {
        stat(self.pid).is_some_and(|now| {
            now.starttime == self.start_ticks && !matches!(now.state, 'Z' | 'X' | 'x')
        })
    }
}

/// Finds a task's process group leader by its environment, for a record without a PID.
pub(super) fn find_marked(task: &str) -> Option<Process> {
    all_processes().ok()?.flatten().find_map(|process| {
        let leader = process.stat().ok().filter(|stat| stat.pgrp == stat.pid)?;
        let is_marked = process.environ().ok()?.get(OsStr::new(TASK_ID_VAR))? == task;
        is_marked
            .then_some(Process { pid: leader.pid.unsigned_abs(), start_ticks: leader.starttime })
    })
}

/// Returns the boot ID. PIDs and start times from another boot are meaningless.
pub(crate) fn boot_id() -> String {
    procfs::sys::kernel::random::boot_id().unwrap_or_default()
}

pub(super) fn host() -> Result<HostInfo, HostError> {
    let cores = std::thread::available_parallelism()
        .map_err(|e| HostError::Host { subject: "the number of cores", reason: e.to_string() })?;
    let memory_bytes = Meminfo::current()
        .map_err(|e| HostError::Host { subject: "the memory size", reason: e.to_string() })?
        .mem_total;
    let hostname = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    Ok(HostInfo {
        capacity: Resources { cpu_milli: usize::from(cores) as u64 * 1000, memory_bytes },
        hostname: hostname.unwrap_or_default(),
        os: std::env::consts::OS.to_owned(),
        arch: std::env::consts::ARCH.to_owned(),
        engine_version: env!("CARGO_PKG_VERSION").to_owned(),
        labels: BTreeMap::new(),
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_process_is_found_whatever_its_name() {
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join(OsStr::from_bytes(b"a) Z (\xff"));
        std::os::unix::fs::symlink("/bin/sh", &program).unwrap();
        let mut command = Command::new(program);
        let mut child = command.arg0("sh").stdin(Stdio::piped()).spawn().unwrap();
        assert!(Process::of(child.id()).unwrap().is_alive());
        child.wait().unwrap();
    }

    #[test]
    fn liveness_requires_a_matching_start_time() {
        let me = Process::of(std::process::id()).unwrap();
        assert!(me.is_alive());
        assert!(!Process { start_ticks: me.start_ticks + 1, ..me }.is_alive());
    }

    #[test]
    fn the_host_has_cores_and_memory() {
        let host = host().unwrap();
        assert!(host.capacity.cpu_milli >= 1000 && host.capacity.memory_bytes > 1 << 20);
    }
}
