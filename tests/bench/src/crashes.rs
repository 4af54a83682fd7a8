//! `bench crashes`: the commits that the crash of a host loses, and the downtime that a client on another host sees.
//!
//! PostgreSQL on a sized or plain volume and SQLite on plain ones run on the same host, h1 or h2, so each crash hits both. PostgreSQL has
//! the health check of docs/production.md, and its client on h0 reaches it by name over an overlay network. The loss is the time
//! from the oldest acknowledged commit that is missing to the crash.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use tests::loaded_database::LoadedDatabase;
use tests::postgres::POSTGRES;
use tests::sqlite::SQLITE;
use tests::watch::now;
use tests::{Options, Testbed, secs, words};

use crate::support::{Setup, median};

const TIMEOUT: Duration = secs(300);
const CLIENT: usize = 0;
/// The longest interval between two rounds of these volumes. The crashes are spread evenly over it, in a random order.
const ROUND_INTERVAL: Duration = secs(5);

/// Commits up to twenty times a second. The client gives up a silent connection within two seconds, and then starts a probe every
/// 100 ms without waiting for the previous one, so that TCP's backoff does not count as downtime.
const COMMIT: &str = r#"
while :; do
    rm -f /tmp/up
    until [ -e /tmp/up ]; do (pg_isready -q -t 2 && touch /tmp/up) & usleep 100000; done
    while echo "insert into pgbench_history (delta, mtime) values (0, clock_timestamp())
        returning extract(epoch from mtime::timestamptz);"; do usleep 50000; done |
        psql -XAtq -v ON_ERROR_STOP=1 -d 'connect_timeout=2 tcp_user_timeout=1000 keepalives_idle=1 keepalives_interval=1' \
            >>/log/acknowledged
done"#;

/// Measure the lost commits and the downtime in crashes of a database's host
#[derive(Parser)]
pub(crate) struct Arguments {
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    crashes: u32,
    /// The least number of seconds between the standby's catching up and the next crash
    #[arg(long, default_value_t = 8)]
    settle: u64,
    /// Seed for the moments of the crashes
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Use cgroup v2 and a current engine instead of the machine's
    #[arg(long)]
    current: bool,
    /// Give PostgreSQL a plain volume instead of a sized one
    #[arg(long)]
    plain: bool,
}

/// The results of one crash, in seconds.
struct Outcome {
    postgres_loss: f64,
    sqlite_loss: f64,
    downtime: f64,
}

struct Bench {
    bed: Testbed,
    postgres: LoadedDatabase,
    sqlite: LoadedDatabase,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let Arguments { crashes, settle, seed, current, plain } = arguments;
    // Every host has the images, and compressing their backups would compete with the first crashes.
    let flags = vec!["--backup-images=false".to_owned()];
    let current_hosts = if current { 3 } else { 0 };
    let mut bench = Bench::start(Options { flags, current_hosts, ..setup.options(3) }, plain)?;
    let mut delays = Vec::from_iter((0..crashes).map(|index| ROUND_INTERVAL * index / crashes));
    delays.shuffle(&mut ChaCha8Rng::seed_from_u64(seed));
    let mut outcomes = Vec::new();
    for (number, delay) in (1..=crashes).zip(delays) {
        let started = Instant::now();
        let outcome =
            bench.crash(secs(settle) + delay).with_context(|| format!("crash {number}"))?;
        let Outcome { postgres_loss, sqlite_loss, downtime } = outcome;
        println!(
            "crash {number}: PostgreSQL lost {postgres_loss:.2} s, SQLite {sqlite_loss:.2} s; down for {downtime:.2} s; took {:.0?}",
            started.elapsed()
        );
        outcomes.push(outcome);
    }
    let print = |name: &str, figure: fn(&Outcome) -> f64| {
        let middle = median(outcomes.iter().map(figure));
        let max = outcomes.iter().map(figure).fold(0.0, f64::max);
        println!("{name}: median {middle:.2} s, maximum {max:.2} s");
    };
    print("lost by PostgreSQL under light load", |outcome| outcome.postgres_loss);
    print("lost by SQLite with occasional writes", |outcome| outcome.sqlite_loss);
    print("downtime for a client on another host", |outcome| outcome.downtime);
    bench.bed.done()
}

