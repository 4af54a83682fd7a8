//! The cluster's recent history in an operator's terms: "h2 failed; db.1 restarted on h3 after 6 s".
//!
//! Every node records a timeline in memory, from its notices and its view of the whole cluster. A host failure or a
//! drain is one event, which is extended as the host's replicas start elsewhere.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::time::{Millis, Wall};
use serde::Serialize;
use shoal_core::query::tasks::TaskList;
use shoal_model::io::answers::{DesiredState, MemberInfo, ServiceInfo, TaskInfo, UpdateStatus};
use shoal_model::io::{HostChange, NodeChange, Notice, ServiceChange};
use shoal_model::slot::{REBALANCED, Slot, TaskState};
use shoal_model::spec::json::LazySpec;
use shoal_system::lock::locked;
use tokio::sync::broadcast::error::RecvError;

use crate::backend::TaskQuery;
use crate::event_log::now_wall;
use crate::node_view::NodeView;

/// Number of events kept. The oldest is dropped first.
const MAX_EVENTS: usize = 200;
/// Number of moves that an event names. The others are counted.
const NAMED_MOVES: usize = 4;
/// Poll interval while replicas await a replacement. Reported times come from the tasks, so it does not affect them.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Notices within this time of each other are taken to describe the same change.
const SAME_CHANGE: Millis = Millis::from_secs(3);
/// A replica that has no replacement after this time is no longer tracked.
const TRACKING_TIMEOUT: Millis = Millis::from_secs(3_600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Info,
    Ok,
    Warning,
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub(crate) at: Wall,
    pub(crate) level: Level,
    /// The name of the host or service.
    pub(crate) subject: String,
    headline: String,
    failover: Option<Failover>,
}

/// The replicas of a host that failed or is draining.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Failover {
    host: NodeId,
    verb: &'static str,
    waiting: BTreeSet<(ServiceId, Slot)>,
    /// The start time of each replacement, and its description.
    moves: BTreeSet<(Wall, String)>,
}

impl Event {
    fn new(at: Wall, level: Level, subject: &str, headline: String) -> Self {
        Self { at, level, subject: subject.to_owned(), headline, failover: None }
    }

    pub(crate) fn text(&self) -> String {
        let mut parts = vec![self.headline.clone()];
        if let Some(Failover { waiting, moves, .. }) = &self.failover {
            parts.extend(moves.iter().take(NAMED_MOVES).map(|(_, text)| text.clone()));
            if let Some((last, _)) = moves.last().filter(|_| moves.len() > NAMED_MOVES) {
                let (more, delay) = (moves.len() - NAMED_MOVES, duration(last.since(self.at)));
                parts.push(format!("{more} more replaced within {delay}"));
            }
            match waiting.len() {
                0 => {}
                1 => parts.push("1 replica not replaced".to_owned()),
                count => parts.push(format!("{count} replicas not replaced")),
            }
        }
        parts.join("; ")
    }

    /// Records the replacements that run among `tasks`, which are all tasks of `service`.
    fn track(&mut self, service: ServiceId, tasks: &TaskList, members: &[MemberInfo]) {
        let Some(Failover { host, verb, waiting, moves }) = &mut self.failover else { return };
        waiting.retain(|(id, slot)| {
            if *id != service {
                return true;
            }
            let desired = || {
                tasks.distinct.iter().filter(|task| {
                    tasks.covers(task, *slot) && task.desired != DesiredState::Shutdown
                })
            };
            let replacement = desired().find(|task| {
                task.node != Some(*host)
                    && matches!(task.state(), TaskState::Running | TaskState::Complete)
            });
            let Some(task) = replacement else {
                // A slot without a desired task was scaled away or removed.
                return desired().next().is_some();
            };
            let (name, to) = (replica_name(task, members), host_name(task.node, members));
            let delay = duration(task.status.since.since(self.at));
            moves.insert((task.status.since, format!("{name} {verb} {to} after {delay}")));
            false
        });
    }
}

#[derive(Debug)]
pub(crate) struct Timeline {
    /// When recording began.
    pub(crate) started: Wall,
    history: Mutex<History>,
}

#[derive(Debug, Default)]
struct History {
    /// Oldest first.
    events: VecDeque<Event>,
    /// The last reported state of each member. `Unstable` is transient and never reported.
    states: BTreeMap<NodeId, MemberState>,
}

impl Timeline {
    pub(crate) fn new() -> Self {
        Self { started: now_wall(), history: Mutex::default() }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        locked(&self.history)
    }

    /// The recorded events and the failures and moves in the task history, newest first.
    pub(crate) fn events(&self, tasks: &[TaskInfo], members: &[MemberInfo]) -> Vec<Event> {
        let mut events: Vec<Event> = self.history().events.iter().cloned().collect();
        events.extend(task_failures(tasks, members));
        events.extend(tasks.iter().filter_map(|task| rebalancing_move(task, members)));
        events.sort_by_key(|event| event.at);
        events.into_iter().rev().take(MAX_EVENTS).collect()
    }

