//! `cargo run --release -p tests --bin bench volumes`: the cost of volume replication.
//!
//! Runs on three real hosts with rate-limited links. First, 1% of the pages of a 1 GB volume are changed and its host
//! is drained. Then PostgreSQL runs under `pgbench` on one host, alternately with and without a standby copy.
//!
//! With `--strikes N` it runs an endurance test instead: a database under load goes through N random operations and failures.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use tests::database::Database;
use tests::endurance::{EnduranceTest, Operation, Outcome};
use tests::image::BUSYBOX;
use tests::postgres::POSTGRES;
use tests::sqlite::SQLITE;
use tests::{EventKind, Host, Options, Testbed, require, secs};

use crate::database::summarise;
use crate::freezes;
use crate::support::Setup;

const TIMEOUT: Duration = secs(600);
/// Size of each random write, in bytes.
const PAGE: u64 = 8192;

/// Measure the cost of volume replication
#[derive(Parser)]
pub(crate) struct Arguments {
    /// The volume's size in MiB
    #[arg(long, default_value_t = 1024)]
    mebibytes: u64,
    /// The database's size in 10^6 bytes
    #[arg(long, default_value_t = 300)]
    database: u32,
    /// Measurements per database. Many short rounds even out variations in disk speed
    #[arg(long, default_value_t = 16)]
    rounds: usize,
    /// Link speed of each host, in Mbit/s
    #[arg(long, value_name = "MBIT", default_value_t = 1000)]
    wire: u32,
    /// Run the endurance test, with this many random operations
    #[arg(long, value_name = "N")]
    strikes: Option<usize>,
    /// Seed for the order of the operations
    #[arg(long, default_value_t = 1, requires = "strikes")]
    seed: u64,
    /// Draw only from these operations
    #[arg(long, value_delimiter = ',', requires = "strikes")]
    only: Vec<Operation>,
    /// Start with this older binary, and upgrade one host after each quarter of the rounds
    #[arg(long, value_name = "BINARY", requires = "only")]
    upgrade_from: Option<PathBuf>,
    /// Test SQLite instead of PostgreSQL
    #[arg(long, requires = "strikes")]
    sqlite: bool,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let binary = setup.binary();
    let first = arguments.upgrade_from.clone().or_else(|| binary.clone());
    let env = vec![("SHOAL_LOG".to_owned(), "info,shoal_volumes=debug".to_owned())];
    let mut bed = Testbed::cluster_with(Options { shoal: first, env, ..Options::hosts(3) })?;
    if let Some(strikes) = arguments.strikes {
        run_endurance(&mut bed, strikes, binary.as_deref(), &arguments)?;
        return bed.done();
    }
    for host in bed.hosts() {
        host.slow_down_link(arguments.wire)?;
    }
    measure_move(&bed, arguments.mebibytes)?;
    (POSTGRES.load_image)(&bed)?;
    throughput(&bed, &arguments)?;
    bed.done()
}

fn run_endurance(
    bed: &mut Testbed,
    strikes: usize,
    binary: Option<&Path>,
    arguments: &Arguments,
) -> Result<()> {
    let dbms = if arguments.sqlite { &SQLITE } else { &POSTGRES };
    let mut endurance = EnduranceTest::start(bed, dbms, arguments.database)?;
    let mut random = ChaCha8Rng::seed_from_u64(arguments.seed);
    let choices =
        if arguments.only.is_empty() { Operation::value_variants() } else { &arguments.only };
    let mut outcomes: BTreeMap<Operation, Vec<Outcome>> = BTreeMap::new();
    for round in 1..=strikes {
        let operation = *choices.choose(&mut random).context("no operation")?;
        let outcome = endurance
            .perform(operation)
            .with_context(|| format!("round {round}: {operation:?}"))?;
        println!("{round}: {outcome}");
        outcomes.entry(operation).or_default().push(outcome);
        let upgraded = (1..=3).position(|quarter| round == strikes * quarter / 4);
        if let Some(host) = upgraded
            && arguments.upgrade_from.is_some()
        {
            endurance.upgrade(host, binary.context("there is no shoal binary to upgrade to")?)?;
            println!("h{host} is upgraded");
        }
    }
    println!("operation: rounds; seconds of downtime (median, max); seconds lost (median, max)");
    for (operation, all) in outcomes {
        let summarise = |metric: fn(&Outcome) -> Duration| {
            let mut values: Vec<f64> =
                all.iter().map(|outcome| metric(outcome).as_secs_f64()).collect();
            values.sort_by(f64::total_cmp);
            format!("{:.1}, {:.1}", values[values.len() / 2], values[values.len() - 1])
        };
        let (downtime, lost) =
            (summarise(|outcome| outcome.downtime), summarise(|outcome| outcome.lost));
        println!("{operation:?}: {}; {downtime}; {lost}", all.len());
    }
    Ok(())
}

