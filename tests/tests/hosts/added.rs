//! The documented ways to install a host under systemd: the Debian package, `shoal node add` over ssh, and cloud user
//! data.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Host, Options, Testbed, require, run, secs, wait_for};

const TIMEOUT: Duration = secs(60);

#[test]
fn package_install_and_host_add_form_a_cluster_idempotently() -> Result<()> {
    let bed = Testbed::with(Options { systemd: true, ..Options::hosts(3) })?;
    let package = bed.build_package()?;
    let first = bed.host(0);
    let printed = first.install(&package)?;
    ensure!(printed.contains("running as a single-node cluster"), "{printed}");
    let listed = first.tool(&["dpkg", "--listfiles", "shoal"])?;
    for file in ["man1/shoal-up.1.gz", "completions/shoal", "shoal.socket", "/etc/shoal/shoal.toml"]
    {
        ensure!(listed.contains(file), "the package lacks {file}: {listed}");
    }
    // The container image needs the same packages. Without the root certificates, every ACME order fails.
    let depends = first.tool(&["dpkg-query", "--show", "--showformat=${Depends}", "shoal"])?;
    let dockerfile = include_str!("../../../node/cli/packaging/Dockerfile");
    for needed in ["ca-certificates", "nftables", "iptables"] {
        ensure!(depends.contains(needed) && dockerfile.contains(needed), "{needed} is missing");
    }
    // An appended byte makes this another build than the packaged one. `node add` copies it to h1.
    let alter = "cd /usr/bin; cp shoal other; echo >>other; mv other shoal
        echo \"http = ':8080'\" >>/etc/shoal/shoal.toml; systemctl restart shoal";
    first.tool(&["sh", "-ec", alter])?;
    bed.wait_members(&[0], TIMEOUT)?;
    add_over_ssh(&bed)?;
    for host in &bed.hosts()[..2] {
        expect_simulator(host, "packaged")?;
    }

    // Upgrading or removing the package leaves the containers alone.
    bed.create(0, "web", 3, &[])?;
    bed.wait_running("web", 3, TIMEOUT)?;
    let before = bed.running("web").ids();
    upgrade_over_ssh(&bed, &package)?;
    let pid = || first.tool(&["systemctl", "show", "--property=MainPID", "shoal"]);
    let old_process = pid()?;
    first.install(&package)?;
    ensure!(pid()? != old_process, "the upgrade did not restart shoal");
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    ensure!(bed.running("web").ids() == before, "an upgrade touched a container");
    let removed = first.tool(&["dpkg", "--remove", "shoal"])?;
    ensure!(removed.contains("Its containers keep running"), "{removed}");
    // The other nodes may already have started a replacement.
    ensure!(bed.running("web").ids().is_superset(&before), "the removal stopped a container");

    first.install(&package)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT).context("after reinstalling")?;
    first.tool(&["systemctl", "is-enabled", "shoal"])?;

    first.tool(&["systemctl", "disable", "--now", "shoal"])?;
    first.install(&package)?;
    let state =
        first.tool(&["systemctl", "show", "--property=ActiveState,UnitFileState", "shoal"])?;
    ensure!(
        state.contains("=inactive") && state.contains("=disabled"),
        "after an upgrade: {state}"
    );
    bed.done()
}

/// Checks which script stands in for the host's simulator.
fn expect_simulator(host: &Host, name: &str) -> Result<()> {
    let printed = host.tool(&["sh", "-c", "PATH=/usr/local/bin:/usr/bin shoal simulate"])?;
    require(printed.trim() == format!("{name} simulator"), format!("{}: {printed}", host.name()))
}

/// The package's dependencies are present on a test host, but not in its package database.
const REGISTER_DEPENDENCIES: &str = r"
for name in $(dpkg-query --show --showformat '${Depends}' shoal | sed 's/([^)]*)//g; s/,/ /g'); do
    printf 'Package: %s\nStatus: install ok installed\nVersion: 999\nArchitecture: all\n\n' $name
done >>/var/lib/dpkg/status";

