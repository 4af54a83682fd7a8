//! Watches the engine's events for this node's containers.
//!
//! ```text
//!         the engine responds      the stream ends, or the heartbeat reports the engine as lost
//! probing ───────────────────> following ──────────────────────────────────────────────────────┐
//!   ^  └─ no: EngineLost, wait, retry                                                          │
//!   └──────────────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each subscription starts slightly in the past, so no event is missed between two streams as long as the engine
//! retains it. Each new stream also emits `EngineBack`, which makes the core list all containers. Image and network
//! events only signal that something changed.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use bollard::errors::Error as BollardError;
use bollard::models::{EventMessage, EventMessageTypeEnum};
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use membership::id::TaskId;
use membership::time::Wall;
use shoal_engine::CallError;
use shoal_model::io::runtime::{RuntimeEvent, label};
use shoal_system::clock::wall_now;
use shoal_system::task::spawn_task;
use tokio::time::MissedTickBehavior;

use super::engine::Liveness;
use super::heartbeat::report_lost;
use super::{RuntimeState, auxiliary, networks, observe};

/// Interval for inspecting the containers whose health the engine sends no events about.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How far into the past a new subscription starts.
const OVERLAP_MS: u64 = 2_000;
/// Bounds of the exponential backoff for reconnecting to the engine.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum number of concurrent inspections triggered by events.
const MAX_CONCURRENT_INSPECTS: usize = 8;
/// The container events to subscribe to. Others would only waste work.
const RELEVANT: [&str; 8] =
    ["start", "kill", "die", "oom", "pause", "unpause", "destroy", "health_status"];

pub(super) async fn run(shared: &RuntimeState) {
    let mut since = wall_now();
    let mut retry = MIN_BACKOFF;
    while !shared.reports.is_closed() {
        shared.engine.client.calls().wait_for_response().await;
        match probe(shared).await {
            Ok(version) => {
                retry = MIN_BACKOFF;
                let subscribed = wall_now();
                match subscribe(shared, since) {
                    Ok(events) => {
                        shared.engine.set_liveness(Liveness::Alive);
                        shared.reports.event(RuntimeEvent::EngineBack { version }).await;
                        follow(shared, events).await;
                        since = subscribed.max(Wall(wall_now().0.saturating_sub(OVERLAP_MS)));
                    }
                    Err(error) => report_lost(shared, error).await,
                }
                // Avoid a busy loop if the stream keeps ending immediately.
                tokio::time::sleep(MIN_BACKOFF).await;
            }
            Err(error) => {
                report_lost(shared, error).await;
                tokio::time::sleep(retry).await;
                retry = (retry * 2).min(MAX_BACKOFF);
            }
        }
    }
}

async fn probe(shared: &RuntimeState) -> Result<String, CallError> {
    if let Some(rotation) = shared.log_rotation.get() {
        rotation.reset();
    }
    let version = shared.engine.client.negotiate().await?;
    let was_refused = shared.engine.features().refusal.is_some();
    shared.engine.refresh_features().await;
    shared.current_run.refresh(&shared.engine.client).await;
    let Some(reason) = shared.engine.features().refusal else { return Ok(version) };
    if !was_refused {
        // The engine was reported as lost when it restarted. This has it reported again, with the new reason.
        shared.engine.set_liveness(Liveness::Unknown);
    }
    Err(CallError::Unavailable(reason.to_owned()))
}

type Events = std::pin::Pin<Box<dyn Stream<Item = Result<EventMessage, BollardError>> + Send>>;

fn subscribe(shared: &RuntimeState, since: Wall) -> Result<Events, CallError> {
    let from = since.0.saturating_sub(OVERLAP_MS);
    let open_stream = |filters: HashMap<&str, Vec<String>>| {
        let since = format!("{}.{:03}000000", from / 1000, from % 1000);
        let options = EventsOptionsBuilder::default().since(&since).filters(&filters).build();
        shared.engine.client.typed().map(|client| client.events(Some(options)))
    };
    let containers = open_stream(HashMap::from([
        ("type", vec!["container".to_owned()]),
        ("event", RELEVANT.map(str::to_owned).to_vec()),
        ("label", observe::owner_filter(shared.owner)),
    ]))?;
    // Images may have changed while there was no subscription.
    shared.health_checks.invalidate();
    let images = open_stream(HashMap::from([("type", vec!["image".to_owned()])]))?;
    let attached = open_stream(HashMap::from([
        ("type", vec!["network".to_owned()]),
        ("event", ["connect", "disconnect", "destroy"].map(str::to_owned).to_vec()),
    ]))?;
    let others = futures_util::stream::select(images, attached);
    Ok(Box::pin(futures_util::stream::select(containers, others)))
}

