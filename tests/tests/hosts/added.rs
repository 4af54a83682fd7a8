//! Installed and brought together as people do it: the Debian package on one host, `shoal host add` for the others over ssh.
//!
//! Each host has folders of its own over the machine's `/usr`, `/etc` and the like, so that nothing is installed on the machine.
//! Beds have no systemd: a script that starts what the unit says stands in for `systemctl`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use tests::{Host, Testbed, run, secs, wait_for};

/// What systemd would do with the one unit that there is.
const SYSTEMCTL: &str = r#"#!/bin/sh
unit=/etc/systemd/system/shoal.service
[ -e "$unit" ] || unit=/lib/systemd/system/shoal.service
line="$(sed -n 's/^ExecStart=//p' "$unit" 2>/dev/null)"
stop() {
    [ -e /run/shoal.pid ] || return 0
    kill "$(cat /run/shoal.pid)"
    while kill -0 "$(cat /run/shoal.pid)" 2>/dev/null; do sleep 0.1; done
    rm /run/shoal.pid
}
start() { setsid $line </dev/null >>/run/shoal.log 2>&1 & echo $! >/run/shoal.pid; }
case "$1" in
cat) [ -e "$unit" ] ;;
enable) start ;;
disable) stop ;;
try-restart) [ ! -e /run/shoal.pid ] || { stop; start; } ;;
esac
"#;

#[test]
fn a_package_and_ssh_make_a_cluster_and_twice_does_nothing_twice() -> Result<()> {
    let bed = Testbed::up(3)?;
    let files = bed.directory().join("added");
    fs::create_dir_all(&files)?;
    for host in bed.hosts() {
        furnish(host, &files)?;
    }

    // The package starts a node, and says how it goes on.
    let program = tests::shoal::find_binary().context("the shoal binary")?;
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../node/cli/packaging/build-deb");
    let (script, program) = (script.to_string_lossy(), program.to_string_lossy());
    let folder = files.to_string_lossy().into_owned();
    let mut build = std::process::Command::new(&*script);
    // Packed quickly: this one travels nowhere.
    build.args([&*program, &folder, "--fast", "--compress-type=gz"]);
    run::succeed(&mut build, b"", secs(120))?;
    let mut made = fs::read_dir(&files)?.flatten().map(|entry| entry.path());
    let package = made.find(|path| path.extension().is_some_and(|end| end == "deb"));
    let package = package.context("no package was made")?.to_string_lossy().into_owned();
    let first = bed.host(0);
    let install = |host: &Host| {
        let options = ["dpkg", "--force-depends", "--install", &package];
        run::succeed(
            std::process::Command::new("env").args(host.command_line(&options)?),
            b"",
            secs(120),
        )
    };
    let said = install(first)?;
    ensure!(said.contains("this host is a cluster by itself"), "{said}");
    let listed = first.run(&["dpkg", "--listfiles", "shoal"], secs(60))?.stdout;
    for file in ["man1/shoal-up.1.gz", "completions/shoal", "shoal.socket", "/etc/shoal/shoal.toml"]
    {
        ensure!(listed.contains(file), "the package lacks {file}: {listed}");
    }
    wait_for("the first node", secs(30), || shoal(first, &["status"]))?;

    // Over ssh: what is missing, in one go, and the second time nothing. The first token is worth nothing by then.
    shoal(first, &["token", "rotate"]).map_err(anyhow::Error::msg)?;
    let ssh = format!("ssh -F {folder}/ssh_config");
    let others = [1, 2].map(|index| format!("root@{}", bed.host(index).address()));
    let add = ["host", "add", "--ssh", &ssh, &others[0], &others[1]];
    let said = shoal(first, &add).map_err(anyhow::Error::msg)?;
    ensure!(
        said.matches("program copied").count() == 2
            && said.matches("joined the cluster").count() == 2,
        "{said}"
    );
    let nodes = || shoal(first, &["node", "ls"]);
    let all = |said: String| match said.matches("alive").count() {
        3 => Ok(()),
        _ => Err(said),
    };
    wait_for("three members", secs(30), || nodes().and_then(all))?;
    let again = shoal(first, &add).map_err(anyhow::Error::msg)?;
    ensure!(again.matches("is a member already").count() == 2, "{again}");

    // An upgrade touches no container; what is removed says what stays.
    let create = [
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "3",
        tests::image::BUSYBOX,
        "sleep",
        "1d",
    ];
    shoal(first, &create).map_err(anyhow::Error::msg)?;
    bed.wait_running("web", 3, secs(60))?;
    let before = bed.running("web").ids();
    install(first)?;
    wait_for("the upgraded node", secs(30), || nodes().and_then(all))?;
    // What else is installed may look through all manual pages then.
    let removed = first.run(&["dpkg", "--force-depends", "--remove", "shoal"], secs(120))?;
    ensure!(removed.stdout.contains("Its containers go on running"), "{removed:?}");
    ensure!(bed.running("web").ids() == before, "a container was touched");
    bed.done()
}

/// `shoal` as an operator of the host types it.
fn shoal(host: &Host, words: &[&str]) -> Result<String, String> {
    let argv: Vec<&str> = ["shoal"].iter().chain(words).copied().collect();
    let output = host.run(&argv, secs(120)).map_err(|error| format!("{error:#}"))?;
    if output.status.success() { Ok(output.stdout) } else { Err(output.stderr + &output.stdout) }
}

/// Folders of the host's own, an engine where it is looked for, and somebody who answers ssh.
fn furnish(host: &Host, files: &Path) -> Result<()> {
    let own = files.join(host.name());
    let own = own.to_string_lossy();
    let shared = files.to_string_lossy();
    let engine = host.engine().url();
    let engine = engine.trim_start_matches("unix://");
    fs::write(files.join("systemctl"), SYSTEMCTL)?;
    fs::write(
        files.join("ssh_config"),
        format!(
            "Host *\n  IdentityFile {shared}/key\n  StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n  LogLevel ERROR\n"
        ),
    )?;
    // Lower and upper folders of an overlay may not lie in each other, so each gets a file system in memory.
    let setup = format!(
        "set -e
        mkdir -p '{own}'; mount -t tmpfs tmpfs '{own}'
        for folder in usr etc var root; do
            mkdir -p '{own}'/$folder/upper '{own}'/$folder/work
            mount -t overlay overlay -o lowerdir=/$folder,upperdir='{own}'/$folder/upper,workdir='{own}'/$folder/work /$folder
        done
        rm -rf /usr/local/bin/shoal /usr/bin/shoal /var/lib/shoal /etc/shoal /root/.ssh
        mkdir -p /usr/local/bin /run/systemd/system
        mkdir -m 700 /root/.ssh
        install -m 755 '{shared}/systemctl' /usr/bin/systemctl
        ln -s '{engine}' /run/docker.sock
        [ -e '{shared}/key' ] || ssh-keygen -q -t ed25519 -N '' -f '{shared}/key'
        cat '{shared}/key.pub' >/root/.ssh/authorized_keys
        chmod 600 /root/.ssh/authorized_keys
        dropbearkey -t ed25519 -f /run/dropbear.key >/dev/null 2>&1"
    );
    host.tool(&["sh", "-c", &setup])?;
    let server = ["dropbear", "-F", "-E", "-s", "-r", "/run/dropbear.key", "-p", "22"];
    host.spawn("dropbear", &server.map(str::to_owned), &[])?;
    Ok(())
}
