//! The measurement procedure, which is the same for every system.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tests::watch::now;
use tests::{EventKind, Testbed, Watch, holds_for, secs, wait_for};

/// The service that is measured; the bare engine's containers carry its label too.
pub(crate) const SERVICE: &str = "bench";

/// Timeout for creating all replicas, and for replacing those of the first crashed host.
const WORK_TIMEOUT: Duration = secs(180);
/// Timeout for recovery once only one host is left.
pub(crate) const LAST_TIMEOUT: Duration = secs(60);
/// Quiet period before a host is crashed.
const QUIET_PERIOD: Duration = secs(5);
/// Interval over which an idle node's CPU time is measured.
const IDLE_SPAN: Duration = secs(20);

/// A system under test that runs replicas on hosts.
pub(crate) trait System {
    fn name(&self) -> &'static str;

    /// Forms a cluster from the testbed's hosts and waits until all have joined.
    fn start(&self, bed: &mut Testbed) -> Result<()>;

    /// Requests `replicas` replicas. May return before they run.
    fn create(&self, bed: &Testbed, replicas: usize) -> Result<()>;

    /// Called right after hosts have crashed. Only the bare engine implements this, because it has no orchestrator to
    /// replace lost replicas.
    fn replace(&self, _bed: &Testbed, _lost: usize) -> Result<()> {
        Ok(())
    }

    /// Returns whether the system replaces lost replicas by itself.
    fn is_orchestrator(&self) -> bool {
        true
    }
}

/// Parameters of a measurement.
pub(crate) struct Plan {
    pub(crate) replicas: usize,
    pub(crate) crash: bool,
}

/// The results of one measurement. Times are in seconds; `None` means timed out or not measured.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Metrics {
    /// From the command until all replicas run.
    pub(crate) create: Option<f64>,
    /// From the command to the first container start.
    pub(crate) create_first: Option<f64>,
    /// From the command to the last container start on each host, in ascending order.
    pub(crate) create_hosts: Vec<f64>,
    /// Total CPU time of shoal's processes during creation, in seconds.
    pub(crate) create_cpu: Option<f64>,
    /// From one host's crash to the first replacement's start.
    pub(crate) crash_first: Option<f64>,
    /// From one host's crash to all running again on the others.
    pub(crate) crash_all: Option<f64>,
    /// From the crash of all hosts but one to the first replacement's start on the last.
    pub(crate) last_first: Option<f64>,
    /// From the crash of all hosts but one to all running on the last.
    pub(crate) last_all: Option<f64>,
    /// Largest resident size of a shoal process without services, in MB (10^6 bytes).
    pub(crate) idle_mb: Option<f64>,
    /// Largest private memory of such a process, in MB: the resident memory that no file backs.
    pub(crate) idle_private_mb: Option<f64>,
    /// Highest CPU usage of a shoal process without services, in percent of one core.
    pub(crate) idle_cpu_percent: Option<f64>,
}

/// Measures a system once on a fresh testbed.
pub(crate) fn measure(bed: &mut Testbed, system: &dyn System, plan: &Plan) -> Result<Metrics> {
    let mut metrics = Metrics::default();
    system.start(bed)?;
    measure_idle(bed, &mut metrics);

    let watch = bed.watch();
    let before = cpu_seconds(bed);
    let started_at = now();
    system.create(bed, plan.replicas)?;
    let everywhere = bed.running_hosts();
    let all = wait_all(&watch, &everywhere, &BTreeSet::new(), plan.replicas, WORK_TIMEOUT)?;
    metrics.create_cpu = before.zip(cpu_seconds(bed)).map(|(before, after)| after - before);
    metrics.create = Some(between(started_at, all));
    let starts = watch.starts(SERVICE);
    metrics.create_first = starts.first().map(|item| between(started_at, item.at));
    let last = |host: &usize| starts.iter().rfind(|item| item.host == *host);
    metrics.create_hosts =
        everywhere.iter().filter_map(last).map(|item| between(started_at, item.at)).collect();
    metrics.create_hosts.sort_by(f64::total_cmp);
    bed.wait_running(SERVICE, plan.replicas, secs(30))?;
    if !plan.crash {
        return Ok(metrics);
    }

    let (first, all) = crash(bed, system, plan, &everywhere[everywhere.len() - 1..], WORK_TIMEOUT)?;
    (metrics.crash_first, metrics.crash_all) = (first, all);
    if system.is_orchestrator() && all.is_some() && everywhere.len() > 2 {
        let others = &everywhere[1..everywhere.len() - 1];
        (metrics.last_first, metrics.last_all) = crash(bed, system, plan, others, LAST_TIMEOUT)?;
    }
    Ok(metrics)
}

