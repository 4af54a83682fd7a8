//! Images without a registry: an image built on one host runs on all hosts.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, run, secs, wait_for, wait_for_text};

const TRANSFER_TIMEOUT: std::time::Duration = secs(120);

#[test]
fn locally_built_image_runs_on_all_hosts() -> Result<()> {
    // Images travel between two containerd stores, and from there to a classic one.
    let mut bed = Testbed::cluster_with(Options { current_hosts: 2, ..Options::hosts(3) })?;
    build(&bed, 0, "app:dev", "first")?;
    docker(
        &bed,
        0,
        "service create --detach --stop-signal SIGKILL --name app --replicas 3 --replicas-max-per-node 1 app:dev",
    )?;
    bed.wait_running("app", 3, TRANSFER_TIMEOUT)?;
    assert_build(&bed, "app", "first")?;
    update_deploys_a_newer_build(&bed)?;
    same_tag_on_another_host_is_not_used(&bed)?;
    unsupported_platform_stays_pending(&bed)?;
    receiver_serves_image_to_other_hosts(&mut bed)?;
    unused_image_is_removed_after_its_expiry(&mut bed)?;
    bed.done()
}

#[test]
fn a_standby_keeps_its_image_and_a_drain_loads_one_before_it_stops_a_task() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    build(&bed, 0, "db:1", "data")?;
    build(&bed, 0, "once:1", "once")?;
    docker(&bed, 0, "node update --availability pause h1")?;
    // It stops before it moves too, but has no standby.
    docker(
        &bed,
        0,
        "service create --detach --stop-signal SIGKILL --name once --restart-condition none once:1",
    )?;
    bed.wait_running_on(&[0], "once", 1, TRANSFER_TIMEOUT)?;
    docker(
        &bed,
        0,
        "service create --detach --stop-signal SIGKILL --name db --label shoal.partition=available --mount type=volume,source=data,target=/data,volume-label=shoal.copies=1 db:1",
    )?;
    bed.wait_running_on(&[0], "db", 1, TRANSFER_TIMEOUT)?;
    docker(&bed, 0, "node update --availability active h1")?;
    bed.wait_copied("data", 1, TRANSFER_TIMEOUT)?;
    wait_for("the standby to load the image", TRANSFER_TIMEOUT, || {
        let found = bed.host(1).docker(["images", "--quiet", "cluster.shoal/db"])?;
        require(!found.is_empty(), found)
    })?;
    docker(&bed, 0, "node update --availability drain h0")?;
    bed.wait_running_on(&[1], "once", 1, TRANSFER_TIMEOUT)?;
    bed.wait_running_on(&[1], "db", 1, TRANSFER_TIMEOUT)?;
    let last_event = |host: usize, filter: &str| -> Result<u64> {
        let line =
            format!("events --since 1h --until 0s --format {{{{.TimeNano}}}} --filter {filter}");
        let times = bed.host(host).docker_with(&Vec::from_iter(line.split(' ')))?;
        Ok(times.lines().last().unwrap_or_default().parse()?)
    };
    let stopped = last_event(0, "event=die --filter label=com.docker.swarm.service.name=once")?;
    ensure!(last_event(1, "event=tag")? < stopped, "the task stopped first");
    bed.done()
}

fn update_deploys_a_newer_build(bed: &Testbed) -> Result<()> {
    build(bed, 0, "app:dev", "second")?;
    docker(bed, 0, "service update --detach --force --image app:dev app")?;
    wait_for("the second build on all hosts", TRANSFER_TIMEOUT, || {
        assert_build(bed, "app", "second")
    })?;
    bed.wait_running("app", 3, TRANSFER_TIMEOUT)
}

fn same_tag_on_another_host_is_not_used(bed: &Testbed) -> Result<()> {
    build(bed, 1, "same:1", "mine")?;
    build(bed, 2, "same:1", "another")?;
    docker(
        bed,
        1,
        "service create --detach --stop-signal SIGKILL --name same --replicas 3 --replicas-max-per-node 1 same:1",
    )?;
    bed.wait_running("same", 3, TRANSFER_TIMEOUT)?;
    assert_build(bed, "same", "mine")?;
    // The other host's local tag still points to its own image.
    let theirs = bed.host(2).docker(["run", "--rm", "same:1", "cat", "/word"])?;
    ensure!(theirs == "another", "{theirs}");
    docker(bed, 1, "service rm same")?;
    Ok(())
}

