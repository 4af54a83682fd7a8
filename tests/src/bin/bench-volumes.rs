//! `cargo run --release -p tests --bin bench-volumes`: what it costs that a volume's data follows its service.
//!
//! Three real hosts of this machine, each with a link of its own. First a volume of 1 GB, of which one page in a hundred is
//! changed before its host is drained. Then PostgreSQL under `pgbench`, with a copy and without one, in turn on the same host.
//!
//! With `--strikes N` it runs an endurance test instead: a database under load goes through N random operations and failures.
#![allow(clippy::print_stdout, reason = "this is a command line: it speaks to a person")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use rand::SeedableRng;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use tests::database::Database;
use tests::image::BUSYBOX;
use tests::ordeal::{Operation, Ordeal, Outcome};
use tests::postgres::POSTGRES;
use tests::sqlite::SQLITE;
use tests::{Act, Host, Options, Testbed, secs};

const BOUND: Duration = secs(600);
/// What is written at random is written in pages of so many bytes.
const PAGE: u64 = 8192;

/// What it costs that a volume's data follows its service
#[derive(Parser)]
#[command(name = "bench-volumes", version)]
struct Arguments {
    /// The volume's size in MiB
    #[arg(long, default_value_t = 1024)]
    mebibytes: u64,
    /// The database's size in 10^6 bytes
    #[arg(long, default_value_t = 300)]
    database: u32,
    /// How often each of the two databases is measured. Many short turns, for a disk is not always as fast
    #[arg(long, default_value_t = 16)]
    rounds: usize,
    /// So fast is each host's link, in 10^6 bits a second
    #[arg(long, value_name = "MBIT", default_value_t = 1000)]
    wire: u32,
    /// Run the endurance test, with this many random operations
    #[arg(long, value_name = "N")]
    strikes: Option<usize>,
    /// The seed of their order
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
    /// The shoal binary; build it with --release
    #[arg(long)]
    shoal: Option<PathBuf>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let binary = arguments.shoal.clone().or_else(tests::shoal::find_binary);
    let first = arguments.upgrade_from.clone().or_else(|| binary.clone());
    let env = vec![("SHOAL_LOG".to_owned(), "info,daemon::volumes=debug".to_owned())];
    let mut bed = Testbed::with(Options { shoal: first, env, ..Options::hosts(3) })?;
    bed.shoal_up_all()?;
    if let Some(strikes) = arguments.strikes {
        endure(&mut bed, strikes, binary.as_deref(), &arguments)?;
        return bed.done();
    }
    for host in bed.hosts() {
        host.slow_down_link(arguments.wire)?;
    }
    moved(&bed, arguments.mebibytes)?;
    (POSTGRES.load_image)(&bed)?;
    throughput(&bed, &arguments)?;
    bed.done()
}

fn endure(
    bed: &mut Testbed,
    strikes: usize,
    binary: Option<&Path>,
    arguments: &Arguments,
) -> Result<()> {
    let program = if arguments.sqlite { &SQLITE } else { &POSTGRES };
    let mut ordeal = Ordeal::start(bed, program, arguments.database)?;
    let mut random = ChaCha8Rng::seed_from_u64(arguments.seed);
    let choices =
        if arguments.only.is_empty() { Operation::value_variants() } else { &arguments.only };
    let mut outcomes: BTreeMap<Operation, Vec<Outcome>> = BTreeMap::new();
    for round in 1..=strikes {
        let operation = *choices.choose(&mut random).context("no operation")?;
        let outcome =
            ordeal.perform(operation).with_context(|| format!("round {round}: {operation:?}"))?;
        println!("{round}: {outcome}");
        outcomes.entry(operation).or_default().push(outcome);
        let upgraded = (1..=3).position(|quarter| round == strikes * quarter / 4);
        if let Some(host) = upgraded.filter(|_| arguments.upgrade_from.is_some()) {
            ordeal.upgrade(host, binary.context("there is no shoal binary to upgrade to")?)?;
            println!("h{host} is upgraded");
        }
    }
    println!("operation: rounds; seconds of downtime (median, most); seconds lost (median, most)");
    for (operation, all) in outcomes {
        let summarise = |figure: fn(&Outcome) -> Duration| {
            let mut values: Vec<f64> = all.iter().map(|it| figure(it).as_secs_f64()).collect();
            values.sort_by(f64::total_cmp);
            format!("{:.1}, {:.1}", values[values.len() / 2], values[values.len() - 1])
        };
        let (downtime, lost) = (summarise(|it| it.downtime), summarise(|it| it.lost));
        println!("{operation:?}: {}; {downtime}; {lost}", all.len());
    }
    Ok(())
}

