//! `bench database`: PostgreSQL on a sized volume, through load, drains, crashes and the loss of all hosts.
//!
//! The database may run on h0 and h1, h2 completes the majority, and h3 is the new host for the restore.

use std::fs;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Parser, ValueEnum};
use tests::postgres::POSTGRES;
use tests::watch::now;
use tests::{Options, Testbed, require, secs, wait_for, words};

use crate::support::{Setup, median};
use crate::volumes::frozen_ms;

pub(crate) const TIMEOUT: Duration = secs(1_800);
pub(crate) const OBSERVER: usize = 2;
const SPARE: usize = 3;
const PASSWORD: &str = "hunter2";

/// Measure PostgreSQL on a sized volume
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The database's size in 10^6 bytes
    #[arg(long, default_value_t = 10_000)]
    megabytes: u64,
    /// The volume's size. The disk must hold three such images and a plain copy of the database
    #[arg(long, default_value = "20g")]
    volume_size: String,
    /// How full the tables' pages are, in percent. With a low value, a large database is quick to load and check
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(10..=100))]
    fillfactor: u64,
    /// The phases to run. Their order is fixed
    #[arg(long, value_delimiter = ',', default_value = "load,drain,crash,restore")]
    phases: Vec<Phase>,
    /// The length of each pgbench run of the load phase
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// The load phase's pgbench runs on each of its three volumes
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Transactions per second in the other phases
    #[arg(long, default_value_t = 100)]
    rate: u32,
    #[arg(long, default_value_t = 2)]
    drains: usize,
    #[arg(long, default_value_t = 20)]
    crashes: usize,
    /// No further crash begins after the crash phase has taken this long
    #[arg(long, default_value_t = 600)]
    crash_minutes: u64,
}

impl Arguments {
    fn tables(&self) -> Tables {
        Tables { megabytes: self.megabytes, fillfactor: self.fillfactor }
    }
}

