//! `cargo run --release -p tests --bin bench scaling`: how fast autoscaling responds to a fivefold increase in load.
//!
//! Three real hosts run a service with CPU-bound requests. An open-loop generator sends requests at a fixed rate, then
//! at five times that rate. There are enough replicas once the final total load, divided among them, is at most 10%
//! above the per-replica target.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use serde_json::Value;
use tests::load::{get_from_here, in_netns};
use tests::{Options, Testbed, secs, worker};

use crate::support::Setup;

const TIMEOUT: Duration = secs(120);
/// CPU allowance per replica, in microseconds per second: 60% of its limit, plus 10%.
const CPU_PER_REPLICA: f64 = 66_000.0;
/// Observation period after the load step.
const OBSERVATION: Duration = secs(60);

/// Measure how fast autoscaling responds to a fivefold increase in load
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Requests per second before the load step
    #[arg(long, default_value_t = 3.0)]
    rate: f64,
    /// Seconds to run at that rate before the load step
    #[arg(long, default_value_t = 120)]
    before: u64,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let flags = vec![worker::INGRESS_FLAG.into()];
    let bed = Testbed::cluster_with(Options { flags, ..setup.options(3) })?;
    worker::create(bed.host(0), "1..30")?;
    bed.wait_running("web", 1, TIMEOUT)?;
    let rate = start_load(&bed, arguments.rate)?;
    std::thread::sleep(secs(arguments.before));
    let first = worker::desired_replicas(&bed, 0)?;

    rate.store((arguments.rate * 5_000.0) as u64, Ordering::Relaxed);
    let step = Instant::now();
    // Changes of the desired and the running replica count, with their times.
    let (mut desired, mut running) = (Vec::new(), Vec::new());
    while step.elapsed() < OBSERVATION {
        let now = [worker::desired_replicas(&bed, 0)?, bed.running("web").total() as u64];
        for (history, now) in [&mut desired, &mut running].into_iter().zip(now) {
            if history.last().is_none_or(|(_, last)| *last != now) {
                history.push((step.elapsed().as_secs_f64(), now));
            }
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    let enough = (cpu_usage(&bed)? / CPU_PER_REPLICA).ceil() as u64;
    println!("{first} replicas, then {enough} are enough");
    for (description, history) in [("desired", desired), ("running", running)] {
        let from = history.iter().find(|(_, count)| *count >= enough);
        let from = from.map_or("never".to_owned(), |(at, _)| format!("after {at:.1} s"));
        println!("{description}: enough {from}; {history:.1?}");
    }
    bed.done()
}

/// Starts sending requests to the first host. Returns the adjustable rate, in requests per 1,000 seconds.
fn start_load(bed: &Testbed, per_second: f64) -> Result<Arc<AtomicU64>> {
    let pid = bed.host(0).engine_pid()?;
    let target = SocketAddr::new(bed.host(0).address().parse()?, worker::PORT);
    let rate = Arc::new(AtomicU64::new((per_second * 1_000.0) as u64));
    let now = Arc::downgrade(&rate);
    in_netns(pid, move || {
        // Stops when the benchmark drops the rate.
        while let Some(rate) = now.upgrade() {
            // A new thread inherits its parent's network namespace.
            std::thread::spawn(move || get_from_here(target, "any", worker::PATH));
            let rate = rate.load(Ordering::Relaxed).max(1);
            std::thread::sleep(Duration::from_secs_f64(1_000.0 / rate as f64));
        }
    })?;
    Ok(rate)
}

/// Returns the CPU usage of all replicas, in microseconds per second.
fn cpu_usage(bed: &Testbed) -> Result<f64> {
    let sample = || -> Result<(f64, Instant)> {
        let output = bed.host(0).shoal(["top", "--format", "json"])?;
        let output: Value = serde_json::from_str(&output)?;
        let hosts = output["hosts"].as_array().context("no hosts")?.iter();
        let tasks = hosts.filter_map(|host| host["load"]["tasks"].as_array()).flatten();
        Ok((tasks.filter_map(|task| task["cpu_us"].as_f64()).sum(), Instant::now()))
    };
    let (before, since) = sample()?;
    std::thread::sleep(secs(10));
    let (now, at) = sample()?;
    Ok((now - before) / (at - since).as_secs_f64())
}