/// An image for another architecture is not transferred, and the service reports why it is pending.
fn unsupported_platform_stays_pending(bed: &Testbed) -> Result<()> {
    let dir = bed.directory().join("other");
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("word"), "other")?;
    std::fs::write(dir.join("Dockerfile"), "FROM scratch\nCOPY word /word\n")?;
    let other = if cfg!(target_arch = "aarch64") { "amd64" } else { "arm64" };
    let line = format!("build --quiet --platform linux/{other} --tag other:1 {}", dir.display());
    docker(bed, 0, &line)?;
    docker(bed, 0, "service create --detach --name other other:1 sleep 1d")?;
    wait_for_text("unsupported platform", TRANSFER_TIMEOUT, || {
        docker(bed, 1, "service ps --no-trunc other")
    })?;
    for host in [1, 2] {
        let here = bed.host(host).docker(["images", "--quiet", "cluster.shoal/other"])?;
        ensure!(here.is_empty(), "h{host} got an image that it cannot run: {here}");
    }
    docker(bed, 0, "service rm other")?;
    Ok(())
}

fn receiver_serves_image_to_other_hosts(bed: &mut Testbed) -> Result<()> {
    build(bed, 0, "moves:1", "moved")?;
    docker(
        bed,
        0,
        "service create --detach --stop-signal SIGKILL --name moves --constraint node.hostname==h1 moves:1",
    )?;
    bed.wait_running_on(&[1], "moves", 1, TRANSFER_TIMEOUT)?;
    bed.wait_output(2, &["service", "ls"], "moves", TRANSFER_TIMEOUT)?;
    // The builder crashes, so the image must come from h1.
    bed.crash(0)?;
    docker(
        bed,
        2,
        "service update --detach --constraint-rm node.hostname==h1 --constraint-add node.hostname==h2 moves",
    )?;
    bed.wait_running_on(&[2], "moves", 1, TRANSFER_TIMEOUT)
}

/// Shortens the expiry instead of advancing the clock, because a node looks for no unused images while it syncs after a jump.
fn unused_image_is_removed_after_its_expiry(bed: &mut Testbed) -> Result<()> {
    let kept = bed.host(2).docker(["images", "--quiet", "cluster.shoal/same"])?;
    ensure!(!kept.is_empty(), "the image was removed too early");
    let host = bed.host_mut(2);
    host.stop_shoal()?;
    host.shoal_settings().flags.push("--image-expiry=2s".to_owned());
    host.start_shoal()?;
    let host = bed.host(2);
    let from_members =
        |name: &str| host.docker(["images", "--quiet", &format!("cluster.shoal/{name}")]);
    wait_for("the image to be removed", TRANSFER_TIMEOUT, || {
        let left = from_members("same")?;
        require(left.is_empty(), left)
    })?;
    ensure!(!from_members("moves")?.is_empty(), "an image in use was removed");
    ensure!(
        !host.docker(["images", "--quiet", "same:1"])?.is_empty(),
        "a locally built image was removed"
    );
    Ok(())
}

/// Builds an image whose file `/word` contains `word`.
pub(crate) fn build(bed: &Testbed, host: usize, name: &str, word: &str) -> Result<()> {
    let dir = bed.directory().join(format!("build-{host}-{word}"));
    std::fs::create_dir_all(&dir)?;
    std::fs::write(dir.join("word"), word)?;
    build_in(bed, host, name, &dir)
}

/// Builds an image that contains all files in `dir`.
pub(crate) fn build_in(bed: &Testbed, host: usize, name: &str, dir: &Path) -> Result<()> {
    let file = format!("FROM {BUSYBOX}\nCOPY * /\nCMD [\"sleep\", \"1000000\"]\n");
    std::fs::write(dir.join("Dockerfile"), file)?;
    docker(bed, host, &format!("build --quiet --tag {name} {}", dir.display()))?;
    Ok(())
}

/// Runs the docker CLI against shoal on a host.
pub(crate) fn docker(bed: &Testbed, host: usize, line: &str) -> Result<String> {
    let mut command = Command::new("docker");
    // Use the engine's legacy builder, since BuildKit is not installed everywhere.
    command.env("DOCKER_BUILDKIT", "0");
    command.args(["-H", &bed.host(host).shoal_api().url()]).args(line.split(' '));
    run::succeed(&mut command, b"", secs(120))
}

/// Checks that every running host has a replica, and that all replicas run the build marked `word`.
fn assert_build(bed: &Testbed, service: &str, word: &str) -> Result<()> {
    for host in bed.running_hosts().into_iter().map(|index| bed.host(index)) {
        let filter = format!("label=com.docker.swarm.service.name={service}");
        let ids = host.docker(["ps", "-q", "--filter", &filter])?;
        ensure!(!ids.is_empty(), "{} runs no replica", host.name());
        for id in ids.split_whitespace() {
            let output = host.docker(["exec", id, "cat", "/word"])?;
            ensure!(output == word, "{} runs the build marked {output}", host.name());
        }
    }
    Ok(())
}
