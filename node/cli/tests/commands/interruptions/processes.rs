//! Signals and the programs that a command starts: ssh and Compose.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::{fs, thread};

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::json;

use super::nodes::{Cores, project};
use super::{rows, signals};
use crate::deploy;
use crate::harness::{ALPHA, BETA};
use crate::real_node::wait_for;
use crate::run::{output_of, words};

/// Logs its last argument. In call number `AT`, it writes shoal's pid to the file `paused`, and waits until that is removed. It is not
/// OpenSSH, so each call is a remote command.
const SSH_FOR_HOSTS: &str = r#"#!/bin/sh
[ "$1" != -V ] || exit
echo "$3" | tail -n 1 >>calls
[ "$(wc -l <calls)" = "$AT" ] && echo $PPID >pid && mv pid paused
while [ -e paused ]; do sleep 0.01; done
cat >/dev/null
case "$3" in
"sh -s") cat "probe-$2" ;;
*) echo "staged=shoal 9.0.0" ;;
esac"#;

/// Forwards by a link, for as long as it runs.
const SSH_FOR_TUNNEL: &str = r#"#!/bin/sh
case "$*" in -G* | *BatchMode*) exit 255 ;; esac
while [ "$1" != -L ]; do shift; done
ln -s "${2#*:}" "${2%%:*}"
echo $$ >ssh.pid
trap 'rm "${2%%:*}"; exit' INT TERM
echo shoal-socket:ready
read -r end"#;

fn write_script(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

fn is_running(pid_file: &Path) -> bool {
    let pid = fs::read_to_string(pid_file).unwrap();
    let status = fs::read_to_string(format!("/proc/{}/status", pid.trim()));
    status.is_ok_and(|status| !status.contains("State:\tZ"))
}

fn signal_when_paused(paused: &Path, signal: Signal) {
    wait_for("the call of ssh", || paused.exists());
    let pid = fs::read_to_string(paused).unwrap().trim().parse().unwrap();
    signals::deliver(Pid::from_raw(pid), signal);
    fs::remove_file(paused).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn no_step_on_a_host_follows_a_signal() {
    let Cores(server) = &Cores::start(&[]).await;
    write_script(&server.dir().join("ssh"), SSH_FOR_HOSTS);
    for (name, id) in [("alpha", ALPHA), ("beta", BETA)] {
        let node = json!({"node": {"id": id.to_string()}});
        let machine = std::env::consts::ARCH;
        let facts = format!(
            "root=yes\nsystem=Linux\nmachine={machine}\nengine=yes\nsystemd=yes\nrunning=shoal 0.1.0\nnode={node}\n"
        );
        fs::write(server.dir().join(format!("probe-{name}")), facts).unwrap();
    }
    for row in rows().filter(|row| row.effect == "ssh") {
        // An upgrade probes and stages on two hosts, and then activates the first. An addition probes both, and then
        // probes the first again and copies the binary.
        let calls = if row.line.contains("upgrade") { 5 } else { 4 };
        for (at, signal) in (1..=calls).flat_map(|at| [(at, Signal::SIGINT), (at, Signal::SIGTERM)])
        {
            let mut command = deploy::command(server, row.line, &json!({}));
            command.env("PATH", "/usr/bin:/bin").env("AT", at.to_string());
            fs::write(server.dir().join("calls"), "").unwrap();
            let paused = server.dir().join("paused");
            let sender = thread::spawn(move || signal_when_paused(&paused, signal));
            let output = output_of(&mut command).await;
            let calls = fs::read_to_string(server.dir().join("calls")).unwrap();
            assert!(
                output.code != 0
                    && output.err.contains("interrupted")
                    && calls.lines().count() >= at
                    && calls.lines().skip(at).all(|call| call.contains("discard")),
                "{}, {signal} in call {at}: {output:#?}\n{calls}",
                row.line
            );
            sender.join().unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_child_outlives_a_signal_to_the_command_alone() {
    let Cores(server) = &Cores::start(&[]).await;
    let mut command = deploy::command(server, "deploy -y", &project("shop", 1));
    let script = "/bin/sh -c 'trap \"\" TERM; echo $$ >child.pid; kill $0; exec /bin/sleep 600' $PPID & wait";
    fs::write(server.dir().join("compose"), script).unwrap();
    let output = output_of(&mut command).await;
    assert!(output.code != 0 && output.err.contains("interrupted"), "{output:?}");
    wait_for("the child to end", || !is_running(&server.dir().join("child.pid")));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deploy_goes_back_over_ssh_after_a_signal_to_its_process_group() {
    let Cores(server) = &Cores::start(&Cores::prepare().await).await;
    write_script(&server.dir().join("ssh"), SSH_FOR_TUNNEL);
    let mut project = project("shop", 2);
    // The constraint keeps the update from finishing.
    project["services"]["web"]["deploy"] =
        json!({"placement": {"constraints": ["node.hostname==none"]}});
    let mut command = deploy::command_without_host(server, &project);
    command.args(words("deploy -y")).process_group(0).env("XDG_CONFIG_HOME", server.dir());
    command.env("SHOAL_HOST", format!("ssh://host{}", server.socket.display()));
    command.env("PATH", format!("{}:/usr/bin:/bin", server.dir().display()));
    let child =
        command.stderr(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let has_constraint = || {
        let service = server.cluster().core().find_service("shop_web").unwrap();
        !service.spec.fields().task_template.placement.constraints.is_empty()
    };
    tokio::task::block_in_place(|| wait_for("the update", has_constraint));
    let group = Pid::from_raw(child.id().unwrap().try_into().unwrap());
    killpg(group, Signal::SIGTERM).unwrap();
    let output = child.wait_with_output().await.unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(3) && error.contains("Went back: shop_web"), "{error}");
    assert!(!has_constraint() && !is_running(&server.dir().join("ssh.pid")));
}
