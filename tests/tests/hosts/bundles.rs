//! An application syncs each file before it records it in the database of another service. Whatever happens to the stack, every
//! recorded file has to exist.
#![expect(clippy::print_stdout, reason = "a long test shows its progress")]

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tests::{Testbed, require, secs, wait_for};

use crate::deploy::run_in_project;
use crate::example::wait_volume_replicated;

const TIMEOUT: Duration = secs(180);
const CRASHES: usize = 20;
const HOSTS: [usize; 3] = [0, 1, 2];

/// No name is used twice, so a later file cannot stand in for a lost one. `web` notes each row that `db` has confirmed.
const COMPOSE: &str = r#"
services:
  db:
    image: shoal/busybox:1
    command: [nc, -ll, -p, "5432", -e, sh, -c, 'read name && echo $$name >>/data/rows && sync /data/rows /data && echo stored']
    stop_signal: SIGKILL
    restart: always
    volumes: ["rows:/data"]
    deploy: { placement: { constraints: ["node.hostname in (${DB_HOSTS:-h0,h1,h2})"] } }
  web:
    image: shoal/busybox:1
    command:
      - sh
      - -c
      - |
        while sleep 0.1; do
          name=$$(cat /proc/sys/kernel/random/uuid)
          echo photo >/data/$$name && sync /data/$$name /data &&
            echo $$name | nc -w 2 db 5432 | grep -q stored && echo $$name >>/data/confirmed
        done
    stop_signal: SIGKILL
    restart: always
    volumes: ["uploads:/data"]
    depends_on: [db]
    deploy: { placement: { constraints: ["node.hostname in (${WEB_HOSTS:-h0,h1,h2})"] } }
volumes:
  rows:
  uploads:
"#;

/// A later deploy adds this service, which fills its new volume at once.
const SEARCH: &str = r#"
services:
  search:
    image: shoal/busybox:1
    command: [sh, -c, '[ -e /data/index ] || { head -c 40000000 /dev/urandom >/data/index; md5sum /data/index >/data/sum; sync; }; sleep 1d']
    stop_signal: SIGKILL
    volumes: ["index:/data"]
volumes:
  index:
"#;

#[test]
fn a_volume_that_is_added_to_a_running_stack_fails_over_with_it() -> Result<()> {
    let mut bed = Testbed::cluster(HOSTS.len())?;
    let project = bed.directory().join("shop");
    fs::create_dir(&project)?;
    fs::write(project.join("compose.yaml"), COMPOSE)?;
    run(&bed, "shoal deploy -y", "+ bundle: db and web run on one host")?;
    wait_volume_replicated(&bed, "shop_db", "shop_rows")?;
    let database = bed.running("shop_db").ids();
    fs::write(project.join("compose.override.yaml"), SEARCH)?;
    run(&bed, "shoal deploy -y", "1 to create")?;
    let check = "md5sum -c /data/sum";
    read_names(&bed, "shop_search", check)?;
    ensure!(bed.running("shop_db").ids() == database, "the deploy has restarted the database");
    let written = Instant::now();
    wait_for("a round after the index was written", TIMEOUT, || {
        let (waited, volumes) = (written.elapsed(), bed.host(0).shoal_json(["volume", "ls"])?);
        let age = volumes[0]["copies"][0]["age_ms"].as_u64().context("no copy")?;
        require(Duration::from_millis(age) + secs(1) < waited, volumes.to_string())
    })?;
    let sum = read_names(&bed, "shop_search", "cat /data/sum")?;
    crash_and_check(&mut bed, "shop")?;
    read_names(&bed, "shop_search", check)?;
    ensure!(read_names(&bed, "shop_search", "cat /data/sum")? == sum, "the index was lost");
    bed.done()
}

