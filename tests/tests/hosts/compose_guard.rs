//! Compose cannot start a second writer beside a stack, and gets the project back without a loss of writes.
#![expect(clippy::print_stdout, reason = "progress of a long test")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::{Testbed, require, secs, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(120);
const RENAMED: &str = "sed 's/^  db:/  postgres:/' compose.yaml >renamed.yaml; compose -f renamed.yaml up -d postgres";
const NOTICE: &str = "shop-is-run-by-shoal";
const BLOCKED: &str = "shoal-runs-this-service";
/// Each start of a container leaves a line in its volume. The adoption keeps the container of `db`, which has a file of its own.
const COMPOSE: &str = r#"
services:
  db:
    image: shoal/busybox:1
    command: sh -c 'echo start >>/d/starts; touch /own; exec sleep 1d'
    stop_signal: SIGKILL
    restart: always
    volumes: ["data:/d"]
  queue:
    image: shoal/busybox:1
    container_name: rabbit
    command: sh -c 'echo start >>/d/starts; exec sleep 1d'
    stop_signal: SIGKILL
    volumes: ["jobs:/d"]
volumes: {data: {}, jobs: {}}
"#;

fn create_project(bed: &Testbed) -> Result<()> {
    fs::create_dir(bed.directory().join("shop"))?;
    Ok(fs::write(bed.directory().join("shop/compose.yaml"), COMPOSE)?)
}

fn run(bed: &Testbed, host: usize, script: &str, code: u8, text: &str) -> Result<()> {
    run_in_project(bed, bed.host(host), script, code, text)
}

/// Runs a script whose docker commands go to the host's engine instead of its node.
fn on_engine(bed: &Testbed, host: usize, script: &str, code: u8, text: &str) -> Result<()> {
    let engine = bed.host(host).engine().url();
    run(bed, host, &format!("export DOCKER_HOST={engine}; {script}"), code, text)
}

fn wait_guarded(bed: &Testbed, host: usize) -> Result<()> {
    wait_for("the placeholders", TIMEOUT, || {
        let filter = "--filter=label=shoal.anchor.placeholder";
        let listed =
            bed.host(host).docker(["ps", "-a", filter, "--format={{.Names}} {{.State}}"])?;
        let expected = ["shop-db-1 running", "rabbit running", "shop_db_1", NOTICE];
        require(expected.iter().all(|text| listed.contains(text)), listed)
    })
}

fn running_in_compose(bed: &Testbed, host: usize) -> Result<String> {
    bed.host(host).docker(["ps", "--filter=label=com.docker.compose.oneoff", "--quiet"])
}