/// h0 has the package, h1 a plain binary, and h2 already runs the new build but has no simulator.
fn upgrade_over_ssh(bed: &Testbed, package: &Path) -> Result<()> {
    let first = bed.host(0);
    let ssh = format!("ssh -F {}/ssh_config", bed.directory().display());
    let upgrade = |from: &Path, hosts: &[&str]| {
        let from = from.display().to_string();
        let command = ["shoal", "node", "upgrade", "--ssh", &ssh, "--from", &from];
        first.run(&[&command[..], hosts].concat(), secs(400))
    };
    let pid_on_h2 = || bed.host(2).tool(&["systemctl", "show", "--property=MainPID", "shoal"]);
    let untouched = pid_on_h2()?;

    bed.host(1).tool(&["sed", "-i", "s/packaged/old/", "/usr/local/bin/shoal-simulate"])?;
    let broken = bed.directory().join("broken");
    for (script, cause) in [
        ("exit 1", "does not run there"),
        ("echo shoal 0.0.1", "--allow-downgrade"),
        ("echo shoal 99.0.0; [ $1 = --version ]", "The previous binary is running again"),
    ] {
        fs::write(&broken, format!("#!/bin/sh\n{script}\n"))?;
        let output = upgrade(&broken, &[bed.host(1).address(), bed.host(2).address()])?;
        ensure!(output.status.code() == Some(1) && output.stderr.contains(cause), "{output:?}");
    }
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    expect_simulator(bed.host(1), "old")?;

    let output = upgrade(package, &["h0"])?;
    ensure!(!output.status.success() && output.stderr.contains("run 'apt install"), "{output:?}");
    first.tool(&["sh", "-ec", REGISTER_DEPENDENCIES])?;
    let output = upgrade(package, &[])?;
    let results = output.stdout.lines().filter_map(|line| line.split(" runs ").next());
    ensure!(
        output.status.success() && results.eq(["h2: already", "h1: now", "h0: now"]),
        "{output:?}"
    );
    ensure!(pid_on_h2()? == untouched, "h2 was restarted");
    for host in bed.hosts() {
        expect_simulator(host, "packaged")?;
    }
    let files = bed.host(1).tool(&["sh", "-c", "cd /usr/local/bin; echo shoal*"])?;
    require(files.trim() == "shoal shoal-simulate shoal.previous", &files)
}

