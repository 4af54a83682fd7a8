//! The procedures of docs/operations/backup.md: nightly prunes, export under load, import, conflict copies, and
//! recovery onto a new cluster.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::image::BUSYBOX;
use tests::{Host, Testbed, require, secs, wait_for};

const TIMEOUT: Duration = secs(120);

/// Appends each number to `a` and then to `z`, so in a consistent snapshot `a` equals `z` or is one ahead. The large
/// file between them makes an archive of the live directory violate that. Each start appends the last number to
/// `starts`.
const WRITER: &str = "cd /data; touch a z; [ -f m ] || head -c 12000000 /dev/urandom >m; n=$(tail -n 1 z); n=${n:-0}; \
    cp z a; echo $n >>starts; while :; do n=$((n+1)); echo $n >>a; echo $n >>z; usleep 5000; done";

fn create_service(host: &Host, name: &str, mount: &str, script: &str) -> Result<()> {
    let mount = format!("type=volume,target=/data,{mount}");
    let flags = ["--detach", "--stop-signal", "SIGKILL", "--label", "shoal.partition=available"];
    let rest = ["--name", name, "--mount", &mount, BUSYBOX, "sh", "-c", script];
    host.docker_by_shoal_with(&[&["service", "create"], &flags[..], &rest].concat()).map(drop)
}

fn create_database(host: &Host) -> Result<()> {
    create_service(host, "db", "source=db,volume-label=shoal.copies=1", WRITER)
}

fn volumes(host: &Host) -> Result<Vec<String>> {
    Ok(host.docker(["volume", "ls", "--quiet"])?.lines().map(str::to_owned).collect())
}

/// Waits until a file has a line. A file exists before its first write.
fn wait_written(host: &Host, volume: &str, file: &str) -> Result<()> {
    wait_for(&format!("a line in {file} on {}", host.name()), TIMEOUT, || {
        require(host.read_volume_file(volume, file)?.contains('\n'), "the file is empty")
    })
}

/// The mounts of the host's running anchors.
fn anchored(host: &Host) -> Result<Vec<String>> {
    let list = ["ps", "--no-trunc", "--filter", "label=shoal.anchor", "--format", "{{.Mounts}}"];
    Ok(host
        .docker(list)?
        .split([',', '\n'])
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect())
}

fn wait_anchored(host: &Host, volume: &str) -> Result<()> {
    wait_for(&format!("{volume} to be protected on {}", host.name()), TIMEOUT, || {
        let held = anchored(host)?;
        require(held.iter().any(|name| name == volume), format!("{held:?}"))
    })
}

/// Checks that an archive is a consistent snapshot, and returns its last number.
fn last_number(archive: &Path) -> Result<u64> {
    let last = |file: &str| -> Result<u64> {
        let mut tar = Command::new("tar");
        let output = tar.arg("-xOf").arg(archive).args(["--no-anchored", file]).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?
            .lines()
            .last()
            .context("the file is empty")?
            .parse()?)
    };
    let (a, z) = (last("a")?, last("z")?);
    ensure!(a == z || a == z + 1, "the archive has a at {a} and z at {z}");
    Ok(z)
}

fn export(host: &Host, volume: &str, file: &Path, flags: &[&str]) -> Result<u64> {
    let path = file.to_string_lossy();
    host.shoal_with(&[&["volume", "export", volume, "-o", &path], flags].concat())?;
    last_number(file)
}

/// Scales the database to 1, and checks that it starts from this number.
fn starts_from(bed: &Testbed, number: u64) -> Result<()> {
    bed.host(0).scale("db", 1)?;
    let host = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    wait_for("the database to start from the restored data", TIMEOUT, || {
        let starts = host.read_volume_file("db", "starts")?;
        require(
            starts.lines().last() == Some(&number.to_string()),
            format!("{starts:?}, not {number}"),
        )
    })
}

/// Waits until `count` conflict copies are listed with their size.
fn conflict_copies(host: &Host, count: usize) -> Result<Vec<Value>> {
    wait_for(&format!("{count} conflict copies"), TIMEOUT, || {
        let listed = host.shoal_json(["volume", "ls", "--conflicts"])?;
        let copies = listed.as_array().context("no list")?;
        let measured = copies.iter().all(|copy| copy["bytes"].as_u64() > Some(12_000_000));
        ensure!(copies.len() == count && measured, "{listed}");
        Ok(copies.clone())
    })
}