/// Measures moving a replica and its volume after 1% of the pages have changed.
fn measure_move(bed: &Testbed, mebibytes: u64) -> Result<()> {
    let quiet = sent_in(bed, secs(20))?;
    create(
        bed,
        "files",
        "type=volume,source=files,target=/data,volume-label=shoal.copies=1",
        BUSYBOX,
    )?;
    let from = bed.running("files").first()?.0;
    let initial = bed.host(from).traffic()?.sent;
    let noise = format!("dd if=/dev/urandom of=/data/file bs=1M count={mebibytes} && sync");
    exec_in(bed, "files", &noise)?;
    bed.wait_copied("files", 1, TIMEOUT)?;
    // A quiet link alone proves nothing, because a freeze that reaches its limit is followed by a pause.
    tests::wait_for("the first copy to be sent", TIMEOUT, || {
        let total = bed.host(from).traffic()?.sent - initial;
        require(total >= (mebibytes << 20) as f64, format!("{total:.0} bytes"))?;
        let sent = sent_in(bed, secs(5))?;
        require(sent < 2.0 * quiet, format!("{sent:.0} bytes a second"))
    })?;
    let idle = sent_in(bed, secs(20))?;
    println!(
        "bytes per second on the busiest link: {quiet:.0} without a volume, {idle:.0} with an idle one"
    );

    let pages = mebibytes * 1024 * 1024 / PAGE / 100;
    let change = format!(
        "i=0; while [ $i -lt {pages} ]; do \
         dd if=/dev/urandom of=/data/file bs={PAGE} count=1 conv=notrunc seek=$((i * 100 + i * 37 % 100)) 2>/dev/null; \
         i=$((i + 1)); done"
    );
    let (before, started_at) = (bed.host(from).traffic()?.sent, tests::watch::now());
    exec_in(bed, "files", &change)?;
    // Wait for two replication rounds to complete.
    std::thread::sleep(secs(15));
    let sent = bed.host(from).traffic()?.sent
        - before
        - idle * (tests::watch::now() - started_at).as_secs_f64();
    println!("bytes on the link for a changed byte: {:.3}", sent / (pages * PAGE) as f64);

    let watch = bed.watch();
    exec_in(bed, "files", &change)?;
    let name = bed.host(from).name();
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", &name])?;
    let others: Vec<usize> = (0..bed.hosts().len()).filter(|host| *host != from).collect();
    bed.wait_running_on(&others, "files", 1, TIMEOUT)?;
    let when = |kind: EventKind| -> Result<Duration> {
        let event = tests::wait_for("the engines' events", secs(10), || {
            watch.of("files", kind).pop().with_context(|| format!("no {kind:?}"))
        })?;
        Ok(event.at)
    };
    let (died, created, started) =
        (when(EventKind::Died)?, when(EventKind::Created)?, when(EventKind::Started)?);
    let downtime = started.saturating_sub(died);
    let start = started.saturating_sub(created);
    println!(
        "{mebibytes} MiB with 1% changed: {:.2} s from the old container's exit to the new one's start, {:.2} s of it to start it",
        downtime.as_secs_f64(),
        start.as_secs_f64()
    );
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", &name])?;
    bed.host(0).docker_by_shoal(["service", "rm", "files"])?;
    bed.wait_running("files", 0, TIMEOUT)?;
    bed.host(0).docker_by_shoal(["volume", "rm", "files"])?;
    Ok(())
}

/// Moves the other hosts' volumes to tmpfs. All testbed hosts share one disk, but a real standby would not compete with
/// the writer for it.
fn separate_disks(bed: &Testbed) -> Result<()> {
    for host in &bed.hosts()[1..] {
        let volumes = host.directory().join("docker/volumes");
        let volumes = volumes.to_str().context("the path is not valid UTF-8")?;
        host.tool(&["mount", "-t", "tmpfs", "tmpfs", volumes])?;
    }
    Ok(())
}

