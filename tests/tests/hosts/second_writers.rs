//! Containers of another Compose project that write the replicated volume of a service: no task starts beside one, and its writes are kept.
#![expect(clippy::print_stdout, reason = "progress of a long test")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use tests::{Testbed, holds_for, require, secs, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(120);
const REASON: &str =
    "container copy-db-1 writes volume shop_data outside the service. Stop and remove";
const COMPOSE: &str = r#"
services:
  db:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    volumes: ["data:/d"]
volumes:
  data: {name: shop_data}
"#;

fn expect(bed: &Testbed, host: usize, script: &str, text: &str) -> Result<()> {
    run_in_project(bed, bed.host(host), script, 0, text)
}

fn eventually(bed: &Testbed, host: usize, script: &str, text: &str) -> Result<()> {
    wait_for(script, TIMEOUT, || expect(bed, host, script, text))
}

fn host_of_task(bed: &Testbed) -> usize {
    usize::from(bed.running_on(&[0], "shop_db").ids().is_empty())
}

/// Starts the file as another project on a host's engine, and appends a row to its data.
fn compose_up(bed: &Testbed, host: usize, row: &str) -> Result<()> {
    let engine = bed.host(host).engine().url();
    expect(bed, host, &format!("export DOCKER_HOST={engine}; compose -p copy up -d"), "")?;
    bed.host(host).exec("copy-db-1", &format!("echo {row} >>/d/rows")).map(drop)
}

/// Checks that the service waits for Compose's container on a host, and then removes that.
fn remove_awaited_container(bed: &Testbed, host: usize, service: &str) -> Result<()> {
    eventually(bed, host, &format!("shoal service ps --no-trunc {service}"), REASON)?;
    eventually(
        bed,
        host,
        "shoal status --format json",
        "container copy-db-1 writes volume shop_data",
    )?;
    ensure!(bed.running(service).ids().is_empty(), "{service} runs beside Compose");
    bed.host(host).docker(["rm", "-f", "copy-db-1"]).map(drop)
}

#[test]
fn a_task_waits_for_compose_on_any_host_and_keeps_its_writes() -> Result<()> {
    let mut bed = Testbed::cluster(2)?;
    fs::create_dir(bed.directory().join("shop"))?;
    let fails_over = "\n    deploy: {labels: {shoal.partition: available}}\nvolumes:";
    fs::write(
        bed.directory().join("shop/compose.yaml"),
        COMPOSE.replace("\nvolumes:", fails_over),
    )?;
    expect(&bed, 0, "shoal deploy -y", "")?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    let rows = "shoal exec shop_db cat /d/rows | xargs";
    for host in bed.hosts() {
        for flags in [
            "-v shop_data:/d:ro",
            "--name declared --label shoal.shares-volumes=true -v shop_data:/d",
        ] {
            let run = format!(
                "docker -H {} run -d {flags} shoal/busybox:1 sleep 1d",
                host.engine().url()
            );
            expect(&bed, host.index(), &run, "")?;
        }
    }

    println!("Compose starts while shoal is off, beside a reader and a declared writer");
    let (writer, tasks) = (host_of_task(&bed), bed.running("shop_db").ids());
    bed.host_mut(1 - writer).stop_shoal()?;
    bed.host_mut(writer).stop_shoal()?;
    for task in tasks {
        bed.host(writer).docker(["rm", "-f", &task])?;
    }
    compose_up(&bed, writer, "one")?;
    bed.host_mut(writer).start_shoal()?;
    bed.host_mut(1 - writer).start_shoal()?;
    remove_awaited_container(&bed, writer, "shop_db")?;
    eventually(&bed, writer, rows, "one")?;
    // Either host may have claimed the slot.
    let first = host_of_task(&bed);
    let second = 1 - first;

    println!("a job, which needs no promotion");
    compose_up(&bed, first, "two")?;
    let job = "shoal service create -d --name job --mode replicated-job \
               --mount source=shop_data,target=/d,volume-label=shoal.copies=1 shoal/busybox:1 true";
    expect(&bed, first, job, "")?;
    remove_awaited_container(&bed, first, "job")?;
    eventually(&bed, first, "shoal service ps job", "omplete")?;
    expect(&bed, first, "shoal service rm job", "")?;

    println!("a move away from Compose's container");
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    compose_up(&bed, first, "three")?;
    expect(&bed, first, &format!("docker node update --availability drain h{first}"), "")?;
    remove_awaited_container(&bed, first, "shop_db")?;
    eventually(&bed, second, rows, "one two three")?;
    expect(&bed, first, &format!("docker node update --availability active h{first}"), "")?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;

    println!("a failover to a standby on which Compose runs");
    bed.host(first).docker(["rm", "-f", "declared"])?;
    compose_up(&bed, first, "four")?;
    bed.crash(second)?;
    remove_awaited_container(&bed, first, "shop_db")?;
    bed.restart(second)?;
    eventually(&bed, first, rows, "one two three")?;
    let kept = wait_for("the conflict copy", TIMEOUT, || {
        let name = bed.host(first).docker(["volume", "ls", "-qf", "name=shop_data.kept-"])?;
        bed.host(first).read_volume_file(name.trim(), "rows")
    })?;
    ensure!(
        kept.split_whitespace().eq(["one", "two", "three", "four"]),
        "the conflict copy has {kept:?}"
    );
    bed.done()
}