/// The name and host of a listed conflict copy.
fn name_and_host(copy: &Value) -> Result<(&str, usize)> {
    let host = copy["host"].as_str().and_then(|name| name.strip_prefix('h')).context("no host")?;
    Ok((copy["name"].as_str().context("no name")?, host.parse()?))
}

#[test]
fn volumes_survive_prunes_and_are_backed_up_and_restored_from_any_node() -> Result<()> {
    let mut bed = Testbed::up(4)?;
    bed.shoal_up(3)?;
    let backup = bed.directory().join("db.tar");
    let path = backup.to_string_lossy().into_owned();
    create_database(bed.host(0))?;
    create_service(bed.host(0), "parked", "source=plain", "echo kept >/data/file; sleep 1d")?;
    let (writer, parked) = (bed.wait_host_of("db", TIMEOUT)?, bed.wait_host_of("parked", TIMEOUT)?);
    let standby = bed.wait_copied("db", 1, TIMEOUT)?[0];
    let third = 3 - writer - standby;
    prunes_spare_protected_volumes(&bed, standby, parked)?;

    // A container on another host than the writer would see the wrong directory.
    let refused =
        bed.host(third).docker_by_shoal(["create", "--volume", "db:/data:ro", BUSYBOX, "true"]);
    let refused = format!("{:#}", refused.err().context("the container was created")?);
    ensure!(refused.contains(&format!("current data is on h{writer}")), "{refused}");
    ensure!(!volumes(bed.host(third))?.contains(&"db".to_owned()));

    let from_standby = ["--node", &format!("h{standby}")];
    let older = export(bed.host(third), "db", &bed.directory().join("standby.tar"), &from_standby)?;
    let saved = export(bed.host(third), "db", &backup, &[])?;
    ensure!(saved > older, "the writer is at {saved}, its standby copy was at {older}");
    let data =
        bed.host(writer).docker(["volume", "inspect", "--format", "{{.Mountpoint}}", "db"])?;
    let beside = bed.host(writer).tool(&["ls", data.trim().trim_end_matches("_data")])?;
    ensure!(!beside.contains("shoal-export"), "the snapshot was not removed: {beside}");

    let refused = bed.host(third).shoal_refuses(["volume", "import", "db", &path])?;
    ensure!(refused.contains("shoal service scale db=0"), "{refused}");
    bed.host(0).scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    let newest = export(bed.host(standby), "db", &bed.directory().join("idle.tar"), &[])?;
    let short = bed.directory().join("short.tar");
    std::fs::write(&short, &std::fs::read(&backup)?[..5_000_000])?;
    let refused =
        bed.host(third).shoal_refuses(["volume", "import", "db", &short.to_string_lossy()])?;
    ensure!(refused.contains("Volume db is unchanged"), "{refused}");
    ensure!(!volumes(bed.host(writer))?.iter().any(|name| name.contains(".kept-")));
    bed.host(third).shoal(["volume", "import", "db", &path])?;
    starts_from(&bed, saved)?;

    // The data that the import replaced is a conflict copy, and promoting that undoes the import.
    let copies = conflict_copies(bed.host(third), 1)?;
    let (name, host) = name_and_host(&copies[0])?;
    wait_anchored(bed.host(host), name)?;
    let status = bed.host(third).shoal(["status"])?;
    ensure!(status.contains("1 conflict copy") && !status.contains(name), "{status}");
    ensure!(export(bed.host(third), name, &bed.directory().join("copy.tar"), &[])? == newest);
    bed.host(0).scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    bed.host(third).shoal(["volume", "promote", name])?;
    starts_from(&bed, newest)?;

    returning_host_deletes_pruned_copies(&mut bed)?;
    recovers_on_a_new_cluster(&mut bed, &path, saved)?;
    bed.done()
}

