//! False verdicts on healthy hosts whose replicas use all CPU time. shoal gets no priority over them.

use std::time::Duration;

use anyhow::{Context, Result};
use tests::image::BUSYBOX;
use tests::{Testbed, secs, words};

use super::count_verdicts;

const SERVICE: &str = "busy";

pub(crate) fn measure(mut bed: Testbed, loops_per_core: usize, span: Duration) -> Result<()> {
    bed.shoal_up_all()?;
    let cores = std::thread::available_parallelism()?.get();
    let replicas = cores * loops_per_core;
    let watch = bed.watch();
    let create =
        "service create --detach --stop-signal SIGKILL --name {} --replicas {} {} sh -c {}";
    let values = [SERVICE, &replicas.to_string(), BUSYBOX, "while :; do :; done"];
    bed.host(0).shoal_with(&words(create, &values))?;
    bed.wait_running(SERVICE, replicas, secs(300))?;
    let before = machine_ticks()?;
    std::thread::sleep(span);
    let after = machine_ticks()?;
    let idle = 100.0 * (after.idle - before.idle) as f64 / (after.total - before.total) as f64;
    let (down, unstable) = count_verdicts(bed.hosts().iter().map(|host| host.log("shoal")))?;
    let (hosts, starts) = (bed.hosts().len(), watch.starts(SERVICE).len());
    println!(
        "{hosts} hosts ran {replicas} busy loops for {span:?}: {cores} cores, {idle:.1}% idle"
    );
    println!("verdicts: {down} down, {unstable} unstable");
    println!("containers started: {starts} for {replicas} replicas");
    bed.done()
}

struct Ticks {
    idle: u64,
    total: u64,
}

/// Reads the CPU time of all cores since boot.
fn machine_ticks() -> Result<Ticks> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    let fields = stat.split_whitespace().skip(1).take(8).map(str::parse);
    let ticks: Vec<u64> = fields.collect::<Result<_, _>>()?;
    // The fourth and fifth are idle and iowait.
    let idle = ticks.get(3..5).context("/proc/stat is too short")?.iter().sum();
    Ok(Ticks { idle, total: ticks.iter().sum() })
}
