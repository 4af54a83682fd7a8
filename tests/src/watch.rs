//! Records the engines' container events (create, start, die, destroy) with the engines' timestamps.
//!
//! A container count only shows the current state. Events also show whether anything was started twice or restarted,
//! and exactly when. All hosts share the machine's clock, so their timestamps are comparable.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, ensure};
use bollard::models::EventMessage;
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::StreamExt;
use tokio::task::JoinHandle;

use crate::engine::{Engine, SERVICE_LABEL, TASK_LABEL, runtime, slot_of};
use crate::wait::{secs, wait_for};

/// The kind of a container event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    Created,
    Started,
    Died,
    Removed,
}

/// A container event reported by an engine.
#[derive(Clone, Debug)]
pub struct ContainerEvent {
    pub host: usize,
    /// Time since 1970, as the engine gave it.
    pub at: Duration,
    pub kind: EventKind,
    pub container: String,
    pub service: Option<String>,
    pub slot: Option<u64>,
}

impl ContainerEvent {
    fn apply_to(&self, running: &mut BTreeSet<String>) {
        match self.kind {
            EventKind::Started => running.insert(self.container.clone()),
            EventKind::Died | EventKind::Removed => running.remove(&self.container),
            EventKind::Created => false,
        };
    }
}

/// Records engine events until dropped. If an engine restarts, the stream resumes where it left off.
#[derive(Debug)]
pub struct Watch {
    recorded: Arc<Mutex<Vec<ContainerEvent>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Watch {
    /// Starts recording. Earlier events are ignored.
    pub fn start(engines: Vec<(usize, Engine)>) -> Watch {
        let recorded = Arc::new(Mutex::new(Vec::new()));
        let started_at = now();
        let follow = |(host, engine)| {
            let recorded = Arc::clone(&recorded);
            let known = BTreeSet::new();
            let follower =
                Follower { host, engine, started_at, latest: started_at, known, recorded };
            runtime().spawn(follower.follow())
        };
        Watch { tasks: engines.into_iter().map(follow).collect(), recorded }
    }

    /// Returns all events so far, ordered by engine timestamp.
    pub fn events(&self) -> Vec<ContainerEvent> {
        let mut all = self.recorded.lock().unwrap_or_else(PoisonError::into_inner).clone();
        all.sort_by_key(|event| event.at);
        all
    }

    /// Returns the start events of a service's containers.
    pub fn starts(&self, service: &str) -> Vec<ContainerEvent> {
        self.of(service, EventKind::Started)
    }

    /// Waits for exactly `expected` start events of a service. An engine may list a container before its event arrives.
    pub fn wait_starts(&self, service: &str, expected: usize) -> Result<()> {
        wait_for(&format!("{expected} starts of {service}"), secs(30), || {
            let starts = self.starts(service);
            ensure!(starts.len() == expected, "{starts:?}");
            Ok(())
        })
    }

    /// Returns a service's events of one kind.
    pub fn of(&self, service: &str, kind: EventKind) -> Vec<ContainerEvent> {
        let all = self.events().into_iter();
        all.filter(|event| event.kind == kind && event.service.as_deref() == Some(service))
            .collect()
    }

    /// How often each slot of a service was started.
    pub fn starts_per_slot(&self, service: &str) -> BTreeMap<u64, usize> {
        let mut slots = BTreeMap::new();
        for slot in self.starts(service).into_iter().filter_map(|event| event.slot) {
            *slots.entry(slot).or_insert(0) += 1;
        }
        slots
    }

    /// Returns the minimum and maximum number of a service's containers that ran at once since the watch began.
    /// `before` holds the containers that were running then; leave out those of a crashed host, which reports no exits.
    pub fn min_max_running(&self, service: &str, before: &BTreeSet<String>) -> (usize, usize) {
        let mut running = before.clone();
        let (mut min, mut max) = (running.len(), running.len());
        for event in self.events() {
            if event.service.as_deref() != Some(service) {
                continue;
            }
            event.apply_to(&mut running);
            (min, max) = (min.min(running.len()), max.max(running.len()));
        }
        (min, max)
    }

    /// Returns the time at which `expected` containers of the service were first running on `hosts`. `before` holds the
    /// containers that were running when the watch began.
    pub fn when_running(
        &self,
        service: &str,
        hosts: &[usize],
        before: &BTreeSet<String>,
        expected: usize,
    ) -> Option<Duration> {
        let mut running = before.clone();
        for event in self.events() {
            if event.service.as_deref() != Some(service) || !hosts.contains(&event.host) {
                continue;
            }
            event.apply_to(&mut running);
            if running.len() >= expected {
                return Some(event.at);
            }
        }
        None
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Returns the current time on the same scale as the engines' timestamps.
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Follows one engine's event stream across restarts.
struct Follower {
    host: usize,
    engine: Engine,
    started_at: Duration,
    /// The latest timestamp seen.
    latest: Duration,
    /// Events already recorded. A resumed stream repeats the most recent ones.
    known: BTreeSet<(Duration, String)>,
    recorded: Arc<Mutex<Vec<ContainerEvent>>>,
}

impl Follower {
    async fn follow(mut self) {
        loop {
            // Tests restart engines and crash hosts on purpose, so a broken stream is not an error. Reconnect and
            // resume.
            let _ = self.follow_once().await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn follow_once(&mut self) -> Result<()> {
        const FOREVER: Duration = Duration::from_secs(24 * 3600);
        // Engines timestamp events before queueing them, so events can arrive slightly out of order.
        const REORDER_WINDOW: Duration = Duration::from_secs(2);
        let since = self.started_at.max(self.latest.saturating_sub(REORDER_WINDOW));
        let since = format!("{}.{:09}", since.as_secs(), since.subsec_nanos());
        let filters = HashMap::from([("type", vec!["container"])]);
        let options = EventsOptionsBuilder::new().since(&since).filters(&filters).build();
        let mut stream = self.engine.client(FOREVER)?.events(Some(options));
        while let Some(message) = stream.next().await {
            let Some(event) = read(self.host, message?) else { continue };
            self.latest = self.latest.max(event.at);
            if self.known.insert((event.at, event.container.clone())) {
                self.recorded.lock().unwrap_or_else(PoisonError::into_inner).push(event);
            }
        }
        Ok(())
    }
}

fn read(host: usize, message: EventMessage) -> Option<ContainerEvent> {
    let kind = match message.action?.as_str() {
        "create" => EventKind::Created,
        "start" => EventKind::Started,
        "die" => EventKind::Died,
        "destroy" => EventKind::Removed,
        _ => return None,
    };
    let actor = message.actor?;
    let attributes = actor.attributes.unwrap_or_default();
    Some(ContainerEvent {
        host,
        at: Duration::from_nanos(u64::try_from(message.time_nano?).ok()?),
        kind,
        container: actor.id?,
        service: attributes.get(SERVICE_LABEL).cloned(),
        slot: attributes.get(TASK_LABEL).and_then(|task| slot_of(task)),
    })
}
