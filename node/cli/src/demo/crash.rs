//! Simulates a host failure on a machine that keeps running.
//!
//! A failed host is silent: not even its kernel replies with "port unreachable". Here the kernel survives, so peers
//! would conclude that only the shoal process is down, and would wait for it to restart. The demo therefore binds the
//! killed node's ports immediately and never responds on them.

use std::ffi::OsStr;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use procfs::process::{FDTarget, Process, all_processes};
use tokio::net::{TcpListener, TcpSocket};

use crate::exit::Failure;

/// Holds a killed node's ports without responding.
#[derive(Debug)]
pub(super) struct Blackhole(
    #[allow(dead_code, reason = "held, not used")] (UdpSocket, TcpListener, Vec<TcpStream>),
);

impl Blackhole {
    pub(super) fn bind(addr: SocketAddr) -> Result<Self, Failure> {
        Self::try_bind(addr).map_err(|error| {
            Failure::failed(format!("cannot bind the killed node's address {addr}: {error}"))
        })
    }

    fn try_bind(addr: SocketAddr) -> io::Result<Self> {
        let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr)?;
        let listener = socket.listen(0)?;
        // A kernel that accepts connections shows that the host is up. With a full backlog it ignores them.
        let connect = |_| TcpStream::connect_timeout(&addr, Duration::from_millis(20)).ok();
        Ok(Self((UdpSocket::bind(addr)?, listener, (0..8).map_while(connect).collect())))
    }
}

/// Environment variable set on every process of the process runtime.
const TASK_ID_VAR: &str = "SHOAL_TASK_ID";

/// Kills the process groups of all tasks that the process runtime recorded in a node's data directory. Only processes
/// whose environment names one of these tasks are affected.
pub(super) fn kill_processes(data_dir: &Path) -> usize {
    let tasks: Vec<String> = fs::read_dir(data_dir.join("process"))
        .into_iter()
        .flatten()
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .collect();
    let mut killed = 0;
    for (pid, task) in marked_processes() {
        // A group leader's pid is its group id. Other marked processes die with their group.
        if tasks.contains(&task) && killpg(Pid::from_raw(pid), Signal::SIGKILL).is_ok() {
            killed += 1;
        }
    }
    killed
}

/// Kills the tasks that a node was starting when it was killed. They had no environment yet, but their standard output is a log in
/// its data directory. Call this after removing that directory, because a task that has not got that far then fails to start.
pub(super) fn kill_starting_processes(data_dir: &Path) {
    let tasks = data_dir.join("process");
    for process in list_processes() {
        if let Ok(FDTarget::Path(log)) = process.fd_from_fd(1).map(|output| output.target)
            && log.starts_with(&tasks)
        {
            // It may not lead a group yet.
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
            let _ = killpg(Pid::from_raw(process.pid), Signal::SIGKILL);
        }
    }
}

fn list_processes() -> impl Iterator<Item = Process> {
    all_processes().into_iter().flatten().flatten()
}

fn marked_processes() -> Vec<(i32, String)> {
    let read_task = |process: Process| {
        let task = process.environ().ok()?.remove(OsStr::new(TASK_ID_VAR))?;
        Some((process.pid, task.into_string().ok()?))
    };
    list_processes().filter_map(read_task).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::process::Command;
    use std::time::{Duration, Instant};

    #[test]
    fn only_recorded_tasks_are_killed() {
        let dir = tempfile::tempdir().unwrap();
        let ours = format!("ours{}", std::process::id());
        fs::create_dir_all(dir.path().join("process").join(&ours)).unwrap();
        let start = |task: &str| {
            Command::new("sleep")
                .arg("60")
                .env("SHOAL_TASK_ID", task)
                .process_group(0)
                .spawn()
                .unwrap()
        };
        let (mut recorded, mut foreign) = (start(&ours), start("foreign"));
        // Right after exec, a process briefly shows no environment.
        let marked = || marked_processes().into_iter().map(|(pid, _)| pid).collect::<Vec<_>>();
        let pids = [&recorded, &foreign].map(|child| i32::try_from(child.id()).unwrap());
        let deadline = Instant::now() + Duration::from_secs(30);
        while !pids.iter().all(|pid| marked().contains(pid)) {
            assert!(Instant::now() < deadline, "the processes show no environment");
            std::thread::yield_now();
        }
        assert_eq!(kill_processes(dir.path()), 1);
        assert!(!recorded.wait().unwrap().success());
        assert!(foreign.try_wait().unwrap().is_none(), "a foreign process was killed");
        foreign.kill().unwrap();
        foreign.wait().unwrap();
        assert_eq!(kill_processes(Path::new("/nonexistent")), 0);
    }

    #[test]
    fn a_task_without_its_environment_is_found_by_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().canonicalize().unwrap();
        fs::create_dir(data_dir.join("process")).unwrap();
        let start = |log: &str| {
            let log = fs::File::create(data_dir.join(log)).unwrap();
            Command::new("sleep").arg("60").stdout(log).spawn().unwrap()
        };
        let (mut task, mut foreign) = (start("process/stdout"), start("notes"));
        dir.close().unwrap();
        kill_starting_processes(&data_dir);
        assert!(!task.wait().unwrap().success());
        assert!(foreign.try_wait().unwrap().is_none(), "a foreign process was killed");
        foreign.kill().unwrap();
        foreign.wait().unwrap();
    }

    #[tokio::test]
    async fn blackhole_binds_udp_and_tcp() {
        // Another process may bind a free port first.
        let mut free = (0..50).map(|_| super::super::node::free_addr().unwrap());
        let (addr, held) = free.find_map(|addr| Some((addr, Blackhole::bind(addr).ok()?))).unwrap();
        assert!(UdpSocket::bind(addr).is_err());
        let error = TcpStream::connect_timeout(&addr, Duration::from_millis(100)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "neither accepted nor refused");
        drop(held);
    }
}
