//! Servers as providers deliver them: a user with sudo outside the group docker, a root that only names that user, an ssh server
//! that forwards no sockets, and a private network on a second interface. A laptop counts its logins.

#![allow(clippy::print_stdout, reason = "the test reports its progress")]

use std::fs;

use anyhow::{Context, Result, ensure};
use tests::{Options, Testbed, run, secs};

use crate::laptop::MAKE_KEY_AND_COPY_COMPOSE;

const LAPTOP: usize = 2;

const COMPOSE: &str = r#"
services:
  web:
    build: .
    command: sh -c 'echo web is up; exec httpd -f -p 3000 -h /www'
    stop_signal: SIGKILL
    restart: always
"#;

/// Adds eth1 with the address `$0`, as a tunnel to the server `$1`, and an ssh server on port 2222 that forwards no sockets.
const SET_UP_SERVER: &str = r#"
    ip route add default dev eth0
    ip link add eth1 type vxlan id 9 remote "$1" dstport 4799 dev eth0
    ip address add "$0" dev eth1
    ip link set eth1 up
    systemd-run --quiet --unit strict-sshd --service-type notify \
        /usr/sbin/sshd -D -f /dev/null -h /etc/ssh/key -p 2222 -o AllowStreamLocalForwarding=no"#;

/// Restricts root's key as cloud-init does, without its delay.
const FORCE_COMMAND: &str = r#"sed -i 's/^/command="echo Please login as the user ubuntu; exit 142" /' /root/.ssh/authorized_keys"#;

/// `$0` is the testbed's directory.
const SET_UP_LAPTOP: &str = r#"
    systemctl stop docker.socket docker.service
    rm -f /usr/bin/docker /usr/local/bin/docker
    install "$0/shoal-stripped" /usr/local/bin/shoal
    install "$0/docker-compose" /usr/local/bin/docker-compose
    mkdir -p /root/.ssh /root/shop
    install -m 600 "$0/key" /root/.ssh/key
    cp "$0/ssh_config" /root/.ssh/config
    cd /root/shop
    cp "$0/compose.yaml" .
    printf 'FROM shoal/busybox:1\nCOPY index.html /www/\n' >Dockerfile
    echo built >index.html"#;

/// Holds more connections at once than OpenSSH allows sessions in a login.
const FORWARD_MANY: &str = r#"shoal port-forward web 13000:3000 >/tmp/out & trap 'kill $!; wait' EXIT
    until grep -qs 13000 /tmp/out; do kill -0 $! || exit; sleep 0.1; done
    for fd in $(seq 20 34); do eval "exec $fd<>/dev/tcp/127.0.0.1/13000"; done
    for fd in $(seq 34 -1 20); do printf 'GET / HTTP/1.0\r\n\r\n' >&$fd; cat <&$fd; done >/tmp/pages
    echo served $(grep -c built /tmp/pages)"#;

const FOLLOW_LOGS: &str = "shoal logs -f >/tmp/log & trap 'kill $!; wait' EXIT
    until grep -s 'web is up' /tmp/log; do kill -0 $! || exit; sleep 0.1; done";

/// A forward and a relay in the user's own master, which must survive them and keep no socket.
const USE_OWN_MASTER: &str = "ssh -fNM root@server1 >/dev/null 2>&1
    shoal -H ssh://root@server1 ps && ! ss -xl | grep shoal.sock && ssh -O exit root@server1 &&
    ssh -fNM server1 >/dev/null 2>&1 && shoal -H ssh://server1 ps && ssh -O exit server1";