#[test]
fn compose_starts_no_second_writer_on_any_host_until_it_gets_the_project_back() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    bed.shoal_up(1)?;
    create_project(&bed)?;
    on_engine(&bed, 0, "compose up -d", 0, "")?;
    run(
        &bed,
        0,
        "shoal deploy -y --adopt",
        0,
        "kept the stopped container shop-db-1-before-shoal",
    )?;
    wait_guarded(&bed, 0)?;
    run(&bed, 0, "docker exec rabbit cat /d/starts", 0, "start")?;

    println!("the container that the adoption has kept, while shoal is stopped and after a reboot");
    bed.host_mut(0).stop_shoal()?;
    bed.host_mut(0).stop_engine()?;
    bed.host_mut(0).start_engine()?;
    wait_guarded(&bed, 0)?;
    let read_starts = |bed: &Testbed| bed.host(0).read_volume_file("shop_data", "starts");
    let starts = read_starts(&bed)?;
    for (script, text) in [
        ("compose up -d", NOTICE),
        ("compose up -d db", BLOCKED),
        ("compose start db", BLOCKED),
        ("compose restart db", BLOCKED),
        ("compose up -d --force-recreate db", NOTICE),
        ("compose down --volumes; compose up -d db", NOTICE),
        ("compose up -d queue", NOTICE),
        ("compose --compatibility up -d db", NOTICE),
        ("docker system prune -f; compose up -d db", "already in use"),
    ] {
        on_engine(&bed, 0, script, 1, text)?;
        ensure!(running_in_compose(&bed, 0)?.trim().is_empty(), "{script} has started a container");
    }
    ensure!(read_starts(&bed)? == starts, "the volume was written");
    bed.host_mut(0).start_shoal()?;
    wait_guarded(&bed, 0)?;
    bed.wait_running("shop_db", 1, TIMEOUT)?;

    println!("a placeholder is removed, and a one-off container needs no name");
    for script in ["docker rm -f shop-db-1; compose up -d db", "compose run -d db", RENAMED] {
        on_engine(&bed, 0, &format!("{script}; true"), 0, "")?;
        wait_for("the container to end", TIMEOUT, || {
            let running = running_in_compose(&bed, 0)?;
            require(running.trim().is_empty(), running)
        })?;
        wait_guarded(&bed, 0)?;
    }

    println!("a host that joins later");
    let (token, first) = (bed.host(0).shoal(["token"])?, bed.host(0).endpoint(tests::shoal::PORT));
    bed.host_mut(1).shoal_settings().join(&first, token.trim());
    bed.host_mut(1).start_shoal()?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    wait_guarded(&bed, 1)?;
    on_engine(&bed, 1, "compose up -d", 1, NOTICE)?;

    println!("the way back");
    for host in 0..2 {
        on_engine(&bed, host, "compose down --remove-orphans", 0, "")?;
    }
    run(&bed, 0, "shoal down -y --to-compose", 0, "the data is in place")?;
    on_engine(
        &bed,
        0,
        "compose up -d && compose exec -T db cat /d/starts",
        0,
        "start\nstart\nstart",
    )?;
    for host in bed.hosts() {
        let left = host.docker(["ps", "-aq", "--filter=label=shoal.anchor.placeholder"])?;
        ensure!(left.trim().is_empty(), "{} still has placeholders", host.name());
    }
    bed.done()
}

#[test]
fn a_host_that_has_left_keeps_compose_from_starting_on_its_outdated_copy() -> Result<()> {
    let mut bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    run(&bed, 0, "shoal deploy -y", 0, "")?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    wait_guarded(&bed, 1)?;
    let process = bed.host(1).shoal_process().context("shoal is not running")?;
    bed.host(1).shoal(["leave"])?;
    wait_for("its process to exit", TIMEOUT, || require(!process.is_alive(), "alive"))?;
    on_engine(&bed, 1, "compose up -d", 1, NOTICE)?;
    bed.host_mut(1).start_shoal()?;
    on_engine(&bed, 1, "compose up -d", 1, NOTICE)?;
    bed.done()
}

#[test]
fn a_host_that_is_down_during_the_way_back_keeps_the_writes_that_only_it_has() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    create_project(&bed)?;
    run(&bed, 0, "shoal deploy -y", 0, "")?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    bed.wait_copied("shop_jobs", 1, TIMEOUT)?;
    let writer = bed.wait_host_of("shop_db", TIMEOUT)?;
    let survivor = (writer + 1) % 3;
    let task = bed.running("shop_db").first()?.1.id.clone();
    // Without its node, the task writes for some seconds, and nothing is replicated.
    bed.host_mut(writer).kill_shoal()?;
    bed.host(writer).exec(&task, "echo only >/d/last; sync")?;
    bed.crash(writer)?;
    wait_for("the failover", secs(300), || {
        run(&bed, survivor, "shoal exec shop_db true && shoal exec shop_queue true", 0, "")
    })?;
    run(&bed, survivor, "shoal down -y -p shop --to-compose", 0, "the data is in place")?;
    bed.restart(writer)?;
    wait_for("the conflict copy", TIMEOUT, || {
        let name = bed.host(writer).docker(["volume", "ls", "-qf", "name=shop_data.kept-"])?;
        let last = bed.host(writer).read_volume_file(name.trim(), "last")?;
        require(last.trim() == "only", last)
    })?;
    wait_for("its record", TIMEOUT, || {
        run(&bed, survivor, "shoal conflicts ls", 0, "shop_data.kept-")
    })?;
    bed.done()
}