#[test]
fn every_recorded_file_outlasts_twenty_crashes_and_a_join() -> Result<()> {
    let mut bed = Testbed::cluster(HOSTS.len())?;
    fs::create_dir(bed.directory().join("shop"))?;
    fs::write(bed.directory().join("shop/compose.yaml"), COMPOSE)?;
    run(&bed, "shoal deploy -y", "+ bundle: db and web run on one host")?;
    for crash in 1..=CRASHES {
        println!("crash {crash}: {} rows have their files", crash_and_check(&mut bed, "shop")?);
    }
    run(&bed, "shoal diff", "up to date")?;
    run(&bed, "shoal down -y", "")?;

    let apart = "export COMPOSE_PROJECT_NAME=apart";
    run(&bed, &format!("{apart} DB_HOSTS=h0 WEB_HOSTS=h1; shoal deploy -y"), "is not one state")?;
    run(&bed, &format!("{apart}; shoal deploy -y"), "add `x-shoal: {bundle: true}`")?;
    wait_for_more_rows(&bed, "apart")?;
    ensure!(bed.wait_host_of("apart_web", TIMEOUT)? == 1, "a deploy without the entry moved web");
    let database = bed.running("apart_db").ids();
    let entry = "echo 'x-shoal: {bundle: true}' >>compose.yaml";
    run(&bed, &format!("{apart}; {entry}; shoal deploy -y"), "from h1 to h0 without loss")?;
    wait_for("the volumes to be one bundle", TIMEOUT, || {
        let volumes = bed.host(0).shoal_json(["volume", "ls"])?;
        let mut all = volumes.as_array().into_iter().flatten();
        let uploads = all.find(|volume| volume["name"] == "apart_uploads").context("no volume")?;
        require(uploads["owner"] == "apart_db" && uploads["host"] == "h0", uploads.to_string())
    })?;
    wait_for_more_rows(&bed, "apart")?;
    ensure!(bed.running("apart_db").ids() == database, "the join has restarted the database");
    let confirmed = read_names(&bed, "apart_web", "cat /data/confirmed")?;
    ensure!(confirmed.is_subset(&check_files(&bed, "apart")?), "the join has lost rows");
    crash_and_check(&mut bed, "apart")?;
    bed.done()
}

fn run(bed: &Testbed, script: &str, text: &str) -> Result<()> {
    run_in_project(bed, bed.host(0), script, 0, text)
}

/// Crashes the stack's host while the application writes, and starts it again after the failover. Returns the number of rows.
fn crash_and_check(bed: &mut Testbed, stack: &str) -> Result<usize> {
    let (db, web) = (format!("{stack}_db"), format!("{stack}_web"));
    let replicated = wait_for_more_rows(bed, stack)?;
    wait_volume_replicated(bed, &db, &format!("{stack}_rows"))?;
    bed.wait_settled()?;
    wait_for_more_rows(bed, stack)?;
    let host = bed.wait_host_of(&db, TIMEOUT)?;
    ensure!(bed.wait_host_of(&web, TIMEOUT)? == host, "the services run on two hosts");
    bed.crash(host)?;
    wait_for_more_rows(bed, stack)?;
    let rows = check_files(bed, stack)?;
    ensure!(replicated.is_subset(&rows), "the failover has lost rows that were replicated");
    bed.restart(host)?;
    bed.wait_members(&HOSTS, TIMEOUT)?;
    Ok(rows.len())
}

/// Returns the rows. They are read before the files, which are written first.
fn check_files(bed: &Testbed, stack: &str) -> Result<BTreeSet<String>> {
    let rows = read_rows(bed, stack)?;
    let files = read_names(bed, &format!("{stack}_web"), "find /data -size +0 | cut -d/ -f3")?;
    let missing = rows.difference(&files).count();
    ensure!(missing == 0, "{missing} of {} rows refer to files that do not exist", rows.len());
    Ok(rows)
}

fn wait_for_more_rows(bed: &Testbed, stack: &str) -> Result<BTreeSet<String>> {
    let before = read_rows(bed, stack)?.len();
    wait_for("the application to record files", TIMEOUT, || {
        let rows = read_rows(bed, stack)?;
        require(rows.len() >= before + 5, format!("{} rows", rows.len()))?;
        Ok(rows)
    })
}

fn read_rows(bed: &Testbed, stack: &str) -> Result<BTreeSet<String>> {
    read_names(bed, &format!("{stack}_db"), "cat /data/rows")
}

/// Repeats a script until it succeeds in the service's container, which may be frozen or not yet started.
fn read_names(bed: &Testbed, service: &str, script: &str) -> Result<BTreeSet<String>> {
    wait_for(&format!("`{script}` to succeed in {service}"), TIMEOUT, || {
        let running = bed.running(service);
        let (host, container) = running.first()?;
        let output = bed.host(host).exec(&container.id, script)?;
        Ok(output.split_whitespace().map(str::to_owned).collect())
    })
}
