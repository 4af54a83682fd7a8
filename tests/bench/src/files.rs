//! `bench files`: the replication of a sized volume with many small files, of which a few change.
//!
//! The benchmark itself writes the files, into the volume's directory on the writer.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;
use tests::image::BUSYBOX;
use tests::{Options, Testbed, secs};

use crate::database::{docker, sample_lag, summarise, wait_caught_up};
use crate::support::Setup;
use crate::volumes::frozen_ms;

const FILES_PER_DIRECTORY: u32 = 1_000;

/// Measure the replication of many small files
#[derive(Parser)]
pub(crate) struct Arguments {
    #[arg(long, default_value_t = 1_000_000)]
    files: u32,
    /// Changes per second. One in ten replaces a file, and the others overwrite one
    #[arg(long, default_value_t = 100)]
    rate: u32,
    #[arg(long, default_value_t = 90)]
    seconds: u32,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let env = vec![("SHOAL_LOG".to_owned(), "info,shoal_volumes=debug".to_owned())];
    let mut bed = Testbed::with(Options { env, ..setup.options(3) })?;
    bed.shoal_up_all()?;
    docker(
        &bed,
        &format!(
            "service create --detach --name files --constraint node.hostname!=h2 --mount source=files,target=/data --label shoal.copies.files=1 --label shoal.copies.size=6g {BUSYBOX} sleep 1000000"
        ),
    )?;
    let writer = bed.wait_host_of("files", secs(120))?;
    let root = volume_path(&bed, writer, "files")?;
    let started = Instant::now();
    for number in 0..arguments.files {
        if number % FILES_PER_DIRECTORY == 0 {
            fs::create_dir(root.join((number / FILES_PER_DIRECTORY).to_string()))?;
        }
        fs::write(file_path(&root, number), format!("{number:100}"))?;
    }
    wait_caught_up(&bed)?;
    println!("created and replicated {} files in {:.0?}", arguments.files, started.elapsed());

    let mut numbers = Vec::from_iter(0..arguments.files);
    numbers.shuffle(&mut ChaCha8Rng::seed_from_u64(1));
    numbers.truncate(arguments.rate as usize * arguments.seconds as usize);
    wait_caught_up(&bed)?;
    let mut lags = Vec::new();
    let took = sample_lag(&bed, &mut lags, || change(&root, &numbers, arguments.rate))?;
    println!("{} changes in {took:.0?}; lag in s: {}", numbers.len(), summarise(lags));
    let log = fs::read_to_string(bed.host(writer).log("shoal"))?;
    println!("freezes in ms: {}", summarise(log.lines().filter_map(frozen_ms).collect()));
    for (role, host) in [("writer", writer), ("standby", 1 - writer)] {
        let process = bed.host(host).shoal_process().context("shoal has ended")?;
        let [now, peak] =
            [process.resident_bytes(), process.peak_bytes()].map(|bytes| bytes / 1_000_000);
        println!("{role}: {now} MB resident, and at most {peak} MB since its start");
    }

    bed.host_mut(1 - writer).kill_shoal()?;
    bed.host_mut(1 - writer).start_shoal()?;
    let restarted = Instant::now();
    wait_caught_up(&bed)?;
    println!("the standby was in sync {:.1?} after a restart", restarted.elapsed());
    let copy = volume_path(&bed, 1 - writer, "files")?;
    for number in numbers {
        ensure!(fs::read(file_path(&copy, number))? == b"changed", "file {number} is outdated");
    }
    bed.done()
}

/// Returns a volume's directory in the host's mount namespace.
pub(crate) fn volume_path(bed: &Testbed, host: usize, volume: &str) -> Result<PathBuf> {
    let host = bed.host(host);
    let path = host.docker(["volume", "inspect", "--format", "{{.Mountpoint}}", volume])?;
    Ok(format!("/proc/{}/root{}", host.engine_pid()?, path.trim()).into())
}

fn file_path(root: &Path, number: u32) -> PathBuf {
    root.join(format!("{}/{number}", number / FILES_PER_DIRECTORY))
}

fn change(root: &Path, numbers: &[u32], rate: u32) -> Result<Duration> {
    let started = Instant::now();
    for (number, count) in numbers.iter().zip(0_u32..) {
        thread::sleep((secs(1) * count / rate).saturating_sub(started.elapsed()));
        let path = file_path(root, *number);
        if count % 10 == 0 {
            fs::remove_file(&path)?;
        }
        fs::write(path, "changed")?;
    }
    Ok(started.elapsed())
}
