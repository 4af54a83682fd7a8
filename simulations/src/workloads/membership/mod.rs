//! Membership benchmark: N nodes without services, running the real core (failure detector and pushes) and real
//! chitchat in virtual time over a lossy network.
//!
//! For each loss rate, one cluster goes through four phases: all nodes start and join; the cluster idles for some
//! minutes (traffic and false verdicts); individual nodes publish updates (propagation delay); individual nodes crash
//! (time until all agree). Each cluster runs on one thread with tokio's clock paused. Links, cores and phases use the
//! seed, but chitchat and tokio's `select` use OS randomness, so results vary slightly between runs.

mod cluster;
mod format;
mod net;
mod probe_soak;
mod tracking;

use std::time::Instant;

use serde::Serialize;

use self::cluster::Cluster;
pub use self::format::table;
pub use self::net::{SentCounts, Traffic};
pub use self::probe_soak::{ProbeSoakReport, ProbeSoakSpec, run_probe_soak};

/// Deadline for all nodes to see each other. The run continues even if it is missed.
const JOIN_WITHIN_MS: u64 = 120_000;
/// Warm-up before idle traffic is measured.
const WARM_UP_MS: u64 = 10_000;
/// Maximum observation time for one update or crash.
const OBSERVE_MS: u64 = 120_000;
/// Pause between consecutive updates or crashes.
const PAUSE_MS: u64 = 2_000;
/// Up to this loss rate, in percent, a false verdict fails the run.
pub const NO_FALSE_VERDICT_UP_TO: u32 = 5;

/// `simulations membership`.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Number of nodes.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(2..=1000))]
    pub nodes: u16,
    /// Message loss rates in percent; one cluster is simulated for each.
    #[arg(long, default_value = "0,5,20", value_delimiter = ',', value_parser = clap::value_parser!(u32).range(0..=90))]
    pub loss: Vec<u32>,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Idle period in simulated minutes, over which traffic and false positives are counted.
    #[arg(long, default_value_t = 2)]
    pub minutes: u64,
    /// Number of updates whose propagation is measured.
    #[arg(long = "updates", alias = "news", default_value_t = 10)]
    pub updates: usize,
    /// Number of nodes to crash permanently, one after another.
    #[arg(long, default_value_t = 5)]
    pub crashes: usize,
    /// Print the results as JSON.
    #[arg(long)]
    pub json: bool,
}

/// The median and maximum of a set of measurements, in virtual milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TimeStats {
    pub median_ms: u64,
    pub worst_ms: u64,
}

/// The results for one cluster. Times are virtual milliseconds, or `None` if the event did not occur within two
/// minutes.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub nodes: u16,
    pub loss_percent: u32,
    pub seed: u64,
    /// From the first start until every node saw every node alive.
    pub joined_ms: Option<u64>,
    /// Time from publication until all nodes had the fact, by push or chitchat, as in production.
    pub convergence: Option<TimeStats>,
    /// Per mille of the other nodes reached by pushes.
    pub pushed_per_mille: u64,
    /// Time until all nodes had received the fact through chitchat, regardless of pushes.
    pub convergence_chitchat: Option<TimeStats>,
    /// Time from a crash until the first, median and last survivor declared the node down.
    pub detected_first: Option<TimeStats>,
    pub detected_median: Option<TimeStats>,
    pub detected_last: Option<TimeStats>,
    /// Crashes that not all survivors detected in time.
    pub undetected: usize,
    /// Bytes sent per node per second during the idle period.
    pub bytes_per_node_second: PerClass,
    pub messages_per_node_second: PerClass,
    /// Verdicts over the whole run, counted per observer, that a live node is down (`false_verdicts`) or unstable
    /// (`doubts`).
    pub false_verdicts: u64,
    pub doubts: u64,
    pub virtual_seconds: u64,
    /// Wall-clock milliseconds per virtual second.
    pub wall_ms_per_virtual_second: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct PerClass {
    pub probes: u64,
    pub facts: u64,
    pub records: u64,
    pub chitchat: u64,
}

impl PerClass {
    pub fn sum(&self) -> u64 {
        self.probes + self.facts + self.records + self.chitchat
    }
}

impl Report {
    /// Returns whether a live node was declared down at a loss rate that must be tolerated.
    pub fn is_failure(&self) -> bool {
        self.loss_percent <= NO_FALSE_VERDICT_UP_TO && self.false_verdicts > 0
    }
}

/// Simulates one cluster per loss rate, each on its own thread. Returns the reports in the same order.
///
/// # Errors
/// Fails if a runtime cannot be created or a cluster's thread panics.
pub fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let results: Vec<anyhow::Result<Report>> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            args.loss.iter().map(|loss| scope.spawn(move || run_one(args, *loss))).collect();
        let lost = || Err(anyhow::Error::msg("a cluster's thread panicked; its message is above"));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|_| lost())).collect()
    });
    results.into_iter().collect()
}

fn run_one(args: &Args, loss: u32) -> anyhow::Result<Report> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?;
    Ok(runtime.block_on(run_phases(args, loss)))
}

