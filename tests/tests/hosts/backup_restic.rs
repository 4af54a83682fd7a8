//! A cluster is backed up to a restic repository on a real S3 server, and loses all its hosts during an upload or a prune.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Host, Testbed, prerequisites, require, secs, wait_for, wait_for_text};

use crate::backup_restore::{SPARE, create_services, shoal, start_s3, wait_restored};

const TIMEOUT: Duration = secs(120);

/// Gives the nodes a restic that is steered by files: `broken-HOST` makes it too old, `slow` throttles the volume `wal`, and
/// `hold` delays the volume `files`. It writes the directories from which it reads volumes to `sources`. Prunes fail while
/// `no-prune` exists, and with `slow-prune` they are throttled and write their progress there.
fn wrap_restic(bed: &mut Testbed) -> Result<()> {
    let restic = prerequisites::find("restic").context("restic is not installed")?;
    let (restic, dir) = (restic.display(), bed.directory().display().to_string());
    let script = format!(
        "#!/bin/sh\n[ ! -e {dir}/broken-$(uname -n) ] || exec echo restic 0.9.6\n\
        case \"$*\" in *volume=wal*) [ ! -e {dir}/slow ] || set -- --limit-upload 100 \"$@\";; esac\n\
        case \"$*\" in *_data) pwd >>{dir}/sources;; esac\n\
        case \"$*\" in *volume=files*) while [ -e {dir}/hold ]; do sleep 0.1; done;; esac\n\
        case \"$*\" in *'prune --quiet'*) [ ! -e {dir}/no-prune ] || exit 1\n\
        [ ! -e {dir}/slow-prune ] || exec {restic} --limit-upload 100 \"$@\" --quiet=false >>{dir}/slow-prune;; esac\n\
        exec {restic} \"$@\"\n"
    );
    fs::create_dir(format!("{dir}/bin"))?;
    fs::write(format!("{dir}/bin/restic"), script)?;
    fs::set_permissions(format!("{dir}/bin/restic"), fs::Permissions::from_mode(0o755))?;
    for index in 0..SPARE {
        let path = format!("{dir}/bin:{}", std::env::var("PATH")?);
        bed.host_mut(index).shoal_settings().env.push(("PATH".to_owned(), path));
    }
    Ok(())
}

/// Starts `shoal backup run` in the background.
fn request_backups(host: &Host) -> Result<()> {
    let binary = tests::shoal::find_binary().context("no shoal binary")?;
    let run = [&*binary.to_string_lossy(), "--host", &host.shoal_api().url(), "backup", "run"]
        .map(str::to_owned);
    host.spawn("run", &run, &[]).map(drop)
}

/// Changes a quiet volume while its standby copy is being read in place.
fn change_during_backup(bed: &Testbed) -> Result<()> {
    wait_for("a backup without a snapshot", TIMEOUT, || {
        let sources = fs::read_to_string(bed.directory().join("sources"))?;
        require(sources.contains("/volumes/files\n"), sources)
    })?;
    let writer = bed.wait_host_of("web", TIMEOUT)?;
    let path = bed.host(writer).directory().join("docker/volumes/files/_data/late");
    bed.host(writer).tool(&["touch", &path.to_string_lossy()])?;
    wait_for("the round", TIMEOUT, || bed.host(1 - writer).read_volume_file("files", "late"))?;
    Ok(fs::remove_file(bed.directory().join("hold"))?)
}

#[test]
fn a_cluster_that_is_lost_during_an_upload_is_restored_from_restic() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    wrap_restic(&mut bed)?;
    bed.shoal_up(2)?;
    create_services(&bed)?;
    let (location, dir) = (format!("restic:{}", start_s3(&bed)?), bed.directory().to_owned());
    for volume in ["wal", "files"] {
        bed.wait_copied(volume, 1, TIMEOUT)?;
    }
    let writer = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    let written = writer.read_volume_file("wal", "n")?.lines().count() as u64;
    let broken = dir.join(format!("broken-{}", writer.name()));
    let add = format!("backup target add offsite {location}");
    fs::write(&broken, "")?;
    ensure!(shoal(writer, &add, 1)?.contains("restic is too old"));
    fs::remove_file(&broken)?;
    fs::write(dir.join("hold"), "")?;
    shoal(writer, &add, 0)?;
    change_during_backup(&bed)?;
    wait_for("the scheduled backups", TIMEOUT, || {
        let status = shoal(writer, "backup status", 0)?;
        require(status.matches(" idle ").count() == 3, status)
    })?;
    let sources = fs::read_to_string(dir.join("sources"))?;
    ensure!(sources.contains("/volumes/files/shoal-export-"), "{sources}");

    let volume = writer.directory().join("docker/volumes/wal/_data");
    writer.tool(&[
        "sh",
        "-c",
        &format!("head -c 30000000 /dev/urandom >{}/new", volume.display()),
    ])?;
    fs::write(dir.join("slow"), "")?;
    request_backups(writer)?;
    let uploading = wait_for("the upload", TIMEOUT, || {
        let script = "cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\\0' ' '";
        let commands = bed.hosts()[..SPARE].iter().map(|host| host.tool(&["sh", "-c", script]));
        let commands = commands.collect::<Result<String>>()?;
        let locks = fs::read_dir(dir.join("s3/bucket/a/b/locks"))?.count();
        ensure!(commands.contains("--limit-upload 100 --cache-dir") && locks > 0, "{commands}");
        Ok(commands)
    })?;
    let logs = bed.hosts()[..SPARE].iter().map(|host| fs::read_to_string(host.log("shoal")));
    let public = uploading + &logs.collect::<Result<String, _>>()?;
    // The command line of the S3 server has its key.
    let public = public.replace("--auth-key access,right/+", "");
    ensure!(!public.contains("right/+") && !public.contains("kkkkkkkk"), "{public}");
    fs::write(&broken, "")?;
    wait_for("the warning", TIMEOUT, || {
        let status = writer.shoal_try(&["status"], TIMEOUT)?.stdout;
        require(status.contains("backup target offsite: restic is too old"), status)
    })?;
    bed.crash_together(&[0, 1])?;

    bed.host_mut(SPARE).start_shoal()?;
    let host = bed.host(SPARE);
    shoal(host, &format!("restore --from {location}"), 0)?;
    let saved = wait_restored(&bed)?;
    ensure!(saved >= written, "the backup ends at {saved}, before {written}");
    ensure!(host.read_volume_file("wal", "new").is_err(), "the unfinished backup was restored");
    bed.wait_running("web", 1, TIMEOUT)?;
    host.read_volume_file("files", "late")?;

    shoal(host, &format!("backup fetch db --file starts -o {}", dir.display()), 0)?;
    ensure!(fs::read_to_string(dir.join("starts"))?.trim() == "hunter2");
    let restored = shoal(host, "volume restore files --stop", 0)?;
    ensure!(restored.contains("restored volume files"), "{restored}");
    bed.done()
}

