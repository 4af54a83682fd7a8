//! Membership benchmark: N nodes without services, running the real core (failure detector and pushes) and real
//! chitchat in virtual time over a lossy network.
//!
//! For each loss rate, one cluster goes through four phases: all nodes start and join; the cluster idles for some
//! minutes (traffic and false verdicts); individual nodes publish updates (propagation delay); individual nodes crash
//! (time until all agree). Each cluster is a simulated world on its own thread. Links, cores and phases use the
//! seed, but chitchat and tokio's `select` use OS randomness, so results vary slightly between runs.
//!
//! Messages take 1 to 3 ms. Only the core's messages that are larger than a packet are retransmitted, and a lost
//! handshake is retried after a timeout, which is harsher than QUIC.

mod cluster;
mod format;
mod probe_soak;

use std::time::Instant;

use serde::Serialize;

use self::cluster::Cluster;
pub use self::format::table;
pub use self::probe_soak::{ProbeSoakReport, ProbeSoakSpec, run_probe_soak};
use crate::kernel::time::{At, Span};
use crate::world::net::PACKET_BYTES;
use crate::world::{Sent, Traffic};

/// Deadline for all nodes to see each other. The run continues even if it is missed.
const JOIN_WITHIN: Span = Span::secs(120);
/// Warm-up before idle traffic is measured.
const WARM_UP: Span = Span::secs(10);
/// Maximum observation time for one update or crash.
const OBSERVE: Span = Span::secs(120);
/// Pause between consecutive updates or crashes.
const PAUSE: Span = Span::secs(2);
/// Size of the frame tag that precedes every message.
const TAG_BYTES: u64 = 1;
/// Up to this loss rate, in percent, a false verdict fails the run.
pub const NO_FALSE_VERDICT_UP_TO: u32 = 5;

/// `shoal simulate membership`.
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
    #[arg(long, default_value_t = 10)]
    pub updates: usize,
    /// Number of nodes to crash permanently, one after another.
    #[arg(long, default_value_t = 5)]
    pub crashes: usize,
    /// Output format.
    #[arg(long, value_parser = ["table", "json"])]
    pub format: Option<String>,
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
/// Fails if a cluster's thread panics.
pub fn run(args: &Args) -> anyhow::Result<Vec<Report>> {
    let results: Vec<anyhow::Result<Report>> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            args.loss.iter().map(|loss| scope.spawn(move || run_one(args, *loss))).collect();
        let lost = || Err(anyhow::Error::msg("a cluster's thread panicked; its message is above"));
        threads.into_iter().map(|thread| thread.join().or_else(|_| lost())).collect()
    });
    results.into_iter().collect()
}

fn run_one(args: &Args, loss: u32) -> Report {
    let started = Instant::now();
    let mut cluster = Cluster::new(args.nodes.into(), loss * 10, args.seed);
    let joined_ms = join(&mut cluster);
    cluster.pass(WARM_UP);
    let idle = Span::secs(args.minutes.saturating_mul(60).max(1));
    cluster.world.traffic = Traffic::default();
    cluster.pass(idle);
    let sent = cluster.world.traffic;
    let node_ms = idle.as_ms() * u64::from(args.nodes);
    let without_headers = |sent: Sent| sent.bytes - sent.messages * (PACKET_BYTES - TAG_BYTES);
    let (converged, converged_chitchat, pushed_per_mille) =
        measure_propagation(&mut cluster, args.updates);
    let [first, median, last] = measure_detection(&mut cluster, args.crashes);
    let virtual_ms = cluster.world.now.since(At::ZERO).as_ms();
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
        bytes_per_node_second: per_class(&sent, node_ms, without_headers),
        messages_per_node_second: per_class(&sent, node_ms, |sent| sent.messages),
        false_verdicts: cluster.verdicts.false_down,
        doubts: cluster.verdicts.false_unstable,
        virtual_seconds: virtual_ms / 1000,
        wall_ms_per_virtual_second: wall_us / virtual_ms,
    }
}

