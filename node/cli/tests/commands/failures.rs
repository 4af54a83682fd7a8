//! A command that fails after its first change leaves nothing behind, or says what stays.

use std::fs;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::thread;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;

use crate::harness::GAMMA;
use crate::real_node::{RealNode, wait_for};
use crate::run::{Output, Server, output, words};

/// Returns a socket that leads to `node`, but closes the connection of each request whose first line `is_lost` selects.
pub(crate) fn lossy_socket(
    node: &Path,
    mut is_lost: impl FnMut(&str) -> bool + Send + 'static,
) -> PathBuf {
    let (node, path) = (node.to_owned(), node.with_file_name("lossy.sock"));
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path).unwrap();
    let relay = |from: &UnixStream, to: &UnixStream| {
        let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
        thread::spawn(move || {
            let _ = io::copy(&mut from, &mut to);
            let _ = to.shutdown(Shutdown::Write);
        });
    };
    thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let mut head = [0; 1024];
            let length = client.read(&mut head).unwrap_or(0);
            if is_lost(String::from_utf8_lossy(&head[..length]).lines().next().unwrap_or("")) {
                continue;
            }
            let mut server = UnixStream::connect(&node).unwrap();
            server.write_all(&head[..length]).unwrap();
            relay(&client, &server);
            relay(&server, &client);
        }
    });
    path
}

/// Selects the requests that contain `part`, apart from the first `spared` ones.
pub(crate) fn losing(part: &'static str, mut spared: i32) -> impl FnMut(&str) -> bool {
    move |request| {
        spared -= i32::from(request.contains(part));
        request.contains(part) && spared < 0
    }
}

async fn run_losing(server: &Server, line: &str, part: &'static str, spared: i32) -> Output {
    let socket = lossy_socket(&server.socket, losing(part, spared));
    let line = format!("--host {} {line}", socket.display());
    output(env!("CARGO_BIN_EXE_shoal"), &words(&line)).await
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, last_lines: &str) {
    assert!(output.code == code && output.err.trim_end().ends_with(last_lines), "{output:#?}");
}

fn closed_pipe() -> Stdio {
    io::pipe().unwrap().1.into()
}

async fn with_services(names: &str) -> Server {
    let server = Server::start().await;
    for name in words(names) {
        server.ok(&["service", "create", "-d", "--name", name, "x"]).await;
    }
    server
}

