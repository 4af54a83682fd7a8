//! Resource usage of a host and its tasks, for `shoal top`. Only counters are reported; the client derives rates from
//! two samples.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use membership::time::{Millis, Wall};
use membership::wire::Versioned;
use procfs::{CpuTime, Current, CurrentSI, KernelStats, Meminfo, Uptime, ticks_per_second};
use shoal_engine::DockerClient;
use shoal_model::io::answers::TaskInfo;
use shoal_model::slot::TaskState;

use super::usage::{self, Usage};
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
    u64::try_from(Uptime::current().ok()?.uptime_duration().as_millis()).ok()
}

/// Busy CPU time of all cores in microseconds: user, nice, system, irq and softirq. Excludes idle and iowait.
pub(super) fn busy_cpu_us() -> Option<u64> {
    let CpuTime { user, nice, system, irq, softirq, .. } = KernelStats::current().ok()?.total;
    let ticks = user + nice + system + irq.unwrap_or(0) + softirq.unwrap_or(0);
    Some(ticks * (1_000_000 / ticks_per_second()))
}

/// Used and total memory, in bytes.
pub(super) fn memory() -> Option<(u64, u64)> {
    let memory = Meminfo::current().ok()?;
    Some((memory.mem_total.saturating_sub(memory.mem_available?), memory.mem_total))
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