async fn run_phases(args: &Args, loss: u32) -> Report {
    let started = Instant::now();
    let mut cluster = Cluster::new(args.nodes.into(), loss * 10, args.seed);
    let joined_ms = join(&mut cluster, args.nodes.into()).await;
    cluster.run(WARM_UP_MS, |_| false).await;
    let quiet_ms = args.minutes.saturating_mul(60_000).max(1_000);
    let (from, before) = (cluster.now(), cluster.net.lock().traffic);
    cluster.run(quiet_ms, |_| false).await;
    let sent = cluster.net.lock().traffic.since(&before);
    let node_ms = (cluster.now() - from).max(1) * u64::from(args.nodes);
    let (converged, converged_chitchat, pushed_per_mille) =
        measure_propagation(&mut cluster, args.updates).await;
    let [first, median, last] = measure_detection(&mut cluster, args.crashes).await;
    let virtual_ms = cluster.now().max(1);
    let wall_us = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX);
    Report {
        nodes: args.nodes,
        loss_percent: loss,
        seed: args.seed,
        joined_ms,
        convergence: time_stats(converged),
        pushed_per_mille,
        convergence_chitchat: time_stats(converged_chitchat),
        undetected: args.crashes.min(usize::from(args.nodes) - 1) - last.len(),
        detected_first: time_stats(first),
        detected_median: time_stats(median),
        detected_last: time_stats(last),
        bytes_per_node_second: per_class(&sent, node_ms, |sent| sent.bytes),
        messages_per_node_second: per_class(&sent, node_ms, |sent| sent.messages),
        false_verdicts: cluster.verdicts.false_down,
        doubts: cluster.verdicts.false_unstable,
        virtual_seconds: virtual_ms / 1000,
        wall_ms_per_virtual_second: wall_us / virtual_ms,
    }
}

async fn join(cluster: &mut Cluster, nodes: usize) -> Option<u64> {
    while cluster.now() < JOIN_WITHIN_MS {
        // Check only four times per second, because checking costs more than simulating.
        cluster.run(250, |_| false).await;
        if cluster.is_converged(nodes) {
            return Some(cluster.now());
        }
    }
    None
}

/// Publishes `count` updates. Returns their convergence times by any route and by chitchat alone, and the per mille of
/// nodes reached by pushes.
async fn measure_propagation(cluster: &mut Cluster, count: usize) -> (Vec<u64>, Vec<u64>, u64) {
    let (mut converged, mut gossiped, mut pushed, mut others_sum) = (Vec::new(), Vec::new(), 0, 0);
    for n in 0..count {
        let live = cluster.live_nodes();
        let Some(owner) = cluster.rng.pick(&live).copied() else { break };
        let others = live.len() - 1;
        cluster.publish_update(owner, format!("28.1.{n}"));
        let all_gossiped = |c: &Cluster| {
            c.tracked.as_ref().is_some_and(|tracked| tracked.gossiped.len() == others)
        };
        let done = cluster.run(OBSERVE_MS, all_gossiped).await;
        let Some(tracked) = cluster.tracked.take() else { continue };
        others_sum += others as u64;
        pushed += tracked.pushed.len() as u64;
        let first_receipt = |ix| {
            let receipts = tracked.pushed.get(ix).into_iter().chain(tracked.gossiped.get(ix));
            receipts.min().map(|at| at - tracked.since)
        };
        let times: Option<Vec<u64>> =
            live.iter().filter(|ix| **ix != owner).map(first_receipt).collect();
        converged.extend(times.and_then(|times| times.into_iter().max()));
        if done {
            gossiped.extend(tracked.gossiped.values().max().map(|at| at - tracked.since));
        }
        cluster.run(PAUSE_MS, |_| false).await;
    }
    (converged, gossiped, pushed * 1000 / others_sum.max(1))
}

/// Crashes `count` nodes. For each crash that all survivors detected, returns the first, median and last detection
/// time.
async fn measure_detection(cluster: &mut Cluster, count: usize) -> [Vec<u64>; 3] {
    let mut times = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..count {
        let live = cluster.live_nodes();
        let Some(victim) = cluster.rng.pick(&live).copied().filter(|_| live.len() > 1) else {
            break;
        };
        let (at, others) = (cluster.now(), live.len() - 1);
        cluster.crash(victim);
        let all =
            |c: &Cluster| c.verdicts.detections.get(&victim).is_some_and(|v| v.len() == others);
        if cluster.run(OBSERVE_MS, all).await {
            let verdicts = cluster.verdicts.detections.get(&victim).into_iter().flatten();
            let mut after: Vec<u64> = verdicts.map(|(_, when)| when - at).collect();
            after.sort_unstable();
            let middle = after.get(after.len() / 2).copied();
            times[0].extend(after.first());
            times[1].extend(middle);
            times[2].extend(after.last());
        }
        cluster.run(PAUSE_MS, |_| false).await;
    }
    times
}

fn time_stats(mut times: Vec<u64>) -> Option<TimeStats> {
    times.sort_unstable();
    let median_ms = times.get(times.len() / 2).copied()?;
    Some(TimeStats { median_ms, worst_ms: times.last().copied()? })
}

fn per_class(sent: &Traffic, node_ms: u64, of: impl Fn(SentCounts) -> u64) -> PerClass {
    let rate = |sent| (of(sent) * 1000 + node_ms / 2) / node_ms;
    PerClass {
        probes: rate(sent.probes),
        facts: rate(sent.facts),
        records: rate(sent.records),
        chitchat: rate(sent.chitchat),
    }
}