/// The size of pgbench's tables; see [`Arguments`].
#[derive(Clone, Copy)]
pub(crate) struct Tables {
    pub(crate) megabytes: u64,
    pub(crate) fillfactor: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Phase {
    /// Lag, freezes, and throughput with and without a standby, relative to a volume that is not replicated
    Load,
    Drain,
    Crash,
    /// A backup under load, restored on a new host
    Restore,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let env = vec![("SHOAL_LOG".to_owned(), "info,shoal_volumes=debug".to_owned())];
    let mut bed = Testbed::with(Options { env, ..setup.options(4) })?;
    (POSTGRES.load_image)(&bed)?;
    bed.shoal_up(3)?;
    let (dir, size) = (bed.directory().display().to_string(), &arguments.volume_size);
    fs::create_dir(format!("{dir}/clients"))?;
    fs::write(format!("{dir}/password"), PASSWORD)?;
    docker(&bed, &format!("secret create password {dir}/password"))?;
    let flags = format!(
        "--secret password --constraint node.hostname!=h2 --mount type=bind,source={dir}/clients,target=/log --label shoal.backup.exclude=/log --label shoal.copies.db=1 --label shoal.copies.size={size}"
    );
    create(&bed, "db", &flags, arguments.tables())?;
    let has = |phase| arguments.phases.contains(&phase);
    if has(Phase::Load) {
        measure_load(&bed, &arguments)?;
        if arguments.phases == [Phase::Load] {
            return bed.done();
        }
        remove_references(&bed)?;
    }
    start_clients(&bed, arguments.rate)?;
    if has(Phase::Drain) {
        (1..=arguments.drains).try_for_each(|number| drain(&bed, number))?;
    }
    if has(Phase::Crash) {
        let deadline = Instant::now() + secs(arguments.crash_minutes * 60);
        (1..=arguments.crashes)
            .take_while(|_| Instant::now() < deadline)
            .try_for_each(|number| crash(&mut bed, number))?;
    }
    if has(Phase::Restore) {
        restore(&mut bed)?;
    }
    bed.done()
}

pub(crate) fn create(bed: &Testbed, name: &str, flags: &str, tables: Tables) -> Result<()> {
    let (started, image, fillfactor) = (Instant::now(), POSTGRES.image, tables.fillfactor);
    docker(
        bed,
        &format!(
            "service create --detach --name {name} --stop-grace-period 2m --mount source={name},target=/data {flags} {image}"
        ),
    )?;
    poll("the database to start", || exec(bed, name, "pg_isready"))?;
    // Each unit of the scale factor has 13.4 MB of full pages.
    let scale = (tables.megabytes * fillfactor).div_ceil(1_340);
    exec(bed, name, &format!("pgbench -i -q -s {scale} -F {fillfactor} && psql -c checkpoint"))?;
    let megabytes = query(bed, name, "select pg_database_size('postgres') / 1000000")?;
    println!("{name}: loaded {megabytes} MB at scale {scale} in {:.0?}", started.elapsed());
    Ok(())
}

/// Restarts `db` with clients that run this many transactions per second. Its `/log` must be the testbed's directory `clients`.
pub(crate) fn start_clients(bed: &Testbed, rate: u32) -> Result<()> {
    docker(bed, &format!("service update --detach --env-add RATE={rate} db"))?;
    wait_for_commit(bed, now()).map(drop)
}

/// Compares three databases on one host: `plain` is not replicated, `single` has a sized volume without a standby, and `db` has both.
fn measure_load(bed: &Testbed, arguments: &Arguments) -> Result<()> {
    let writer = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    let constraint = format!("--constraint node.hostname=={}", writer.name());
    create(bed, "plain", &constraint, arguments.tables())?;
    // The constraint leaves no host for the standby.
    let size = &arguments.volume_size;
    let flags =
        format!("{constraint} --label shoal.copies.single=1 --label shoal.copies.size={size}");
    create(bed, "single", &flags, arguments.tables())?;
    for name in ["single", "db"] {
        let volume = writer.directory().join("docker/volumes").join(name).display().to_string();
        let kind = writer.tool(&["stat", "-f", "-c", "%T", &volume])?;
        ensure!(kind.trim() == "btrfs", "the volume {name} is not sized, but on {kind}");
    }
    wait_caught_up(bed)?;
    let volumes = bed.host(OBSERVER).shoal_json(["volume", "ls"])?;
    let listed = volumes.as_array().into_iter().flatten();
    let copied = listed.filter(|volume| volume["copies"][0]["behind_ms"].is_u64()).count();
    ensure!(copied == 1, "only db may have a standby: {volumes}");
    println!("load: the standby has caught up");
    let log_start = fs::read_to_string(writer.log("shoal"))?.lines().count();
    let (mut ratios, mut lags) = (Vec::new(), Vec::new());
    for round in 0..arguments.rounds {
        let mut rates = [0.0; 3];
        for index in (round..round + 3).map(|turn| turn % 3) {
            let (service, mut samples) = (["plain", "single", "db"][index], Vec::new());
            // Sampling takes CPU time, so it runs beside all three.
            rates[index] =
                sample_lag(bed, &mut samples, || measure_rate(bed, service, arguments.seconds))?;
            if service == "db" {
                sample_lag(bed, &mut samples, || wait_caught_up(bed))?;
                lags.extend(samples);
            }
        }
        let [plain, single, sized] = rates;
        println!(
            "load: {sized:.0} transactions per second, {single:.0} without a standby, and {plain:.0} on a plain volume"
        );
        ratios.push((sized / plain, single / plain));
    }
    println!(
        "load: relative throughput {:.2}, and {:.2} without a standby (medians)",
        median(ratios.iter().map(|(sized, _)| *sized)),
        median(ratios.iter().map(|(_, single)| *single))
    );
    println!("load: lag in s: {}", summarise(lags));
    let log = fs::read_to_string(writer.log("shoal"))?;
    println!(
        "load: freezes in ms: {}",
        summarise(log.lines().skip(log_start).filter_map(frozen_ms).collect())
    );
    let image = writer.directory().join("docker/volumes/db").display().to_string();
    let used = writer.tool(&["df", "--block-size=MB", "--output=used", &image])?;
    println!("load: the image holds {}", used.lines().last().unwrap_or_default().trim());
    Ok(())
}

/// Returns the transactions per second. The time includes a final checkpoint, so that no volume gains from deferred writes.
fn measure_rate(bed: &Testbed, service: &str, seconds: u64) -> Result<f64> {
    let started = Instant::now();
    let script = format!("pgbench -n -c 4 -T {seconds} && psql -c checkpoint");
    let output = exec(bed, service, &script)?;
    let count = output.lines().find_map(|line| {
        line.strip_prefix("number of transactions actually processed: ")?.parse::<f64>().ok()
    });
    Ok(count.context(output)? / started.elapsed().as_secs_f64())
}

/// Removes the databases with which the load phase has compared `db`.
fn remove_references(bed: &Testbed) -> Result<()> {
    let writer = bed.host(bed.wait_host_of("db", TIMEOUT)?);
    docker(bed, "service rm plain single")?;
    poll("the plain volume to be removed", || writer.docker(["volume", "rm", "--force", "plain"]))?;
    poll("the sized volume to be removed", || {
        writer.docker_by_shoal(["volume", "rm", "--force", "single"]).map(drop)
    })
}

fn drain(bed: &Testbed, number: usize) -> Result<()> {
    wait_caught_up(bed)?;
    let (writer, since) = (bed.wait_host_of("db", TIMEOUT)?, wait_for_commit(bed, now())?);
    docker(bed, &format!("node update --availability drain h{writer}"))?;
    let (downtime, lost) = wait_moved(bed, writer, since)?;
    ensure!(lost.is_none(), "the drain lost {lost:?} s of commits");
    println!("drain {number}: took {:.0?}, down for {downtime:.1} s, lost nothing", now() - since);
    docker(bed, &format!("node update --availability active h{writer}"))
}

fn crash(bed: &mut Testbed, number: usize) -> Result<()> {
    let since = wait_for_commit(bed, now())?;
    wait_caught_up(bed)?;
    // The crash must not always follow a round.
    thread::sleep(Duration::from_millis(number as u64 * 1_700 % 5_000));
    let writer = bed.wait_host_of("db", TIMEOUT)?;
    bed.crash(writer)?;
    let (downtime, lost) = wait_moved(bed, writer, since)?;
    // As a conflict copy, the crashed writer's image would need disk space for a third one.
    fs::remove_dir_all(bed.host(writer).directory().join("docker/volumes/db"))?;
    let restarted = Instant::now();
    bed.restart(writer)?;
    check(bed)?;
    wait_caught_up(bed)?;
    println!(
        "crash {number}: down for {downtime:.1} s, lost {:.1} s, pg_amcheck passed, standby rebuilt within {:.0?}",
        lost.unwrap_or_default(),
        restarted.elapsed()
    );
    Ok(())
}

fn restore(bed: &mut Testbed) -> Result<()> {
    let dir = bed.directory().display().to_string();
    fs::create_dir(format!("{dir}/backups"))?;
    fs::write(format!("{dir}/key"), "k".repeat(32))?;
    let location = format!("{dir}/backups --key-file {dir}/key");
    wait_caught_up(bed)?;
    let (since, mut lags) = (wait_for_commit(bed, now())?, Vec::new());
    // A new target gets its first backups at once.
    shoal(bed, OBSERVER, &format!("backup target add nas {location}"))?;
    sample_lag(bed, &mut lags, || {
        poll("the backup", || {
            let listed = shoal(bed, OBSERVER, "backup ls")?;
            require(listed.contains("volume db") && listed.contains("state"), listed)
        })
    })?;
    println!("backup: took {:.0?}; lag in s: {}", now() - since, summarise(lags));
    bed.crash_together(&[0, 1, OBSERVER])?;
    for host in [0, 1] {
        fs::remove_dir_all(bed.host(host).directory().join("docker/volumes"))?;
    }
    bed.host_mut(SPARE).start_shoal()?;
    let started = now();
    shoal(bed, SPARE, &format!("restore --from {location}"))?;
    let took = wait_for_commit(bed, started)? - started;
    check(bed)?;
    ensure!(exec(bed, "db", "cat /run/secrets/password")? == PASSWORD, "the secret is wrong");
    ensure!(!lost_commits(bed, since)?.contains(&since), "the backup lacks an earlier commit");
    println!("restore: first commit after {took:.0?}, pg_amcheck passed, the secret is back");
    Ok(())
}

/// Waits for commits on the other host. Returns the longest pause and the span of the lost commits, in seconds.
pub(crate) fn wait_moved(
    bed: &Testbed,
    writer: usize,
    since: Duration,
) -> Result<(f64, Option<f64>)> {
    poll("the database to move", || bed.running_on(&[1 - writer], "db").is_exactly(1))?;
    wait_for_commit(bed, now())?;
    let downtime = longest_gap(bed, since)?;
    let lost = lost_commits(bed, since)?;
    let span = lost.first().zip(lost.last()).map(|(first, last)| (*last - *first).as_secs_f64());
    Ok((downtime, span))
}

/// Returns the longest time between two logged commits, in seconds.
pub(crate) fn longest_gap(bed: &Testbed, since: Duration) -> Result<f64> {
    let gap = commits(bed, since)?.windows(2).map(|pair| pair[1].saturating_sub(pair[0])).max();
    Ok(gap.unwrap_or_default().as_secs_f64())
}

fn parse_times(text: &str) -> impl Iterator<Item = Duration> {
    text.lines().filter_map(|line| line.parse().ok()).map(Duration::from_secs_f64)
}

/// The times of the commits that a client in the container has logged outside the volume.
fn commits(bed: &Testbed, since: Duration) -> Result<Vec<Duration>> {
    let log = fs::read_to_string(bed.directory().join("clients/acknowledged"))?;
    Ok(parse_times(&log).filter(|time| *time >= since).collect())
}

fn wait_for_commit(bed: &Testbed, since: Duration) -> Result<Duration> {
    poll("a commit", || commits(bed, since)?.first().copied().context("there is none"))
}

fn lost_commits(bed: &Testbed, since: Duration) -> Result<Vec<Duration>> {
    let mut commits = commits(bed, since)?;
    let history = query(
        bed,
        "db",
        "select extract(epoch from mtime::timestamptz) from pgbench_history where delta = 0 order by 1",
    )?;
    let history = Vec::from_iter(parse_times(&history));
    commits.retain(|time| history.binary_search(time).is_err());
    Ok(commits)
}

pub(crate) fn check(bed: &Testbed) -> Result<()> {
    let sums = "select (select sum(abalance) from pgbench_accounts) - (select sum(delta) from pgbench_history)";
    ensure!(query(bed, "db", sums)? == "0", "the accounts do not match their history");
    exec(bed, "db", "pg_amcheck --install-missing --heapallindexed postgres").map(drop)
}

/// The standby's own upper bound in seconds, which is infinite without a valid copy.
pub(crate) fn lag(bed: &Testbed) -> Result<f64> {
    let volumes = bed.host(OBSERVER).shoal_json(["volume", "ls"])?;
    // Only one volume or bundle has a standby.
    let mut listed = volumes.as_array().into_iter().flatten();
    let lag = listed.find_map(|volume| volume["copies"][0]["behind_ms"].as_f64());
    Ok(lag.map_or(f64::INFINITY, |lag| lag / 1e3))
}

/// Waits until the standby has everything that was written before the call.
pub(crate) fn wait_caught_up(bed: &Testbed) -> Result<()> {
    let started = Instant::now();
    poll("the standby to catch up", || {
        let (waited, lag) = (started.elapsed().as_secs_f64(), lag(bed)?);
        require(lag < waited, lag)
    })
}

pub(crate) fn sample_lag<T: Send>(
    bed: &Testbed,
    lags: &mut Vec<f64>,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        while !worker.is_finished() {
            lags.push(lag(bed)?);
            thread::sleep(secs(1));
        }
        worker.join().map_err(|_| anyhow!("the measured work panicked"))?
    })
}