async fn replicas(server: &Server, name: &str) -> Value {
    let service = server.run(&["service", "inspect", name]).await.json();
    service[0]["Spec"]["Mode"]["Replicated"]["Replicas"].clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_pipe_neither_ends_a_command_halfway_nor_hides_a_failure() {
    let server = with_services("a b").await;
    let run = async |line: &str| {
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
        command.arg("--host").arg(&server.socket).args(words(line));
        command.stdout(closed_pipe()).stderr(Stdio::null()).status().await.unwrap().code()
    };
    assert_eq!(run("service scale -d a=2 b=3").await, Some(0));
    assert_eq!(replicas(&server, "b").await, 3);
    assert_eq!(run("service rm a typo").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_several_services_checks_them_first_and_names_those_that_it_has_changed() {
    let server = with_services("a b c").await;
    assert_eq!(server.run(&words("service scale -d a=0 typo=3")).await.code, 1);
    assert_eq!(replicas(&server, "a").await, 1);
    let lost = run_losing(&server, "service scale -d a=2 b=2 c=2", "/update", 1).await;
    assert_ends(&lost, 1, "Already scaled: a (from 1)\nNot scaled: c");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_wait_says_that_the_change_is_stored() {
    let server = with_services("a b").await;
    let created = run_losing(&server, "service create --name c x", "GET /tasks", 0).await;
    assert!(created.err.contains("The change to c is stored"), "{created:?}");
    assert_ends(&created, 1, "stays until `shoal service rm c`");
    let restarted = run_losing(&server, "restart --yes a b", "_up-to-date", 0).await;
    assert_ends(&restarted, 1, "See `shoal service ps a`\nNot restarted: b");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_pull_begins_no_further_update() {
    let server = Server::start().await;
    let image = format!("x:1@sha256:{}", "0".repeat(64));
    for name in ["a", "b"] {
        // The constraint keeps the update from finishing.
        let create =
            format!("service create -d --name {name} --constraint node.hostname==none {image}");
        server.ok(&words(&create)).await;
    }
    let before = server.cluster().commands.len();
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
    command.arg("--host").arg(&server.socket).args(words("service pull --timeout 20s a b"));
    let pull =
        command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    tokio::task::block_in_place(|| {
        wait_for("the update", || server.cluster().commands.len() > before)
    });
    kill(Pid::from_raw(pull.id().unwrap().try_into().unwrap()), Signal::SIGINT).unwrap();
    let error = String::from_utf8(pull.wait_with_output().await.unwrap().stderr).unwrap();
    assert!(error.ends_with("Not finished: a\nNot begun: b\n"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_that_times_out_in_the_queue_names_the_way_out() {
    let server = Server::start().await;
    server.cluster().fail(&[GAMMA]);
    let mut drain = words("node drain --in-turn --wait --timeout 1s beta --window");
    drain.push("Sun 02:00-04:00");
    let undo = "node update --label-rm shoal.drain --availability active beta";
    assert_ends(&server.run(&drain).await, 3, &format!("`shoal {undo}`"));
    assert!(server.ok(&["status"]).await.contains("beta waits for its turn"));
    server.ok(&words(undo)).await;
    assert!(!server.ok(&["status"]).await.contains("beta waits for its turn"));

    let lost = run_losing(&server, "node drain --wait --timeout 1s beta", "/drain", 0).await;
    assert_ends(&lost, 3, "`shoal node update --availability active beta`");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partly_failed_removal_still_says_that_the_token_was_rotated() {
    let server = Server::start().await;
    let removed = server.run(&words("node rm --force --yes beta typo")).await;
    assert!(removed.code == 1 && removed.err.contains("token was rotated"), "{removed:?}");
}

#[test]
fn a_credential_that_cannot_be_delivered_is_revoked() {
    let node = RealNode::new("alpha", "");
    for (line, state) in [
        ("user add ann --grant admin", "undo it with `shoal user rm ann`"),
        ("user token ann", "was revoked"),
        ("user invite ann", "was revoked"),
        ("kubeconfig --user ann", "was revoked"),
    ] {
        let output = node.command(line).stdout(closed_pipe()).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(1) && error.contains(state), "{line}: {error}");
    }
    let users: Value = serde_json::from_str(&node.ok("user ls --format json")).unwrap();
    assert_eq!(users[0]["credentials"], serde_json::json!([]));
}

#[test]
fn a_lost_connection_after_a_change_does_not_hide_the_change() {
    let node = RealNode::new("alpha", "");
    node.add_user("ann", "admin");
    let run = |line: &str, part| {
        let socket = lossy_socket(&node.path("api.sock"), losing(part, 0));
        node.run(&format!("--host {} {line}", socket.display()))
    };
    assert_ends(&run("trust rotate-ca", "/whoami"), 1, "`shoal trust ca` prints the new one");
    assert_ends(&run("user rm ann", "/trust"), 1, "whether all members have it");
    assert_ends(&run("notify silence * 1h", "GET "), 0, "");
    let add = format!("backup target add nas {}", node.path("nas").display());
    assert_ends(&run(&add, "POST "), 1, "`shoal backup target key nas` prints its key");
}

/// Runs `node add` through `member`, with an ssh that prints the facts of a host whose node has this status.
fn add_host(member: &RealNode, status: &str) -> Output {
    let facts = format!("root=yes\nsystem=Linux\nnode={}\n", status.replace('\n', ""));
    fs::write(member.path("facts"), facts).unwrap();
    fs::write(member.path("ssh"), "/bin/cat facts").unwrap();
    let output = member.command("node add host").args(["--ssh", "/bin/sh ssh"]).output().unwrap();
    let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    Output { code: output.status.code().unwrap(), out, err }
}

#[test]
fn a_removed_host_is_not_taken_for_a_member() {
    let alpha = RealNode::new("alpha", "");
    let beta = alpha.add_member("beta");
    let added = add_host(&alpha, &beta.ok("status --format json"));
    assert!(added.code == 0 && added.out.contains("is already a member"), "{added:?}");
    alpha.ok("node rm --force beta");
    wait_for("the removal", || beta.run("status").out.contains("was removed"));
    let added = add_host(&alpha, &beta.ok("status --format json"));
    assert!(added.code == 1 && added.err.contains("move its data directory aside"), "{added:?}");
    let token = alpha.path("join.token");
    beta.refuses(&format!("join --token-file {} {}", token.display(), alpha.gossip), "was removed");
}
