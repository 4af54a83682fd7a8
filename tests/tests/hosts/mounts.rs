//! Shares and disks that are not mounted yet, as after a boot, or that are not the same on every host.
#![expect(clippy::print_stdout, reason = "progress of a long test")]

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::{Testbed, secs, words};

use crate::backup_restore::shoal;
use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(120);
const REASON: &str = "/run/share is not mounted";

#[test]
fn nothing_uses_the_empty_mount_point_of_a_share_or_a_disk() -> Result<()> {
    let mut bed = Testbed::cluster(1)?;
    let (host, root) = (bed.host(0), bed.directory().to_owned());
    let declare = "mkdir /run/share; echo share /run/share tmpfs nofail >/run/fstab
                   mount --bind /run/fstab /etc/fstab";
    host.tool(&["sh", "-ec", declare])?;
    fs::write(root.join("key"), "k".repeat(32))?;
    fs::create_dir(root.join("backups"))?;
    let dir = root.display();
    shoal(host, &format!("backup target add plain {dir}/backups --key-file {dir}/key"), 0)?;

    println!("a task waits");
    let flags = "--constraint node.hostname==h0 --label shoal.backup.paths=/data \
                 --mount type=bind,source=/run/share,target=/data";
    bed.create(0, "files", 1, &words(flags, &[]))?;
    bed.wait_output(0, &["service", "ps", "--no-trunc", "files"], REASON, TIMEOUT)?;
    let containers = bed.containers(0, "files")?;
    ensure!(containers.is_empty(), "a container was created: {containers:?}");

    println!("backups neither write nor read the mount point");
    let refusal = host.shoal_refuses([
        "backup",
        "target",
        "add",
        "nas",
        "/run/share",
        "--key-file",
        &format!("{dir}/key"),
    ])?;
    ensure!(refusal.contains(REASON), "{refusal}");
    let failure = shoal(host, "backup run", 1)?;
    ensure!(failure.contains(REASON), "{failure}");
    let written = host.tool(&["ls", "-A", "/run/share"])?;
    ensure!(written.is_empty(), "the mount point has files: {written}");

    println!("the task starts on the share");
    host.tool(&["sh", "-ec", "mount -t tmpfs share /run/share; echo shared >/run/share/file"])?;
    bed.wait_running("files", 1, TIMEOUT)?;
    let seen = host.exec(&bed.running("files").first()?.1.id, "cat /data/file")?;
    ensure!(seen.trim() == "shared", "the task reads {seen:?}");

    println!("the node does not start without its data disk");
    bed.host_mut(0).stop_shoal()?;
    let host = bed.host(0);
    let data = host.shoal_data().display().to_string();
    host.tool(&["sh", "-ec", r#"echo "/dev/late $0 ext4 nofail" >>/run/fstab"#, &data])?;
    host.tool(&["sh", "-ec", r#"mv "$0" "$0.late"; mkdir "$0""#, &data])?;
    let refused = host.run_shoal_up()?;
    // systemd restarts the node after any exit code but 2.
    let is_refused = refused.error_text().contains(&format!("{data} is not mounted"));
    ensure!(refused.status.code() == Some(1) && is_refused, "{refused:?}");

    println!("the node starts with its store, although the line in fstab is obsolete");
    host.tool(&["sh", "-ec", r#"rmdir "$0"; mv "$0.late" "$0""#, &data])?;
    bed.host_mut(0).start_shoal()?;
    bed.done()
}

#[test]
fn a_path_counts_as_shared_only_while_every_host_sees_the_same_directory() -> Result<()> {
    let mut bed = Testbed::cluster(2)?;
    let (project, share) = (bed.directory().join("shop"), bed.directory().join("my share"));
    fs::create_dir(&project)?;
    fs::create_dir(&share)?;
    let path = share.display().to_string();
    let file = format!(
        "x-shoal: {{ host_paths: ['{path}'] }}\n\
         services: {{ db: {{ image: 'shoal/busybox:1', command: sleep 1d, stop_signal: SIGKILL, volumes: ['{path}:/db'] }} }}"
    );
    fs::write(project.join("compose.yaml"), file)?;
    let expect = |bed: &Testbed, script: &str, code, text: &str| {
        run_in_project(bed, bed.host(0), script, code, text)
    };
    let status = "shoal status --format json";

    println!("both hosts have the share");
    expect(
        &bed,
        "shoal deploy -y >../log 2>&1 && shoal status >>../log && ! grep shared ../log",
        0,
        "",
    )?;

    println!("one host has a directory of its own");
    bed.host(1).tool(&["mount", "-t", "tmpfs", "own", &path])?;
    let warning =
        format!("{path} is not shared, so on another host the service would start on other data");
    let holder = usize::from(bed.running_on(&[0], "shop_db").ids().is_empty());
    expect(&bed, "shoal deploy -y", 1, &warning)?;
    expect(&bed, status, 0, &warning)?;
    expect(&bed, &format!("shoal plan --kill h{holder} --format json"), 0, &warning)?;

    println!("its mount is read-only, correct again, and then unknown");
    bed.host(1).tool(&["mount", "-o", "remount,ro", &path])?;
    expect(&bed, status, 0, "it is read-only on h1")?;
    bed.host(1).tool(&["umount", &path])?;
    expect(&bed, &format!("{status} | grep 'my share'"), 1, "")?;
    bed.crash(1)?;
    expect(&bed, status, 0, "it was not examined on h1")?;
    ensure!(share.read_dir()?.next().is_none(), "the comparison has left files");
    bed.done()
}
