//! Faults during an image transfer between hosts: the image still arrives, or the task reports why it cannot.

use std::io::Read;

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text};

use crate::images::{build_in, docker};

/// At 1 MB/s, a transfer lasts long enough to inject a fault in the middle, even on a machine that stalls for seconds.
const MEGABYTES: u64 = 14;
const SIZE: u64 = MEGABYTES * 1_000_000;
const TRANSFER_TIMEOUT: std::time::Duration = secs(90);

/// `rate` limits transfers, in MB/s.
fn bed(hosts: usize, rate: &str) -> Result<Testbed> {
    // Backups would copy images to more hosts than the tests intend.
    let flags = ["--image-rate", rate, "--backup-images", "false"].map(str::to_owned).to_vec();
    Testbed::cluster_with(Options { flags, disk_mib: Some(400), ..Options::current(hosts) })
}

/// Builds an image with an incompressible layer.
fn build_large(bed: &Testbed, name: &str) -> Result<()> {
    let dir = bed.directory().join("large");
    std::fs::create_dir_all(&dir)?;
    let mut noise = std::fs::File::open("/dev/urandom")?.take(SIZE);
    std::io::copy(&mut noise, &mut std::fs::File::create(dir.join("noise"))?)?;
    build_in(bed, 0, name, &dir)
}

fn create_on(bed: &Testbed, via: usize, host: usize, name: &str, image: &str) -> Result<()> {
    let line = format!(
        "service create --detach --stop-signal SIGKILL --name {name} --constraint node.hostname==h{host} {image}"
    );
    docker(bed, via, &line)?;
    Ok(())
}

/// Waits until a service's image is partly transferred and its task is in `state`. Returns the source host.
fn transfer_source(bed: &Testbed, via: usize, service: &str, state: &str) -> Result<usize> {
    wait_for("the image transfer to be in progress", TRANSFER_TIMEOUT, || {
        let line = format!(
            "service ps --no-trunc --format {{{{.CurrentState}}}}|{{{{.Error}}}} {service}"
        );
        let task_state = docker(bed, via, &line)?;
        // Preparing 3 seconds ago|"large:1 from h1: 5 of 26 MB"
        let (before, after) = task_state
            .split_once(": ")
            .filter(|_| task_state.starts_with(state))
            .with_context(|| task_state.clone())?;
        let received = after.split(' ').next().and_then(|number| number.parse::<u64>().ok());
        let from = before.rsplit('h').next().and_then(|number| number.parse::<usize>().ok());
        from.filter(|_| received.is_some_and(|received| (3..MEGABYTES).contains(&received)))
            .context(task_state)
    })
}

#[test]
fn transfer_fails_over_when_source_crashes_freezes_or_is_partitioned() -> Result<()> {
    let mut bed = bed(4, "1")?;
    build_large(&bed, "large:1")?;
    old_task_reports_update_waiting_for_image(&bed)?;
    create_on(&bed, 0, 2, "second", "large:1")?;
    let source = transfer_source(&bed, 2, "second", "Preparing")?;
    ensure!(source < 2, "h{source} does not have the image");
    bed.freeze(source)?;
    bed.wait_running_on(&[2], "second", 1, TRANSFER_TIMEOUT)?;
    bed.thaw(source)?;
    create_on(&bed, 2, 3, "third", "large:1")?;
    let source = transfer_source(&bed, 3, "third", "Preparing")?;
    let others: Vec<usize> = (0..4).filter(|host| *host != source).collect();
    bed.partition(&[&others, &[source]])?;
    let next = wait_for("another source", TRANSFER_TIMEOUT, || {
        let next = transfer_source(&bed, 3, "third", "Preparing")?;
        if next == source { bail!("h{next}") } else { Ok(next) }
    })?;
    bed.crash(next)?;
    bed.wait_running_on(&[3], "third", 1, TRANSFER_TIMEOUT)?;
    bed.done()
}

