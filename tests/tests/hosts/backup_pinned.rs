//! The busy local volume and the bind mount of a pinned service are backed up in both formats, and restored.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for};

use crate::backup_restore::shoal;

const TIMEOUT: Duration = secs(120);
/// Appends each number to the volume, then to the directory `wal`, and then to the live directory.
const WRITER: &str = "echo $(tail -n 1 /db/n) >>/db/starts; echo start >>/thumbs/starts; n=0; \
    while :; do n=$((n+1)); echo $n >>/db/n; echo $n >>/wal/n; echo $n >>/photos/log; usleep 20000; done";

#[test]
fn pinned_data_is_backed_up_as_of_one_moment_or_live_and_is_restored() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up(2)?;
    let (host, root) = (bed.host(0), bed.directory().to_owned());
    let dir = root.display();
    for name in ["wal", "photos", "plain", "restic"] {
        fs::create_dir(root.join(name))?;
    }
    fs::write(root.join("photos/cat.jpg"), "cat")?;
    fs::write(root.join("photos/large"), vec![1; 1 << 20])?;
    fs::write(root.join("key"), "k".repeat(32))?;
    for (name, kind) in [("plain", ""), ("restic", "restic:")] {
        shoal(
            host,
            &format!("backup target add {name} {kind}{dir}/{name} --key-file {dir}/key"),
            0,
        )?;
    }
    let create = format!(
        "service create --detach --name app --stop-signal KILL --constraint node.hostname==h1 \
        --label shoal.backup.paths=/db,/wal --label shoal.backup.paths.live=/photos,/thumbs \
        --mount source=db,target=/db --mount source=thumbs,target=/thumbs \
        --mount type=bind,source={dir}/wal,target=/wal --mount type=bind,source={dir}/photos,target=/photos {BUSYBOX} sh -c"
    );
    host.docker_by_shoal_with(&Vec::from_iter(create.split(' ').chain([WRITER])))?;
    wait_for("the first writes", TIMEOUT, || Ok(fs::metadata(root.join("photos/log"))?))?;
    shoal(host, "backup run", 0)?;

    let mut saved = 0;
    for target in ["plain", "restic"] {
        let read = |source: &str, file: &str| {
            shoal(host, &format!("backup fetch {source} --from {target} -o {dir}/out.tar"), 0)?;
            host.tool(&["tar", "-xOf", &format!("{dir}/out.tar"), &format!("./{file}")])
        };
        saved = read("db", "n")?.lines().count();
        let logged = read(&format!("{dir}/wal"), "n")?.lines().count();
        ensure!(
            logged > 0 && (logged..=logged + 1).contains(&saved),
            "{target}: {saved} and {logged}"
        );
        ensure!(read(&format!("{dir}/photos/"), "log")?.starts_with("1\n"));
    }
    shoal(host, &format!("backup fetch {dir}/photos --from restic --file cat.jpg -o {dir}"), 0)?;
    ensure!(fs::read_to_string(root.join("cat.jpg"))? == "cat");
    wait_for("the removal of the snapshots", TIMEOUT, || {
        let left = fs::read_dir(bed.host(1).shoal_data().join("backup-snapshots"))?.count();
        require(left == 0, left)
    })?;

    // A command on another host restores the volume on the pinned one. Its backups continue in the same series.
    shoal(host, "volume restore thumbs --from plain --stop", 0)?;
    let restored = shoal(host, "volume restore db --from restic --stop", 0)?;
    ensure!(restored.contains("restored volume db on h1"), "{restored}");
    wait_for("the start from the backup", TIMEOUT, || {
        let starts = bed.host(1).read_volume_file("db", "starts")?;
        require(starts.trim() == saved.to_string(), starts)
    })?;
    shoal(host, "backup target pause restic", 0)?;
    shoal(host, "backup run plain", 0)?;
    let status = shoal(host, "backup status", 0)?;
    ensure!(status.contains("pinned/app") && !status.contains("volume/db"), "{status}");

    fs::remove_file(root.join("photos/large"))?;
    shoal(host, "backup run plain", 1)?;
    let refusal =
        shoal(host, &format!("backup fetch {dir}/photos --from plain -o {dir}/out.tar"), 1)?;
    ensure!(refusal.contains("much smaller"), "{refusal}");

    // The pinned host dies. Its volumes are restored on another one before the pin changes.
    bed.crash(1)?;
    let host = bed.host(0);
    bed.wait_output(0, &["node", "ls"], "down", TIMEOUT)?;
    let restore = "volume restore db --from plain --node h0";
    ensure!(shoal(host, restore, 1)?.contains("shoal node rm h1"));
    shoal(host, "node rm h1 --force --yes", 0)?;
    host.scale("app", 0)?;
    shoal(host, restore, 0)?;
    ensure!(
        host.read_volume_file("thumbs", "starts")?.contains("start"),
        "the other volume is empty"
    );
    let update = "service update --detach --replicas 1 --constraint-rm node.hostname==h1 --constraint-add node.hostname==h0 app";
    host.docker_by_shoal_with(&Vec::from_iter(update.split(' ')))?;
    wait_for("the start on the other host", TIMEOUT, || {
        let starts = host.read_volume_file("db", "starts")?;
        require(starts.split_whitespace().count() == 2, starts)
    })?;

    bed.crash(0)?;
    bed.host_mut(2).start_shoal()?;
    let restored =
        shoal(bed.host(2), &format!("restore --from {dir}/plain --key-file {dir}/key"), 0)?;
    ensure!(restored.contains(&format!("directory {dir}/photos is not restored")), "{restored}");
    ensure!(bed.host(2).read_volume_file("db", "starts")?.trim() == saved.to_string());
    bed.wait_output(2, &["status"], "may be empty", TIMEOUT)?;
    bed.done()
}