fn prunes_spare_protected_volumes(bed: &Testbed, standby: usize, parked: usize) -> Result<()> {
    wait_written(bed.host(parked), "plain", "file")?;
    bed.host(0).scale("parked", 0)?;
    bed.wait_running("parked", 0, TIMEOUT)?;
    wait_written(bed.host(standby), "db", "z")?;
    wait_anchored(bed.host(standby), "db")?;
    wait_anchored(bed.host(parked), "plain")?;
    for host in &bed.hosts()[..3] {
        host.docker(["volume", "create", "unused"])?;
        host.docker(["system", "prune", "--force", "--volumes"])?;
        // Newer engines prune named volumes only with --all, which older ones do not know.
        let _ = host.docker(["volume", "prune", "--force", "--all"]);
        ensure!(!volumes(host)?.contains(&"unused".to_owned()), "the prune deleted nothing");
    }
    bed.host(standby).read_volume_file("db", "z")?;
    ensure!(bed.host(parked).read_volume_file("plain", "file")?.trim() == "kept");

    bed.host(0).docker_by_shoal(["service", "rm", "parked"])?;
    wait_for("the task's container to be removed", TIMEOUT, || {
        let left =
            bed.host(parked).docker(["ps", "--all", "--quiet", "--filter", "name=parked"])?;
        ensure!(left.trim().is_empty());
        Ok(())
    })?;
    bed.host(parked).docker_by_shoal(["volume", "rm", "plain"])?;
    ensure!(!volumes(bed.host(parked))?.contains(&"plain".to_owned()));
    Ok(())
}

fn returning_host_deletes_pruned_copies(bed: &mut Testbed) -> Result<()> {
    let copies = conflict_copies(bed.host(0), 1)?;
    let (name, host) = name_and_host(&copies[0])?;
    let other = (host + 1) % 3;
    bed.host(0).scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    bed.crash(host)?;
    bed.wait_state(other, host, "down", TIMEOUT)?;
    let refused = bed.host(other).shoal_refuses(["volume", "prune"])?;
    ensure!(refused.contains("--yes"), "{refused}");
    let kept = bed.host(other).shoal(["volume", "prune", "--yes", "--older-than", "1d"])?;
    ensure!(kept.contains("no conflict copies match"), "{kept}");
    let pruned = bed.host(other).shoal(["volume", "prune", "--yes", "db"])?;
    ensure!(pruned.contains(&format!("{name} will be deleted when h{host} returns")), "{pruned}");
    bed.restart(host)?;
    conflict_copies(bed.host(other), 0)?;
    bed.wait_output(other, &["events"], "was deleted: an operator removed it", TIMEOUT)?;
    wait_for("the returned host to delete its copy", TIMEOUT, || {
        let left = volumes(bed.host(host))?;
        require(!left.iter().any(|volume| volume == name), format!("{left:?}"))
    })
}

fn refused_removal_keeps_the_volume(host: &Host) -> Result<()> {
    host.docker(["create", "--name", "reader", "--volume", "db:/data:ro", BUSYBOX, "true"])?;
    let refused = host.docker_by_shoal(["volume", "rm", "db"]).err().context("it was removed")?;
    ensure!(format!("{refused:#}").contains("volume is in use"), "{refused:#}");
    let listed = host.shoal_json(["volume", "ls"])?;
    ensure!(listed[0]["name"] == "db", "the refused removal took effect: {listed}");
    host.docker(["rm", "reader"]).map(drop)
}

/// The fourth host has never been a member, and starts a cluster of its own.
fn recovers_on_a_new_cluster(bed: &mut Testbed, backup: &str, saved: u64) -> Result<()> {
    bed.host_mut(3).shoal_settings().flags.extend(["--conflict-expiry", "1s"].map(str::to_owned));
    bed.host_mut(3).start_shoal()?;
    let host = bed.host(3);
    ensure!(anchored(host)?.is_empty(), "there is nothing to protect yet");
    // The second import leaves the first one's data as a conflict copy, which expires.
    host.shoal(["volume", "import", "db", backup])?;
    host.shoal(["volume", "import", "db", backup])?;
    refused_removal_keeps_the_volume(host)?;
    create_database(host)?;
    wait_for("the database to start from the backup", TIMEOUT, || {
        let starts = host.read_volume_file("db", "starts")?;
        require(
            starts.lines().last() == Some(&saved.to_string()),
            format!("{starts:?}, not {saved}"),
        )
    })?;
    wait_for("the conflict copy to expire", TIMEOUT, || {
        let left = volumes(host)?;
        require(left == ["db"], format!("{left:?}"))
    })?;
    conflict_copies(host, 0)?;
    wait_anchored(host, "db")?;
    host.docker_by_shoal(["swarm", "leave", "--force"])?;
    wait_for("the anchor to be removed", TIMEOUT, || {
        let left = host.docker(["ps", "--all", "--quiet", "--filter", "label=shoal.anchor"])?;
        require(left.trim().is_empty(), left)
    })
}