/// A volume moves with its replica after one page in a hundred has changed.
fn moved(bed: &Testbed, mebibytes: u64) -> Result<()> {
    let quiet = sent_in(bed, secs(20))?;
    create(
        bed,
        "files",
        "type=volume,source=files,target=/data,volume-label=shoal.copies=1",
        BUSYBOX,
    )?;
    let noise = format!("dd if=/dev/urandom of=/data/file bs=1M count={mebibytes} && sync");
    inside(bed, "files", &noise)?;
    bed.wait_copied("files", 1, BOUND)?;
    // The round that it is in may still be about the first copy.
    tests::wait_for("the first copy to be sent", BOUND, || {
        let sent = sent_in(bed, secs(5)).map_err(|error| format!("{error:#}"))?;
        if sent < 2.0 * quiet { Ok(()) } else { Err(format!("{sent:.0} bytes a second")) }
    })?;
    let idle = sent_in(bed, secs(20))?;
    println!(
        "bytes a second that the busiest link carries: {quiet:.0} without a volume, {idle:.0} with an idle one"
    );

    let pages = mebibytes * 1024 * 1024 / PAGE / 100;
    let change = format!(
        "i=0; while [ $i -lt {pages} ]; do \
         dd if=/dev/urandom of=/data/file bs={PAGE} count=1 conv=notrunc seek=$((i * 100 + i * 37 % 100)) 2>/dev/null; \
         i=$((i + 1)); done"
    );
    let from = host_of(bed, "files")?;
    let (before, begun) = (bed.host(from).carried()?.sent, tests::watch::now());
    inside(bed, "files", &change)?;
    // Two rounds, and what they take.
    std::thread::sleep(secs(15));
    let sent = bed.host(from).carried()?.sent
        - before
        - idle * (tests::watch::now() - begun).as_secs_f64();
    println!("bytes on the link for a changed byte: {:.3}", sent / (pages * PAGE) as f64);

    let watch = bed.watch();
    inside(bed, "files", &change)?;
    let name = bed.host(from).name();
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", &name])?;
    let others: Vec<usize> = (0..bed.hosts().len()).filter(|host| *host != from).collect();
    bed.wait_running_on(&others, "files", 1, BOUND)?;
    let when = |act: Act| -> Result<Duration> {
        let all = tests::wait_for("the engines' events", secs(10), || {
            watch.of("files", act).pop().ok_or_else(|| format!("no {act:?}"))
        })?;
        Ok(all.0.at)
    };
    let (died, created, started) = (when(Act::Died)?, when(Act::Created)?, when(Act::Started)?);
    let stood = started.saturating_sub(died);
    let start = started.saturating_sub(created);
    println!(
        "{mebibytes} MiB with 1% changed: {:.2} s from the old container's end to the new one's start, {:.2} s of it to start it",
        stood.as_secs_f64(),
        start.as_secs_f64()
    );
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", &name])?;
    bed.host(0).docker_by_shoal(["service", "rm", "files"])?;
    bed.wait_running("files", 0, BOUND)?;
    bed.host(0).docker_by_shoal(["volume", "rm", "files"])?;
    Ok(())
}

/// Who keeps the copy has another disk than who writes. All hosts of a bed share one: the others' volumes are in memory.
fn part_disks(bed: &Testbed) -> Result<()> {
    for host in &bed.hosts()[1..] {
        let volumes = host.directory().join("docker/volumes");
        let volumes = volumes.to_str().context("a path of this program is no text")?;
        host.tool(&["mount", "-t", "tmpfs", "tmpfs", volumes])?;
    }
    Ok(())
}

