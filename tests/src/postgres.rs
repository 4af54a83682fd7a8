//! PostgreSQL in a container under load, and its consistency check.
//!
//! The image is built from this machine's binaries (Debian's `postgresql` package). The container also starts the
//! clients, so the load follows it to any host. The clients run `pgbench`: each transaction adds one amount to an
//! account, a teller and a branch, and appends it to a history table.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::database::{Database, Dbms};
use crate::local_image::LocalImage;
use crate::testbed::Testbed;

const IMAGE: &str = "shoal/postgres:1";

/// PostgreSQL with built-in clients that run `RATE` transactions per second, or none if that variable is unset. It accepts
/// TCP connections only if `LISTEN` has an address.
pub static POSTGRES: Dbms = Dbms {
    image: IMAGE,
    load_image,
    volumes: &[("db", "/data")],
    rate: 50,
    user: "postgres",
    client: &["psql", "-h", "/tmp", "-XAtq", "-v", "ON_ERROR_STOP=1", "-c"],
    history: "pgbench_history",
    // The container uses the same time zone as all other clocks here.
    seconds: "extract(epoch from mtime::timestamptz)",
    fill,
    check,
};

/// The entrypoint. It reinitialises the data directory unless the `ready` marker, written last, exists.
const START: &str = r#"#!/bin/sh
as_postgres() { su -s /bin/sh postgres -c "$*"; }
chmod 1777 /tmp; mkdir -p /data/pg && chown postgres /data/pg && chmod 700 /data/pg || exit 1
if ! [ -e /data/pg/ready ]; then
    rm -rf /data/pg/*
    as_postgres initdb -N -D /data/pg --locale=C -E UTF8 -A trust || exit 1
    echo 'host all all all trust' >>/data/pg/pg_hba.conf && as_postgres touch /data/pg/ready || exit 1
fi
own_log=/log/writer-$(hostname)-$(date +%s)
[ -z "$RATE" ] || while :; do
    as_postgres pgbench -n -h /tmp -c 4 -j 2 -R "$RATE" -T 86400 >/dev/null 2>&1
    sleep 0.1
done &
[ -z "$RATE" ] || while :; do
    while echo "insert into pgbench_history (delta, mtime) values (0, clock_timestamp())
        returning extract(epoch from mtime::timestamptz);"; do usleep $((RATE < 20 ? 1000000 / RATE : 50000)); done |
        psql -U postgres -h /tmp -XAtq -v ON_ERROR_STOP=1 2>/dev/null | tee -a $own_log >>/log/acknowledged
    sleep 0.1
done &
exec su -s /bin/sh postgres -c 'exec postgres -D /data/pg -k /tmp -c listen_addresses=$LISTEN -c jit=off -c max_wal_size=512MB'
"#;

/// Returns the `bin` directory of the newest installed PostgreSQL.
fn bin_dir() -> Result<PathBuf> {
    let all = fs::read_dir("/usr/lib/postgresql").context("apt-get install postgresql")?;
    let version = |path: &PathBuf| path.file_name()?.to_str()?.parse::<u32>().ok();
    let newest = all.flatten().map(|item| item.path()).max_by_key(version);
    Ok(newest.context("apt-get install postgresql")?.join("bin"))
}

fn load_image(bed: &Testbed) -> Result<()> {
    load(bed, IMAGE, START)
}

/// Loads an image that is configured like the official one: its password is in `POSTGRES_PASSWORD_FILE`, its data is below
/// `/var/lib/postgresql`, and it listens on TCP. Clients in its container need no password.
pub fn load_like_official(bed: &Testbed, name: &'static str) -> Result<()> {
    const START: &str = r#"#!/bin/sh
export PGDATA=/var/lib/postgresql/data
chmod 1777 /tmp; mkdir -p $PGDATA /var/run/postgresql && chown postgres $PGDATA /var/run/postgresql && chmod 700 $PGDATA || exit 1
if ! [ -e $PGDATA/ready ]; then
    rm -rf $PGDATA/*
    su postgres -c "initdb -N --locale=C -E UTF8 --auth-local=trust --auth-host=scram-sha-256 --pwfile=$POSTGRES_PASSWORD_FILE" || exit 1
    echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
    touch $PGDATA/ready
fi
exec su postgres -c 'exec postgres -k /var/run/postgresql -c listen_addresses=* -c jit=off'
"#;
    load(bed, name, START)
}

fn load(bed: &Testbed, name: &'static str, start: &'static str) -> Result<()> {
    let bin_dir = bin_dir()?;
    let home = bin_dir.parent().context("the bin directory has no parent")?;
    let version = home.file_name().context("no version in the PostgreSQL path")?;
    let mut all: BTreeSet<PathBuf> =
        ["postgres", "initdb", "psql", "pg_isready", "pgbench", "pg_amcheck"]
            .map(|name| bin_dir.join(name))
            .into();
    let opened = ["amcheck.so", "dict_snowball.so", "plpgsql.so"];
    all.extend(opened.map(|name| home.join("lib").join(name)));
    let data = [Path::new("/usr/share/postgresql").join(version), "/usr/share/zoneinfo/UTC".into()];
    // On SIGTERM, PostgreSQL would wait for its clients to disconnect.
    let stop_signal = "SIGINT";
    LocalImage { name, binaries: all, data: data.into(), start, bin_dir, stop_signal }.load(bed)
}

/// Each unit of pgbench's scale factor adds about 15 MB.
fn fill(database: &Database<'_>, megabytes: u32) -> Result<()> {
    database.wait_query("select 1", |output| output == "1")?;
    let scale = megabytes.div_ceil(15).to_string();
    database.run(&["pgbench", "-h", "/tmp", "-i", "-q", "-s", &scale])?;
    Ok(())
}

/// Checks that the sums of all four tables match and that `pg_amcheck` finds no damaged page or index.
fn check(database: &Database<'_>) -> Result<()> {
    let sums = database.query(
        "select (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
         (select sum(bbalance) from pgbench_branches), (select sum(delta) from pgbench_history)",
    )?;
    let each: BTreeSet<&str> = sums.split('|').collect();
    ensure!(each.len() == 1, "the sums differ: {sums}");
    let all = ["--install-missing", "--heapallindexed", "postgres"];
    database.run(&[&["pg_amcheck", "-h", "/tmp"][..], &all].concat())?;
    Ok(())
}
