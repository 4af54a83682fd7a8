//! A process identity that is safe against pid reuse.
//!
//! A testbed can outlive the process that created it (`testbed up` exits and leaves the cluster running), so it records
//! the processes it started. The kernel eventually reuses a pid, but the pair of pid and start time is unique.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{self, Signal};
use nix::time::ClockId;
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::wait::{require, secs, wait_for};

/// One process of this machine: its pid and when the kernel started it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub pid: i32,
    /// Start time in clock ticks since boot, field 22 of `/proc/PID/stat`.
    pub started: u64,
}

impl Process {
    /// The process that has this pid now, if there is one.
    pub fn with_pid(pid: i32) -> Option<Process> {
        Some(Process { pid, started: Stat::read(pid)?.started })
    }

    /// The calling process.
    pub fn current() -> Result<Process> {
        let pid = nix::unistd::getpid().as_raw();
        Process::with_pid(pid).context("/proc/self/stat cannot be read: is /proc mounted?")
    }

    /// Returns whether the process is still running. A zombie is not.
    pub fn is_alive(&self) -> bool {
        // The main thread can be a zombie while other threads still hold the process's files and locks.
        self.stat().is_some() && self.threads().any(|thread| !thread.is_zombie())
    }

    fn threads(&self) -> impl Iterator<Item = Stat> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten();
        let stats = tasks.flatten().map(|task| fs::read_to_string(task.path().join("stat")));
        stats.flatten().filter_map(|text| Stat::parse(&text))
    }

    /// Returns whether all threads are stopped by SIGSTOP. On a busy machine, some may keep running briefly.
    pub fn is_stopped(&self) -> bool {
        self.is_alive() && self.threads().all(|thread| thread.state == 'T' || thread.is_zombie())
    }

    /// Sends SIGSTOP and waits until all threads have stopped.
    pub fn stop(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)?;
        wait_for(&format!("process {} to be stopped", self.pid), secs(10), || {
            require(self.is_stopped(), "still running")
        })
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        match signal::kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => Ok(()),
            Err(errno) => {
                Err(errno).with_context(|| format!("cannot send {signal} to process {}", self.pid))
            }
        }
    }

    /// Memory resident now, in bytes; 0 when the process is gone.
    pub fn resident_bytes(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// The most memory that was ever resident.
    pub fn peak_bytes(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// The resident memory that no file backs, such as the heap.
    pub fn anonymous_bytes(&self) -> u64 {
        self.status_bytes("RssAnon:")
    }

    /// How often the current threads have gone to sleep, and so how often they were woken.
    pub fn wakeups(&self) -> u64 {
        let count = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status")).ok()?;
            let count =
                status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
            count?.trim().parse::<u64>().ok()
        };
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid));
        threads.map_or(0, |threads| threads.flatten().filter_map(count).sum())
    }

    fn status_bytes(&self, field: &str) -> u64 {
        let Ok(status) = fs::read_to_string(format!("/proc/{}/status", self.pid)) else { return 0 };
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let kib = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kib.unwrap_or(0) * 1024
    }

    /// Returns the CPU time used so far, in clock ticks (100 per second on Linux).
    pub fn cpu_ticks(&self) -> u64 {
        self.stat().map_or(0, |stat| stat.cpu_ticks)
    }

    /// The CPU time of all its threads, with a finer resolution than [`Self::cpu_ticks`].
    pub fn cpu_time(&self) -> Result<Duration> {
        let time = ClockId::pid_cpu_clock_id(Pid::from_raw(self.pid)).and_then(ClockId::now);
        Ok(time
            .with_context(|| format!("cannot read the CPU time of process {}", self.pid))?
            .into())
    }

    fn stat(&self) -> Option<Stat> {
        Stat::read(self.pid).filter(|stat| stat.started == self.started)
    }
}

struct Stat {
    state: char,
    cpu_ticks: u64,
    started: u64,
}

impl Stat {
    fn read(pid: i32) -> Option<Stat> {
        Stat::parse(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    /// The command name (field 2) may contain spaces and parentheses, so count fields from the last `)`.
    fn parse(text: &str) -> Option<Stat> {
        let fields: Vec<&str> = text.get(text.rfind(')')? + 1..)?.split_whitespace().collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        Some(Stat {
            state: fields.first()?.chars().next()?,
            cpu_ticks: number(14)? + number(15)?,
            started: number(22)?,
        })
    }

    fn is_zombie(&self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parentheses_and_spaces_in_name() {
        let text = "42 (a) b (c)) S 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16 17 18 987 20 21";
        let stat = Stat::parse(text).expect("well formed");
        assert_eq!((stat.state, stat.cpu_ticks, stat.started), ('S', 11 + 12, 987));
    }

    #[test]
    fn liveness_requires_matching_start_time() -> Result<()> {
        let current = Process::current()?;
        assert!(current.is_alive());
        assert!(!Process { started: current.started + 1, ..current }.is_alive());
        Ok(())
    }
}
