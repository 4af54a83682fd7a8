//! Replicated volumes survive changes made outside shoal: pre-existing data, deleted or modified copies, and manual
//! restores.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for};

const TIMEOUT: Duration = secs(90);

/// Runs a script on the volume through the engine's own socket.
fn edit(bed: &Testbed, host: usize, script: &str) -> Result<String> {
    let run = ["run", "--rm", "--network", "none", "-v", "pages:/d", BUSYBOX, "sh", "-c", script];
    bed.host(host).docker(run)
}

fn directory(bed: &Testbed, host: usize, volume: &str) -> String {
    bed.host(host).directory().join("docker/volumes").join(volume).display().to_string()
}

/// Waits until the file on a host's disk has this content.
fn wait_content(bed: &Testbed, host: usize, volume: &str, content: &str) -> Result<()> {
    let file = format!("{}/_data/file", directory(bed, host, volume));
    wait_for(&format!("{volume} on h{host} to hold {content}"), TIMEOUT, || {
        let found = bed.host(host).tool(&["cat", &file])?;
        require(found.trim() == content, found)
    })
}

/// Starts the service on `host` by draining all other hosts.
fn run_on(bed: &Testbed, host: usize) -> Result<()> {
    for other in 0..3 {
        let availability = if other == host { "active" } else { "drain" };
        let update = ["node", "update", "--availability", availability, &format!("h{other}")];
        bed.host(0).docker_by_shoal(update)?;
    }
    bed.wait_synced()?;
    bed.host(0).scale("wiki", 1)?;
    bed.wait_running_on(&[host], "wiki", 1, TIMEOUT)
}

#[test]
fn adopted_data_survives_damaged_copies_and_a_restore_by_hand() -> Result<()> {
    let bed = Testbed::cluster(3)?;

    // The only existing data is on a host that the service may not run on.
    edit(&bed, 2, "echo first >/d/file")?;
    let mount = "type=volume,source=pages,target=/d,volume-label=shoal.copies=1";
    let create = ["service", "create", "--detach", "--name", "wiki", "--mount", mount];
    let flags = ["--constraint", "node.hostname!=h2", "--stop-signal", "SIGKILL"];
    bed.host(0).docker_by_shoal_with(&[&create[..], &flags, &[BUSYBOX, "sleep", "1d"]].concat())?;
    let writer = bed.wait_host_of("wiki", TIMEOUT)?;
    let standby = 1 - writer;
    wait_content(&bed, writer, "pages", "first")?;
    wait_content(&bed, standby, "pages", "first")?;
    bed.wait_copied("pages", 1, TIMEOUT)?;

    // A standby copy of an idle volume is deleted, and then changed. It is rebuilt both times, and the change is kept.
    bed.host(standby).tool(&["rm", "-r", &directory(&bed, standby, "pages")])?;
    wait_content(&bed, standby, "pages", "first")?;
    bed.wait_output(0, &["volume", "ls"], &format!("h{standby}: in sync"), TIMEOUT)?;
    edit(&bed, standby, "echo misplaced >/d/file")?;
    bed.wait_output(0, &["conflicts", "ls"], "pages.kept-", TIMEOUT)?;
    let names = bed.host(standby).docker(["volume", "ls", "--quiet"])?;
    let conflict =
        names.lines().find(|name| name.starts_with("pages.kept-")).context(names.clone())?;
    wait_content(&bed, standby, conflict, "misplaced")?;
    wait_content(&bed, standby, "pages", "first")?;

    // A restore on the last writer's host becomes the volume's content, wherever the next task starts.
    bed.host(0).scale("wiki", 0)?;
    bed.wait_running("wiki", 0, TIMEOUT)?;
    edit(&bed, writer, "rm /d/file; echo restored >/d/file")?;
    run_on(&bed, standby)?;
    let file = format!("{}/_data/file", directory(&bed, standby, "pages"));
    let found = bed.host(standby).tool(&["cat", &file])?;
    ensure!(found.trim() == "restored", "the task started on {found:?}");
    let conflicts = bed.host(0).shoal(["conflicts", "ls"])?;
    let lines = conflicts.lines().filter(|line| line.contains("pages.kept-"));
    ensure!(lines.count() == 1, "{conflicts}");

    // A forced promotion returns only when its host is the writer.
    bed.host(0).scale("wiki", 0)?;
    bed.wait_running("wiki", 0, TIMEOUT)?;
    wait_content(&bed, writer, "pages", "restored")?;
    wait_for("the task's claim to end", TIMEOUT, || {
        bed.host(2).shoal(["volume", "force-promote", "pages"])
    })?;
    let listed = bed.host(2).shoal(["volume", "ls"])?;
    let is_writer = |line: &str| line.split_whitespace().take(2).eq(["pages", "h2"]);
    ensure!(listed.lines().any(is_writer), "{listed}");
    wait_content(&bed, 2, "pages", "restored")?;
    bed.done()
}

#[test]
fn a_host_with_an_empty_data_directory_stops_its_old_tasks_and_keeps_their_writes() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    bed.host(0).docker_by_shoal(["network", "create", "--driver", "overlay", "back"])?;
    let mount = "type=volume,source=pages,target=/d,volume-label=shoal.copies=1";
    let create = ["service", "create", "--detach", "--name", "wiki", "--mount", mount];
    let flags =
        ["--constraint=node.hostname!=h0", "--network=back", "--label=shoal.partition=available"];
    let script = "trap 'echo stopped >/d/file; exit' TERM; echo running >/d/file; sleep 1d & wait";
    bed.host(0)
        .docker_by_shoal_with(&[&create[..], &flags, &[BUSYBOX, "sh", "-c", script]].concat())?;
    bed.wait_running("wiki", 1, TIMEOUT)?;
    bed.wait_copied("pages", 1, TIMEOUT)?;
    let writer = bed.running("wiki").first()?.0;
    wait_content(&bed, writer, "pages", "running")?;
    let host = bed.host_mut(writer);
    let old = host.docker(["ps", "--quiet"])?;
    // A user's container that inherits the task's labels must stay.
    let task = host.docker(["ps", "--quiet", "--filter=name=wiki"])?;
    host.docker(["commit", "--pause=false", task.trim(), "snapshot"])?;

    host.kill_shoal()?;
    host.docker(["create", "--name=bystander", "--network=none", "snapshot"])?;
    std::fs::remove_dir_all(host.shoal_data())?;
    host.start_shoal()?;
    wait_for("the old containers to be removed", TIMEOUT, || {
        let all = host.docker(["ps", "--all", "--quiet"])?;
        require(!old.lines().any(|id| all.contains(id)), all)
    })?;
    host.docker(["rm", "bystander"])?;
    bed.wait_output(0, &["conflicts", "ls"], "pages.kept-", TIMEOUT)?;
    let names =
        bed.host(writer).docker(["volume", "ls", "--quiet", "--filter=name=pages.kept-"])?;
    wait_content(&bed, writer, names.trim(), "stopped")?;

    // The new node can create the network and receive the volume.
    let successor = format!("h{}", 3 - writer);
    bed.host(0).docker_by_shoal(["node", "update", "--availability=drain", &successor])?;
    bed.wait_running_on(&[writer], "wiki", 1, TIMEOUT)?;
    bed.done()
}
