//! An image is on its way between hosts, and something goes wrong: it arrives all the same, or it is said why not.

use std::io::Read;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, secs, wait_for};

use crate::images::{build_in, docker};

/// So that an image travels for seconds, and a fault strikes in the middle: megabytes a second, and of the image.
const RATE: &str = "4";
const SIZE: u64 = 24_000_000;
const ARRIVED: std::time::Duration = secs(90);

fn bed(hosts: usize) -> Result<Testbed> {
    // Backups would take images to further hosts than a test means to.
    let flags = ["--image-rate", RATE, "--backup-images", "false"].map(str::to_owned).to_vec();
    let mut bed = Testbed::with(Options { flags, disk_mib: Some(400), ..Options::hosts(hosts) })?;
    bed.shoal_up_all()?;
    Ok(bed)
}

/// An image with a layer that cannot be made smaller.
fn build_large(bed: &Testbed, name: &str) -> Result<()> {
    let folder = bed.directory().join("large");
    std::fs::create_dir_all(&folder)?;
    let mut noise = std::fs::File::open("/dev/urandom")?.take(SIZE);
    std::io::copy(&mut noise, &mut std::fs::File::create(folder.join("noise"))?)?;
    build_in(bed, 0, name, &folder)
}

fn create_on(bed: &Testbed, asked: usize, host: usize, name: &str, image: &str) -> Result<()> {
    let line = format!(
        "service create --detach --stop-signal SIGKILL --name {name} --constraint node.hostname==h{host} {image}"
    );
    docker(bed, asked, &line)?;
    Ok(())
}

/// From which host the image of a service comes, once a part of it has come; `state`: what its task does meanwhile.
fn comes_from(bed: &Testbed, asked: usize, service: &str, state: &str) -> Result<usize> {
    wait_for("the image to be on its way", ARRIVED, || {
        let line = format!(
            "service ps --no-trunc --format {{{{.CurrentState}}}}|{{{{.Error}}}} {service}"
        );
        let told = docker(bed, asked, &line).map_err(|error| format!("{error:#}"))?;
        // Preparing 3 seconds ago|"large:1 from h1: 5 of 26 MB"
        let (before, after) = told
            .split_once(": ")
            .filter(|_| told.starts_with(state))
            .ok_or_else(|| told.clone())?;
        let come = after.split(' ').next().and_then(|number| number.parse::<u64>().ok());
        let from = before.rsplit('h').next().and_then(|number| number.parse::<usize>().ok());
        from.filter(|_| come.is_some_and(|come| (3..24).contains(&come))).ok_or(told)
    })
    .map(|(from, _)| from)
}

#[test]
fn a_giver_that_is_lost_freezes_or_is_cut_off_is_followed_by_another() -> Result<()> {
    let mut bed = bed(4)?;
    build_large(&bed, "large:1")?;
    an_old_task_says_that_its_update_waits_for_the_image(&bed)?;
    create_on(&bed, 0, 2, "second", "large:1")?;
    let giver = comes_from(&bed, 2, "second", "Preparing")?;
    ensure!(giver < 2, "h{giver} had nothing to give");
    bed.freeze(giver)?;
    bed.wait_running_on(&[2], "second", 1, ARRIVED)?;
    bed.thaw(giver)?;
    create_on(&bed, 2, 3, "third", "large:1")?;
    let giver = comes_from(&bed, 3, "third", "Preparing")?;
    let others: Vec<usize> = (0..4).filter(|host| *host != giver).collect();
    bed.cut(&[&others, &[giver]])?;
    let (next, _) = wait_for("another giver", ARRIVED, || {
        let next = comes_from(&bed, 3, "third", "Preparing").map_err(|e| format!("{e:#}"))?;
        if next == giver { Err(format!("h{next}")) } else { Ok(next) }
    })?;
    bed.crash(next)?;
    bed.wait_running_on(&[3], "third", 1, ARRIVED)?;
    bed.done()
}