/// As a side effect, h1 receives the image.
fn old_task_reports_update_waiting_for_image(bed: &Testbed) -> Result<()> {
    create_on(bed, 0, 1, "first", &format!("{BUSYBOX} sleep 1000000"))?;
    bed.wait_running_on(&[1], "first", 1, TRANSFER_TIMEOUT)?;
    let old = bed.running("first").ids();
    docker(bed, 0, "service update --detach --image large:1 first")?;
    ensure!(transfer_source(bed, 2, "first", "Running")? == 0, "not from the builder");
    ensure!(bed.running("first").ids() == old, "the old task does not wait for the image");
    wait_for("the new task", TRANSFER_TIMEOUT, || {
        let now = bed.running("first");
        require(now.total() == 1 && now.ids() != old, now)
    })
}

#[test]
fn lost_image_is_reported_and_arrives_when_its_host_returns() -> Result<()> {
    let mut bed = bed(3, "1")?;
    build_large(&bed, "lost:1")?;
    create_on(&bed, 0, 1, "lost", "lost:1")?;
    let source = transfer_source(&bed, 1, "lost", "Preparing")?;
    ensure!(source == 0, "h{source} does not have the image");
    bed.crash(0)?;
    wait_for_text("No such image: lost:1", TRANSFER_TIMEOUT, || {
        docker(&bed, 1, "service ps --no-trunc --format {{.Error}} lost")
    })?;
    bed.host_mut(0).shoal_settings().flags = vec!["--backup-images=false".into()];
    bed.restart(0)?;
    bed.wait_running_on(&[1], "lost", 1, TRANSFER_TIMEOUT)?;
    bed.done()
}

#[test]
fn transfer_survives_full_disks_corruption_and_pruning() -> Result<()> {
    let bed = bed(3, "2")?;
    build_large(&bed, "hard:1")?;
    // The builder has no disk space to export the image.
    bed.host(0).fill_disk()?;
    create_on(&bed, 2, 1, "hard", "hard:1")?;
    wait_for_text("No such image: hard:1 (h0: the image does not fit", TRANSFER_TIMEOUT, || {
        docker(&bed, 1, "service ps --no-trunc --format {{.Error}} hard")
    })?;
    bed.host(0).free_disk()?;
    bed.wait_running_on(&[1], "hard", 1, TRANSFER_TIMEOUT)?;
    // A host that lost the image fetches it again, even without space to cache its layers.
    bed.host(1).fill_disk()?;
    let task =
        bed.host(1).docker(["ps", "-q", "--filter", "label=com.docker.swarm.service.name=hard"])?;
    bed.host(1).docker(["rm", "-f", task.trim()])?;
    bed.host(1).docker(["image", "prune", "-af"])?;
    bed.wait_running_on(&[1], "hard", 1, TRANSFER_TIMEOUT)?;
    bed.host(1).free_disk()?;
    corrupt_cached_layer(&bed)?;
    create_on(&bed, 0, 2, "again", "hard:1")?;
    transfer_source(&bed, 2, "again", "Preparing")?;
    bed.host(2).docker(["image", "prune", "-af"])?;
    bed.wait_running_on(&[2], "again", 1, TRANSFER_TIMEOUT)?;
    bed.done()
}

/// Corrupts the largest layer in the builder's layer cache.
fn corrupt_cached_layer(bed: &Testbed) -> Result<()> {
    let dir = bed.host(0).shoal_data().join("images");
    let mut files = std::fs::read_dir(&dir)?.collect::<Result<Vec<_>, _>>()?;
    files.sort_by_key(|file| file.metadata().map_or(0, |metadata| metadata.len()));
    let largest = files.pop().context("the layer cache is empty")?;
    let name = format!("images/{}", largest.file_name().to_string_lossy());
    bed.host(0).overwrite(&name, SIZE / 2, b"spoilt")
}
