//! A cluster is backed up to a real S3 server under writes, loses all its hosts, and is restored with one command.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Host, Testbed, prerequisites, require, secs, wait_for};

const TIMEOUT: Duration = secs(120);
/// The host that runs the S3 server, and later the restored cluster.
pub(crate) const SPARE: usize = 2;

/// Appends each number to the volume `db` and then to `wal`. Each start records the secret and the last number of both.
const WRITER: &str = "touch /db/n /wal/n; [ -f /wal/bulk ] || head -c 9000000 /dev/urandom >/wal/bulk; n=$(tail -n 1 /wal/n); \
    echo $(cat /run/secrets/password) $(tail -n 1 /db/n) $n >>/db/starts; \
    while :; do n=$((n+1)); echo $n >>/db/n; echo $n >>/wal/n; usleep 20000; done";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs a shoal command that must exit with `code`, and returns all its output.
pub(crate) fn shoal(host: &Host, line: &str, code: i32) -> Result<String> {
    // The CLI contacts the S3 server itself, so it must run inside the testbed's network.
    let binary = tests::shoal::find_binary().context("no shoal binary")?;
    let (binary, api) = (binary.to_string_lossy(), host.shoal_api().url());
    let output = host.run(&[vec![&*binary, "--host", &api], words(line)].concat(), TIMEOUT)?;
    let text = output.stdout + &output.stderr;
    ensure!(output.status.code() == Some(code), "shoal {line}: {}: {text}", output.status);
    Ok(text)
}

/// Starts rclone's S3 server, which checks signatures. Returns the arguments that name a repository on it.
pub(crate) fn start_s3(bed: &Testbed) -> Result<String> {
    let (host, dir) = (bed.host(SPARE), bed.directory().display());
    let rclone = prerequisites::find("rclone").context("rclone is not installed")?;
    fs::create_dir_all(format!("{dir}/s3/bucket"))?;
    fs::write(format!("{dir}/key"), "k".repeat(32))?;
    for name in ["right", "wrong"] {
        fs::write(
            format!("{dir}/{name}"),
            format!("AWS_ACCESS_KEY_ID=access\nAWS_SECRET_ACCESS_KEY={name}/+\n"),
        )?;
    }
    let address = format!("{}:8333", host.address());
    let line = format!(
        "{} serve s3 --config /dev/null --auth-key access,right/+ --addr {address} {dir}/s3",
        rclone.display()
    );
    host.spawn("rclone", &Vec::from_iter(line.split(' ').map(str::to_owned)), &[])?;
    let location = format!(
        "s3://bucket/a/b --endpoint http://{address} --key-file {dir}/key --credentials-file {dir}"
    );
    wait_for("the server to refuse a wrong signature", TIMEOUT, || {
        let text = shoal(bed.host(0), &format!("backup ls --from {location}/wrong"), 1)?;
        require(text.contains("SignatureDoesNotMatch"), text)
    })?;
    Ok(format!("{location}/right"))
}

pub(crate) fn create_services(bed: &Testbed) -> Result<()> {
    let (host, password) = (bed.host(0), bed.directory().join("password"));
    fs::write(&password, "hunter2")?;
    host.docker_by_shoal(["secret", "create", "password", &password.to_string_lossy()])?;
    let mount = |name: &str| {
        format!("--mount type=volume,source={name},target=/{name},volume-label=shoal.copies=1")
    };
    for (flags, script) in [
        (format!("--name db --secret password {} {}", mount("db"), mount("wal")), WRITER),
        (format!("--name web {}", mount("files")), "echo start >>/files/starts; sleep 1d"),
    ] {
        let line = format!("service create --detach --stop-signal KILL {flags} {BUSYBOX} sh -c");
        host.docker_by_shoal_with(&[words(&line), vec![script]].concat())?;
    }
    Ok(())
}

/// Flips a bit in each full part, which only `wal` has. A second call repairs them.
fn toggle_damage(bed: &Testbed) -> Result<()> {
    for entry in fs::read_dir(bed.directory().join("s3/bucket/a/b/data"))? {
        let path = entry?.path();
        let mut bytes = fs::read(&path)?;
        if let Some(byte) = bytes.get_mut(8_000_000) {
            *byte ^= 1;
            fs::write(path, bytes)?;
        }
    }
    Ok(())
}

/// Waits for the database's second start, checks that it found its secret and both volumes at one moment, and returns that.
pub(crate) fn wait_restored(bed: &Testbed) -> Result<u64> {
    bed.wait_running("db", 1, TIMEOUT)?;
    wait_for("the database to start from the backup", TIMEOUT, || {
        let starts = bed.host(SPARE).read_volume_file("db", "starts")?;
        let ["hunter2", "hunter2", db, wal] = words(&starts)[..] else {
            anyhow::bail!("{starts:?}")
        };
        let (db, wal): (u64, u64) = (db.parse()?, wal.parse()?);
        ensure!(db == wal || db == wal + 1, "{starts:?}");
        Ok(wal)
    })
}

