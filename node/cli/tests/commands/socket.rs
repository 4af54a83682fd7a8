//! Socket activation: an API socket held by systemd survives restarts, so containers that mount it keep working.

use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixListener;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};

use crate::real_node::free_address;
use crate::run::output;

/// Shorter than the command timeout, so that a failure prints the node's log.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(50);

/// Starts a node as systemd's socket activation does: the socket is descriptor 3, announced by two variables.
fn up(listener: &UnixListener, dir: &std::path::Path, socket: &str, listen: &str) -> Child {
    let listener = OwnedFd::from(listener.try_clone().unwrap());
    Command::new("sh")
        .arg("-c")
        .arg("exec 3<&0 </dev/null; export LISTEN_FDS=1 LISTEN_PID=$$; exec \"$0\" \"$@\"")
        .arg(env!("CARGO_BIN_EXE_shoal"))
        .args(["up", "--name", "alone", "--runtime", "process", "--profile", "local"])
        .args(["--listen", listen, "--advertise", listen, "--config", "/dev/null"])
        .args(["--api", &format!("unix://{socket}")])
        .arg("--data-dir")
        .arg(dir.join("data"))
        .stdin(Stdio::from(listener))
        .stdout(Stdio::null())
        .stderr(std::fs::File::options().create(true).append(true).open(dir.join("log")).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn activated_socket_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let socket = path.to_str().unwrap().to_owned();
    let listener = UnixListener::bind(&path).unwrap();
    let mounted = std::fs::metadata(&path).unwrap().ino();
    let listen = free_address().to_string();
    for _ in 0..2 {
        let mut node = up(&listener, dir.path(), &socket, &listen);
        // No need to wait for startup: early connections are queued until the node accepts them.
        let host = format!("unix://{socket}");
        let read_log = || std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        // The socket exists even without a node, so a request would hang if the node had exited.
        let args = ["node", "ls", "--host", &host];
        let members = tokio::select! {
            members = output(env!("CARGO_BIN_EXE_shoal"), &args) => members,
            ended = node.wait() => panic!("the node exited, {ended:?}: {}", read_log()),
            () = tokio::time::sleep(RESPONSE_TIMEOUT) => panic!("no response: {}", read_log()),
        };
        assert!(members.out.contains("alone"), "{} {}", members.out, members.err);
        let pid = nix::unistd::Pid::from_raw(i32::try_from(node.id().unwrap()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGTERM).unwrap();
        assert!(node.wait().await.unwrap().success());
        assert_eq!(std::fs::metadata(&path).unwrap().ino(), mounted);
    }
}
