//! Per-minute usage history of this host and its services over the last hour. Counters are sampled once a minute.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};
use shoal_system::lock::locked;

use super::{HostLoad, HostSample};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(60);
const MAX_SAMPLES: usize = 61;

/// One service's CPU usage and request count in one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMinute {
    pub cpu_us: u64,
    pub requests: u64,
}

/// The last hour of one service on one host, oldest minute first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceHour(pub Vec<ServiceMinute>);

impl Versioned for ServiceHour {
    const TAG: u8 = b'm';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4096;
}

#[derive(Debug, Default)]
struct Samples {
    host: VecDeque<HostSample>,
    /// One map per minute, oldest first.
    services: VecDeque<BTreeMap<String, ServiceMinute>>,
    /// The counters at the previous sample.
    before: Option<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    /// CPU time by service and slot.
    used: BTreeMap<(String, String), u64>,
    /// Requests by service.
    received: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
pub struct UsageHistory(Mutex<Samples>);

impl UsageHistory {
    fn samples(&self) -> MutexGuard<'_, Samples> {
        // No code panics while holding the lock.
        locked(&self.0)
    }

    /// Samples the host's usage for as long as the node runs.
    pub async fn sample_periodically<L: Future<Output = HostLoad>>(&self, measure: impl Fn() -> L) {
        let mut minute = tokio::time::interval(SAMPLE_INTERVAL);
        loop {
            minute.tick().await;
            let load = measure().await;
            self.samples().record(&load);
        }
    }

    pub(super) fn minutes(&self) -> Vec<HostSample> {
        self.samples().host.iter().copied().collect()
    }

    /// One service's history. Minutes without activity on this host are zero.
    pub fn of(&self, service: &str) -> ServiceHour {
        let samples = self.samples();
        let minutes = samples.services.iter();
        ServiceHour(minutes.map(|all| all.get(service).copied().unwrap_or_default()).collect())
    }
}

impl Samples {
    fn record(&mut self, load: &HostLoad) {
        let minute =
            HostSample { at_ms: load.at_ms, cpu_us: load.cpu_us, memory_bytes: load.memory_bytes };
        self.host.push_back(minute);
        let used = load.tasks.iter();
        let used = used.map(|task| ((task.service.clone(), task.slot.clone()), task.cpu_us));
        let received =
            load.requests.iter().map(|requests| (requests.service.clone(), requests.received));
        let now = Counters { used: used.collect(), received: received.collect() };
        if let Some(before) = &self.before {
            // A counter that decreased belongs to a new container, which started at zero.
            let delta = |now: u64, before: Option<&u64>| {
                now.checked_sub(before.copied().unwrap_or(0)).unwrap_or(now)
            };
            let mut all: BTreeMap<String, ServiceMinute> = BTreeMap::new();
            for (key, cpu_us) in &now.used {
                let minute = all.entry(key.0.clone()).or_default();
                minute.cpu_us += delta(*cpu_us, before.used.get(key));
            }
            for (service, count) in &now.received {
                let minute = all.entry(service.clone()).or_default();
                minute.requests = delta(*count, before.received.get(service));
            }
            self.services.push_back(all);
        }
        self.before = Some(now);
        while self.host.len() > MAX_SAMPLES {
            self.host.pop_front();
        }
        while self.services.len() >= MAX_SAMPLES {
            self.services.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RequestLoad, TaskLoad};

    fn load(cpu_us: u64, received: u64) -> HostLoad {
        let (service, slot) = ("web".to_owned(), "1".to_owned());
        let task = TaskLoad { service: service.clone(), slot, cpu_us, memory_bytes: 0 };
        let requests = vec![RequestLoad { service, received, errors: 0 }];
        HostLoad { tasks: vec![task], requests, ..HostLoad::default() }
    }

    #[test]
    fn each_minute_holds_the_counter_deltas() {
        let hour = UsageHistory::default();
        for (cpu_us, received) in [(1_000, 10), (1_500, 14), (300, 14)] {
            hour.samples().record(&load(cpu_us, received));
        }
        let minute = |cpu_us, requests| ServiceMinute { cpu_us, requests };
        assert_eq!(hour.of("web").0, [minute(500, 4), minute(300, 0)]);
        assert_eq!(hour.of("none").0, [ServiceMinute::default(); 2]);
        for _ in 0..100 {
            hour.samples().record(&load(0, 0));
        }
        assert_eq!((hour.of("web").0.len(), hour.minutes().len()), (60, 61));
    }
}
