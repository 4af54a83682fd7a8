//! `bench backups`: what an incremental backup to a restic target costs, relative to the first one and to plain restic.
//!
//! The volume is on h0 and h1. shoal and plain restic each have a repository in a directory, and take turns after every
//! change. An upload is the growth of a repository.

use std::fs::{self, File};
use std::io::{self, Read};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Parser, ValueEnum};
use tests::image::BUSYBOX;
use tests::postgres::POSTGRES;
use tests::{Host, Testbed, require, words};

use crate::database::{OBSERVER, TIMEOUT, docker, exec, poll, query, shoal, wait_caught_up};
use crate::files::volume_path;
use crate::support::{Setup, median};

/// The name of the service and of its volume.
const NAME: &str = "data";
const FILE_BYTES: u64 = 1_000_000;
const STATUS_INTERVAL: Duration = Duration::from_millis(50);

/// The free text consists of the English descriptions in PostgreSQL's catalog.
const SCHEMA: &str = "
create function phrases() returns text[] immutable
    return array(select distinct description from pg_description where length(description) > 30 limit 500);
create function phrase() returns text return (phrases())[1 + random() * 499];
create table orders (
    id bigserial primary key,
    customer integer default random() * 100000,
    created timestamptz default clock_timestamp(),
    status text,
    total numeric(8, 2) default random() * 500,
    payment uuid default gen_random_uuid(),
    email text default left(md5(random()::text), 12) || '@example.com',
    address text default (random() * 999)::integer || ' ' || phrase(),
    items jsonb default jsonb_build_object('sku', md5(random()::text), 'title', phrase(), 'count', ceil(random() * 5)),
    note text default concat_ws('. ', phrase(), phrase(), phrase())
);";
/// Includes the indexes.
const BYTES_PER_ORDER: u64 = 500;
/// Adds an order, and updates a recent one.
const TRANSACTION: &str = r"\set age random(1, 1000)
begin;
insert into orders (status) values ('new') returning id \gset
update orders set status = 'paid' where id = :id::bigint - :age::bigint;
commit;";

/// Measure incremental backups to a restic target
#[derive(Parser)]
pub(crate) struct Arguments {
    data: Data,
    /// The size of the data in 10^6 bytes. The disk must hold it four times
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(100..))]
    megabytes: u64,
    /// The number of incremental backups, each after a change of 1%
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// The database's transactions per second. More than 1% changes if the backups of a round take too long for this rate
    #[arg(long, default_value_t = 50)]
    rate: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Data {
    /// Incompressible files of 1 MB in a plain volume
    Files,
    /// A table of orders in PostgreSQL, under load on a sized volume
    Database,
}

/// The cost of one backup.
struct Cost {
    seconds: f64,
    megabytes: f64,
}

struct Bench<'a> {
    bed: &'a Testbed,
    writer: &'a Host,
    arguments: Arguments,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let mut bed = Testbed::with(setup.options(3))?;
    let source = match arguments.data {
        // On a busy machine, the default freeze is too short for the standby to catch up.
        Data::Files => format!("--label shoal.copies.max-freeze=30s {BUSYBOX} sleep 1000000"),
        Data::Database => {
            (POSTGRES.load_image)(&bed)?;
            let size = 2 * arguments.megabytes + 2_000;
            format!("--label shoal.copies.size={size}m {}", POSTGRES.image)
        }
    };
    bed.shoal_up_all()?;
    docker(
        &bed,
        &format!(
            "service create --detach --name {NAME} --constraint node.hostname!=h2 --mount source={NAME},target=/data --label shoal.copies.{NAME}=1 {source}"
        ),
    )?;
    let writer = bed.host(bed.wait_host_of(NAME, TIMEOUT)?);
    Bench { bed: &bed, writer, arguments }.measure()?;
    bed.done()
}

