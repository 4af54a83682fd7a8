//! End-to-end tests of `shoal demo` on plain processes: it recovers, and leaves nothing behind.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use crate::real_node::wait_for;
use crate::run::output;

const TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the pids of processes whose command line or working directory is under `dir`.
fn leftover_processes(dir: &Path) -> Vec<String> {
    let dir = dir.to_str().unwrap();
    let names = |process: &Path| {
        let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
        let works_in = std::fs::read_link(process.join("cwd")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(dir) || works_in.starts_with(dir)
    };
    std::fs::read_dir("/proc")
        .unwrap()
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| names(path))
        .filter_map(|path| Some(path.file_name()?.to_str()?.to_owned()))
        .filter(|name| name.parse::<u32>().is_ok())
        .collect()
}

fn assert_nothing_is_left(dir: &Path, stage: &str) {
    assert_eq!(std::fs::read_dir(dir).unwrap().count(), 0, "after '{stage}'");
    // A killed process stays until it is next scheduled.
    wait_for(&format!("all processes to end after '{stage}'"), || {
        leftover_processes(dir).is_empty()
    });
}

fn demo(dir: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command
        .args(["demo", "--runtime", "process", "--replicas", "6"])
        // The demo creates everything under this directory, which identifies leftovers.
        .env("TMPDIR", dir)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    command
}

#[tokio::test(flavor = "multi_thread")]
async fn the_demo_recovers_and_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let done = tokio::time::timeout(TIMEOUT, demo(dir.path()).output()).await.unwrap().unwrap();
    let out = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success(), "{out} {}", String::from_utf8_lossy(&done.stderr));
    for expected in [
        "all 6 running",
        "beta is declared down",
        "all 6 replicas run again",
        "Cleaned up: 3 nodes",
    ] {
        assert!(out.contains(expected), "{expected}: {out}");
    }
    assert_nothing_is_left(dir.path(), "the demo");
}

#[tokio::test(flavor = "multi_thread")]
async fn demo_cleans_up_when_interrupted_at_any_stage() {
    for (line, signal) in [
        ("Starting", Signal::SIGINT),
        ("  beta", Signal::SIGTERM),
        ("Creating", Signal::SIGINT),
        ("Killing host beta", Signal::SIGTERM),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut child = demo(dir.path()).spawn().unwrap();
        let pid = Pid::from_raw(i32::try_from(child.id().unwrap()).unwrap());
        let mut stdout = BufReader::new(child.stdout.take().unwrap()).lines();
        let run = async {
            while let Some(text) = stdout.next_line().await.unwrap() {
                if text.starts_with(line) {
                    kill(pid, signal).unwrap();
                    break;
                }
            }
            // Keep reading, or the demo's remaining output would hit a closed pipe.
            while stdout.next_line().await.unwrap().is_some() {}
            child.wait().await.unwrap()
        };
        let status = tokio::time::timeout(TIMEOUT, run).await.expect("the demo exits");
        assert_eq!(status.code(), Some(3), "after '{line}'");
        assert_nothing_is_left(dir.path(), line);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn demo_cleans_up_when_stdout_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = demo(dir.path()).spawn().unwrap();
    let mut stdout = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(stdout.next_line().await.unwrap().unwrap().starts_with("Starting"));
    // As `shoal demo | head -1` does.
    drop(stdout);
    let status = tokio::time::timeout(TIMEOUT, child.wait()).await.unwrap().unwrap();
    assert!(status.success(), "{status}");
    assert_nothing_is_left(dir.path(), "the demo");
}

#[tokio::test(flavor = "multi_thread")]
async fn demo_reports_why_docker_is_unavailable() {
    let shoal = env!("CARGO_BIN_EXE_shoal");
    let refused =
        output(shoal, &["demo", "--runtime", "docker", "--docker", "unix:///nonexistent.sock"])
            .await;
    assert_eq!(refused.code, 1);
    assert!(refused.err.contains("no Docker at unix:///nonexistent.sock"), "{refused:?}");
}