/// The first host gets it so.
fn an_old_task_says_that_its_update_waits_for_the_image(bed: &Testbed) -> Result<()> {
    create_on(bed, 0, 1, "first", &format!("{BUSYBOX} sleep 1000000"))?;
    bed.wait_running_on(&[1], "first", 1, ARRIVED)?;
    let old = bed.running("first").ids();
    docker(bed, 0, "service update --detach --image large:1 first")?;
    ensure!(comes_from(bed, 2, "first", "Running")? == 0, "not from the builder");
    ensure!(bed.running("first").ids() == old, "the old task does not wait for the image");
    wait_for("the new task", ARRIVED, || {
        let now = bed.running("first");
        if now.total() == 1 && now.ids() != old { Ok(()) } else { Err(now.to_string()) }
    })?;
    Ok(())
}

#[test]
fn an_image_that_nobody_has_any_more_is_named_and_comes_with_its_host() -> Result<()> {
    let mut bed = bed(3)?;
    build_large(&bed, "lost:1")?;
    create_on(&bed, 0, 1, "lost", "lost:1")?;
    let giver = comes_from(&bed, 1, "lost", "Preparing")?;
    ensure!(giver == 0, "h{giver} had nothing to give");
    bed.crash(0)?;
    wait_for("the reason", ARRIVED, || {
        let said = docker(&bed, 1, "service ps --no-trunc --format {{.Error}} lost");
        let said = said.map_err(|error| format!("{error:#}"))?;
        if said.contains("No such image: lost:1") { Ok(()) } else { Err(said) }
    })?;
    bed.restart(0)?;
    bed.wait_running_on(&[1], "lost", 1, ARRIVED)?;
    bed.done()
}

#[test]
fn full_disks_spoilt_files_and_pruning_keep_no_image_away() -> Result<()> {
    let bed = bed(3)?;
    build_large(&bed, "hard:1")?;
    // The builder has no room to make it ready for others.
    bed.host(0).fill_disk()?;
    create_on(&bed, 2, 1, "hard", "hard:1")?;
    wait_for("the reason", ARRIVED, || {
        let said = docker(&bed, 1, "service ps --no-trunc --format {{.Error}} hard");
        let said = said.map_err(|error| format!("{error:#}"))?;
        if said.contains("No such image: hard:1 (h0: ") { Ok(()) } else { Err(said) }
    })?;
    bed.host(0).free_disk()?;
    bed.wait_running_on(&[1], "hard", 1, ARRIVED)?;
    // Nothing can be kept for others on the host that lost the image and gets it again.
    bed.host(1).fill_disk()?;
    let task =
        bed.host(1).docker(["ps", "-q", "--filter", "label=com.docker.swarm.service.name=hard"])?;
    bed.host(1).docker(["rm", "-f", task.trim()])?;
    bed.host(1).docker(["image", "prune", "-af"])?;
    bed.wait_running_on(&[1], "hard", 1, ARRIVED)?;
    bed.host(1).free_disk()?;
    spoil(&bed)?;
    create_on(&bed, 0, 2, "again", "hard:1")?;
    comes_from(&bed, 0, "again", "Preparing")?;
    bed.host(2).docker(["image", "prune", "-af"])?;
    bed.wait_running_on(&[2], "again", 1, ARRIVED)?;
    bed.done()
}

/// Other bytes stand in the layer that the builder keeps for others.
fn spoil(bed: &Testbed) -> Result<()> {
    let folder = bed.host(0).shoal_data().join("images");
    let mut files = std::fs::read_dir(&folder)?.collect::<Result<Vec<_>, _>>()?;
    files.sort_by_key(|file| file.metadata().map_or(0, |metadata| metadata.len()));
    let largest = files.pop().context("nothing is kept for others")?;
    let name = format!("images/{}", largest.file_name().to_string_lossy());
    bed.host(0).overwrite(&name, SIZE / 2, b"spoilt")
}
