//! PostgreSQL in containers, under load, and what its data must say whatever happened to its host.
//!
//! The image is made of this machine's own programs (Debian's package `postgresql`). The container starts its clients,
//! too, so that they are there again wherever it is started. They play `pgbench`: each transaction adds one amount to
//! an account, a teller and a branch, and writes it down in a history.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::bed::Testbed;
use crate::database::{Database, Program};
use crate::packed::Packed;

const IMAGE: &str = "shoal/postgres:1";

/// With clients of its own: as many transactions a second as the variable `RATE` says, none without it.
pub static POSTGRES: Program = Program {
    image: IMAGE,
    load_image,
    volumes: &[("db", "/data")],
    rate: 50,
    user: "postgres",
    client: &["psql", "-h", "/tmp", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c"],
    history: "pgbench_history",
    // The container's time zone is that of all clocks here.
    seconds: "extract(epoch from mtime::timestamptz)",
    fill,
    check,
};

/// A folder that was not finished is made anew: `ready` comes last.
const START: &str = r#"#!/bin/sh
as_postgres() { su -s /bin/sh postgres -c "$*"; }
chmod 1777 /tmp; mkdir -p /data/pg && chown postgres /data/pg && chmod 700 /data/pg || exit 1
if ! [ -e /data/pg/ready ]; then
    rm -rf /data/pg/*
    as_postgres initdb -D /data/pg --locale=C -E UTF8 -A trust && as_postgres touch /data/pg/ready || exit 1
fi
[ -z "$RATE" ] || while :; do
    as_postgres pgbench -n -h /tmp -c 4 -j 2 -R "$RATE" -T 86400 >/dev/null 2>&1
    sleep 0.1
done &
[ -z "$RATE" ] || while :; do
    while echo "insert into pgbench_history (delta, mtime) values (0, clock_timestamp())
        returning extract(epoch from mtime::timestamptz);"; do usleep 50000; done |
        psql -U postgres -h /tmp -XAtq -v ON_ERROR_STOP=1 >>/log/acknowledged 2>/dev/null
    sleep 0.1
done &
exec su -s /bin/sh postgres -c 'exec postgres -D /data/pg -k /tmp -c listen_addresses= -c jit=off -c max_wal_size=512MB'
"#;

/// Where Debian has the newest of them.
fn programs() -> Result<PathBuf> {
    let all = fs::read_dir("/usr/lib/postgresql").context("apt-get install postgresql")?;
    let version = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u32>().ok();
    let newest = all.flatten().map(|one| one.path()).max_by_key(version);
    Ok(newest.context("apt-get install postgresql")?.join("bin"))
}

fn load_image(bed: &Testbed) -> Result<()> {
    let programs = programs()?;
    let home = programs.parent().context("programs without a folder")?;
    let version = home.file_name().context("programs without a version")?;
    let mut all: BTreeSet<PathBuf> = ["postgres", "initdb", "psql", "pgbench", "pg_amcheck"]
        .map(|name| programs.join(name))
        .into();
    let opened = ["amcheck.so", "dict_snowball.so", "plpgsql.so"];
    all.extend(opened.map(|name| home.join("lib").join(name)));
    let data = [Path::new("/usr/share/postgresql").join(version), "/usr/share/zoneinfo/UTC".into()];
    // Engines that stop it by SIGTERM would wait for its clients.
    let lines = format!("ENV PATH=/bin:{}\nSTOPSIGNAL SIGINT", programs.display());
    Packed { name: IMAGE, programs: all, data: data.into(), start: START, lines }.load(bed)
}

/// Some 15 MB for each unit of pgbench's scale.
fn fill(database: &Database<'_>, megabytes: u32) -> Result<()> {
    database.wait_said("select 1", |said| said == "1")?;
    let scale = megabytes.div_ceil(15).to_string();
    database.run(&["pgbench", "-h", "/tmp", "-i", "-q", "-s", &scale])?;
    Ok(())
}

/// Every amount is in all four tables, and every page and index is what PostgreSQL's own check wants.
fn check(database: &Database<'_>) -> Result<()> {
    let sums = database.ask(
        "select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
         (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history)",
    )?;
    let each: BTreeSet<&str> = sums.split('|').collect();
    ensure!(each.len() == 1, "the sums differ: {sums}");
    let all = ["--install-missing", "--heapallindexed", "postgres"];
    database.run(&[&["pg_amcheck", "-h", "/tmp"][..], &all].concat())?;
    Ok(())
}
