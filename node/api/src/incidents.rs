//! Records the incidents of hosts in the event history, and builds the dashboard's short timeline.
//!
//! The event of a failure or a drain is extended as the replicas move, and `shoal events --follow` prints the
//! extensions of the first minute. A recovery time counts from the detection of the failure, and compares the clocks of
//! two hosts. If clocks differ by more than 30 s, a failure is listed more than once. A node without a majority says
//! that it "lost contact" with a host, so both sides of a partition are shown.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use membership::id::{NodeId, ServiceId};
use shoal_core::query::incidents::Incidents;
use shoal_model::io::Notice;
use shoal_model::io::answers::{MemberInfo, TaskInfo};
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::reason::{Reason, Stop};
use shoal_model::slot::{Slot, TaskState};
use shoal_model::spec::json::LazySpec;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::sync::broadcast::error::RecvError;

use crate::backend::Handles;

/// Poll interval while replicas await a replacement. Reported times come from the tasks, so it does not affect them.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// A warning that recurs, as with each write to a full disk, is recorded once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until the node stops.
pub(crate) async fn record_incidents(Handles { core, notices, history, .. }: Handles) {
    let mut notices = notices.subscribe();
    let incidents = Arc::new(Mutex::new(Incidents::default()));
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut warned = BTreeMap::<String, Instant>::new();
    loop {
        let awaited = locked(&incidents).awaited_services(wall_now());
        let mut events = Vec::new();
        tokio::select! {
            notice = notices.recv() => match notice {
                Ok(Notice::Task { .. } | Notice::Service { .. }) => {}
                Ok(Notice::Warning(problem)) if is_repeated(&mut warned, &problem.summary, Instant::now()) => {}
                Ok(notice) => {
                    let incidents = Arc::clone(&incidents);
                    events.extend(core.read(move |node| locked(&incidents).note(node, notice, wall_now())).await);
                }
                Err(RecvError::Lagged(count)) => tracing::warn!(count, "the event history has missed notices"),
                Err(RecvError::Closed) => return,
            },
            _ = poll.tick(), if !awaited.is_empty() => for service in awaited {
                let incidents = Arc::clone(&incidents);
                events.extend(core.read(move |node| locked(&incidents).track(node, service)).await);
            },
        }
        Event::merge(events.into_iter().flatten())
            .into_iter()
            .for_each(|event| history.record(event));
    }
}

/// Remembers a warning unless it is among the recent ones, and returns whether it is.
fn is_repeated(recent: &mut BTreeMap<String, Instant>, text: &str, now: Instant) -> bool {
    recent.retain(|_, recorded| now.duration_since(*recorded) < WARNING_INTERVAL);
    let is_known = recent.contains_key(text);
    recent.entry(text.to_owned()).or_insert(now);
    is_known
}

/// The failures and the moves in the task history, which every node has for the whole cluster.
pub(crate) fn task_summaries(tasks: &[TaskInfo], members: &[MemberInfo]) -> Vec<Event> {
    let moves = tasks.iter().filter_map(|task| rebalancing_move(task, members));
    moves.chain(task_failures(tasks, members)).collect()
}

fn summary(task: &TaskInfo, kind: EventKind, level: Level, text: &str) -> Event {
    Event {
        level,
        service: Some(task.service_name.clone()),
        task: Some(task.id().to_string()),
        ..Event::new(task.id(), task.status.since, kind, &task.service_name, text)
    }
}

fn rebalancing_move(task: &TaskInfo, members: &[MemberInfo]) -> Option<Event> {
    if !matches!(task.status.message, Reason::Stopped(Stop::Rebalanced)) {
        return None;
    }
    let text = format!(
        "{} on {} was {}",
        replica_name(task, members),
        host_name(task.node, members),
        task.status.message
    );
    Some(summary(task, EventKind::TaskStopped, Level::Info, &text))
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
        Some(summary(task, EventKind::TaskFailed, Level::Error, &text))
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

pub(crate) fn host_name(node: Option<NodeId>, members: &[MemberInfo]) -> &str {
    let member = members.iter().find(|member| Some(member.id) == node);
    member.map_or("a removed host", |member| &member.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recurring_warning_is_recorded_once_a_minute() {
        let (mut recent, start) = (BTreeMap::new(), Instant::now());
        let repeated = [("a", 0), ("b", 1), ("a", 59), ("a", 60)].map(|(text, second)| {
            is_repeated(&mut recent, text, start + Duration::from_secs(second))
        });
        assert_eq!(repeated, [false, false, true, false]);
    }
}
