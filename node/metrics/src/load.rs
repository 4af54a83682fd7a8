//! Resource usage of a host and its tasks, for `shoal top`. Only counters are reported; the client derives rates from
//! two samples.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use membership::time::{Millis, Wall};
use membership::wire::Versioned;
use shoal_engine::DockerClient;
use shoal_model::io::answers::TaskInfo;
use shoal_model::slot::TaskState;

use super::usage::{self, TICKS_PER_SECOND, Usage};
use super::{Gauges, HostLoad, MAX_CONCURRENT_QUERIES, TaskLoad};

/// Tasks that failed within this time are counted.
const FAILURE_WINDOW: Millis = Millis::from_secs(600);
/// Maximum number of tasks in one response.
const MAX_TASKS: usize = 2_000;
const _: () = assert!(HostLoad::LIMIT == gossip::calls::MAX_FRAME_BYTES);

/// Samples this host. `tasks` are this host's tasks, including recently finished ones.
pub async fn read_host_load(
    gauges: Gauges,
    tasks: Vec<TaskInfo>,
    now: Wall,
    hour: bool,
) -> HostLoad {
    let mut failed: BTreeMap<String, u32> = BTreeMap::new();
    for task in &tasks {
        let has_failed = matches!(task.state(), TaskState::Failed | TaskState::Rejected);
        if has_failed && now.since(task.status.since) <= FAILURE_WINDOW {
            *failed.entry(task.service_name.clone()).or_default() += 1;
        }
    }
    let running = tasks.into_iter().filter(|task| !task.state().is_terminal()).take(MAX_TASKS);
    let engine = gauges.engine.clone();
    let tasks = futures_util::stream::iter(running)
        .map(|task| {
            let engine = engine.clone();
            async move {
                let used = of_task(engine.as_ref(), &task).await.unwrap_or_default();
                TaskLoad {
                    service: task.service_name.clone(),
                    slot: task.slot().to_string(),
                    cpu_us: (used.cpu_seconds * 1e6) as u64,
                    memory_bytes: used.memory_bytes,
                }
            }
        })
        .buffered(MAX_CONCURRENT_QUERIES)
        .collect()
        .await;
    let (memory_bytes, memory_total) = memory().unwrap_or_default();
    HostLoad {
        at_ms: uptime_ms().unwrap_or_default(),
        cores: std::thread::available_parallelism().map_or(1, |n| n.get() as u32),
        cpu_us: busy_cpu_us().unwrap_or_default(),
        memory_bytes,
        memory_total,
        tasks,
        requests: gauges.requests.loads(),
        failed,
        hour: if hour { gauges.hour.minutes() } else { Vec::new() },
    }
}

async fn of_task(engine: Option<&DockerClient>, task: &TaskInfo) -> Option<Usage> {
    match (engine, &task.status.container, task.status.pid) {
        (Some(engine), Some(container), _) => usage::of(engine, container).await,
        (None, _, Some(pid)) => usage::of_process(pid),
        _ => None,
    }
}

pub(super) fn uptime_ms() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/uptime").ok()?;
    let seconds: f64 = text.split_whitespace().next()?.parse().ok()?;
    Some((seconds * 1_000.0) as u64)
}

/// Busy CPU time of all cores in microseconds: user, nice, system, irq and softirq. Excludes idle and iowait.
pub(super) fn busy_cpu_us() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/stat").ok()?;
    let all: Vec<u64> =
        text.lines().next()?.split_whitespace().skip(1).map_while(|n| n.parse().ok()).collect();
    let ticks: u64 = [0, 1, 2, 5, 6].into_iter().filter_map(|index| all.get(index)).sum();
    Some((ticks as f64 / TICKS_PER_SECOND * 1e6) as u64)
}

/// Used and total memory, in bytes.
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
    fn host_usage_is_readable() {
        let (used, total) = memory().unwrap();
        assert!(0 < used && used < total);
        assert!(busy_cpu_us().unwrap() > 0 && uptime_ms().unwrap() > 0);
        let own = usage::of_process(std::process::id()).unwrap();
        assert!(own.memory_bytes > 0);
        let load = HostLoad { cpu_us: u64::MAX, ..HostLoad::default() };
        assert_eq!(serde_json::to_value(load).unwrap()["cpu_us"], u64::MAX);
    }
}