/// Creates the repository before its server starts, with a pack that a prune must rewrite: a forgotten snapshot has mixed
/// other data with the file `bulk` of the volume `wal`. The key derivation of this repository takes no time.
fn create_fragmented_repository(bed: &Testbed) -> Result<()> {
    let (host, dir) = (bed.host(0), bed.directory().display());
    wait_for("the writer", TIMEOUT, || {
        require(!host.read_volume_file("wal", "n")?.is_empty(), "empty")
    })?;
    let empty = concat!(env!("CARGO_MANIFEST_DIR"), "/../node/backups/tests/restic-empty");
    let script = format!(
        "export RESTIC_REPOSITORY={dir}/s3/bucket/a/b RESTIC_PASSWORD={}; mkdir -p $RESTIC_REPOSITORY; cd $RESTIC_REPOSITORY; \
        cp -r {empty}/. .; mkdir data index locks snapshots; head -c 3000000 /dev/urandom >{dir}/other; \
        restic --no-cache backup {dir}/other {}/docker/volumes/wal/_data/bulk; restic --no-cache forget latest",
        "k".repeat(32),
        host.directory().display()
    );
    host.tool(&["sh", "-ec", &script]).map(drop)
}

#[test]
fn a_cluster_that_is_lost_during_a_prune_is_restored_from_restic() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    wrap_restic(&mut bed)?;
    bed.shoal_up(1)?;
    create_services(&bed)?;
    bed.wait_running("web", 1, TIMEOUT)?;
    create_fragmented_repository(&bed)?;
    let (location, dir) = (format!("restic:{}", start_s3(&bed)?), bed.directory().to_owned());
    let (writer, progress) = (bed.host(0), dir.join("slow-prune"));
    let bulk = |host: &Host| {
        let path = host.directory().join("docker/volumes/wal/_data/bulk");
        host.tool(&["sh", "-c", &format!("sha256sum <{}", path.display())])
    };
    let (checksum, written) = (bulk(writer)?, writer.read_volume_file("wal", "n")?.lines().count());
    fs::write(dir.join("no-prune"), "")?;
    shoal(writer, &format!("backup target add offsite {location}"), 0)?;
    wait_for("the scheduled backups", TIMEOUT, || {
        let status = shoal(writer, "backup status", 0)?;
        require(status.matches(" idle ").count() == 3, status)
    })?;
    fs::write(&progress, "")?;
    fs::remove_file(dir.join("no-prune"))?;
    request_backups(writer)?;
    wait_for_text("repacking packs", TIMEOUT, || Ok(fs::read_to_string(&progress)?))?;
    bed.crash(0)?;
    let lock = fs::read_dir(dir.join("s3/bucket/a/b/locks"))?.next();
    let lock = lock.context("the prune has left no lock")??.path();

    bed.host_mut(SPARE).start_shoal()?;
    let host = bed.host(SPARE);
    shoal(host, &format!("restore --from {location}"), 0)?;
    let saved = wait_restored(&bed)?;
    ensure!(saved >= written as u64, "the backup ends at {saved}, before {written}");
    ensure!(bulk(host)? == checksum, "the file that was being repacked has changed");
    bed.wait_running("web", 1, TIMEOUT)?;
    ensure!(lock.exists(), "another host has removed the lock");

    fs::remove_file(&progress)?;
    bed.restart(0)?;
    shoal(bed.host(0), "backup run", 0)?;
    shoal(bed.host(0), "backup verify --all", 0)?;
    bed.done()
}