/// Handles events until the stream ends or the engine is lost.
async fn follow(shared: &RuntimeState, mut events: Events) {
    let mut pending = InspectQueue::default();
    let mut in_flight = FuturesUnordered::new();
    let mut lost = std::pin::pin!(shared.engine.lost());
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        while in_flight.len() < MAX_CONCURRENT_INSPECTS {
            let Some((container, task)) = pending.next() else { break };
            in_flight.push(async move {
                observe::observe(shared, &container, task).await;
                container
            });
        }
        tokio::select! {
            event = events.next() => match event {
                Some(Ok(event)) => {
                    shared.engine.client.calls().record_response();
                    handle_event(shared, &mut pending, event);
                }
                Some(Err(BollardError::JsonDataError { message, .. })) => {
                    return tracing::warn!(message, "cannot parse an engine event");
                }
                // The next probe shows whether the engine or only this stream has failed.
                Some(Err(error)) => return tracing::debug!(%error, "the engine's event stream failed"),
                None => return,
            },
            Some(container) = in_flight.next() => pending.done(&container),
            _ = polls.tick() => if !shared.engine.is_slow() {
                for (container, task) in shared.cache.polled() {
                    pending.push(container, task);
                }
            },
            _ = &mut lost => return,
        }
    }
}

fn handle_event(shared: &RuntimeState, pending: &mut InspectQueue, event: EventMessage) {
    if event.typ == Some(EventMessageTypeEnum::IMAGE) {
        return shared.health_checks.invalidate();
    }
    let (Some(action), Some(actor)) = (event.action, event.actor) else { return };
    if event.typ == Some(EventMessageTypeEnum::NETWORK) {
        let name = actor.attributes.as_ref().and_then(|attributes| attributes.get("name"));
        if action == "destroy"
            && let Some((shared, name)) = shared.this.upgrade().zip(name.cloned())
        {
            spawn_task(async move { networks::restore(&shared, &name).await });
        } else if name.is_some_and(|name| shared.networks.is_watched(name)) {
            // A container was attached or detached.
            shared.standalone.request_rescan();
        }
        return;
    }
    // Health events are "health_status: healthy"; exec events carry the command.
    let name = action.split(':').next().unwrap_or_default();
    if !RELEVANT.contains(&name) {
        return;
    }
    let task = actor.attributes.as_ref().and_then(|labels| labels.get(label::SWARM_TASK_ID));
    let (Some(container), Some(task)) = (actor.id, task.and_then(|text| text.parse().ok())) else {
        return;
    };
    if name == "kill" {
        let signal = actor.attributes.as_ref().and_then(|attributes| attributes.get("signal"));
        if let (Some(signal), Some(secs)) = (signal.and_then(|text| text.parse().ok()), event.time)
        {
            shared.stop_signals.record(&container, signal, secs);
        }
        return;
    }
    if let Some(needs_inspect) = shared.starting().get_mut(&task) {
        *needs_inspect |= name != "start";
        return;
    }
    pending.push(auxiliary::main_of(actor.attributes.as_ref()).cloned().unwrap_or(container), task);
}

/// Containers to inspect. Each is queued at most once and never inspected concurrently with itself.
#[derive(Debug, Default)]
struct InspectQueue {
    queue: VecDeque<(String, TaskId)>,
    queued: BTreeSet<String>,
    in_flight: BTreeSet<String>,
}

impl InspectQueue {
    fn push(&mut self, container: String, task: TaskId) {
        if self.queued.insert(container.clone()) {
            self.queue.push_back((container, task));
        }
    }

    /// Returns the next container that is not being inspected. A container with an inspection in progress stays queued,
    /// because that inspection may predate the event.
    fn next(&mut self) -> Option<(String, TaskId)> {
        let at =
            self.queue.iter().position(|(container, _)| !self.in_flight.contains(container))?;
        let next = self.queue.remove(at)?;
        self.queued.remove(&next.0);
        self.in_flight.insert(next.0.clone());
        Some(next)
    }

    fn done(&mut self, container: &str) {
        self.in_flight.remove(container);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_coalesce_and_an_event_during_an_inspection_requeues() {
        let mut pending = InspectQueue::default();
        let (a, b) = (("a".to_owned(), TaskId(1)), ("b".to_owned(), TaskId(2)));
        for _ in 0..5 {
            pending.push(a.0.clone(), a.1);
        }
        pending.push(b.0.clone(), b.1);
        assert_eq!(pending.next(), Some(a.clone()));
        pending.push(a.0.clone(), a.1);
        pending.push(a.0.clone(), a.1);
        assert_eq!(pending.next(), Some(b));
        assert_eq!(pending.next(), None, "'a' is being inspected");
        pending.done("a");
        assert_eq!(pending.next(), Some(a));
        pending.done("a");
        assert_eq!(pending.next(), None);
    }
}
