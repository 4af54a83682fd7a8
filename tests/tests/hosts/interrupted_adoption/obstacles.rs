//! The way back and a restore refuse, before they stop anything, if the project runs elsewhere or Compose could not start it.

use std::fs;

use anyhow::Result;
use tests::{Testbed, secs, wait_for};

use crate::deploy::run_in_project;

/// The adoption keeps the container of `db`, which has a file of its own.
const COMPOSE: &str = "
services:
  db:
    image: shoal/busybox:1
    command: sh -c 'touch /own; exec sleep 1d'
    stop_signal: SIGKILL
    volumes: [./data:/data]
";
const PRUNED: &str = "services: {old: {image: shoal/busybox:1, command: sleep 1d, stop_signal: SIGKILL, volumes: [./old:/old]}}";
const WAY_BACK: &str = "shoal down -y --to-compose";
const WRITE: &str = "shoal exec shop_db sh -c 'echo new >/data/rows'";

fn run(bed: &Testbed, host: usize, script: &str, code: u8, text: &str) -> Result<()> {
    run_in_project(bed, bed.host(host), script, code, text)
}

fn on_engine(bed: &Testbed, host: usize, script: &str, text: &str) -> Result<()> {
    let engine = bed.host(host).engine().url();
    run(bed, host, &format!("export DOCKER_HOST={engine}; {script}"), 0, text)
}

fn adopt() -> Result<Testbed> {
    let bed = Testbed::cluster(3)?;
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    fs::write(directory.join("compose.override.yaml"), PRUNED)?;
    on_engine(&bed, 0, "mkdir data old; echo old | tee data/rows >old/rows; compose up -d", "")?;
    let target = "mkdir ../target; printf %032d 0 >../key; shoal backup target add nas $PWD/../target --key-file ../key";
    run(&bed, 0, target, 0, "")?;
    run(&bed, 0, "shoal deploy -y --adopt && shoal backup run --stack shop", 0, "shop_dir-data")?;
    run(&bed, 0, "rm compose.override.yaml; shoal deploy -y --prune", 0, "")?;
    bed.wait_copied("shop_dir-data", 1, secs(120))?;
    Ok(bed)
}

fn check_refusals(bed: &Testbed) -> Result<()> {
    on_engine(bed, 0, "docker run -d --name taken -p 8099:80 shoal/busybox:1 sleep 1d", "")?;
    for (addition, refusal) in [
        (
            "services: {db: {secrets: [key]}}\nsecrets: {key: {external: true}}",
            "secret key is external",
        ),
        (
            "services: {db: {networks: [proxy]}}\nnetworks: {proxy: {external: true}}",
            "network proxy",
        ),
        (
            "services: {db: {volumes: [\"nas:/nas\"]}}\nvolumes: {nas: {external: true}}",
            "volume nas",
        ),
        ("services: {db: {container_name: taken}}", "the name taken"),
        ("services: {db: {ports: [\"8099:80\"]}}", "used by container taken"),
        ("services: {new: {build: ./missing}}", "shop-new on this host first"),
    ] {
        fs::write(bed.directory().join("shop/compose.override.yaml"), addition)?;
        run(bed, 0, WAY_BACK, 1, refusal)?;
    }
    run(bed, 0, "rm compose.override.yaml", 0, "")?;
    let labels = "project=shop -l com.docker.compose.service=db -l com.docker.compose.oneoff=False";
    let rival = format!(
        "docker run -d --name rival -l com.docker.compose.{labels} shoal/busybox:1 sleep 1d"
    );
    on_engine(bed, 1, &rival, "")?;
    run(bed, 0, WAY_BACK, 1, "rival on h1")?;
    on_engine(bed, 1, "docker rm -f rival", "")?;
    run(bed, 0, "shoal exec db true", 0, "")
}

#[test]
fn compose_gets_the_current_data_or_nothing_changes() -> Result<()> {
    let mut bed = adopt()?;
    check_refusals(&bed)?;

    bed.partition(&[&[0], &[1, 2]])?;
    run(&bed, 0, WAY_BACK, 1, "only 1 of 3 hosts respond")?;
    wait_for("the failover", secs(300), || run(&bed, 1, WRITE, 0, ""))?;
    for command in
        [WAY_BACK, "shoal restore --stack shop -y", "shoal volume restore shop_dir-data --stop"]
    {
        run(&bed, 0, command, 1, "Nothing was changed")?;
    }
    bed.heal()?;
    bed.wait_members(&[0, 1, 2], secs(120))?;

    run(&bed, 0, WAY_BACK, 0, "save the stopped container shop-db-1")?;
    on_engine(&bed, 0, "docker run --rm $(docker images -q before-shoal) ls /own", "/own")?;
    on_engine(&bed, 0, "compose up -d && cat data/rows old/rows | xargs", "new old")?;
    run(&bed, 1, "shoal restore --stack shop -y", 1, "shop-db-1 on h0")?;
    bed.done()
}
