//! Takes the measurements that the core requests for autoscaling: task CPU time, memory, reported load and request
//! counts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use membership::id::TaskId;
use shoal_engine::DockerClient;
use shoal_model::io::{MeasureRequest, Measured};
use shoal_model::spec::scale::Metric;
use shoal_system::lock::locked;

use super::usage::{self, CpuCounter};
use super::{LoopTimings, MAX_CONCURRENT_QUERIES, Requests, UsageHistory};

/// This host's measurement sources.
#[derive(Clone, Debug)]
pub struct Gauges {
    /// `None` if tasks are plain processes.
    pub(crate) engine: Option<DockerClient>,
    pub requests: Arc<Requests>,
    pub hour: Arc<UsageHistory>,
    pub timings: Arc<LoopTimings>,
    meters: Arc<Mutex<Meters>>,
}

/// CPU time counters, by container id.
type Meters = BTreeMap<String, CpuCounter>;

impl Gauges {
    pub fn new(engine: Option<DockerClient>, requests: Arc<Requests>) -> Self {
        Self {
            engine,
            requests,
            hour: Arc::default(),
            timings: Arc::default(),
            meters: Arc::default(),
        }
    }

    fn meters(&self) -> MutexGuard<'_, Meters> {
        // No code panics while holding the lock.
        locked(&self.meters)
    }

    /// Takes the requested measurements, omitting any that cannot be read.
    pub fn read(self, query: MeasureRequest) -> BoxFuture<'static, Measured> {
        Box::pin(self.measure_tasks(query))
    }

    async fn measure_tasks(self, query: MeasureRequest) -> Measured {
        let (host, gauges) = (query.host, self.read_gauges(&query).await);
        let received = query.services.into_iter();
        let received = received.map(|(id, name)| (id, self.requests.received(&name))).collect();
        // Close the counters that are no longer requested: an open file pins a removed container's cgroup.
        let mut before = std::mem::take(&mut *self.meters());
        let (mut used, mut open, mut unknown) = (BTreeMap::new(), Meters::new(), Vec::new());
        for (task, container, pid) in query.tasks {
            match (&self.engine, container, pid) {
                (Some(engine), Some(container), _) => {
                    match before.remove(&container).and_then(|meter| Some((meter.read()?, meter))) {
                        Some((time, meter)) => {
                            used.insert(task, time);
                            open.insert(container, meter);
                        }
                        None => unknown.push((task, container, engine.clone())),
                    }
                }
                (None, _, Some(pid)) => {
                    let time = usage::of_process(pid).map(|usage| (usage.cpu_seconds * 1e6) as u64);
                    used.extend(time.map(|time| (task, time)));
                }
                _ => (),
            }
        }
        let mut found = futures_util::stream::iter(unknown)
            .map(|(task, container, engine)| async move {
                let meter = usage::meter_of(&engine, &container).await?;
                Some((task, meter.read()?, container, meter))
            })
            .buffered(MAX_CONCURRENT_QUERIES)
            .filter_map(std::future::ready);
        while let Some((task, time, container, meter)) = found.next().await {
            used.insert(task, time);
            open.insert(container, meter);
        }
        *self.meters() = open;
        Measured { host, used, gauges, requests: received }
    }

    /// Reads memory usage and the loads that replicas report.
    async fn read_gauges(&self, query: &MeasureRequest) -> BTreeMap<TaskId, u64> {
        let reads = query.tasks.iter().cloned().filter_map(|(task, container, pid)| {
            Some(read_gauge(self.engine.clone(), *query.gauges.get(&task)?, task, container, pid))
        });
        let values =
            futures_util::stream::iter(reads.collect::<Vec<_>>()).buffered(MAX_CONCURRENT_QUERIES);
        values.filter_map(std::future::ready).collect().await
    }
}

async fn read_gauge(
    engine: Option<DockerClient>,
    metric: Metric,
    task: TaskId,
    container: Option<String>,
    pid: Option<u32>,
) -> Option<(TaskId, u64)> {
    let value = match (metric, engine) {
        (Metric::Memory, Some(engine)) => {
            usage::of(&engine, &container?).await?.memory_bytes / 1_024
        }
        (Metric::Memory, None) => usage::of_process(pid?)?.memory_bytes / 1_024,
        (_, engine) => super::reported::load_of(&engine?, &container?).await?,
    };
    Some((task, value))
}
