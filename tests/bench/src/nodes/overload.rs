//! Nodes that are stalled or short of CPU time, while their hosts and replicas are healthy.

use std::time::{Duration, Instant};

use anyhow::Result;
use nix::sys::signal::Signal;
use tests::process::Process;
use tests::secs;
use tokio::time::sleep;

use super::cluster::Cluster;

const REPLICAS_PER_NODE: usize = 5;
const REPLICAS_PER_SERVICE: usize = 4;
/// Time for the nodes to finish the work that the creation of the services caused.
const SETTLING: Duration = secs(15);
/// The stall in the overload benchmark, measured from the start of the CPU limit.
const STALL: std::ops::Range<Duration> = secs(20)..secs(25);
const THROTTLE_INTERVAL: Duration = Duration::from_millis(20);
const COUNT_INTERVAL: Duration = Duration::from_millis(250);
/// The CPU time that a node can save up, in seconds.
const BURST: f64 = 0.03;

/// A token bucket for a node's CPU time. The node is stopped while the bucket is empty.
struct Throttle {
    node: Process,
    credit: f64,
    used: Duration,
    is_stopped: bool,
}

impl Throttle {
    /// Adds `earned` seconds of credit, and stops or continues the node.
    fn advance(&mut self, earned: f64, is_stalled: bool) -> Result<()> {
        let before = std::mem::replace(&mut self.used, self.node.cpu_time()?);
        self.credit = BURST.min(self.credit + earned - (self.used - before).as_secs_f64());
        let stops = is_stalled || self.credit < 0.0;
        if std::mem::replace(&mut self.is_stopped, stops) != stops {
            self.node.signal(if stops { Signal::SIGSTOP } else { Signal::SIGCONT })?;
        }
        Ok(())
    }
}

/// Creates the services, and returns the desired number of replicas.
async fn fill(cluster: &Cluster) -> Result<usize> {
    let services = (cluster.processes.len() * REPLICAS_PER_NODE).div_ceil(REPLICAS_PER_SERVICE);
    for index in 0..services {
        cluster.create(index, REPLICAS_PER_SERVICE).await?;
        sleep(Duration::from_millis(300)).await;
    }
    sleep(SETTLING).await;
    cluster.wait_running(services * REPLICAS_PER_SERVICE)?;
    Ok(services * REPLICAS_PER_SERVICE)
}

/// Limits each node to `share` of a core, stalls every third, and counts replicas until `watch` after the stall.
pub(crate) async fn measure_overload(cluster: &Cluster, share: f64, watch: Duration) -> Result<()> {
    let desired = fill(cluster).await?;
    println!(
        "{} nodes run {desired} replicas; each may now use {}% of a core",
        cluster.processes.len(),
        share * 100.0
    );
    let throttle = |node: &Process| {
        Ok(Throttle { node: *node, credit: BURST, used: node.cpu_time()?, is_stopped: false })
    };
    let mut throttles: Vec<Throttle> =
        cluster.processes.iter().map(throttle).collect::<Result<_>>()?;
    let (start, mut last, mut next_count) = (Instant::now(), Duration::ZERO, Duration::ZERO);
    let (mut peak, mut running, mut inexact_at) = (desired, desired, Duration::ZERO);
    // Stop a runaway cluster before it exhausts the machine.
    while last < STALL.end + watch && running < 12 * desired {
        sleep(THROTTLE_INTERVAL).await;
        let now = start.elapsed();
        let earned = if share < 1.0 { share * (now - last).as_secs_f64() } else { f64::INFINITY };
        for (index, throttle) in throttles.iter_mut().enumerate() {
            throttle.advance(earned, index % 3 == 0 && STALL.contains(&now))?;
        }
        if now >= next_count {
            (next_count, running) = (now + COUNT_INTERVAL, cluster.replicas().len());
            peak = peak.max(running);
            inexact_at = if running == desired { inexact_at } else { now };
        }
        if now.as_secs() / 10 > last.as_secs() / 10 {
            println!("{:4} s: {running} replicas", now.as_secs());
        }
        last = now;
    }
    println!("peak: {peak} replicas, {:.2} times the desired count", peak as f64 / desired as f64);
    let after_stall = |at: Duration| at.saturating_sub(STALL.end).as_secs_f64();
    if running == desired {
        println!(
            "exact from {:.1} s after the stall, with the limit still on",
            after_stall(inexact_at)
        );
    } else {
        println!("not exact {:.0} s after the stall: {running} replicas", after_stall(last));
    }
    Ok(())
}

/// Stops one node for 10 s, and counts the replicas that start or stop meanwhile and in the next 10 s.
pub(crate) async fn measure_stall(cluster: &Cluster) -> Result<()> {
    fill(cluster).await?;
    let before = cluster.replicas();
    let mut seen = before.clone();
    for signal in [Signal::SIGSTOP, Signal::SIGCONT] {
        cluster.processes[0].signal(signal)?;
        let start = Instant::now();
        while start.elapsed() < secs(10) {
            sleep(COUNT_INTERVAL).await;
            seen.extend(cluster.replicas());
        }
    }
    let (started, stopped) =
        (seen.len() - before.len(), before.difference(&cluster.replicas()).count());
    println!(
        "a stall of 10 s started {started} replicas, and stopped {stopped} of the original {}",
        before.len()
    );
    Ok(())
}
