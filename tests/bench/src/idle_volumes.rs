//! `bench idle-volumes`: the CPU time of three nodes whose replicated volumes are mounted but not written.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use tests::image::BUSYBOX;
use tests::process::Process;
use tests::{Host, Testbed, secs, words};

use crate::support::Setup;

const TIMEOUT: Duration = secs(300);
/// Replication treats a file as being written for a minute after its last change.
const SETTLING_TIME: Duration = secs(70);
const FILL: &str = "for n in $(seq 100); do echo $n >/data/$n; done; exec sleep 1d";

/// Measure the CPU time of nodes with idle replicated volumes
#[derive(Parser)]
pub(crate) struct Arguments {
    /// Plain volumes, each with a service, a hundred small files and one standby copy
    #[arg(long, default_value_t = 9)]
    plain: usize,
    /// Sized volumes of the same kind. Each needs 2 GB of disk space
    #[arg(long, default_value_t = 3)]
    sized: usize,
    #[arg(long, default_value_t = 60)]
    seconds: u64,
}

/// CPU time so far.
struct Usage {
    shoal: Duration,
    /// Includes the engine, the lease keeper and the containers, but no process that has ended.
    host: Duration,
}

pub(crate) fn run(arguments: Arguments, setup: &Setup) -> Result<()> {
    let bed = Testbed::cluster_with(setup.options(3))?;
    let names = Vec::from_iter((0..arguments.plain + arguments.sized).map(|n| format!("idle{n}")));
    for (index, name) in names.iter().enumerate() {
        let size = if index < arguments.sized { "--label shoal.copies.size=1g" } else { "" };
        let line = format!(
            "service create --detach --name {name} --mount source={name},target=/data,volume-label=shoal.copies=1 {size} {BUSYBOX} sh -c {{}}"
        );
        bed.host(0).docker_by_shoal_with(&words(&line, &[FILL]))?;
    }
    for name in &names {
        bed.wait_running(name, 1, TIMEOUT)?;
        bed.wait_copied(name, 1, TIMEOUT)?;
    }
    sleep(SETTLING_TIME);
    let measure = || bed.hosts().iter().map(measure_usage).collect::<Result<Vec<_>>>();
    let (before, span) = (measure()?, secs(arguments.seconds));
    sleep(span);
    let after = measure()?;
    let print = |name: &str, time: fn(&Usage) -> Duration| {
        let percents = Vec::from_iter(before.iter().zip(&after).map(|(before, after)| {
            100.0 * time(after).saturating_sub(time(before)).div_duration_f64(span)
        }));
        let mean = percents.iter().sum::<f64>() / percents.len() as f64;
        println!("{name}: {mean:.2}% of a core on average; by host {percents:.2?}");
    };
    print("shoal", |usage| usage.shoal);
    print("all processes of a host", |usage| usage.host);
    bed.done()
}

fn measure_usage(host: &Host) -> Result<Usage> {
    Ok(Usage {
        shoal: host.shoal_process().context("shoal has ended")?.cpu_time()?,
        host: host.processes().iter().flat_map(Process::cpu_time).sum(),
    })
}
