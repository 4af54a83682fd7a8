//! Records the start and the end of lasting problems, such as a full disk or a failing backup, in the event history.
//!
//! The problems are the alerts that no other event reveals. Each node checks only its own host and its own view of the records,
//! so this causes no traffic while nothing changes, and needs no notification target.
//!
//! It checks every 10 s and ignores silences. A problem is recorded within 30 s, or after 10 min where its alert has
//! that delay, and its end within 20 s. After a restart, a node records its current problems again; a problem of its
//! own host that ended in between has no end event. A standby's lag has no event, and that of a backup omits the error
//! message, which viewers may not read. The viewer of a namespace does not see the problems of hosts, and members do
//! not show those of restricted hosts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use membership::id::NodeId;
use membership::time::{Now, Wall};
use shoal_core::Node;
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::io::notifications::{Alert, AlertKey, Urgency};
use shoal_model::io::problem::{Problem, ProblemKind, Recording};
use shoal_model::rfc3339::with_seconds;
use shoal_system::clock::Clocks;
use shoal_volumes::HostVolumes;

use crate::backend::{Backend, Handles};
use crate::extensions::unprotected::unwritable;
use crate::host_problems;

/// Short enough for the observations of several members to be merged as one incident.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A problem has ended when it is absent from this many consecutive polls.
const POLLS_TO_RESOLVE: u32 = 2;

/// Runs until the core stops. `clocks` must be those of the core.
pub fn run(backend: Arc<dyn Backend>, clocks: Clocks) -> BoxFuture<'static, ()> {
    Box::pin(record_problems(backend, clocks))
}

async fn record_problems(backend: Arc<dyn Backend>, clocks: Clocks) {
    let Handles { me, core, history, pool, .. } = backend.handles();
    let (mut of_host, mut of_cluster) = (Tracker::default(), Tracker::default());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(report) = backend.host_report(me).await else { return };
        let now = clocks.now();
        let host = &history.journal.node;
        let mut problems = host_problems::to_announce(host, &report);
        if let Some(volumes) = backend.host_volumes(me).await {
            problems.extend(image_problems(host, &volumes));
        }
        let mut changes = of_host.update(recorded(&problems), now.wall);
        // A restricted host has only a part of the records.
        if pool.is_none()
            && let Some(Some(alerts)) = core.read(move |node| cluster_alerts(node, now)).await
        {
            changes.extend(of_cluster.update(alerts, now.wall));
        }
        for change in changes {
            let event = change.event(me, now.wall);
            if let Some(event) = core.read(move |node| attribute(node, &change.key, event)).await {
                history.record(event);
            }
        }
    }
}

/// One problem for each sized volume whose image on this host is full or read-only.
fn image_problems(host: &str, volumes: &HostVolumes) -> Vec<Problem> {
    volumes.0.iter().filter_map(|(volume, state)| unwritable(volume, host, state)).collect()
}

/// Returns `None` while this node's records may be outdated.
fn cluster_alerts(node: &Node, now: Now) -> Option<Vec<Alert>> {
    let (alive, all) = node.quorum();
    if node.is_syncing() || alive * 2 < all {
        return None;
    }
    Some(recorded(&node.problems(now, ProblemKind::is_recorded)))
}

fn recorded(problems: &[Problem]) -> Vec<Alert> {
    problems.iter().filter_map(Problem::recorded_alert).collect()
}

/// Adds the host, the service and the namespace, by which events are selected and access is granted.
fn attribute(node: &Node, key: &AlertKey, mut event: Event) -> Event {
    match key.kind.recording() {
        Recording::Host => event.node = Some(key.subject.clone()),
        Recording::Workload => {
            event.service = node.find_service(&key.subject).map(|service| service.name);
            event.namespace =
                node.access().namespaces.owner(&key.subject).map(|owner| owner.name.clone());
        }
        Recording::Cluster | Recording::Never => {}
    }
    event
}

#[derive(Default)]
struct Tracker(BTreeMap<AlertKey, Sighting>);

/// What the polls have shown of one problem.
#[derive(Default)]
struct Sighting {
    first_seen: Wall,
    text: String,
    polls_present: u32,
    polls_absent: u32,
    is_recorded: bool,
}

struct Change {
    key: AlertKey,
    kind: EventKind,
    text: String,
}

