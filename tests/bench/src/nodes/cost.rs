//! The memory and CPU time of an idle node, and of a service.

use std::time::Duration;

use anyhow::Result;
use tests::process::Process;
use tests::secs;
use tokio::time::sleep;

use super::cluster::Cluster;

const IDLE_SPAN: Duration = secs(20);
/// Number of creations that are timed around each size.
const SAMPLES: usize = 200;
const FEW: usize = 300;
const MANY: usize = 3_000;

pub(crate) async fn measure_idle(cluster: &Cluster) -> Result<()> {
    let before: Vec<Duration> =
        cluster.processes.iter().map(Process::cpu_time).collect::<Result<_>>()?;
    let wakeups_before = Vec::from_iter(cluster.processes.iter().map(Process::wakeups));
    sleep(IDLE_SPAN).await;
    for (index, (node, before)) in cluster.processes.iter().zip(before).enumerate() {
        let percent = 100.0 * (node.cpu_time()? - before).div_duration_f64(IDLE_SPAN);
        let wakeups = node.wakeups().saturating_sub(wakeups_before[index]) / IDLE_SPAN.as_secs();
        let (resident, private) =
            (node.resident_bytes() as f64 / 1e6, node.anonymous_bytes() as f64 / 1e6);
        println!(
            "node {index}: {resident:.1} MB resident, {private:.1} MB private; {percent:.2}% of a core, {wakeups} wakeups per second"
        );
    }
    Ok(())
}

pub(crate) async fn measure_services(cluster: &Cluster, replicas: usize) -> Result<()> {
    let mut created = 0;
    let fill = async |count: usize| -> Result<Duration> {
        for index in std::mem::replace(&mut created, count)..count {
            cluster.create(index, replicas).await?;
        }
        cluster.wait_running(count * replicas)?;
        cluster.cpu_time()
    };
    measure_growth(&cluster.processes[0], fill).await
}

/// `fill` creates services up to the given number, and returns the CPU time that has been used so far.
pub(super) async fn measure_growth(
    node: &Process,
    mut fill: impl AsyncFnMut(usize) -> Result<Duration>,
) -> Result<()> {
    let mut measure = async |size: usize| -> Result<(f64, f64)> {
        let before = fill(size - SAMPLES / 2).await?;
        let used = fill(size + SAMPLES / 2).await? - before;
        let ms = used.as_secs_f64() * 1e3 / SAMPLES as f64;
        let bytes = node.resident_bytes() as f64;
        println!(
            "among {size} services: {ms:.2} ms of CPU time per creation; {:.1} MB resident",
            bytes / 1e6
        );
        Ok((ms, bytes))
    };
    let (few, many) = (measure(FEW).await?, measure(MANY).await?);
    println!("CPU time among {MANY}, relative to {FEW}: {:.2}", many.0 / few.0);
    println!("memory per service: {:.1} kB", (many.1 - few.1) / 1e3 / (MANY - FEW) as f64);
    Ok(())
}