/// Hides Docker until `apt-get install` asks for it. The hosts reach no package repository.
const HIDE_DOCKER: &str = r#"systemctl disable --now docker.socket docker.service
rm -f /run/docker.sock /usr/bin/apt-get
echo '#!/bin/sh
case "$*" in *install*docker.io*) ;; *) exit 0 ;; esac' >/usr/bin/apt-get
chmod 755 /usr/bin/apt-get
for file in /usr/*bin/dockerd /usr/local/*bin/dockerd; do
    [ -e "$file" ] || continue
    mv "$file" "$file.hidden"
    echo "mv $file.hidden $file" >>/usr/bin/apt-get
done"#;

/// h1 has a broken shoal binary. h2 has no Docker, and a working binary in a different directory than `node add` uses.
fn add_over_ssh(bed: &Testbed) -> Result<()> {
    let (first, dir) = (bed.host(0), bed.directory().display().to_string());
    run::tool(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", &format!("{dir}/key")])?;
    let config = format!(
        "Host *\n  IdentityFile {dir}/key\n  StrictHostKeyChecking no\n  UserKnownHostsFile /dev/null\n  LogLevel ERROR\n"
    );
    fs::write(bed.directory().join("ssh_config"), config)?;
    for host in &bed.hosts()[1..] {
        serve_ssh(host, &dir)?;
    }
    bed.host(1).tool(&["install", "/bin/false", "/usr/local/bin/shoal"])?;
    bed.host(2).tool(&["cp", &format!("{dir}/shoal-stripped"), "/usr/bin/shoal"])?;
    bed.host(2).tool(&["sh", "-ec", HIDE_DOCKER])?;
    let own = "mkdir -p /etc/shoal; echo \"zone = 'own'\" >/etc/shoal/shoal.toml";
    bed.host(2).tool(&["sh", "-ec", own])?;
    let settings = format!("{dir}/shoal.toml");
    fs::write(&settings, "zone = 'added'")?;

    // Invalidate the original token.
    first.shoal(["token", "rotate"])?;
    let ssh = format!("ssh -F {dir}/ssh_config");
    let others = [1, 2].map(|index| format!("root@{}", bed.host(index).address()));
    let add = || -> Result<String> {
        let mut printed = String::new();
        for arguments in [&["--config", &settings, &others[0]][..], &[&others[1]]] {
            let add = [&["shoal", "node", "add", "--ssh", &ssh], arguments].concat();
            let output = first.run(&add, secs(180))?;
            ensure!(output.status.success(), "{output:?}");
            printed += &output.stdout;
        }
        Ok(printed)
    };
    let printed = add()?;
    let count = |text| printed.matches(text).count();
    ensure!(count("binary copied") == 1 && count("joined the cluster") == 2, "{printed}");
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    ensure!(count("Docker installed") == 1, "{printed}");
    bed.wait_output(0, &["status", "--format", "json"], "\"added\"", TIMEOUT)?;
    // h2 has got the member's settings besides its own, and h1 only the file.
    for expected in ["8080 on h0, h2; none on h1", "Settings that differ"] {
        bed.wait_output(0, &["status"], expected, TIMEOUT)?;
    }
    bed.wait_output(0, &["status", "--format", "json"], "\"own\"", TIMEOUT)?;
    let again = add()?;
    ensure!(again.matches("is already a member").count() == 2, "{again}");
    Ok(())
}

fn serve_ssh(host: &Host, dir: &str) -> Result<()> {
    let setup = format!(
        "mkdir -m 700 /root/.ssh; install -m 600 '{dir}/key.pub' /root/.ssh/authorized_keys
        sed -i 's/^root:x:/root:*:/' /etc/passwd; dropbearkey -t ed25519 -f /run/dropbear.key"
    );
    host.tool(&["sh", "-ec", &setup])?;
    let server = ["dropbear", "-F", "-E", "-s", "-r", "/run/dropbear.key", "-p", "22"];
    host.spawn("dropbear", &server.map(str::to_owned), &[])?;
    wait_for("the ssh server to listen", TIMEOUT, || {
        let sockets = host.tool(&["ss", "--no-header", "--listening", "--tcp", "sport = :22"])?;
        require(!sockets.trim().is_empty(), "port 22 is closed")
    })
}

/// Each host has the package installed and its node running, like a clone of a cloud image.
#[test]
fn cloned_hosts_join_with_single_use_tokens() -> Result<()> {
    let mut bed = Testbed::with(Options { systemd: true, ..Options::hosts(3) })?;
    bed.install_on_all()?;
    let (provisioned, hand_configured) = (bed.host(1), bed.host(2));
    let key = |host: &Host| host.tool(&["sha256sum", "/var/lib/shoal/node.key"]);
    let image_keys = [key(provisioned)?, key(hand_configured)?];
    let configure = |settings: &str| {
        let script = "echo \"$0\" >/etc/shoal/shoal.toml; systemctl restart shoal";
        hand_configured.tool(&["sh", "-c", script, settings])
    };
    configure("mistake")?;
    wait_for_unit(hand_configured, "ActiveState", |state| state == "failed")?;
    configure(&format!("join = [{:?}]\ntoken_file = '/etc/shoal/token'", bed.host(0).address()))?;

    let user_data = user_data(&bed, "h1")?;
    provisioned.tool(&["sh", "-c", &user_data])?;
    bed.wait_members(&[0, 1], TIMEOUT)?;
    let own_key = key(provisioned)?;
    provisioned.tool(&["sh", "-c", &user_data])?;
    ensure!(own_key != image_keys[0] && key(provisioned)? == own_key, "h1 has the wrong identity");

    // By default systemd abandons a unit after five starts in ten seconds.
    wait_for_unit(hand_configured, "NRestarts", |count| count.parse().is_ok_and(|n: u32| n > 5))?;
    let ticket = bed.host(0).shoal(["token", "--single-use"])?;
    hand_configured.tool(&[
        "sh",
        "-c",
        "cd /etc/shoal; echo $0 >new; mv new token",
        ticket.trim(),
    ])?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    let own_key = key(hand_configured)?;
    ensure!(own_key != image_keys[1], "h2 joined with the key of the image");
    hand_configured.tool(&["systemctl", "restart", "shoal"])?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    ensure!(key(hand_configured)? == own_key, "a restart changed the identity of h2");
    bed.done()
}

fn wait_for_unit(host: &Host, property: &str, is_expected: impl Fn(&str) -> bool) -> Result<()> {
    wait_for(&format!("{property} of shoal's unit"), TIMEOUT, || {
        let value =
            host.tool(&["systemctl", "show", "--value", "--property", property, "shoal"])?;
        require(is_expected(value.trim()), value)
    })
}

/// Runs the manual's provisioning hook on h0, with a fake cloud CLI that prints the new host's user data.
fn user_data(bed: &Testbed, name: &str) -> Result<String> {
    let hook = include_str!("../../../docs/hooks/hosts-cloud");
    let hook = hook.replace("10.0.0.5", bed.host(0).address());
    let cloud = r#"hcloud() { if [ "$2" = create ]; then cat "${10}"; fi; }"#;
    bed.host(0).tool(&["sh", "-c", &format!("{cloud}\nHOSTS_DESIRED={name} HOSTS_GONE=\n{hook}")])
}
