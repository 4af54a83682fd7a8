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
    /// Held by the open measurement for services, and by that for the host.
    turns: Arc<[tokio::sync::Mutex<()>; 2]>,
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
            turns: Arc::default(),
        }
    }

    fn meters(&self) -> MutexGuard<'_, Meters> {
        // No code panics while holding the lock.
        locked(&self.meters)
    }

    /// Takes the requested measurements, omitting any that cannot be read. Returns `None` while the previous ones wait for the
    /// engine, so that requests do not pile up on a slow one.
    pub fn read(self, query: MeasureRequest) -> BoxFuture<'static, Option<Measured>> {
        Box::pin(async move {
            let _turn = self.turns[usize::from(query.host)].try_lock().ok()?;
            Some(self.measure_tasks(query).await)
        })
    }

    async fn measure_tasks(&self, query: MeasureRequest) -> Measured {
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
        Measured { host, used, gauges, requests: received, volumes: None }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_measurement_is_not_repeated_while_the_last_one_waits_for_the_engine() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let engine = tokio::net::UnixListener::bind(&socket).unwrap();
        let gauges = Gauges::new(Some(DockerClient::new(socket)), Arc::default());
        let measure =
            |tasks| gauges.clone().read(MeasureRequest { tasks, ..MeasureRequest::default() });
        let first = tokio::spawn(measure(vec![(TaskId(1), Some("new".to_owned()), None)]));
        let connection = engine.accept().await.unwrap();
        assert!(measure(Vec::new()).await.is_none());
        drop(connection);
        assert!(first.await.unwrap().is_some() && measure(Vec::new()).await.is_some());
    }
}
