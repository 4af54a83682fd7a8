//! What a host and its tasks use, for `shoal top`. Only counters: two looks make rates, and whoever looks keeps them.

use std::collections::BTreeMap;
use std::path::Path;

use futures_util::StreamExt;
use membership::time::{Millis, Wall};
use membership::wire::Versioned;
use node::io::answers::TaskInfo;
use node::slot::TaskState;
use serde::{Deserialize, Serialize};

use super::usage::{self, TICKS, Usage};
use super::{AT_ONCE, Gauges, Minute};

/// Tasks that failed within this time are counted.
const LATELY: Millis = Millis::from_secs(600);
/// The most tasks that one answer has room for.
const MOST_TASKS: usize = 2_000;

/// One host.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HostLoad {
    /// When it was read, in milliseconds since the host was started.
    pub at_ms: u64,
    pub cores: u32,
    /// Processor time that all cores have spent on anything, in microseconds.
    pub cpu_us: u64,
    pub memory_bytes: u64,
    pub memory_total: u64,
    pub tasks: Vec<TaskLoad>,
    /// HTTP requests that came in at this host, by service.
    pub requests: Vec<RequestLoad>,
    /// How many tasks of each service failed lately.
    pub failed: BTreeMap<String, u32>,
    /// The minutes of the last hour, where they were asked for.
    pub hour: Vec<Minute>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TaskLoad {
    pub service: String,
    pub slot: String,
    pub cpu_us: u64,
    pub memory_bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestLoad {
    pub service: String,
    pub taken: u64,
    /// Answered with a status of 500 or more.
    pub errors: u64,
}

impl Versioned for HostLoad {
    const TAG: u8 = b'u';
    const VERSION: u8 = 1;
    const LIMIT: usize = gossip::calls::MAX_FRAME_BYTES;
}

impl HostLoad {
    /// `tasks`: those of this host, with the ones that ended lately.
    pub(crate) async fn read(gauges: Gauges, tasks: Vec<TaskInfo>, now: Wall, hour: bool) -> Self {
        let mut failed: BTreeMap<String, u32> = BTreeMap::new();
        for task in &tasks {
            let fell = matches!(task.state(), TaskState::Failed | TaskState::Rejected);
            if fell && now.since(task.status.since) <= LATELY {
                *failed.entry(task.service_name.clone()).or_default() += 1;
            }
        }
        let running = tasks.into_iter().filter(|task| !task.state().is_over()).take(MOST_TASKS);
        let engine = gauges.engine.clone();
        let tasks = futures_util::stream::iter(running)
            .map(|task| {
                let engine = engine.clone();
                async move {
                    let used = of_task(engine.as_deref(), &task).await.unwrap_or_default();
                    TaskLoad {
                        service: task.service_name.clone(),
                        slot: task.slot().to_string(),
                        cpu_us: (used.cpu_seconds * 1e6) as u64,
                        memory_bytes: used.memory_bytes,
                    }
                }
            })
            .buffered(AT_ONCE)
            .collect()
            .await;
        let (memory_bytes, memory_total) = memory().unwrap_or_default();
        Self {
            at_ms: up_for().unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(1, |n| n.get() as u32),
            cpu_us: busy().unwrap_or_default(),
            memory_bytes,
            memory_total,
            tasks,
            requests: gauges.requests.loads(),
            failed,
            hour: if hour { gauges.hour.minutes() } else { Vec::new() },
        }
    }
}

async fn of_task(engine: Option<&Path>, task: &TaskInfo) -> Option<Usage> {
    match (engine, &task.status.container, task.status.pid) {
        (Some(engine), Some(container), _) => usage::of(engine, container).await,
        (None, _, Some(pid)) => usage::of_process(pid),
        _ => None,
    }
}

pub(super) fn up_for() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/uptime").ok()?;
    let seconds: f64 = text.split_whitespace().next()?.parse().ok()?;
    Some((seconds * 1_000.0) as u64)
}

/// Of all cores: user, nice, system, irq, softirq. What waits and what is idle is left out.
pub(super) fn busy() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let all: Vec<u64> =
        text.lines().next()?.split_whitespace().skip(1).map_while(|n| n.parse().ok()).collect();
    let ticks: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|place| all.get(place)).sum();
    Some((ticks as f64 / TICKS * 1e6) as u64)
}

/// In use, and all there is.
pub(super) fn memory() -> Option<(u64, u64)> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let of = |name: &str| {
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? * 1024)
    };
    let total = of("MemTotal:")?;
    Some((total.saturating_sub(of("MemAvailable:")?), total))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_host_uses_something() {
        let (used, total) = memory().unwrap();
        assert!(0 < used && used < total);
        assert!(busy().unwrap() > 0 && up_for().unwrap() > 0);
        let own = usage::of_process(std::process::id()).unwrap();
        assert!(own.memory_bytes > 0);
        let load = HostLoad { cpu_us: u64::MAX, ..HostLoad::default() };
        assert_eq!(serde_json::to_value(load).unwrap()["cpu_us"], u64::MAX);
    }
}
