//! A plain volume gets a size, and goes through growth, a move, a reboot, an import, a promotion and its removal.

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

/// Leaves no block of the mounted image free.
fn fill_image(host: &Host) -> Result<()> {
    let large = "for size in 512 256 128 64 32 16 8 4 2 1; do fallocate -l ${size}M db/ballast-$size || true; done";
    let small = "for pass in 1 2 3; do dd if=/dev/zero bs=4k >>db/ballast || sync -f db; done";
    sh(host, &format!("{large}; {small}")).map(drop)
}

fn add_backup_target(bed: &Testbed) -> Result<()> {
    let target = bed.directory().join("target");
    std::fs::create_dir(&target)?;
    bed.host(0).shoal(["backup", "target", "add", "nas", &target.to_string_lossy()]).map(drop)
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
    fill_image(host)?;
    sh(bed.host(first), "yes | head -c 16M >db/_data/table")?;
    bed.wait_output(second, &["volume", "ls"], "the writer's changes do not fit", TIMEOUT)?;
    bed.wait_output(second, &["status"], "its image is more than 80% full", TIMEOUT)?;
    let status = host.shoal_try(&["status"], TIMEOUT)?.stdout;
    ensure!(!status.contains("writes fail") && !status.contains("disk has no space"), "{status}");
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
    let compacted =
        "test $(losetup | grep -c $PWD) = 1; test $(cat db.kept-*/_data/link | wc -l) = 3";
    wait_until(host, compacted)?;
    let copy = sh(host, "ls | grep kept")?;
    wait_for("the size of the conflict copy's data", TIMEOUT, || {
        let listed = host.shoal(["volume", "ls", "--conflicts"])?;
        require(listed.contains(copy.trim()) && !listed.contains("GiB"), listed)
    })?;
    host.shoal(["volume", "export", copy.trim(), "--node", &host.name(), "-o", &archive])?;
    host.shoal(["volume", "promote", copy.trim()])?;
    wait_image(host, 2, 3)?;
    host.docker_by_shoal(["service", "rm", "db"])?;
    wait_for("the removal", TIMEOUT, || host.docker_by_shoal(["volume", "rm", "db"]))?;
    wait_for("all images to be released", TIMEOUT, || {
        host.shoal(["volume", "prune", "--yes"])?;
        bed.hosts()
            .iter()
            .try_for_each(|host| sh(host, "! (ls | grep ^db || losetup | grep $PWD)").map(drop))
    })?;
    bed.done()
}

#[test]
fn one_command_converts_a_bundle_with_one_move() -> Result<()> {
    let bed = Testbed::cluster_with(Options::hosts(2))?;
    let create = "service create --detach --name db --stop-signal KILL --mount source=db,target=/d,volume-label=shoal.copies=1 --mount source=log,target=/l,volume-label=shoal.copies=1 {} sh -c {}";
    let script = "cd /d; echo >>/l/starts; echo >>link; chown 7 .; sleep 1d";
    bed.host(0).docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    let second = bed.wait_copied("db", 1, TIMEOUT)?[0];
    bed.wait_copied("log", 1, TIMEOUT)?;
    let host = bed.host(second);
    wait_until(host, "test -e db/_data/link")?;
    // The command refuses a copy that is not in sync at that moment.
    let expect_refusal = |size: &str, reason: &str| {
        wait_for(reason, TIMEOUT, || {
            let refusal = host.shoal_refuses(["volume", "convert", "db", "--size", size])?;
            require(refusal.contains(reason), refusal)
        })
    };
    expect_refusal("15t", "to spare")?;
    expect_refusal("1g", "add --yes")?;
    ensure!(!host.shoal(["service", "inspect", "db"])?.contains("shoal.copies.size"));

    // The second run finds nothing to do.
    for _ in 0..2 {
        let output = host.shoal_try(&["volume", "convert", "--yes", "db"], TIMEOUT * 3)?;
        ensure!(output.stdout.contains("volume db is sized"), "{}{}", output.stdout, output.stderr);
        ensure!(bed.wait_host_of("db", TIMEOUT)? == second, "the service has not moved once");
        bed.hosts().iter().try_for_each(|host| wait_image(host, 1, 2))?;
    }
    let spec = host.shoal(["service", "inspect", "db"])?;
    ensure!(spec.contains("db=1g,log=1g") && !spec.contains("shoal-volume-convert"), "{spec}");
    bed.wait_output(second, &["volume", "ls"], "from snapshots", TIMEOUT)?;
    bed.done()
}