    /// Records events until the node stops.
    pub(crate) async fn record(&self, backend: &NodeView) {
        let mut notices = backend.notices();
        let mut poll = tokio::time::interval(POLL_INTERVAL);
        poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                notice = notices.recv() => match notice {
                    Ok(notice) => self.note(backend, notice).await,
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => return,
                },
                _ = poll.tick(), if !self.awaited_services().is_empty() => self.track_failovers(backend).await,
            }
        }
    }

    async fn note(&self, backend: &NodeView, notice: Notice) {
        let now = now_wall();
        let event = match notice {
            Notice::Member { id, name, to, reason, .. } if to != MemberState::Unstable => {
                let from = self.history().states.insert(id, to);
                if from == Some(to) {
                    return;
                }
                let change = MemberChange { id, name, from, to, reason };
                self.member_event(backend, change, now).await
            }
            Notice::Node { id, name, change: NodeChange::Removed } => {
                self.history().states.remove(&id);
                let text = format!("{name} was removed from the cluster");
                Some(Event::new(now, Level::Info, &name, text))
            }
            Notice::Host { name, change: HostChange::Provisioned, reason } => {
                let text = format!("{name} is being provisioned: {reason}");
                Some(Event::new(now, Level::Info, &name, text))
            }
            Notice::Service { id, name, change } => {
                let service = backend.service(id).await;
                // A node that joins receives all existing services as new ones.
                let is_old = service.as_ref().is_some_and(|service| service.created < self.started);
                if change == ServiceChange::Created && is_old {
                    return;
                }
                let described = describe_change(&change, service.as_ref(), now);
                described
                    .map(|(level, text)| Event::new(now, level, &name, format!("{name} {text}")))
            }
            _ => None,
        };
        let mut history = self.history();
        let last = history.events.back().filter(|last| now.since(last.at) < SAME_CHANGE);
        let event = event.filter(|event| last.is_none_or(|last| last.headline != event.headline));
        history.events.extend(event);
        if history.events.len() > MAX_EVENTS {
            history.events.pop_front();
        }
    }

    async fn member_event(
        &self,
        backend: &NodeView,
        MemberChange { id, name, from, to, reason }: MemberChange,
        now: Wall,
    ) -> Option<Event> {
        let event = |level, text: &str| Event::new(now, level, &name, format!("{name} {text}"));
        let (mut event, verb) = match (from, to) {
            (None, MemberState::Alive) => {
                let members = backend.members().await;
                let member = members.iter().find(|member| member.id == id && !member.is_me)?;
                // A new member's admission record arrives after its profile.
                let joined = match member.created {
                    Wall(0) => member.profile.as_ref()?.started,
                    admitted => admitted,
                };
                let is_new = joined > self.started;
                return is_new.then(|| event(Level::Ok, "joined the cluster"));
            }
            (_, MemberState::Alive) => {
                self.end_failovers(backend, id).await;
                return Some(event(Level::Ok, "is back in service"));
            }
            (_, MemberState::Unstable) | (None | Some(MemberState::Down), MemberState::Left) => {
                return None;
            }
            (_, MemberState::Left) => return Some(event(Level::Info, "left the cluster")),
            (_, MemberState::Draining) => {
                (event(Level::Warning, &format!("is draining: {reason}")), "moved to")
            }
            (Some(MemberState::Draining), MemberState::Down) => {
                (event(Level::Warning, "went offline after draining"), "restarted on")
            }
            (_, MemberState::Down) => {
                let mut failed = event(Level::Error, "failed");
                // Without a majority, this node may be the one that is cut off.
                if let Some(me) = name_if_in_minority(&backend.members().await) {
                    failed.headline = format!("{me} lost contact with {name}");
                }
                (failed, "restarted on")
            }
        };
        self.end_failovers(backend, id).await;
        let tasks = backend.tasks(TaskQuery::Node(id)).await;
        // The replicas of global services are not replaced.
        let movable =
            |task: &&TaskInfo| !task.state().is_terminal() && matches!(task.slot(), Slot::Index(_));
        let waiting =
            tasks.iter().filter(movable).map(|task| (task.service, task.slot())).collect();
        event.failover = Some(Failover { host: id, verb, waiting, moves: BTreeSet::new() });
        Some(event)
    }

    /// Stops tracking a host's replicas, because its state has changed again.
    async fn end_failovers(&self, backend: &NodeView, host: NodeId) {
        self.track_failovers(backend).await;
        let mut history = self.history();
        let failovers = history.events.iter_mut().filter_map(|event| event.failover.as_mut());
        failovers
            .filter(|failover| failover.host == host)
            .for_each(|failover| failover.waiting.clear());
    }

    /// The services with replicas that await a replacement.
    fn awaited_services(&self) -> BTreeSet<ServiceId> {
        let now = now_wall();
        (self.history().events.iter())
            .filter(|event| now.since(event.at) < TRACKING_TIMEOUT)
            .flat_map(|event| &event.failover)
            .flat_map(|failover| failover.waiting.iter().map(|(service, _)| *service))
            .collect()
    }

    async fn track_failovers(&self, backend: &NodeView) {
        let services = self.awaited_services();
        if services.is_empty() {
            return;
        }
        let members = backend.members().await;
        for service in services {
            let tasks = backend.task_list(TaskQuery::Service(service)).await;
            for event in &mut self.history().events {
                event.track(service, &tasks, &members);
            }
        }
    }
}

