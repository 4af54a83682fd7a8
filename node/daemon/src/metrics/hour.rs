//! What this host and the services on it used in each minute of the last hour: counters, read once a minute.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use membership::wire::Versioned;
use serde::{Deserialize, Serialize};

use super::HostLoad;

const EVERY: Duration = Duration::from_secs(60);
const KEPT: usize = 61;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Minute {
    pub at_ms: u64,
    pub cpu_us: u64,
    pub memory_bytes: u64,
}

/// What the replicas of one service used in one minute, and the requests that came in for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMinute {
    pub cpu_us: u64,
    pub requests: u64,
}

/// The last hour of one service on one host, the latest minute last.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceHour(pub Vec<ServiceMinute>);

impl Versioned for ServiceHour {
    const TAG: u8 = b'm';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4096;
}

#[derive(Debug, Default)]
struct Samples {
    host: VecDeque<Minute>,
    /// A map for each minute, the latest last.
    services: VecDeque<BTreeMap<String, ServiceMinute>>,
    /// The counters as they were a minute ago.
    before: Option<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    /// Processor time by service and slot.
    used: BTreeMap<(String, String), u64>,
    /// Requests by service.
    taken: BTreeMap<String, u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Hour(Mutex<Samples>);

impl Hour {
    fn kept(&self) -> MutexGuard<'_, Samples> {
        // Nothing panics while it is held.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Looks at the host for as long as the node runs.
    pub(crate) async fn follow<L: Future<Output = HostLoad>>(&self, look: impl Fn() -> L) {
        let mut minute = tokio::time::interval(EVERY);
        loop {
            minute.tick().await;
            let load = look().await;
            self.kept().take(&load);
        }
    }

    pub(super) fn minutes(&self) -> Vec<Minute> {
        self.kept().host.iter().copied().collect()
    }

    /// Of one service; minutes in which it did nothing here are zeros.
    pub(crate) fn of(&self, service: &str) -> ServiceHour {
        let kept = self.kept();
        let minutes = kept.services.iter();
        ServiceHour(minutes.map(|all| all.get(service).copied().unwrap_or_default()).collect())
    }
}

impl Samples {
    fn take(&mut self, load: &HostLoad) {
        let minute =
            Minute { at_ms: load.at_ms, cpu_us: load.cpu_us, memory_bytes: load.memory_bytes };
        self.host.push_back(minute);
        let used = load.tasks.iter();
        let used = used.map(|task| ((task.service.clone(), task.slot.clone()), task.cpu_us));
        let taken = load.requests.iter().map(|one| (one.service.clone(), one.taken));
        let now = Counters { used: used.collect(), taken: taken.collect() };
        if let Some(before) = &self.before {
            // A counter that has fallen belongs to another container, which began at nothing.
            let grown = |now: u64, before: Option<&u64>| {
                now.checked_sub(before.copied().unwrap_or(0)).unwrap_or(now)
            };
            let mut all: BTreeMap<String, ServiceMinute> = BTreeMap::new();
            for (key, cpu_us) in &now.used {
                let minute = all.entry(key.0.clone()).or_default();
                minute.cpu_us += grown(*cpu_us, before.used.get(key));
            }
            for (service, count) in &now.taken {
                let minute = all.entry(service.clone()).or_default();
                minute.requests = grown(*count, before.taken.get(service));
            }
            self.services.push_back(all);
        }
        self.before = Some(now);
        while self.host.len() > KEPT {
            self.host.pop_front();
        }
        while self.services.len() >= KEPT {
            self.services.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::{RequestLoad, TaskLoad};

    fn load(cpu_us: u64, taken: u64) -> HostLoad {
        let (service, slot) = ("web".to_owned(), "1".to_owned());
        let task = TaskLoad { service: service.clone(), slot, cpu_us, memory_bytes: 0 };
        let requests = vec![RequestLoad { service, taken, errors: 0 }];
        HostLoad { tasks: vec![task], requests, ..HostLoad::default() }
    }

    #[test]
    fn each_minute_has_what_was_used_in_it() {
        let hour = Hour::default();
        for (cpu_us, taken) in [(1_000, 10), (1_500, 14), (300, 14)] {
            hour.kept().take(&load(cpu_us, taken));
        }
        let minute = |cpu_us, requests| ServiceMinute { cpu_us, requests };
        assert_eq!(hour.of("web").0, [minute(500, 4), minute(300, 0)]);
        assert_eq!(hour.of("none").0, [ServiceMinute::default(); 2]);
        for _ in 0..100 {
            hour.kept().take(&load(0, 0));
        }
        assert_eq!((hour.of("web").0.len(), hour.minutes().len()), (60, 61));
    }
}