fn join(cluster: &mut Cluster) -> Option<u64> {
    while cluster.world.now < At::ZERO + JOIN_WITHIN {
        // Check only four times per second, because checking costs more than simulating.
        cluster.pass(Span::ms(250));
        if cluster.is_converged() {
            return Some(cluster.world.now.since(At::ZERO).as_ms());
        }
    }
    None
}

/// Publishes `count` updates. Returns their convergence times by any route and by chitchat alone, and the per mille of
/// nodes reached by pushes.
fn measure_propagation(cluster: &mut Cluster, count: usize) -> (Vec<u64>, Vec<u64>, u64) {
    let (mut converged, mut gossiped, mut pushed, mut others_sum) = (Vec::new(), Vec::new(), 0, 0);
    for n in 0..count {
        let live = cluster.live_nodes();
        let Some(owner) = cluster.rng.pick(&live).copied() else { break };
        let others = live.len() - 1;
        let since = cluster.world.now;
        cluster.world.publish_watched(owner, n);
        cluster.wait(OBSERVE, |cluster| {
            cluster.world.watched.as_ref().is_some_and(|watched| watched.gossip.len() >= others)
        });
        let Some(mut watched) = cluster.world.watched.take() else { continue };
        // A push may return to the fact's owner.
        watched.pushed.remove(&owner);
        others_sum += others as u64;
        pushed += watched.pushed.len() as u64;
        for (times, receipts) in
            [(&mut converged, watched.first_receipts()), (&mut gossiped, watched.gossip)]
        {
            if receipts.len() >= others {
                times.extend(receipts.values().max().map(|at| at.since(since).as_ms()));
            }
        }
        cluster.pass(PAUSE);
    }
    (converged, gossiped, pushed * 1000 / others_sum.max(1))
}

/// Crashes `count` nodes. For each crash that all survivors detected, returns the first, median and last detection
/// time.
fn measure_detection(cluster: &mut Cluster, count: usize) -> [Vec<u64>; 3] {
    let mut times = [Vec::new(), Vec::new(), Vec::new()];
    for _ in 0..count {
        let live = cluster.live_nodes();
        if live.len() < 2 {
            break;
        }
        let victim = live[cluster.rng.index(live.len())];
        let crashed_at = cluster.world.now;
        cluster.world.power_off(victim);
        let is_detected = |cluster: &Cluster| {
            cluster
                .verdicts
                .detections
                .get(&victim)
                .is_some_and(|observers| observers.len() == live.len() - 1)
        };
        if cluster.wait(OBSERVE, is_detected) {
            let verdicts = cluster.verdicts.detections.get(&victim).into_iter().flatten();
            let mut after: Vec<u64> =
                verdicts.map(|(_, when)| when.since(crashed_at).as_ms()).collect();
            after.sort_unstable();
            let middle = after.get(after.len() / 2).copied();
            times[0].extend(after.first());
            times[1].extend(middle);
            times[2].extend(after.last());
        }
        cluster.pass(PAUSE);
    }
    times
}

fn time_stats(mut times: Vec<u64>) -> Option<TimeStats> {
    times.sort_unstable();
    let median_ms = times.get(times.len() / 2).copied()?;
    Some(TimeStats { median_ms, worst_ms: times.last().copied()? })
}

fn per_class(traffic: &Traffic, node_ms: u64, amount: impl Fn(Sent) -> u64) -> PerClass {
    let rate = |kinds: &[&str]| {
        let selected = traffic.kinds().into_iter().filter(|(kind, _)| kinds.contains(kind));
        let total: u64 = selected.map(|(_, sent)| amount(sent)).sum();
        (total * 1000 + node_ms / 2) / node_ms
    };
    PerClass {
        // In an idle cluster, the greetings are clock readings.
        probes: rate(&["probes", "greetings"]),
        facts: rate(&["facts"]),
        records: rate(&["records", "sync"]),
        chitchat: rate(&["gossip"]),
    }
}