impl Bench {
    fn start(options: Options, is_plain: bool) -> Result<Self> {
        let mut bed = Testbed::with(options)?;
        (POSTGRES.load_image)(&bed)?;
        (SQLITE.load_image)(&bed)?;
        bed.shoal_up_all()?;
        let postgres = LoadedDatabase::new(&bed, &POSTGRES, "postgres-")?;
        let sqlite = LoadedDatabase::new(&bed, &SQLITE, "sqlite-")?;
        let docker = |line: &str, values: &[&str]| {
            bed.host(CLIENT).docker_by_shoal_with(&words(line, values))
        };
        docker("network create --driver overlay shop", &[])?;
        // Both databases start on h1, and from then on fail over together.
        docker("node update --availability drain h2", &[])?;
        bed.wait_synced()?;
        let mut flags = words(
            "--constraint node.hostname!=h0 --network shop --env LISTEN=0.0.0.0 \
             --health-cmd {} --health-interval 5s --health-start-period 10m",
            &["pg_isready -h 127.0.0.1"],
        );
        if !is_plain {
            flags.extend(words("--label shoal.copies.size=1g", &[]));
        }
        postgres.create_service_with(&bed, &flags)?;
        // The pauses between commits are random, and up to 4 s long.
        sqlite.create_service(&bed, 1, "--constraint node.hostname!=h0 --env PAUSE=RANDOM*122")?;
        for loaded in [&postgres, &sqlite] {
            loaded.database(&bed).fill(2)?;
        }
        postgres.database(&bed).query("checkpoint")?;
        docker("node update --availability active h2", &[])?;
        docker(
            "service create --detach --name client --constraint node.hostname==h0 --network shop --mount {} \
             --env {} --env PGUSER=postgres {} sh -c {}",
            &[
                &postgres.log_mount(),
                &format!("PGHOST={}", postgres.service),
                POSTGRES.image,
                COMMIT,
            ],
        )?;
        Ok(Self { bed, postgres, sqlite })
    }

    /// Crashes the databases' host `delay` after its standby has caught up, and boots it again after the failover.
    fn crash(&mut self, delay: Duration) -> Result<Outcome> {
        let Self { bed, postgres, sqlite } = self;
        let (postgres, sqlite) = (&*postgres, &*sqlite);
        let (since, writer) = (now(), bed.wait_host_of(&postgres.service, TIMEOUT)?);
        for loaded in [postgres, sqlite] {
            bed.wait_running_on(&[writer], &loaded.service, 1, TIMEOUT)?;
            loaded.wait_acknowledged(since)?;
            bed.wait_standby(&loaded.main_volume(), writer, TIMEOUT)?;
            loaded.wait_recent_copy(bed.host(CLIENT))?;
        }
        sleep(delay);

        let crashed = now();
        bed.crash(writer)?;
        // Only the clients' logs are polled during the failover, which leaves the CPU to the hosts.
        let off = now();
        let resumed = postgres.wait_acknowledged(off)?;
        sqlite.wait_acknowledged(off)?;
        let acknowledged = postgres.acknowledged_since(since)?;
        let paused = acknowledged.range(..off).next_back().context("no commit before the crash")?;
        let outcome = Outcome {
            postgres_loss: measure_loss(bed, postgres, since, crashed)?,
            sqlite_loss: measure_loss(bed, sqlite, since, crashed)?,
            downtime: (resumed - *paused).as_secs_f64(),
        };

        // As conflict copies, the images of all crashes would stay on the disk.
        let volumes = bed.host(writer).directory().join("docker/volumes");
        fs::remove_dir_all(volumes.join(postgres.main_volume()))?;
        bed.restart(writer)?;
        Ok(outcome)
    }
}

fn measure_loss(
    bed: &Testbed,
    loaded: &LoadedDatabase,
    since: Duration,
    crashed: Duration,
) -> Result<f64> {
    let missing = loaded.missing_since(bed, since)?;
    // Crashing a host takes a moment, in which further commits can be acknowledged.
    let span = missing.first().zip(missing.last()).map(|(first, last)| crashed.max(*last) - *first);
    Ok(span.unwrap_or_default().as_secs_f64())
}
