//! A plain volume gets a size, and goes through growth, a move, a reboot, an import and its removal.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Host, Options, Testbed, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(120);

/// Runs a script in the engine's directory for volumes.
fn sh(host: &Host, script: &str) -> Result<String> {
    host.tool(&[
        "sh",
        "-ec",
        &format!("cd {}/docker/volumes; {script}", host.directory().display()),
    ])
}

fn wait_until(host: &Host, script: &str) -> Result<String> {
    wait_for(&format!("`{script}` on {}", host.name()), TIMEOUT, || sh(host, script))
}

/// Waits until the volume is a subvolume in an image of this size, and has recorded this many starts of a task.
fn wait_image(host: &Host, gibibytes: u64, starts: usize) -> Result<()> {
    let script = "stat -f -c '%T %b' db; stat -c '%i %u' db/_data; wc -l <db/_data/link";
    wait_for(&format!("the image on {}", host.name()), TIMEOUT, || {
        let found = sh(host, script)?;
        require(found.trim() == format!("btrfs {}\n256 7\n{starts}", gibibytes << 18), found)
    })
}

/// Without its image, the volume can be neither used nor removed.
fn check_unmounted(host: &Host) -> Result<()> {
    let used = host.docker(["run", "--rm", "-v", "db:/d", BUSYBOX, "true"]);
    ensure!(used.is_err(), "a container started without the image");
    wait_for("the anchor to run", TIMEOUT, || {
        let running = host.docker(["ps", "--filter", "status=running", "--filter", "volume=db"])?;
        require(running.contains("shoal-anchor"), running)
    })?;
    host.docker(["system", "prune", "--force", "--volumes"])?;
    ensure!(host.docker(["volume", "rm", "db"]).is_err(), "the anchor does not hold the volume");
    sh(host, "test -e db/shoal.btrfs").map(drop)
}

#[test]
fn a_volume_is_converted_and_is_never_used_without_its_image() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options { current_hosts: 1, ..Options::hosts(2) })?;
    let create = "service create --detach --name db --stop-signal KILL --mount source=db,target=/d,volume-label=shoal.copies=1 {} sh -c {}";
    let script = "cd /d; echo >>starts; ln starts link && chown 7 .; sleep 1d";
    bed.host(0).docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    let second = bed.wait_copied("db", 1, TIMEOUT)?[0];
    let (first, host) = (1 - second, bed.host(second));
    wait_until(host, "test -e db/_data/link")?;
    let resize = |size: &str| {
        host.docker_by_shoal([
            "service",
            "update",
            "-d",
            "--label-add",
            &format!("shoal.copies.size={size}"),
            "db",
        ])
    };
    resize("1g")?;
    wait_image(host, 1, 1)?;
    bed.wait_output(first, &["status"], "the writer is not converted in place", TIMEOUT)?;
    let fill = "for size in 512 256 128 64 32 16 8 4; do fallocate -l ${size}M db/ballast-$size || true; done";
    sh(host, fill)?;
    sh(bed.host(first), "yes | head -c 16M >db/_data/table")?;
    bed.wait_output(second, &["volume", "ls"], "the writer's changes do not fit", TIMEOUT)?;
    wait_for("the outage of the full image", TIMEOUT, || {
        let status = host.shoal_try(&["status"], TIMEOUT)?.stdout;
        require(status.contains(&format!("volume db: not writable on h{second}")), status)
    })?;
    resize("2g")?;
    wait_until(host, "test -e db/_data/table")?;
    bed.wait_output(second, &["volume", "ls"], " of 2 GiB", TIMEOUT)?;
    ensure!(resize("1g").is_err_and(|error| format!("{error:#}").contains("cannot shrink")));
    for availability in ["drain", "active"] {
        host.docker_by_shoal([
            "node",
            "update",
            "--availability",
            availability,
            &bed.host(first).name(),
        ])?;
        wait_image(host, 2, 2)?;
    }
    wait_image(bed.host(first), 2, 2)?;
    let archive = bed.directory().join("db.tar").display().to_string();
    host.shoal(["volume", "export", "db", "-o", &archive])?;

    bed.crash_together(&[0, 1])?;
    for index in [second, first] {
        bed.boot(index)?;
        check_unmounted(bed.host(index))?;
    }
    for index in [second, first] {
        bed.host_mut(index).start_shoal()?;
    }
    let host = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    wait_image(host, 2, 3)?;

    host.scale("db", 0)?;
    host.shoal(["volume", "import", "db", &archive])?;
    wait_image(host, 2, 2)?;
    wait_until(host, "test $(cat db.kept-*/_data/link | wc -l) = 3")?;
    host.docker_by_shoal(["service", "rm", "db"])?;
    wait_for("the removal", TIMEOUT, || host.docker_by_shoal(["volume", "rm", "db"]))?;
    wait_for("all images to be released", TIMEOUT, || {
        host.shoal(["volume", "prune", "--force"])?;
        bed.hosts()
            .iter()
            .try_for_each(|host| sh(host, "! (ls | grep ^db || losetup | grep $PWD)").map(drop))
    })?;
    bed.done()
}

#[test]
fn a_sized_and_a_plain_volume_fail_over_together() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::hosts(2))?;
    let create = "service create --detach --name db --label shoal.copies.size=db=1g --mount source=db,target=/d,volume-label=shoal.copies=1 --mount source=log,target=/l,volume-label=shoal.copies=1 {} sh -c {}";
    let script = "cd /d; echo >>/l/starts; echo >>link; chown 7 .; sleep 1d";
    bed.host(0).docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    let standby = bed.wait_copied("db", 1, TIMEOUT)?[0];
    bed.wait_output(1 - standby, &["status"], "volume log of its group has no size", TIMEOUT)?;
    wait_image(bed.host(standby), 1, 1)?;
    bed.crash(1 - standby)?;
    wait_image(bed.host(standby), 1, 2)?;
    sh(bed.host(standby), "cmp db/_data/link log/_data/starts")?;
    bed.done()
}
