//! Writable directories of a Compose project, which become replicated volumes.

use std::fs;

use anyhow::Result;
use tests::Testbed;

use crate::deploy::run_in_project;

const COMPOSE: &str = r#"
name: shop
services:
  web:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    restart: always
    user: "1000"
    volumes: ["./data:/data", "./data/rows:/rows:ro", "./logs:/logs"]
    healthcheck: { test: "echo started >>/data/starts; test ! -e /data/broken", interval: 1s, retries: 1 }
    deploy: { update_config: { monitor: 1s } }
"#;
const CREATE_DATA: &str = "mkdir -m 700 data && echo first >data/rows && chown -R 1000 data";
const HAS_DATA: &str = "shoal exec web sh -c 'cat /rows && stat -c %u:%a /data' | xargs";
const IN_SYNC: &str = "for second in $(seq 60); do
    [ $(shoal volume ls | grep -c 'in sync') = 2 ] && exit; sleep 1; done; exit 1";

fn create_project(bed: &Testbed) -> Result<()> {
    let directory = bed.directory().join("shop");
    fs::create_dir(&directory)?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    run_in_project(bed, bed.host(0), CREATE_DATA, 0, "").map(drop)
}

#[test]
fn a_directory_is_filled_once_on_request_and_outlasts_the_stack() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    run("shoal deploy -y", 1, "--fill ./data")?;
    run("shoal deploy -y --fill date", 2, "date is not a directory")?;
    run("shoal deploy -y --fill data", 0, "./logs becomes volume shop_dir-logs")?;
    run(HAS_DATA, 0, "first 1000:700")?;
    run("shoal exec web sh -c 'echo second >>/data/rows'", 0, "")?;
    run("shoal deploy -y --fill data", 0, "")?;
    run("echo edit >data/rows; shoal deploy -y --fill data", 1, "filled only once")?;
    run("shoal deploy -y --ignore-files ./data && shoal deploy -y", 0, "stays as it is")?;
    run(IN_SYNC, 0, "")?;
    run("shoal down -y --volumes", 0, "keep volume shop_dir-data")?;
    let pin = format!("echo 'x-shoal: {{pin: {}}}' >pin.yaml", bed.host(0).name());
    let deploy_pinned =
        format!("{pin}; mkdir logs; cat compose.yaml >>pin.yaml; shoal deploy -y -f pin.yaml");
    run(&deploy_pinned, 1, "the data of ./data is in volume shop_dir-data")?;
    run("shoal down -y --volumes; shoal deploy -y", 0, "")?;
    run(HAS_DATA, 0, "first second 1000:700")?;
    run("shoal down -y && shoal volume rm --data -y shop_dir-data", 0, "")?;
    run("rm -r data/*; shoal deploy -y", 0, "./data is copied")?;
    run("shoal exec web stat -c %u:%a /data", 0, "1000:700")?;
    bed.done()
}

#[test]
fn an_adoption_moves_a_directory_and_a_failed_one_moves_it_back() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed)?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    let engine = bed.host(0).engine().url();
    let compose = |arguments: &str| format!("export DOCKER_HOST={engine}; compose {arguments}");
    run(&compose("up -d --wait"), 0, "")?;

    let other = "run -d --name other -v $PWD/data:/data shoal/busybox:1 sleep 1d";
    run(&format!("docker -H {engine} {other}; shoal deploy -y --adopt"), 1, "other writes ./data")?;
    run(&format!("docker -H {engine} rm -f other"), 0, "")?;

    run("touch data/broken; shoal deploy -y --adopt --timeout 10s", 1, "adoption was undone")?;
    run(&compose("exec -T web cat /data/rows && rm data/broken"), 0, "first")?;

    run("shoal deploy -y --adopt --timeout 60s", 0, "./data is moved into volume")?;
    run(HAS_DATA, 0, "first 1000:700")?;
    run(&compose("run --rm -T web true || echo refused"), 0, "refused")?;
    run(&compose("down; cat data"), 0, "shoal volume export shop_dir-data")?;
    run("shoal deploy -y -p second", 1, "the cluster has no data in second_dir-data")?;
    run(IN_SYNC, 0, "")?;
    run(&format!("shoal node drain --wait {}", bed.host(0).name()), 0, "")?;
    run("shoal deploy -y && shoal exec web sh -c 'echo second >>/data/rows'", 0, "")?;

    // The way back, as the marker describes it.
    let export = "rm $name && mkdir $name && shoal volume export shop_dir-$name | tar -C $name -xp --numeric-owner";
    run(&format!("shoal down -y && for name in data logs; do {export}; done"), 0, "")?;
    run(&compose("up -d --wait && compose exec -T web cat /rows | xargs"), 0, "first second")?;
    bed.done()
}
