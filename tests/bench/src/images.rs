//! `cargo run --release -p tests --bin bench images`: time and bandwidth needed to distribute a locally built image.
//!
//! Runs on real hosts with rate-limited links. The image has six layers, and half of its data compresses well. It is
//! deployed to one host, then updated there with one small layer changed, then deployed to all hosts at once. Times run
//! from the command to the running replica; bytes are counted on the hosts' links.

use std::io::{BufWriter, Read, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use serde_json::json;
use tests::image::BUSYBOX;
use tests::link::Traffic;
use tests::run::{self, TOOL_TIMEOUT};
use tests::{Host, Options, Testbed, require, secs};

use crate::support::{Setup, write_json};

const TIMEOUT: Duration = secs(600);
const LAYERS: usize = 6;
/// Size of the layer that changes between builds, in bytes.
const CHANGE: u64 = 2_000_000;

/// Measure how fast a locally built image reaches the other hosts
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Number of hosts
    #[arg(long, default_value_t = 3)]
    hosts: usize,
    /// The image's size in 10^6 bytes
    #[arg(long, default_value_t = 200)]
    megabytes: u64,
    /// Link speed of each host, in Mbit/s
    #[arg(long, value_name = "MBIT", default_value_t = 1000)]
    wire: u32,
    /// shoal's timing profile. Use `wan` for longer timeouts when there are more engines than CPUs
    #[arg(long, default_value = "lan")]
    profile: String,
    /// Write all results to this file as JSON
    #[arg(long)]
    json: Option<PathBuf>,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let profile = Some(arguments.profile.clone());
    let options = Options { profile, ..setup.options(arguments.hosts) };
    let bed = Testbed::cluster_with(options)?;
    for host in bed.hosts() {
        host.slow_down_link(arguments.wire)?;
    }
    let dir = bed.directory().join("build");
    fill(&dir, arguments.megabytes * 1_000_000)?;
    build(&bed, &dir)?;
    let first = timed(&bed, "create --name one --constraint node.hostname==h1 app:dev", || {
        bed.wait_running_on(&[1], "one", 1, TIMEOUT)
    })?;
    let compressed = compressed_size(&dir)?;
    write_random(&dir.join("last"), CHANGE)?;
    build(&bed, &dir)?;
    let before = bed.running("one").ids();
    let changed = timed(&bed, "update --image app:dev one", || {
        tests::wait_for("the new build", TIMEOUT, || {
            let now = bed.running("one");
            let new = now.total() == 1 && now.ids() != before;
            require(new, now)
        })
    })?;
    fill(&dir, arguments.megabytes * 1_000_000)?;
    build(&bed, &dir)?;
    let all = timed(&bed, "create --name all --mode global app:dev", || {
        bed.wait_running("all", arguments.hosts, TIMEOUT)
    })?;
    let copy = first.received[1];
    println!("{} MB in {LAYERS} layers, {} Mbit/s", arguments.megabytes, arguments.wire);
    println!(
        "first copy: {:.1} s, {:.1} MB, which is {:.2} times its compressed size",
        first.took,
        copy / 1e6,
        copy / compressed
    );
    let carried = changed.received[1] / 1e6;
    println!("{} MB changed: {:.1} s, {carried:.1} MB", CHANGE / 1_000_000, changed.took);
    let busiest = all.sent.iter().copied().fold(0.0, f64::max) / copy;
    println!(
        "{} hosts at once: {:.1} s, the busiest sends {busiest:.1} copies",
        arguments.hosts, all.took
    );
    let steps = [&first, &changed, &all]
        .map(|item| json!({ "seconds": item.took, "sent": item.sent, "received": item.received }));
    write_json(arguments.json, &steps)?;
    bed.done()
}

/// The duration of one command and the traffic on each host's link during it and just after it.
struct Step {
    took: f64,
    sent: Vec<f64>,
    received: Vec<f64>,
}

fn timed(bed: &Testbed, line: &str, done: impl Fn() -> Result<()>) -> Result<Step> {
    let count = || bed.hosts().iter().map(Host::traffic).collect::<Result<Vec<_>>>();
    let (before, start) = (count()?, Instant::now());
    let mut args = vec!["service"];
    let (verb, rest) = line.split_once(' ').context("expected a verb and arguments")?;
    args.extend([verb, "--detach", "--stop-signal", "SIGKILL"]);
    args.extend(rest.split(' '));
    docker(bed, &args)?;
    done()?;
    let took = start.elapsed().as_secs_f64();
    // A backup of the image may still be under way.
    std::thread::sleep(secs(5));
    let after = count()?;
    let since = |direction: fn(&Traffic) -> f64| {
        before
            .iter()
            .zip(&after)
            .map(|(before, after)| direction(after) - direction(before))
            .collect()
    };
    Ok(Step { took, received: since(|all| all.received), sent: since(|all| all.sent) })
}

/// Writes the files for all layers: half random, half compressible.
fn fill(dir: &std::path::Path, bytes: u64) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    for layer in 1..LAYERS {
        let half = bytes / (LAYERS as u64 - 1) / 2;
        let path = dir.join(format!("layer{layer}"));
        write_random(&path, half)?;
        let mut file = BufWriter::new(std::fs::File::options().append(true).open(&path)?);
        for line in 0..half / 32 {
            writeln!(file, "{line:031}")?;
        }
        file.flush()?;
    }
    write_random(&dir.join("last"), CHANGE)
}

/// Returns the bytes of the layers' files after gzip, with which the engine compresses them too.
fn compressed_size(dir: &std::path::Path) -> Result<f64> {
    let mut command = Command::new("sh");
    command.current_dir(dir).args(["-c", "gzip -c layer* last | wc -c"]);
    Ok(run::succeed(&mut command, b"", TIMEOUT)?.trim().parse()?)
}

fn write_random(path: &std::path::Path, bytes: u64) -> Result<()> {
    let mut noise = std::fs::File::open("/dev/urandom")?.take(bytes);
    std::io::copy(&mut noise, &mut std::fs::File::create(path)?)?;
    Ok(())
}

fn build(bed: &Testbed, dir: &std::path::Path) -> Result<()> {
    let mut file = format!("FROM {BUSYBOX}\n");
    for layer in 1..LAYERS {
        file += &format!("COPY layer{layer} /layer{layer}\n");
    }
    file += "COPY last /last\nCMD [\"sleep\", \"1000000\"]\n";
    std::fs::write(dir.join("Dockerfile"), file)?;
    docker(bed, &["build", "--quiet", "--tag", "app:dev", &dir.display().to_string()])
}

/// Runs the docker CLI against shoal on the first host.
fn docker(bed: &Testbed, args: &[&str]) -> Result<()> {
    let mut command = Command::new("docker");
    // Use the engine's legacy builder, since BuildKit is not installed everywhere.
    command.env("DOCKER_BUILDKIT", "0");
    command.args(["-H", &bed.host(0).shoal_api().url()]).args(args);
    run::succeed(&mut command, b"", TOOL_TIMEOUT)?;
    Ok(())
}