pub(crate) fn summarise(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    let [median, p99, max] = [50, 99, 100].map(|percent| {
        let rank = (values.len() * percent).div_ceil(100);
        values.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    });
    format!("median {median:.1}, 99% {p99:.1}, maximum {max:.1} ({} samples)", values.len())
}

/// Checks only once a second, to leave the CPU to the hosts.
pub(crate) fn poll<T>(description: &str, mut check: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for(description, TIMEOUT, || check().inspect_err(|_| thread::sleep(secs(1))))
}

pub(crate) fn docker(bed: &Testbed, line: &str) -> Result<()> {
    bed.host(OBSERVER).docker_by_shoal_with(&words(line, &[])).map(drop)
}

pub(crate) fn shoal(bed: &Testbed, host: usize, line: &str) -> Result<String> {
    let output = bed.host(host).shoal_try(&words(line, &[]), TIMEOUT)?;
    ensure!(output.status.success(), "shoal {line}: {}", output.error_text());
    Ok(output.stdout)
}

pub(crate) fn query(bed: &Testbed, service: &str, query: &str) -> Result<String> {
    exec(bed, service, &format!("psql -XAtq -c \"{query}\""))
}

pub(crate) fn exec(bed: &Testbed, service: &str, script: &str) -> Result<String> {
    let running = bed.running(service);
    let (host, container) = running.first()?;
    let api = bed.host(host).shoal_api().url();
    let arguments = words(
        "-H {} exec --user postgres --env PGHOST=/tmp {} sh -c {}",
        &[&api, &container.id, script],
    );
    Ok(tests::run::succeed(Command::new("docker").args(arguments), b"", TIMEOUT)?.trim().to_owned())
}
