//! Restarts and reboots under systemd, with the Debian package, while a service writes to a replicated volume.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Host, Options, Testbed, require, secs, wait_for};

const TIMEOUT: Duration = secs(90);

/// Syncs four records a second to the volume, and then acknowledges each in a file of the host. Records name their container, so a
/// successor cannot recreate a lost one. Like a database, the writer needs a while after SIGTERM and writes a last record.
const WRITER: &str = r#"
commit() { echo "$HOSTNAME $1" >>/data/log && sync /data/log && echo "$HOSTNAME $1" >>/host/acknowledged; }
trap 'sleep 2; commit last; exit' TERM
n=0; while :; do n=$((n+1)); commit $n; sleep 0.25; done"#;

#[test]
fn restarts_and_reboots_lose_no_acknowledged_write() -> Result<()> {
    let mut bed = Testbed::with(Options { systemd: true, ..Options::hosts(3) })?;
    bed.install_on_all()?;
    form_cluster(&bed)?;
    lock_with_systemd(&bed).context("shoal lock --systemd")?;
    let volume = "type=volume,source=data,target=/data,volume-label=shoal.copies=1";
    let mounts = ["--mount", volume, "--mount", "type=bind,source=/var/tmp,target=/host"];
    let create = ["service", "create", "--detach", "--name", "db"];
    let command = [BUSYBOX, "sh", "-c", WRITER];
    bed.host(0).docker_by_shoal_with(&[&create[..], &mounts, &command].concat())?;

    restart_shoal(&bed).context("systemctl restart shoal")?;
    reboot_writer(&mut bed).context("systemctl reboot")?;
    power_off_all(&mut bed).context("systemctl poweroff on all hosts")?;
    bed.done()
}

fn form_cluster(bed: &Testbed) -> Result<()> {
    let token = bed.host(0).shoal(["token"])?;
    for host in &bed.hosts()[1..] {
        host.shoal(["join", "--token", token.trim(), bed.host(0).address()])?;
    }
    bed.wait_members(&[0, 1, 2], TIMEOUT)
}

/// Each host then has to unlock itself at every boot.
fn lock_with_systemd(bed: &Testbed) -> Result<()> {
    let script = "shoal lock --systemd; systemctl restart shoal
        until [ ! -e /var/lib/shoal/node.key ]; do sleep 0.1; done
        shoal --host unix:///run/shoal/tools/read/docker.sock whoami";
    for host in bed.hosts() {
        let printed = host.tool(&["sh", "-ec", script])?;
        ensure!(printed.starts_with("SWMKEY-1-") && printed.contains("discovery"), "{printed}");
    }
    bed.wait_members(&[0, 1, 2], TIMEOUT)
}

/// The container keeps writing while shoal is down for longer than an ordinary lease of 3 s.
fn restart_shoal(bed: &Testbed) -> Result<()> {
    let host = bed.host(writer(bed)?);
    let container = bed.running("db").ids();
    let delay_start = "touch /run/hold; mkdir /run/systemd/system/shoal.service.d; cd /run/systemd/system/shoal.service.d
        printf '[Service]\\nExecStartPre=sh -c \"while [ -e /run/hold ]; do sleep 0.1; done\"\\n' >hold.conf
        systemctl daemon-reload; systemctl restart --no-block shoal";
    host.tool(&["sh", "-ec", delay_start])?;
    wait_for("the old process to exit", TIMEOUT, || {
        let state = host.tool(&["systemctl", "show", "--value", "--property=SubState", "shoal"])?;
        require(state.trim() == "start-pre", state)
    })?;
    wait_for_writes(host, 20)?;
    host.tool(&["rm", "/run/hold"])?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    writer(bed)?;
    ensure!(bed.running("db").ids() == container, "the container was replaced");
    Ok(())
}

fn reboot_writer(bed: &mut Testbed) -> Result<()> {
    let old = writer(bed)?;
    // The engine's unit saves shoal's log as it starts to stop. A reader outside could be killed before it has read everything.
    let save_log = "mkdir /run/systemd/system/docker.service.d; cd /run/systemd/system/docker.service.d
        printf '[Service]\\nExecStop=sh -c \"journalctl --sync; journalctl --unit shoal >/var/tmp/log\"\\n' >log.conf
        systemctl daemon-reload";
    bed.host(old).tool(&["sh", "-ec", save_log])?;
    bed.shut_down(&[old], "reboot")?;

    // The successor starts while the old writer is off, so its data can only have come from the handover.
    bed.wait_running("db", 1, TIMEOUT)?;
    bed.boot(old)?;
    let log = bed.host(old).tool(&["cat", "/var/tmp/log"])?;
    ensure!(log.contains("the handover is complete"), "the engine was stopped first:\n{log}");
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_state(old, old, "alive", TIMEOUT)?;
    check_nothing_lost(bed, 1)
}

/// As on a signal from a UPS. The writer's host comes back last.
fn power_off_all(bed: &mut Testbed) -> Result<()> {
    let old = writer(bed)?;
    let others: Vec<usize> = (0..3).filter(|host| *host != old).collect();
    bed.shut_down(&[others[0], others[1], old], "poweroff")?;
    bed.restart_together(&others)?;
    bed.boot(old)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    check_nothing_lost(bed, 2)
}

/// Checks that the volume has every record that was acknowledged on any host, and that at least `stops` writers stopped
/// gracefully.
fn check_nothing_lost(bed: &Testbed, stops: usize) -> Result<()> {
    let host = bed.host(writer(bed)?);
    let acknowledged = bed.hosts().iter().map(acknowledged).collect::<Result<Vec<_>>>()?.concat();
    let log = host.tool(&["cat", "/var/lib/docker/volumes/data/_data/log"])?;
    let lost: Vec<&String> =
        acknowledged.iter().filter(|record| !log.lines().any(|line| line == *record)).collect();
    ensure!(lost.is_empty(), "acknowledged and lost: {lost:?}");
    let clean = acknowledged.iter().filter(|record| record.ends_with(" last")).count();
    ensure!(clean >= stops, "{clean} of {stops} writers were given the time to stop");
    let conflicts = host.shoal(["conflicts", "ls"])?;
    ensure!(!conflicts.contains("kept-"), "{conflicts}");
    Ok(())
}

/// Waits until the service writes and its volume has a standby copy, and returns the writer's host.
fn writer(bed: &Testbed) -> Result<usize> {
    bed.wait_running("db", 1, TIMEOUT)?;
    bed.wait_copied("data", 1, TIMEOUT)?;
    let host = bed.running("db").first()?.0;
    wait_for_writes(bed.host(host), 2)?;
    Ok(host)
}

fn acknowledged(host: &Host) -> Result<Vec<String>> {
    let all = host.tool(&["sh", "-c", "cd /var/tmp; touch acknowledged; cat acknowledged"])?;
    Ok(all.lines().map(str::to_owned).collect())
}

fn wait_for_writes(host: &Host, count: usize) -> Result<()> {
    let before = acknowledged(host)?.len();
    wait_for(&format!("{count} more writes on {}", host.name()), TIMEOUT, || {
        let new = acknowledged(host)?.len() - before;
        require(new >= count, format!("{new} writes"))
    })
}
