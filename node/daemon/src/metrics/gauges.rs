//! What the node asks to have measured: processor time of its tasks, and requests that came in.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::StreamExt;
use membership::id::TaskId;
use node::io::{Measured, ToMeasure};
use node::spec::scale::Metric;

use crate::volumes::Shown;

use super::usage::{self, Meter};
use super::{AT_ONCE, Hour, Pace, Requests};

/// Where it is read.
#[derive(Clone, Debug)]
pub(crate) struct Gauges {
    /// The engine's socket; without one tasks are processes of this host.
    pub(crate) engine: Option<PathBuf>,
    pub(crate) requests: Arc<Requests>,
    pub(crate) hour: Arc<Hour>,
    pub(crate) pace: Arc<Pace>,
    meters: Arc<Mutex<Meters>>,
    pub(crate) volumes: Shown,
}

/// What counts the processor time of containers, by their ids.
type Meters = BTreeMap<String, Meter>;

impl Gauges {
    pub(crate) fn new(engine: Option<PathBuf>, requests: Arc<Requests>) -> Self {
        Self {
            engine,
            requests,
            hour: Arc::default(),
            pace: Arc::default(),
            meters: Arc::default(),
            volumes: Shown::default(),
        }
    }

    fn meters(&self) -> MutexGuard<'_, Meters> {
        // Nothing panics while it is held.
        self.meters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What cannot be read is left out.
    pub(crate) async fn read(self, asked: ToMeasure) -> Measured {
        let (host, gauges) = (asked.host, self.read_gauges(&asked).await);
        let taken = asked.services.into_iter();
        let taken = taken.map(|(id, name)| (id, self.requests.taken(&name))).collect();
        // Those that are not asked for any more are closed: an open file keeps what is left of a container's group.
        let mut before = std::mem::take(&mut *self.meters());
        let (mut used, mut open, mut unknown) = (BTreeMap::new(), Meters::new(), Vec::new());
        for (task, container, pid) in asked.tasks {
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
            .buffered(AT_ONCE)
            .filter_map(std::future::ready);
        while let Some((task, time, container, meter)) = found.next().await {
            used.insert(task, time);
            open.insert(container, meter);
        }
        *self.meters() = open;
        Measured { host, used, gauges, taken }
    }

    /// Memory, and the loads that replicas report.
    async fn read_gauges(&self, asked: &ToMeasure) -> BTreeMap<TaskId, u64> {
        let wanted = asked.tasks.iter().cloned().filter_map(|(task, container, pid)| {
            Some(read_gauge(self.engine.clone(), *asked.gauges.get(&task)?, task, container, pid))
        });
        let values = futures_util::stream::iter(wanted.collect::<Vec<_>>()).buffered(AT_ONCE);
        values.filter_map(std::future::ready).collect().await
    }
}

async fn read_gauge(
    engine: Option<PathBuf>,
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