#[test]
fn a_sized_and_a_plain_volume_fail_over_together() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::hosts(2))?;
    let create = "service create --detach --name db --label shoal.partition=available --label shoal.copies.size=db=1g --mount source=db,target=/d,volume-label=shoal.copies=1 --mount source=log,target=/l,volume-label=shoal.copies=1 {} sh -c {}";
    let script = "cd /d; echo >>/l/starts; echo >>link; chown 7 .; sleep 1d";
    bed.host(0).docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    let standby = bed.wait_copied("db", 1, TIMEOUT)?[0];
    bed.wait_output(1 - standby, &["volume", "ls"], "from snapshots", TIMEOUT)?;
    wait_image(bed.host(standby), 1, 1)?;

    // While the standby is away, the two sides come to differ in content only, as after a bad block.
    add_backup_target(&bed)?;
    bed.host(0).shoal(["backup", "run"])?;
    let list_backups =
        |bed: &Testbed| bed.host(standby).shoal(["backup", "ls", "--format", "json"]);
    let before = list_backups(&bed)?;
    bed.host_mut(standby).stop_shoal()?;
    let damage =
        "cd log; touch -r _data/starts time; printf x 1<>_data/starts; touch -r time _data/starts";
    sh(bed.host(1 - standby), damage)?;
    bed.host_mut(standby).start_shoal()?;
    bed.wait_output(standby, &["volume", "ls"], "scrub mismatches: 1", TIMEOUT)?;
    wait_for("a backup of the repaired copy", TIMEOUT, || {
        require(list_backups(&bed)? != before, "there is no new one")
    })?;
    sh(bed.host(1 - standby), "echo 1<>log/_data/starts")?;
    wait_until(bed.host(standby), "cmp db/_data/link log/_data/starts")?;
    bed.wait_copied("db", 1, TIMEOUT)?;

    bed.crash(1 - standby)?;
    wait_image(bed.host(standby), 1, 2)?;
    sh(bed.host(standby), "cmp db/_data/link log/_data/starts")?;

    // A planned move waits for the scrub of the one volume, and ends with a final round of both.
    bed.restart(1 - standby)?;
    bed.wait_standby("db", standby, TIMEOUT)?;
    let writer = bed.host(standby);
    writer.docker_by_shoal(["node", "update", "--availability", "drain", &writer.name()])?;
    wait_image(bed.host(1 - standby), 1, 3)?;
    sh(bed.host(1 - standby), "cmp db/_data/link log/_data/starts")?;
    bed.done()
}

#[test]
fn a_nested_subvolume_holds_up_a_drain_and_a_task_starts_in_a_full_image() -> Result<()> {
    let bed = Testbed::cluster_with(Options::hosts(2))?;
    let create = "service create --detach --name db --stop-signal KILL --label shoal.copies.size=1g --mount source=db,target=/d,volume-label=shoal.copies=1 {} sh -c {}";
    let script = "cd /d; echo >>link; chown 7 .; sleep 1d";
    bed.host(0).docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    let second = bed.wait_copied("db", 1, TIMEOUT)?[0];
    let (first, host) = (bed.host(1 - second), bed.host(second));
    wait_image(host, 1, 1)?;
    sh(first, "btrfs subvolume create db/_data/nested; echo rows >db/_data/nested/table")?;
    host.docker_by_shoal(["node", "update", "--availability", "drain", &first.name()])?;
    let problem = "nested is a btrfs subvolume";
    bed.wait_output(second, &["volume", "ls"], problem, TIMEOUT)?;
    bed.wait_output(second, &["status"], "no standby copy could take over", TIMEOUT)?;
    add_backup_target(&bed)?;
    bed.wait_output(second, &["backup", "status"], problem, TIMEOUT)?;
    let archive = bed.directory().join("db.tar").display().to_string();
    let refused = host.shoal_refuses(["volume", "export", "db", "-o", &archive])?;
    ensure!(refused.contains(problem), "{refused}");
    ensure!(bed.wait_host_of("db", TIMEOUT)? == first.index(), "the task has moved");
    sh(first, "cd db/_data; cp -a nested plain; rm -r nested")?;
    wait_image(host, 1, 2)?;
    sh(host, "grep rows db/_data/plain/table")?;

    host.scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    fill_image(host)?;
    bed.wait_output(second, &["status"], &format!("not writable on h{second}"), TIMEOUT)?;
    host.scale("db", 1)?;
    bed.wait_running("db", 1, TIMEOUT)?;
    bed.done()
}