struct MemberChange {
    id: NodeId,
    name: String,
    from: Option<MemberState>,
    to: MemberState,
    reason: String,
}

fn name_if_in_minority(members: &[MemberInfo]) -> Option<&str> {
    let voters = || members.iter().filter(|member| member.pool.is_none());
    let all = voters().filter(|member| member.state != MemberState::Left).count();
    let live = voters()
        .filter(|member| matches!(member.state, MemberState::Alive | MemberState::Draining));
    let me = members.iter().find(|member| member.is_me)?;
    (live.count() * 2 <= all).then_some(&me.name)
}

/// The predicate of a sentence whose subject is the service.
fn describe_change(
    change: &ServiceChange,
    service: Option<&ServiceInfo>,
    now: Wall,
) -> Option<(Level, String)> {
    let image = service.map(|service| image_name(&service.spec)).unwrap_or_default();
    let previous = service.and_then(|service| service.previous_spec.as_ref()).map(image_name);
    let status = service.and_then(|service| service.update_status.as_ref());
    let message = status.map_or("", |status| &status.message);
    let rollout = |state: &str| {
        Some(match state {
            "updating" if previous.is_some_and(|previous| previous != image) => {
                (Level::Info, format!("started a rollout of {image}"))
            }
            "updating" => (Level::Info, "started a rollout".to_owned()),
            "completed" => (Level::Ok, "completed its rollout".to_owned()),
            "rollback_started" => {
                (Level::Warning, format!("is rolling back to {image}: {message}"))
            }
            "rollback_completed" => (Level::Ok, "completed its rollback".to_owned()),
            "paused" | "rollback_paused" => (Level::Error, format!("needs attention: {message}")),
            _ => return None,
        })
    };
    Some(match change {
        ServiceChange::Created => (Level::Info, format!("was created from {image}")),
        ServiceChange::Removed => (Level::Info, "was removed".to_owned()),
        ServiceChange::Scaled { from, to } => {
            (Level::Info, format!("was scaled from {from} to {to}"))
        }
        // A spec and the start of its rollout arrive together, and produce only this notice.
        ServiceChange::Updated => {
            let is_new = |status: &&UpdateStatus| now.since(status.started) < SAME_CHANGE;
            let started = status.filter(is_new).and_then(|status| rollout(&status.state));
            started.unwrap_or((Level::Info, "was updated".to_owned()))
        }
        ServiceChange::Rollout { to, .. } => return rollout(to),
    })
}

fn rebalancing_move(task: &TaskInfo, members: &[MemberInfo]) -> Option<Event> {
    if task.status.message != REBALANCED {
        return None;
    }
    let text = format!(
        "{} on {} was {REBALANCED}",
        replica_name(task, members),
        host_name(task.node, members)
    );
    Some(Event::new(task.status.since, Level::Info, &task.service_name, text))
}

/// One event for each service's latest failed task, so that a crash loop does not displace other events.
fn task_failures(tasks: &[TaskInfo], members: &[MemberInfo]) -> Vec<Event> {
    let mut failed: BTreeMap<ServiceId, Vec<&TaskInfo>> = BTreeMap::new();
    for task in
        tasks.iter().filter(|task| matches!(task.state(), TaskState::Failed | TaskState::Rejected))
    {
        failed.entry(task.service).or_default().push(task);
    }
    let event = |failed: Vec<&TaskInfo>| {
        let task = failed.iter().max_by_key(|task| (task.status.since, task.id()))?;
        let (name, host) = (replica_name(task, members), host_name(task.node, members));
        let reason = task.status.error.as_ref().unwrap_or(&task.status.message);
        let mut text = format!("{name} failed on {host}: {reason}");
        if failed.len() > 1 {
            text += &format!(" ({} failures in the task history)", failed.len());
        }
        Some(Event::new(task.status.since, Level::Error, &task.service_name, text))
    };
    failed.into_values().filter_map(event).collect()
}

/// A spec's image, without the digest that it is pinned to.
pub(crate) fn image_name(spec: &LazySpec) -> &str {
    let image = spec.fields().container().image.as_str();
    image.split_once('@').map_or(image, |(name, _)| name)
}

/// `web.3`, or `agent.HOST` for a global service.
pub(crate) fn replica_name(task: &TaskInfo, members: &[MemberInfo]) -> String {
    match task.slot() {
        Slot::Index(index) => format!("{}.{index}", task.service_name),
        Slot::Node(node) => format!("{}.{}", task.service_name, host_name(Some(node), members)),
    }
}

fn host_name(node: Option<NodeId>, members: &[MemberInfo]) -> &str {
    let member = members.iter().find(|member| Some(member.id) == node);
    member.map_or("a removed host", |member| &member.name)
}

fn duration(span: Millis) -> String {
    match span.0.div_ceil(1_000) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", seconds / 60),
    }
}