/// Compares the transaction rate of a database with a standby copy to that of one without.
fn throughput(bed: &Testbed, arguments: &Arguments) -> Result<()> {
    separate_disks(bed)?;
    let others = |availability: &str| -> Result<()> {
        for host in &bed.hosts()[1..] {
            let update = ["node", "update", "--availability", availability, &host.name()];
            bed.host(0).docker_by_shoal(update)?;
        }
        Ok(())
    };
    others("drain")?;
    create(
        bed,
        "with",
        "type=volume,source=with,target=/data,volume-label=shoal.copies=1",
        POSTGRES.image,
    )?;
    others("active")?;
    let host = bed.host(bed.running("with").first()?.0).name();
    let constraint = format!("node.hostname=={host}");
    let mount = ["--mount", "type=volume,source=without,target=/data", "--constraint", &constraint];
    let args = ["service", "create", "--detach", "--name", "without"];
    bed.host(0).docker_by_shoal_with(&[&args[..], &mount, &[POSTGRES.image]].concat())?;
    bed.wait_running("without", 1, TIMEOUT)?;
    let running = bed.running("with");
    let (writer, container) = running.first()?;
    let flag = bed.host(writer).freeze_flag(&container.id);
    Database::of(bed, "without", &POSTGRES).fill(arguments.database)?;
    bed.wait_copied("with", 1, TIMEOUT)?;
    let (_, import) = freezes::record(&flag, || {
        Database::of(bed, "with", &POSTGRES).fill(arguments.database)?;
        // Each of a failed freeze, a catch-up and the round after it may be followed by a pause.
        std::thread::sleep(secs(25));
        bed.wait_copied("with", 1, TIMEOUT)
    })?;
    let (ratio, load) = freezes::record(&flag, || compare_rates(bed, arguments.rounds))?;
    println!("throughput relative to no copy: {ratio:.3} (median)");
    for (phase, freezes) in [("the import", import), ("the load", load)] {
        let total: f64 = freezes.iter().sum();
        println!("frozen during {phase} for {total:.0} ms: {}", summarise(freezes));
    }
    Ok(())
}

/// Returns the median ratio of the two databases' transaction rates.
fn compare_rates(bed: &Testbed, rounds: usize) -> Result<f64> {
    let mut ratios = Vec::new();
    for round in 0..rounds {
        // Alternate the order.
        let mut order = ["without", "with"];
        order.rotate_left(round % 2);
        let mut rates = [0.0; 2];
        for name in order {
            let output = Database::of(bed, name, &POSTGRES)
                .run(&["pgbench", "-h", "/tmp", "-n", "-c", "4", "-T", "15"])?;
            let rate = output
                .lines()
                .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
            rates[usize::from(name == "with")] = rate.context(output)?;
        }
        let [without, with] = rates;
        println!("transactions per second: {with:.0} with a copy, {without:.0} without");
        ratios.push(with / without);
    }
    ensure!(!ratios.is_empty(), "--rounds must be at least 1");
    ratios.sort_by(f64::total_cmp);
    Ok(ratios[(ratios.len() - 1) / 2].midpoint(ratios[ratios.len() / 2]))
}

/// Parses from a log line how many milliseconds the database was frozen for a round.
pub(crate) fn frozen_ms(line: &str) -> Option<f64> {
    let output = line.split_once("stood=")?.1.split(' ').next()?;
    let (number, unit) = output.split_at(output.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let number: f64 = number.parse().ok()?;
    match unit {
        "ns" => Some(number / 1e6),
        "µs" => Some(number / 1e3),
        "ms" => Some(number),
        "s" => Some(number * 1e3),
        _ => None,
    }
}

fn create(bed: &Testbed, name: &str, mount: &str, image: &str) -> Result<()> {
    let mut args = vec!["service", "create", "--detach", "--name", name, "--mount", mount, image];
    if image == BUSYBOX {
        args.splice(3..3, ["--stop-signal", "SIGKILL"]);
        args.extend(["sleep", "1000000"]);
    }
    bed.host(0).docker_by_shoal_with(&args)?;
    bed.wait_running(name, 1, TIMEOUT)
}

/// Runs a shell command in a service's only container.
fn exec_in(bed: &Testbed, service: &str, args: &str) -> Result<()> {
    let count = bed.running(service);
    let (host, container) = count.first()?;
    let engine = bed.host(host).engine().url();
    let mut command = std::process::Command::new("docker");
    command.args(["-H", &engine, "exec", &container.id, "sh", "-c", args]);
    tests::run::succeed(&mut command, b"", TIMEOUT)?;
    Ok(())
}

/// Returns the bytes per second that the busiest host sends over `duration`.
fn sent_in(bed: &Testbed, duration: Duration) -> Result<f64> {
    let count = || bed.hosts().iter().map(Host::traffic).collect::<Result<Vec<_>>>();
    let before = count()?;
    std::thread::sleep(duration);
    let after = count()?;
    let max = before
        .iter()
        .zip(&after)
        .map(|(before, after)| after.sent - before.sent)
        .fold(0.0, f64::max);
    ensure!(max > 0.0, "no traffic on any link");
    Ok(max / duration.as_secs_f64())
}
