//! Shared volumes, which are the same on every host. A directory on the machine, visible to all hosts, acts as the
//! share.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for, wait_for_text, words};

const TIMEOUT: Duration = secs(90);

#[test]
fn a_volume_defined_once_is_the_same_on_every_host() -> Result<()> {
    let bed = Testbed::cluster(3)?;
    let share = bed.directory().join("share");
    std::fs::create_dir_all(&share)?;
    let device = format!("device={}", share.display());
    let define = words(
        "volume create --label shoal.shared=true --opt type=none --opt o=bind --opt {} data",
        &[&device],
    );
    bed.host(0).docker_by_shoal_with(&define)?;
    for host in bed.hosts() {
        wait_for("the volume to be listed", TIMEOUT, || {
            let listed = host.docker_by_shoal(["volume", "ls", "--quiet"])?;
            require(listed.trim() == "data", listed)
        })?;
    }
    let url = bed.host(1).shoal_api().url();
    let create = words(
        "--host {} service create --detach --name web --replicas 3 --replicas-max-per-node 1 \
         --stop-signal SIGKILL --hostname {{.Node.Hostname}} \
         --mount type=volume,source=data,target=/data {} sh -c {}",
        &[&url, BUSYBOX, "touch /data/$(hostname); exec sleep 1d"],
    );
    let created = std::process::Command::new("docker").args(create).output()?;
    let output = String::from_utf8_lossy(&created.stderr).into_owned();
    ensure!(created.status.success() && !output.contains("stays on the host"), "{output}");
    bed.wait_running("web", 3, TIMEOUT)?;
    wait_for("a file from each host", TIMEOUT, || {
        let found = std::fs::read_dir(&share)?;
        let mut names: Vec<_> = found.flatten().map(|entry| entry.file_name()).collect();
        names.sort();
        require(names == ["h0", "h1", "h2"], format!("{names:?}"))
    })?;

    let remove = ["--host", &bed.host(2).shoal_api().url(), "volume", "rm", "data"];
    let refused = std::process::Command::new("docker").args(remove).output()?;
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && output.contains("in use by services: web"), "{output}");
    bed.host(0).docker_by_shoal(["service", "rm", "web"])?;
    bed.wait_running("web", 0, TIMEOUT)?;
    wait_for("the volume to be removed", TIMEOUT, || {
        // The engine refuses until the volume's last container has been removed.
        let removed = std::process::Command::new("docker").args(remove).output()?;
        let output = String::from_utf8_lossy(&removed.stderr).into_owned();
        require(removed.status.success() || output.contains("o such volume"), output)
    })?;
    ensure!(share.join("h1").exists(), "removing the volume deleted the data on the share");

    // A plugin that no engine has.
    let nowhere = "type=volume,source=x,target=/x,volume-driver=nowhere";
    let create = ["service", "create", "--detach", "--name", "never", "--mount", nowhere, BUSYBOX];
    bed.host(1).docker_by_shoal(create)?;
    let tasks = || bed.host(0).docker_by_shoal(["service", "ps", "--no-trunc", "never"]);
    wait_for_text("missing plugin on 3 nodes", TIMEOUT, tasks)?;
    bed.done()
}