/// Kills a restore between the two volumes of the bundle, and follows the advice of `shoal status`.
fn interrupt_and_finish_restore(bed: &Testbed) -> Result<()> {
    let host = bed.host(SPARE);
    let binary = tests::shoal::find_binary().context("no shoal binary")?;
    let (binary, api, dir) = (binary.display(), host.shoal_api().url(), bed.directory().display());
    let script = format!(
        "mkfifo {dir}/notes; {binary} --host {api} volume restore wal --stop 2>{dir}/notes & \
        grep -m 1 'restored volume' {dir}/notes; kill -KILL $!"
    );
    host.run(&["sh", "-c", &script], TIMEOUT)?;
    let status = wait_for("the outage", TIMEOUT, || {
        let status = shoal(host, "status --check", 1)?;
        ensure!(status.contains("`shoal service scale db=1`"), "{status}");
        Ok(status)
    })?;
    let advice =
        status.split("To finish it, run `shoal ").nth(1).and_then(|rest| rest.split_once('`'));
    shoal(host, advice.context(status.clone())?.0, 0)?;
    let status = shoal(host, "status", 0)?;
    ensure!(!status.contains("the restore of") && status.contains("shoal notify add"), "{status}");
    Ok(())
}

#[test]
fn one_command_restores_a_lost_cluster_from_s3_and_can_be_repeated() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up(2)?;
    create_services(&bed)?;
    let location = start_s3(&bed)?;
    for volume in ["wal", "files"] {
        bed.wait_copied(volume, 1, TIMEOUT)?;
    }
    let writer = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    shoal(writer, &format!("backup target add offsite {location}"), 0)?;
    wait_for("the scheduled backups", TIMEOUT, || {
        let listed = shoal(writer, "backup ls", 0)?;
        require(listed.contains("volume db, volume wal") && listed.contains("volume files"), listed)
    })?;
    let update =
        format!("backup target update offsite --credentials-file {}", bed.directory().display());
    ensure!(shoal(writer, &format!("{update}/wrong"), 1)?.contains("was not changed"));
    shoal(writer, &format!("{update}/right --region eu-west-1"), 0)?;
    let written = writer.read_volume_file("wal", "n")?.lines().count() as u64;
    shoal(writer, "backup run", 0)?;
    let restore = format!("restore --from {location}");
    ensure!(shoal(writer, &restore, 1)?.contains("running cluster"));
    bed.crash_together(&[0, 1])?;

    bed.host_mut(SPARE).start_shoal()?;
    let host = bed.host(SPARE);
    toggle_damage(&bed)?;
    ensure!(shoal(host, &format!("backup verify --from {location}"), 1)?.contains("is damaged"));
    let failed = shoal(host, &restore, 1)?;
    ensure!(
        failed.contains("restored volume files") && failed.contains("restored: wal."),
        "{failed}"
    );
    for service in ["db", "web"] {
        let tasks = bed.containers(SPARE, service)?;
        ensure!(tasks.is_empty(), "a task started before all data was back: {tasks:?}");
    }
    ensure!(shoal(host, "status", 0)?.contains("run `shoal restore` again with the same --from"));
    toggle_damage(&bed)?;
    let continued = shoal(host, &restore, 0)?;
    ensure!(!continued.contains("restored volume files"), "{continued}");
    let saved = wait_restored(&bed)?;
    ensure!(saved >= written, "the backup ends at {saved}, before {written}");
    bed.wait_running("web", 1, TIMEOUT)?;

    ensure!(shoal(host, "volume restore wal", 1)?.contains("shoal service scale db=0"));
    host.scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    let newest = host.read_volume_file("db", "starts")?;
    ensure!(shoal(host, &restore, 1)?.contains("already been restored"));
    ensure!(host.read_volume_file("db", "starts")? == newest, "newer data was replaced");
    ensure!(shoal(host, "volume restore wal --at 1d", 1)?.contains("no backup of volume wal"));
    let restored = shoal(host, "volume restore wal", 0)?;
    ensure!(restored.contains("shoal volume promote"), "{restored}");
    ensure!(host.read_volume_file("db", "starts")?.trim() == "hunter2");
    host.scale("db", 1)?;
    ensure!(wait_restored(&bed)? == saved);
    interrupt_and_finish_restore(&bed)?;
    ensure!(wait_restored(&bed)? == saved);

    shoal(host, "backup target resume offsite", 0)?;
    shoal(host, "backup run", 0)?;
    shoal(host, "backup verify --all", 0)?;
    bed.done()
}