fn set_up() -> Result<Testbed> {
    let bed = Testbed::with(Options { systemd: true, ..Options::hosts(LAPTOP + 1) })?;
    let dir = bed.directory();
    let alias =
        |index: usize| format!("Host server{index}\n  HostName {}\n", bed.host(index).address());
    let common = "Host *\n  User ubuntu\n  IdentityFile ~/.ssh/key\n  StrictHostKeyChecking accept-new\n  ControlMaster auto\n  ControlPath ~/master-%C\n  PermitLocalCommand yes\n  LocalCommand echo >>~/logins\n";
    fs::write(dir.join("ssh_config"), [0, 1].map(alias).concat() + common)?;
    fs::write(dir.join("compose.yaml"), COMPOSE)?;
    run::tool(["sh", "-ec", MAKE_KEY_AND_COPY_COMPOSE, &dir.to_string_lossy()])?;
    let (binary, stripped) =
        (tests::shoal::find_binary().context("no shoal binary")?, dir.join("shoal-stripped"));
    run::tool(["strip", "-o", &stripped.to_string_lossy(), &binary.to_string_lossy()])?;
    for (index, address) in ["192.168.77.1/24", "192.168.77.2/24"].into_iter().enumerate() {
        let server = bed.host(index);
        server.serve_openssh(&dir.join("key.pub"))?;
        server.add_sudo_user("ubuntu")?;
        server.tool(&["sh", "-ec", SET_UP_SERVER, address, bed.host(1 - index).address()])?;
    }
    bed.host(0).tool(&["sh", "-ec", FORCE_COMMAND])?;
    bed.host(LAPTOP).tool(&["sh", "-ec", SET_UP_LAPTOP, &dir.to_string_lossy()])?;
    Ok(bed)
}

/// Runs a script on the laptop, and checks its exit code, its number of logins and a part of its output. Returns the output.
fn expect(bed: &Testbed, script: &str, code: u8, logins: u8, text: &str) -> Result<String> {
    let line =
        format!("cd ~/shop; : >~/logins; ({script}) 2>&1; echo exit=$? logins=$(wc -l <~/logins)");
    let env = ["env", "-i", "HOME=/root", "PATH=/usr/local/bin:/usr/bin:/bin", "DOCKER_BUILDKIT=0"];
    println!("$ {script}");
    let argv = [&env[..], &["bash", "-c", &line]].concat();
    let output = bed.host(LAPTOP).run(&argv, secs(300))?.stdout;
    println!("{output}");
    let ending = format!("exit={code} logins={logins}");
    ensure!(
        output.contains(text) && output.trim_end().ends_with(&ending),
        "`{script}` should print {text:?} and end with {ending}:\n{output}"
    );
    Ok(output)
}

#[test]
fn a_sudo_user_builds_and_uses_a_cluster_with_one_login_for_each_command() -> Result<()> {
    let bed = set_up()?;
    expect(&bed, "shoal node add root@server0", 1, 1, "said: Please login as the user ubuntu")?;
    // One login for each host, and one for the cluster's API.
    expect(&bed, "shoal node add server0 server1", 0, 3, "--advertise 192.168.77.0/24")?;
    let correct = "shoal node add --advertise eth1 server0 server1";
    expect(&bed, correct, 0, 3, "server1: is already a member, configured")?;
    for (index, address) in ["192.168.77.2:7946", "192.168.77.1:7946"].into_iter().enumerate() {
        bed.wait_output(index, &["status", "--format", "json"], address, secs(30))?;
    }
    let repeated = expect(&bed, correct, 0, 3, "server1: is already a member")?;
    ensure!(!repeated.contains("configured"), "a member has restarted again:\n{repeated}");
    ensure!(!repeated.contains("has not checked it"), "doctor has not run:\n{repeated}");

    expect(&bed, "shoal deploy -y", 0, 1, "release 1")?;
    expect(&bed, FOLLOW_LOGS, 0, 1, "web is up")?;
    let round_trip =
        "head -c 5000000 /dev/urandom >/tmp/a; shoal exec web cat </tmp/a | cmp - /tmp/a";
    expect(&bed, round_trip, 0, 1, "")?;
    expect(&bed, FORWARD_MANY, 0, 1, "served 15")?;

    let strict = expect(&bed, "shoal -H ssh://root@server1:2222 ps", 0, 1, "web")?;
    ensure!(!strict.contains("open failed"), "ssh has reported the refused forward:\n{strict}");
    expect(&bed, USE_OWN_MASTER, 0, 2, "web")?;

    expect(&bed, "shoal node upgrade server0", 0, 2, "already runs")?;
    bed.done()
}