#[test]
fn a_frozen_task_is_not_thawed_on_data_that_compose_has_changed() -> Result<()> {
    let mut bed = Testbed::cluster(1)?;
    fs::create_dir(bed.directory().join("shop"))?;
    let fenced = "    deploy: {labels: {shoal.partition: fenced}}\nvolumes:";
    let file = COMPOSE.replace("\nvolumes:", &format!("\n{fenced}"));
    fs::write(bed.directory().join("shop/compose.yaml"), file)?;
    expect(&bed, 0, "shoal deploy -y", "")?;
    let rows = "shoal exec shop_db cat /d/rows | xargs";
    expect(&bed, 0, "shoal exec shop_db sh -c 'echo zero >/d/rows'", "")?;
    let kill = |bed: &mut Testbed| bed.host_mut(0).kill_shoal();
    let freeze = |bed: &mut Testbed, end_shoal: &dyn Fn(&mut Testbed) -> Result<()>| {
        let task = bed.running("shop_db").first()?.1.id.clone();
        end_shoal(bed)?;
        let flag = bed.host(0).freeze_flag(&task);
        let is_frozen = || require(fs::read_to_string(&flag)?.trim() == "1", "it runs");
        wait_for("the freeze", TIMEOUT, is_frozen)?;
        // Changes in the first second count as the task's own.
        holds_for("the freeze", secs(2), is_frozen).map(|()| task)
    };

    println!("nothing has changed");
    let task = freeze(&mut bed, &kill)?;
    bed.host_mut(0).start_shoal()?;
    eventually(&bed, 0, rows, "zero")?;
    ensure!(bed.running("shop_db").ids() == [task].into(), "the task was replaced");

    println!("Compose still runs");
    let task = freeze(&mut bed, &kill)?;
    compose_up(&bed, 0, "one")?;
    bed.host_mut(0).start_shoal()?;
    remove_awaited_container(&bed, 0, "shop_db")?;
    eventually(&bed, 0, rows, "zero one")?;
    ensure!(!bed.running("shop_db").ids().contains(&task), "the task was thawed");

    println!("Compose has ended");
    let task = freeze(&mut bed, &kill)?;
    compose_up(&bed, 0, "two")?;
    bed.host(0).docker(["rm", "-f", "copy-db-1"])?;
    bed.host_mut(0).start_shoal()?;
    eventually(&bed, 0, rows, "zero one two")?;
    ensure!(!bed.running("shop_db").ids().contains(&task), "the task was thawed");

    println!("shoal has only hung");
    let shoal = bed.host(0).shoal_process().context("shoal has ended")?;
    let task = freeze(&mut bed, &|_| shoal.stop())?;
    compose_up(&bed, 0, "three")?;
    bed.host(0).docker(["rm", "-f", "copy-db-1"])?;
    shoal.signal(Signal::SIGCONT)?;
    eventually(&bed, 0, rows, "zero one two three")?;
    ensure!(!bed.running("shop_db").ids().contains(&task), "the task was thawed");
    bed.done()
}