impl Bench<'_> {
    fn measure(&self) -> Result<()> {
        match self.arguments.data {
            Data::Files => self.write_files(0..self.arguments.megabytes)?,
            Data::Database => self.start_database()?,
        }
        fs::write(self.path("key"), "k".repeat(32))?;
        self.restic("init")?;
        // restic calibrates its key derivation, and chooses random chunk boundaries, for each new repository.
        self.writer.tool(&["cp", "-a", &self.path("by-hand"), &self.path("by-shoal")])?;
        print!("{}", self.writer.tool(&["restic", "version"])?);

        let (location, key) = (self.path("by-shoal"), self.path("key"));
        // A new target gets its first backups at once.
        let add = format!("backup target add nas restic:{location} --key-file {key}");
        let (mut changed_rows, mut rounds) = (0, Vec::new());
        for round in 0..=self.arguments.rounds {
            let percent = match self.arguments.data {
                Data::Files => self.change_files(round)?,
                Data::Database => self.wait_for_changes(round, &mut changed_rows)?,
            };
            wait_caught_up(self.bed)?;
            let (own, command) = self.back_up(if round == 0 { &add } else { "backup run" })?;
            let plain = self.back_up_by_hand()?;
            println!(
                "round {round}, {percent:.1}% changed: shoal {:.1} MB in {:.1} s (whole command {command:.1?}), restic {:.1} MB in {:.1} s",
                own.megabytes, own.seconds, plain.megabytes, plain.seconds
            );
            rounds.push((own, plain));
        }
        let ((own_first, plain_first), later) = rounds.split_first().context("no round ran")?;
        println!(
            "median upload relative to the first: shoal {:.1}%, restic {:.1}%",
            median(later.iter().map(|(own, _)| 100.0 * own.megabytes / own_first.megabytes)),
            median(later.iter().map(|(_, plain)| 100.0 * plain.megabytes / plain_first.megabytes))
        );
        println!(
            "time relative to restic: first backup {:.2}, later ones {:.2} (median)",
            own_first.seconds / plain_first.seconds,
            median(later.iter().map(|(own, plain)| own.seconds / plain.seconds))
        );
        Ok(())
    }

    fn path(&self, name: &str) -> String {
        self.bed.directory().join(name).display().to_string()
    }

    fn write_files(&self, numbers: impl Iterator<Item = u64>) -> Result<()> {
        let root = volume_path(self.bed, self.writer.index(), NAME)?;
        let random = File::open("/dev/urandom")?;
        for number in numbers {
            let directory = root.join((number / 100).to_string());
            fs::create_dir_all(&directory)?;
            let mut file = File::create(directory.join(number.to_string()))?;
            io::copy(&mut (&random).take(FILE_BYTES), &mut file)?;
            // A backup must not pay for writing back the change.
            file.sync_all()?;
        }
        Ok(())
    }

    /// Replaces one file in each directory. Returns the percentage that has changed.
    fn change_files(&self, round: u64) -> Result<f64> {
        if round == 0 {
            return Ok(100.0);
        }
        self.write_files((round % 100..self.arguments.megabytes).step_by(100)).map(|()| 1.0)
    }

    fn orders(&self) -> u64 {
        self.arguments.megabytes * 1_000_000 / BYTES_PER_ORDER
    }

    fn start_database(&self) -> Result<()> {
        let sql = |statement: &str| query(self.bed, NAME, statement);
        poll("the database to start", || exec(self.bed, NAME, "pg_isready"))?;
        let orders = self.orders();
        for statement in [
            // Recycled segments with the log of the bulk load would enlarge the first backup, and flatter the later ones.
            "alter system set wal_recycle = off",
            "select pg_reload_conf()",
            SCHEMA,
            &format!("insert into orders (status) select 'paid' from generate_series(1, {orders})"),
            "create index on orders (customer)",
            // Parallel workers need more shared memory than a container has.
            "vacuum (freeze, analyze, parallel 0)",
            "checkpoint",
            "alter system reset wal_recycle",
            "select pg_reload_conf()",
        ] {
            sql(statement)?;
        }
        let megabytes = sql("select pg_database_size('postgres') / 1000000")?;
        println!("loaded {orders} orders, {megabytes} MB");
        wait_caught_up(self.bed)?;
        let (script, rate) =
            (format!("cat >/tmp/load <<'END'\n{TRANSACTION}\nEND"), self.arguments.rate);
        exec(self.bed, NAME, &script)?;
        let load = format!("pgbench -n -M prepared -f /tmp/load -c 4 -R {rate} -T 86400");
        exec(self.bed, NAME, &format!("{load} >/tmp/load.log 2>&1 &")).map(drop)
    }

    /// Waits until 1% of the rows have been inserted or updated since the last call, and returns the actual percentage.
    fn wait_for_changes(&self, round: u64, changed_rows: &mut u64) -> Result<f64> {
        let (before, orders) = (*changed_rows, self.orders());
        let needed = if round == 0 { 1 } else { before + orders / 100 };
        *changed_rows = poll("the load", || {
            let last: u64 = query(self.bed, NAME, "select max(id) from orders")?.parse()?;
            let changed = 2 * (last - orders);
            require(changed >= needed, changed).map(|()| changed)
        })?;
        Ok(if round == 0 { 100.0 } else { 100.0 * (*changed_rows - before) as f64 / orders as f64 })
    }

    fn repository_megabytes(&self, name: &str) -> Result<f64> {
        let sizes = tests::run::tool(["find", &self.path(name), "-type", "f", "-printf", "%s\n"])?;
        Ok(sizes.lines().map(str::parse::<f64>).sum::<Result<f64, _>>()? / 1e6)
    }

    /// Runs a command that starts backups, and also returns its duration. The cost has the time for which the volume's series
    /// was running, and the uploads of all series.
    fn back_up(&self, line: &str) -> Result<(Cost, Duration)> {
        let before = self.repository_megabytes("by-shoal")?;
        let (seconds, command) = thread::scope(|scope| {
            let timer = scope.spawn(|| self.time_series());
            let started = Instant::now();
            let command = shoal(self.bed, OBSERVER, line).map(|_| started.elapsed());
            anyhow::Ok((timer.join().map_err(|_| anyhow!("the timer panicked"))?, command?))
        })?;
        poll("the backup of the cluster state", || {
            let all = self.series()?;
            require(all.iter().all(|series| series["state"] == "idle"), format!("{all:?}"))
        })?;
        let megabytes = self.repository_megabytes("by-shoal")? - before;
        Ok((Cost { seconds: seconds?, megabytes }, command))
    }

    fn series(&self) -> Result<Vec<serde_json::Value>> {
        self.bed.host(OBSERVER).shoal_api().list("/shoal/v1/backup-series")
    }

    /// Waits for the volume's next backup, and returns its duration in seconds.
    fn time_series(&self) -> Result<f64> {
        let (deadline, mut started) = (Instant::now() + TIMEOUT, None);
        loop {
            ensure!(Instant::now() < deadline, "the backup did not end within {TIMEOUT:?}");
            for series in self.series()? {
                ensure!(series["problem"].is_null(), "{series}");
                if series["series"] != format!("volume/{NAME}") {
                    continue;
                }
                match (series["state"] == "running", started) {
                    (true, None) => started = Some(Instant::now()),
                    (false, Some(started)) => return Ok(started.elapsed().as_secs_f64()),
                    _ => {}
                }
            }
            thread::sleep(STATUS_INTERVAL);
        }
    }

    /// Runs restic with its defaults on the writer. The database is read from a snapshot, which is not timed.
    fn back_up_by_hand(&self) -> Result<Cost> {
        let volume = self.writer.directory().join("docker/volumes").join(NAME);
        let [data, snapshot] =
            ["_data", "by-hand"].map(|name| volume.join(name).display().to_string());
        let before = self.repository_megabytes("by-hand")?;
        let took = if self.arguments.data == Data::Database {
            self.writer.tool(&["btrfs", "subvolume", "snapshot", "-r", &data, &snapshot])?;
            let took = self.restic(&format!("backup {snapshot}"))?;
            self.writer.tool(&["btrfs", "subvolume", "delete", &snapshot])?;
            took
        } else {
            self.restic(&format!("backup {data}"))?
        };
        let megabytes = self.repository_megabytes("by-hand")? - before;
        Ok(Cost { seconds: took.as_secs_f64(), megabytes })
    }

    fn restic(&self, line: &str) -> Result<Duration> {
        let [repository, key, cache] = ["by-hand", "key", "cache"].map(|name| self.path(name));
        let line = format!(
            "env -u GOGC restic --quiet --repo {repository} --password-file {key} --cache-dir {cache} {line}"
        );
        let output = self.writer.run(&words(&line, &[]), TIMEOUT)?;
        ensure!(output.status.success(), "{line}: {}", output.error_text());
        Ok(output.took)
    }
}
