//! Reports medians over the rounds and compares their ratios with the performance targets.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::measure::{LAST_TIMEOUT, Metrics};
use crate::support::median;

/// All results of a run.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    replicas: usize,
    hosts: usize,
    cores: usize,
    systems: BTreeMap<&'static str, Vec<Metrics>>,
}

/// A metric's name and accessor.
type Column = (&'static str, fn(&Metrics) -> Option<f64>);

const COLUMNS: [Column; 4] = [
    ("create", |metrics| metrics.create),
    ("crash, first", |metrics| metrics.crash_first),
    ("crash, all", |metrics| metrics.crash_all),
    ("one left, all", |metrics| metrics.last_all),
];

impl Report {
    pub(crate) fn new(replicas: usize, hosts: usize) -> Report {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Report { replicas, hosts, cores, systems: BTreeMap::new() }
    }

    pub(crate) fn add(&mut self, system: &'static str, metrics: Metrics) {
        self.systems.entry(system).or_default().push(metrics);
    }

    /// Returns the median of a metric over the rounds, or `None` if most rounds have no value.
    fn median(&self, system: &str, metric: fn(&Metrics) -> Option<f64>) -> Option<f64> {
        let rounds = self.systems.get(system)?;
        // A timeout ranks worse than any time.
        let value = median(rounds.iter().map(|one| metric(one).unwrap_or(f64::INFINITY)));
        value.is_finite().then_some(value)
    }

    fn ratio(
        &self,
        f: &mut fmt::Formatter<'_>,
        label: &str,
        other: &str,
        metric: fn(&Metrics) -> Option<f64>,
        target: f64,
    ) -> fmt::Result {
        let (ours, theirs) = (self.median("shoal", metric), self.median(other, metric));
        let (Some(ours), Some(theirs)) = (ours, theirs) else { return Ok(()) };
        let ratio = ours / theirs;
        let verdict = if ratio <= target { "met" } else { "MISSED" };
        writeln!(
            f,
            "{label}: {ratio:.2} of {other}'s time (target: at most {target:.2}): {verdict}"
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} replicas on {} hosts, {} cores; medians in seconds",
            self.replicas, self.hosts, self.cores
        )?;
        write!(f, "{:<8}{:>7}", "", "rounds")?;
        COLUMNS.iter().try_for_each(|(name, _)| write!(f, "{name:>15}"))?;
        writeln!(f)?;
        for (system, rounds) in &self.systems {
            write!(f, "{system:<8}{:>7}", rounds.len())?;
            for (_, metric) in COLUMNS {
                match self.median(system, metric) {
                    Some(seconds) => write!(f, "{seconds:>15.1}")?,
                    None => write!(f, "{:>15}", "-")?,
                }
            }
            writeln!(f)?;
        }
        let timeout = LAST_TIMEOUT.as_secs();
        writeln!(f, "(one left: a dash means no recovery within {timeout} s, or no orchestrator)")?;
        self.ratio(f, "create to all running", "bare", |one| one.create, 1.05)?;
        self.ratio(f, "crash to first replacement", "swarm", |one| one.crash_first, 0.2)?;
        self.ratio(f, "crash to all running", "swarm", |one| one.crash_all, 1.0 / 3.0)?;
        let idle = (
            self.median("shoal", |one| one.idle_mb),
            self.median("shoal", |one| one.idle_private_mb),
            self.median("shoal", |one| one.idle_cpu_percent),
        );
        if let (Some(mb), Some(private), Some(percent)) = idle {
            writeln!(
                f,
                "idle node: {mb:.1} MB resident, {private:.1} MB private, {percent:.2}% of a core (target: 1)"
            )?;
        }
        Ok(())
    }
}
