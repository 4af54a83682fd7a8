//! `bench reconnects`: how long applications with stock settings are down after the crash of a host.
//!
//! PostgreSQL and an MQTT subscriber stay on h0. A worker, which nearly always holds a row lock, and the broker run on h1 or h2.

use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use tests::postgres::POSTGRES;
use tests::watch::now;
use tests::{Options, Testbed, recipe_image, require, secs, wait_for, words};

use crate::support::{Setup, median};

const TIMEOUT: Duration = secs(300);
const MQTT_IMAGE: &str = "shoal/mosquitto:1";
const WORKER: &str = r"printf '%s\n' 'begin;' 'update counter set value = value + 1;' '\sleep 50 ms' \
    'insert into commits values (clock_timestamp());' 'commit;' >/script
while :; do pgbench -n -c 3 -T 86400 -f /script; sleep 0.5; done";
/// Each message has the time at which the container has started.
const BROKER: &str = r"started=$(busybox sh -c 'echo $EPOCHREALTIME')
printf 'listener 1883\nallow_anonymous true\nuser root\n' >/conf
while :; do mosquitto_pub -t ticks -m $started; sleep 0.1; done & exec mosquitto -c /conf";
const SUBSCRIBER: &str =
    "while :; do mosquitto_sub -h broker -t ticks -F '%U %p' >>/heard; sleep 0.5; done";

/// Measure when a replaced worker commits again, and when a subscriber hears from a replaced broker
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The number of crashes of each
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    crashes: u32,
}

pub(crate) fn run(Arguments { crashes }: Arguments, setup: &Setup) -> Result<()> {
    let flags = vec!["--backup-images=false".to_owned(), "--rebalance=false".to_owned()];
    let mut bed = Testbed::with(Options { flags, ..setup.options(3) })?;
    (POSTGRES.load_image)(&bed)?;
    recipe_image::load_base(&bed, bed.hosts(), MQTT_IMAGE, &["mosquitto", "mosquitto-clients"])?;
    bed.shoal_up_all()?;
    let docker =
        |line: &str, values: &[&str]| bed.host(0).docker_by_shoal_with(&words(line, values));
    docker("network create --driver overlay shop", &[])?;
    let create = "service create --detach --network shop --constraint node.hostname";
    docker(&format!("{create}==h0 --name db --env LISTEN=0.0.0.0 {{}}"), &[POSTGRES.image])?;
    let client = "--env PGHOST=db --env PGUSER=postgres";
    docker(
        &format!("{create}!=h0 --name worker {client} {{}} sh -c {{}}"),
        &[POSTGRES.image, WORKER],
    )?;
    docker(&format!("{create}!=h0 --name broker {{}} sh -c {{}}"), &[MQTT_IMAGE, BROKER])?;
    docker(&format!("{create}==h0 --name subscriber {{}} sh -c {{}}"), &[MQTT_IMAGE, SUBSCRIBER])?;
    let tables = "create table counter as select 0 as value; create table commits (at timestamptz)";
    wait_for("the tables", TIMEOUT, || query(&bed, tables))?;

    let (mut commits, mut messages) = (Vec::new(), Vec::new());
    for _ in 0..crashes {
        wait_for_commit(&bed, now())?;
        let (host, crashed) = (bed.wait_host_of("worker", TIMEOUT)?, now());
        bed.crash(host)?;
        commits.push(wait_for_commit(&bed, now())? - crashed.as_secs_f64());
        restart(&mut bed, host)?;

        run_in(&bed, "subscriber", ": >/heard")?;
        wait_for_message(&bed, 0.0)?;
        let (host, crashed) = (bed.wait_host_of("broker", TIMEOUT)?, now());
        bed.crash(host)?;
        messages.push(wait_for_message(&bed, crashed.as_secs_f64())?);
        restart(&mut bed, host)?;
    }
    for (name, seconds) in [
        ("from the crash to the worker's next commit", commits),
        ("from the broker's start to the subscriber's next message", messages),
    ] {
        let max = seconds.iter().copied().fold(0.0, f64::max);
        println!("{name}: median {:.1} s, maximum {max:.1} s", median(seconds.into_iter()));
    }
    bed.done()
}

fn restart(bed: &mut Testbed, host: usize) -> Result<()> {
    bed.restart(host)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_initial_sync()?;
    bed.wait_settled()
}

fn run_in(bed: &Testbed, service: &str, script: &str) -> Result<String> {
    bed.host(0).exec(&bed.running(service).first()?.1.id, script)
}

fn query(bed: &Testbed, sql: &str) -> Result<String> {
    run_in(bed, "db", &format!("psql -h /tmp -U postgres -XAtq -v ON_ERROR_STOP=1 -c '{sql}'"))
}

/// Returns the time of the first commit after `since`.
fn wait_for_commit(bed: &Testbed, since: Duration) -> Result<f64> {
    let sql = format!(
        "select extract(epoch from min(at)) from commits where at > to_timestamp({})",
        since.as_secs_f64()
    );
    wait_for("a commit", TIMEOUT, || Ok(query(bed, &sql)?.trim().parse()?))
}

/// Returns how long the first message of a broker that has started after `since` has taken.
fn wait_for_message(bed: &Testbed, since: f64) -> Result<f64> {
    let script = format!("awk '$2 + 0 > {since} {{ print $1 - $2; exit }}' /heard");
    wait_for("a message", TIMEOUT, || {
        let output = run_in(bed, "subscriber", &script)?;
        require(!output.trim().is_empty(), "none yet")?;
        output.trim().parse().context(output.clone())
    })
}