/// Transactions a second of a database with a copy, of those of one without.
fn throughput(bed: &Testbed, arguments: &Arguments) -> Result<()> {
    part_disks(bed)?;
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
    let host = bed.host(host_of(bed, "with")?).name();
    let constraint = format!("node.hostname=={host}");
    let mount = ["--mount", "type=volume,source=without,target=/data", "--constraint", &constraint];
    let words = ["service", "create", "--detach", "--name", "without"];
    bed.host(0).docker_by_shoal_with(&[&words[..], &mount, &[POSTGRES.image]].concat())?;
    bed.wait_running("without", 1, BOUND)?;
    for name in ["with", "without"] {
        Database::of(bed, name, &POSTGRES).fill(arguments.database)?;
    }
    bed.wait_copied("with", 1, BOUND)?;
    let mut ratios = Vec::new();
    for round in 0..arguments.rounds {
        // Each is first as often as the other.
        let mut order = ["without", "with"];
        order.rotate_left(round % 2);
        let mut rates = [0.0; 2];
        for name in order {
            let said = Database::of(bed, name, &POSTGRES)
                .run(&["pgbench", "-h", "/tmp", "-n", "-c", "4", "-T", "15"])?;
            let rate = said
                .lines()
                .find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
            rates[usize::from(name == "with")] = rate.context(said)?;
        }
        let [without, with] = rates;
        println!("transactions a second: {with:.0} with a copy, {without:.0} without");
        ratios.push(with / without);
    }
    ratios.sort_by(f64::total_cmp);
    let middle = ratios[(ratios.len() - 1) / 2].midpoint(ratios[ratios.len() / 2]);
    println!("of the throughput without a copy: {middle:.3} (median)");
    let log = std::fs::read_to_string(bed.host(0).log("shoal"))?;
    // Only one volume is replicated from the creation of that service on.
    let rounds = || log.lines().skip_while(|line| !line.contains("name=with "));
    let median = |mut all: Vec<f64>| {
        all.sort_by(f64::total_cmp);
        Some((*all.get(all.len() / 2)?, *all.last()?))
    };
    let stood = median(rounds().filter_map(stood).collect()).context("no round is in the log")?;
    let read = rounds().filter_map(|line| word(line, "read=")?.parse().ok()).collect();
    println!(
        "it stood still for {:.0} ms while {:.0} MB were read (medians), and for {:.0} ms at most",
        stood.0,
        median(read).unwrap_or_default().0 / 1e6,
        stood.1
    );
    Ok(())
}

fn word<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    line.split_once(name)?.1.split(' ').next()
}

/// The milliseconds that a database stood still for a round, by a line of its host's log.
fn stood(line: &str) -> Option<f64> {
    let said = word(line, "stood=")?;
    let (number, unit) = said.split_at(said.find(|c: char| !c.is_ascii_digit() && c != '.')?);
    let number: f64 = number.parse().ok()?;
    match unit {
        "ms" => Some(number),
        "s" => Some(number * 1e3),
        _ => None,
    }
}

fn create(bed: &Testbed, name: &str, mount: &str, image: &str) -> Result<()> {
    let mut words = vec!["service", "create", "--detach", "--name", name, "--mount", mount, image];
    if image == BUSYBOX {
        words.splice(3..3, ["--stop-signal", "SIGKILL"]);
        words.extend(["sleep", "1000000"]);
    }
    bed.host(0).docker_by_shoal_with(&words)?;
    bed.wait_running(name, 1, BOUND)?;
    Ok(())
}

fn host_of(bed: &Testbed, service: &str) -> Result<usize> {
    Ok(bed.running(service).containers().next().context("it runs nowhere")?.0)
}

/// Runs a shell's words in the one container of a service.
fn inside(bed: &Testbed, service: &str, words: &str) -> Result<()> {
    let count = bed.running(service);
    let (host, container) = count.containers().next().context("it runs nowhere")?;
    let engine = bed.host(host).engine().url();
    let mut command = std::process::Command::new("docker");
    command.args(["-H", &engine, "exec", &container.id, "sh", "-c", words]);
    tests::run::succeed(&mut command, b"", BOUND)?;
    Ok(())
}

/// Bytes a second that the busiest host sends meanwhile.
fn sent_in(bed: &Testbed, span: Duration) -> Result<f64> {
    let count = || bed.hosts().iter().map(Host::carried).collect::<Result<Vec<_>>>();
    let before = count()?;
    std::thread::sleep(span);
    let after = count()?;
    let most = before
        .iter()
        .zip(&after)
        .map(|(before, after)| after.sent - before.sent)
        .fold(0.0, f64::max);
    ensure!(most > 0.0, "no link carried anything");
    Ok(most / span.as_secs_f64())
}