/// Crashes hosts in a stable cluster. Returns the seconds until the first and until all replacements run.
fn crash(
    bed: &mut Testbed,
    system: &dyn System,
    plan: &Plan,
    hosts: &[usize],
    timeout: Duration,
) -> Result<(Option<f64>, Option<f64>)> {
    holds_for("all replicas", QUIET_PERIOD, || bed.running(SERVICE).is_exactly(plan.replicas))?;
    let survivors: Vec<usize> =
        bed.running_hosts().into_iter().filter(|host| !hosts.contains(host)).collect();
    let before = bed.running_on(&survivors, SERVICE).ids();
    let watch = Watch::start(bed.engines(&survivors));
    let mut started_at = now();
    bed.crash_together(hosts)?;
    if !system.is_orchestrator() {
        // There is no failure detection here, so measure only the engines' time to start the lost replicas.
        started_at = now();
    }
    system.replace(bed, plan.replicas - before.len())?;
    let all = wait_all(&watch, &survivors, &before, plan.replicas, timeout).ok();
    let first =
        watch.of(SERVICE, EventKind::Started).first().map(|item| between(started_at, item.at));
    if all.is_some() {
        bed.wait_running(SERVICE, plan.replicas, secs(30))?;
    }
    Ok((first, all.map(|all| between(started_at, all))))
}

/// Returns the time, by the engines' clocks, at which all replicas were running on `hosts`.
fn wait_all(
    watch: &Watch,
    hosts: &[usize],
    before: &BTreeSet<String>,
    replicas: usize,
    timeout: Duration,
) -> Result<Duration> {
    wait_for(&format!("{replicas} running"), timeout, || {
        let moment = watch.when_running(SERVICE, hosts, before, replicas);
        moment.with_context(|| format!("{} starts", watch.starts(SERVICE).len()))
    })
}

/// Measures the memory and CPU usage of idle shoal processes.
fn measure_idle(bed: &Testbed, metrics: &mut Metrics) {
    let processes: Vec<_> = bed.hosts().iter().filter_map(|host| host.shoal_process()).collect();
    if processes.is_empty() {
        return;
    }
    let before: Vec<u64> = processes.iter().map(|process| process.cpu_ticks()).collect();
    std::thread::sleep(IDLE_SPAN);
    let used = processes.iter().zip(before).map(|(process, before)| {
        // Linux always reports CPU time in ticks of 10 ms.
        (process.cpu_ticks() - before) as f64 / IDLE_SPAN.as_secs_f64()
    });
    let megabytes = processes.iter().map(|process| process.resident_bytes() as f64 / 1e6);
    let private = processes.iter().map(|process| process.anonymous_bytes() as f64 / 1e6);
    metrics.idle_cpu_percent = used.reduce(f64::max);
    metrics.idle_mb = megabytes.reduce(f64::max);
    metrics.idle_private_mb = private.reduce(f64::max);
}

/// Returns the total CPU time of shoal's processes, or `None` if shoal is not running.
fn cpu_seconds(bed: &Testbed) -> Option<f64> {
    let processes = bed.hosts().iter().filter_map(|host| host.shoal_process());
    // Linux always reports CPU time in ticks of 10 ms.
    processes.map(|process| process.cpu_ticks() as f64 / 100.0).reduce(|sum, item| sum + item)
}

fn between(started_at: Duration, ended: Duration) -> f64 {
    ended.saturating_sub(started_at).as_secs_f64()
}

impl fmt::Display for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |metric: Option<f64>| match metric {
            Some(seconds) => format!("{seconds:.1} s"),
            None => "-".to_string(),
        };
        write!(f, "create {} (first {}", seconds(self.create), seconds(self.create_first))?;
        write!(f, ", last on each host {:.1?}", self.create_hosts)?;
        if let Some(cpu) = self.create_cpu {
            write!(f, ", shoal's CPU time {cpu:.1} s")?;
        }
        write!(f, ")")?;
        write!(f, "; crash: first {}, ", seconds(self.crash_first))?;
        write!(f, "all {}", seconds(self.crash_all))?;
        write!(f, "; one host left: first {}, ", seconds(self.last_first))?;
        write!(f, "all {}", seconds(self.last_all))?;
        if let (Some(mb), Some(private), Some(percent)) =
            (self.idle_mb, self.idle_private_mb, self.idle_cpu_percent)
        {
            write!(
                f,
                "; idle {mb:.1} MB resident, {private:.1} MB private, {percent:.2}% of a core"
            )?;
        }
        Ok(())
    }
}