impl Change {
    fn event(&self, observer: NodeId, now: Wall) -> Event {
        let level = if self.kind == EventKind::ProblemStarted { Level::Warning } else { Level::Ok };
        let source = format!("{observer} {} {}", now.0, self.text);
        Event { level, ..Event::new(source, now, self.kind, &self.key.subject, &self.text) }
    }
}

fn polls_to_start(urgency: Urgency) -> u32 {
    match urgency {
        Urgency::Immediate | Urgency::Failure => 2,
        Urgency::Transient | Urgency::Interruption => 3,
        Urgency::Planned => 60,
    }
}

impl Tracker {
    /// Takes the alerts of one poll, and returns the problems that have started or ended.
    fn update(&mut self, alerts: Vec<Alert>, now: Wall) -> Vec<Change> {
        let alerts: BTreeMap<_, _> =
            alerts.into_iter().map(|alert| (alert.key.clone(), alert)).collect();
        let mut changes = Vec::new();
        self.0.retain(|key, problem| {
            problem.polls_absent =
                if alerts.contains_key(key) { 0 } else { problem.polls_absent + 1 };
            let has_ended = problem.polls_absent >= POLLS_TO_RESOLVE;
            if has_ended && problem.is_recorded {
                // The end repeats the start, which a full disk may have lost.
                let text = format!(
                    "resolved: {}; first seen at {}",
                    problem.text,
                    with_seconds(problem.first_seen)
                );
                changes.push(Change { key: key.clone(), kind: EventKind::ProblemResolved, text });
            }
            !has_ended
        });
        for Alert { key, urgency, text } in alerts.into_values() {
            let problem = self
                .0
                .entry(key.clone())
                .or_insert(Sighting { first_seen: now, ..Sighting::default() });
            problem.polls_present += 1;
            problem.text.clone_from(&text);
            if !problem.is_recorded && problem.polls_present >= polls_to_start(urgency) {
                problem.is_recorded = true;
                changes.push(Change { key, kind: EventKind::ProblemStarted, text });
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use shoal_model::io::notifications::AlertKind;
    use shoal_volumes::ReplicationState;

    use super::*;

    /// Each character is the text of the alert in one poll, or a dot if there is none.
    fn observe(observer: u128, urgency: Urgency, polls: &str) -> Vec<Event> {
        let (mut tracker, mut events) = (Tracker::default(), Vec::new());
        for (poll, text) in (0_u64..).zip(polls.chars()) {
            let alert =
                Alert::new(AlertKey::new(AlertKind::Backup, "db"), urgency, &text.to_string());
            let now = Wall(poll * 10_000);
            for change in tracker.update(if text == '.' { Vec::new() } else { vec![alert] }, now) {
                events.push(Event {
                    observer: observer.to_string(),
                    ..change.event(NodeId(observer), now)
                });
            }
        }
        events
    }

    #[test]
    fn a_problem_has_one_start_and_one_end_although_it_changes_and_flaps() {
        let events = observe(1, Urgency::Failure, ".abc.d..ef");
        let texts = Vec::from_iter(events.iter().map(|event| event.text.as_str()));
        assert_eq!(texts, ["b", "resolved: d; first seen at 1970-01-01T00:00:10Z", "f"]);
    }

    #[test]
    fn a_full_image_is_a_problem_of_its_host() {
        let mut full =
            ReplicationState { reason: "its image is full".into(), ..Default::default() };
        full.rounds.is_unwritable = true;
        let volumes = HostVolumes([("db".into(), full), ("web".into(), Default::default())].into());
        let texts = Vec::from_iter(
            recorded(&image_problems("h1", &volumes)).into_iter().map(|alert| alert.text),
        );
        assert_eq!(texts, ["volume db: not writable on h1: its image is full"]);
    }

    #[test]
    fn brief_and_planned_problems_are_not_recorded() {
        assert!(observe(1, Urgency::Failure, "a..a..").is_empty());
        assert!(observe(1, Urgency::Planned, "aaaaaaaa..").is_empty());
    }

    #[test]
    fn the_observations_of_two_members_are_merged() {
        let first = observe(1, Urgency::Transient, "aaaa..");
        let second = observe(2, Urgency::Transient, ".aaaa..");
        assert_eq!(second.len(), 2);
        assert_eq!(Event::merge([first.clone(), second].concat()), first);
    }
}
