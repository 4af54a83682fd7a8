//! This host's event history, a [journal](crate::journal) of [`Event`]s.
//!
//! Every node records the changes and the host failures that it sees. The events of its own tasks, addresses and deletions of backups, its host's problems
//! and the authors of its commands are known only here, so it copies those to one other member.
//! A query merges the files of all members.
//!
//! Beyond 64 KiB a day for one subject and kind, events go to the overflow. Events are in plain text, and are synced at
//! most four times a second, so a power cut can lose the last moment. A copy that is still waiting for another member
//! is not made after a restart. Restricted hosts neither send nor receive copies, and members show their events and
//! saved logs only while the service exists.
//!
//! A deploy that changes nothing adds no event, and a one-time warning is repeated at most once a minute. A host that
//! crashes records no release of its floating addresses.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_handle::peer_request::PeerRequest;
use shoal_model::io::event::{Event, EventKind, Level};
use shoal_model::rfc3339;
use shoal_system::clock::wall_now;
use shoal_system::lock::locked;
use tokio::sync::{OnceCell, Semaphore, mpsc};

use crate::journal::{Journal, Outgoing, Policy, Segment};

/// Maximum number of events in one response.
pub const MAX_EVENTS: usize = 1000;
/// Number of events that are kept in memory for the dashboard.
pub(crate) const MAX_RECENT: usize = 200;
/// Any viewer can start a search of all files.
const MAX_CONCURRENT_SEARCHES: usize = 2;

static POLICY: Policy = Policy {
    name: "event history",
    main_bytes: 32 * 1024 * 1024,
    overflow_bytes: 16 * 1024 * 1024,
    // About 200 events. A service's failures and its changes have their own budgets, because they are of other kinds.
    daily_bytes: 64 * 1024,
    account: |line| {
        let event: Event = serde_json::from_str(line).ok()?;
        Some(format!("{:?} {}", event.kind, event.subject))
    },
    sync_interval: Some(Duration::from_millis(250)),
    gap_line: Some(|node, gap| {
        let text = format!("the event history of {node} lacks {gap}");
        let event = Event::new(&text, wall_now(), EventKind::ClusterWarning, "", &text);
        serde_json::to_string(&Event { level: Level::Warning, observer: node.to_owned(), ..event })
            .unwrap_or_default()
    }),
    request: |lines, _| PeerRequest::Events { lines },
};

/// Selects the latest events that meet all conditions.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EventQuery {
    /// In milliseconds since the Unix epoch. Both bounds are inclusive.
    pub since: Option<u64>,
    pub until: Option<u64>,
    /// Includes the service's canary and its predeploy job.
    pub service: Option<String>,
    pub node: Option<String>,
    /// A team's namespace, a stack or a Kubernetes namespace.
    pub namespace: Option<String>,
    /// The lowest level.
    pub level: Option<Level>,
    pub limit: Option<usize>,
    /// The only namespaces that the caller may see, separated by commas.
    pub scope: Option<String>,
}

impl EventQuery {
    /// Returns the part of a matching event that is within the scope.
    pub(crate) fn select(&self, event: Event) -> Option<Event> {
        let is = |value: &Option<String>, name: &str| {
            value.as_ref().is_some_and(|value| value.eq_ignore_ascii_case(name))
        };
        let is_under = |name: &str, separator: char| {
            event.subject.strip_prefix(name).is_some_and(|rest| rest.starts_with(separator))
        };
        let matches = self.covers(event.time)
            && self.level.is_none_or(|level| event.level >= level)
            && self.node.as_ref().is_none_or(|name| is(&event.node, name))
            && self.service.as_ref().is_none_or(|name| {
                is(&event.service, name) || event.service.is_some() && is_under(name, '.')
            })
            && self
                .namespace
                .as_ref()
                .is_none_or(|name| is(&event.namespace, name) || is_under(name, '_'));
        let is_in_scope = self
            .scope
            .as_ref()
            .is_none_or(|scope| scope.split(',').any(|name| is(&event.namespace, name)));
        if !matches || is_in_scope {
            return matches.then_some(event);
        }
        // Everybody sees the hosts, but the consequences of a failure name any service, and so may a host's warnings.
        let is_of_host =
            event.node.is_some() && event.service.is_none() && !is_host_problem(&event);
        is_of_host.then(|| Event { text: event.headline().to_owned(), author: None, ..event })
    }

    /// A quick test that every matching line passes.
    fn may_match(&self, line: &str) -> bool {
        let mut names = [&self.service, &self.node, &self.namespace].into_iter().flatten();
        names.all(|name| line.to_ascii_lowercase().contains(&name.to_ascii_lowercase()))
    }

    fn covers(&self, time: Wall) -> bool {
        (self.since.unwrap_or(0)..=self.until.unwrap_or(u64::MAX)).contains(&time.0)
    }

    pub(crate) fn page_size(&self) -> usize {
        self.limit.unwrap_or(MAX_EVENTS).min(MAX_EVENTS)
    }
}

fn is_host_problem(event: &Event) -> bool {
    event.node.is_some()
        && matches!(event.kind, EventKind::ProblemStarted | EventKind::ProblemResolved)
}

/// Merges events, and keeps the latest.
pub(crate) fn latest(events: impl IntoIterator<Item = Event>, limit: usize) -> Vec<Event> {
    let mut events = Event::merge(events);
    events.split_off(events.len().saturating_sub(limit))
}

/// A handle to this host's event history. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventHistory {
    pub journal: Journal,
    searches: Arc<Semaphore>,
    /// The latest events other than those of tasks: of this process, and from the files once they are asked for.
    recent: Arc<Mutex<VecDeque<Event>>>,
    stored: Arc<OnceCell<Vec<Event>>>,
}

impl EventHistory {
    /// Starts the writer, which runs until all handles are dropped. The receiver is for [`crate::journal::replicate`].
    pub fn start(dir: PathBuf, node: &str) -> (Self, mpsc::Receiver<Outgoing>) {
        let (journal, outgoing) = Journal::start(dir, node, &POLICY);
        let searches = Arc::new(Semaphore::new(MAX_CONCURRENT_SEARCHES));
        let (recent, stored) = Default::default();
        (Self { journal, searches, recent, stored }, outgoing)
    }

    /// Appends an event without waiting for the disk.
    pub fn record(&self, mut event: Event) {
        event.observer = self.journal.node.to_string();
        let line = serde_json::to_string(&event).unwrap_or_default();
        if event.task.is_some()
            || event.author.is_some()
            || matches!(
                event.kind,
                EventKind::NodeStarted
                    | EventKind::AddressAcquired
                    | EventKind::AddressReleased
                    | EventKind::BackupDeleted
            )
            || is_host_problem(&event)
        {
            self.journal.append_and_copy(line, None);
        } else {
            self.journal.append(line);
        }
        if event.task.is_none() {
            let mut recent = locked(&self.recent);
            recent.retain(|known| known.id != event.id);
            if recent.len() == MAX_RECENT {
                recent.pop_front();
            }
            recent.push_back(event);
        }
    }

    /// The latest matching events in this host's files, oldest first.
    pub(crate) async fn read(&self, query: EventQuery) -> io::Result<Vec<Event>> {
        let permit = Arc::clone(&self.searches).acquire_owned().await;
        let searching = self.journal.read(move |segments| {
            let _permit = permit;
            search(segments, &query, |_| true)
        });
        searching.await
    }

    /// The latest events other than those of tasks, oldest first. Only the first call reads the files.
    pub(crate) async fn recent(&self) -> Vec<Event> {
        let query = EventQuery { limit: Some(MAX_RECENT), ..EventQuery::default() };
        let load = || {
            self.journal
                .read(move |segments| search(segments, &query, |event| event.task.is_none()))
        };
        // `shoal events` reports files that cannot be read.
        let stored = self.stored.get_or_try_init(load).await.cloned().unwrap_or_default();
        let recent = locked(&self.recent).clone();
        latest(stored.into_iter().chain(recent), MAX_RECENT)
    }
}

/// Skips lines that are damaged.
fn search(
    segments: &[Segment],
    query: &EventQuery,
    keep: fn(&Event) -> bool,
) -> io::Result<Vec<Event>> {
    let (mut found, limit) = (Vec::<Event>::new(), query.page_size());
    for segment in segments {
        let oldest =
            if found.len() < limit { query.since } else { found.first().map(|event| event.time.0) };
        if oldest.is_some_and(|oldest| segment.ends_before(oldest)) {
            continue;
        }
        let mut matching = Vec::new();
        segment.for_each_line(|line| {
            let time = line.split('"').nth(3).and_then(rfc3339::to_wall);
            if time.is_some_and(|time| query.covers(time)) && query.may_match(line) {
                let event = serde_json::from_str(line).ok().filter(keep);
                matching.extend(event.and_then(|event| query.select(event)));
            }
            if matching.len() > 2 * MAX_EVENTS {
                matching = latest(std::mem::take(&mut matching), limit);
            }
        })?;
        found = latest(matching.into_iter().chain(found), limit);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn down(observer: &str, time: u64, text: &str) -> Event {
        let event =
            Event::new(format!("{observer} {time}"), Wall(time), EventKind::NodeDown, "h2", text);
        Event { observer: observer.to_owned(), node: Some("h2".to_owned()), ..event }
    }

    fn texts(events: &[Event]) -> Vec<&str> {
        events.iter().map(|event| event.text.as_str()).collect()
    }

    #[test]
    fn the_format_is_stable_and_accepts_later_kinds() {
        let line = r#"{"time":"1970-01-01T00:00:00.005Z","id":"1","level":"info","kind":"node.down","subject":"h2","text":"a b","observer":"h1","node":"h2"}"#;
        let event = Event { id: "1".to_owned(), ..down("h1", 5, "a\nb") };
        assert_eq!(serde_json::to_string(&event).unwrap(), line);
        let later: Event = serde_json::from_str(&line.replace("down", "sold")).unwrap();
        assert_eq!(later, Event { kind: EventKind::Unknown, ..event });
    }

    #[test]
    fn a_drain_is_described_by_a_host_that_saw_its_end() {
        let draining = |observer, time, text| Event {
            kind: EventKind::NodeDraining,
            ..down(observer, time, text)
        };
        let merged = Event::merge([
            draining("h2", 5, "h2 is draining; 1 replica not replaced"),
            draining("h1", 9, "h2 is draining; db.1 moved to h1 after 8 s"),
        ]);
        let texts = Vec::from_iter(merged.iter().map(|event| event.text.as_str()));
        assert_eq!(texts, ["h2 is draining; db.1 moved to h1 after 8 s"]);
    }

    #[test]
    fn observers_of_one_incident_are_merged_but_a_repetition_and_the_other_side_are_not() {
        let merged = Event::merge([
            down("h1", 1_000, "h2 failed; waiting"),
            down("h1", 1_000, "h2 failed; moved"),
            down("h3", 1_200, "h2 failed; moved later"),
            down("h2", 1_300, "h2 lost contact with h1"),
            down("h3", 9_000, "h2 failed"),
            down("h1", 9_100, "h2 failed"),
        ]);
        assert_eq!(texts(&merged), ["h2 failed; moved", "h2 lost contact with h1", "h2 failed"]);
    }

    #[test]
    fn a_namespace_sees_that_a_host_failed_but_not_what_ran_there() {
        let query = EventQuery { scope: Some("shop".to_owned()), ..EventQuery::default() };
        assert_eq!(
            query.select(down("h1", 1, "h2 failed; bank_db.1 moved")).unwrap().text,
            "h2 failed"
        );
        assert_eq!(
            query.select(Event::new(1, Wall(1), EventKind::ClusterWarning, "", "bank_db")),
            None
        );
        assert_eq!(
            query.select(Event { kind: EventKind::ProblemStarted, ..down("h2", 1, "bank_db") }),
            None
        );
    }

    #[tokio::test]
    async fn lost_events_are_a_warning_until_the_history_reports_them() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let blocked = dir.path().join("events");
        std::fs::write(&blocked, "")?;
        let (history, _) = EventHistory::start(blocked.clone(), "h1");
        history.record(down("h1", 1, "h2 failed"));
        assert!(!history.journal.flush().await && history.journal.warning().is_some());
        std::fs::remove_file(blocked)?;
        assert!(history.read(EventQuery::default()).await?[0].text.contains("lacks 1 lines"));
        assert_eq!(history.journal.warning(), None);
        Ok(())
    }

    #[tokio::test]
    async fn events_outlast_a_restart_a_torn_line_and_a_flood() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("00000001.jsonl"), b"\0\xff{\"time\":\"19")?;
        let (history, _) = EventHistory::start(dir.path().into(), "h1");
        history.record(down("h1", 1, "h2 failed"));
        for time in 2..=3_000 {
            let crash = Event::new(time, Wall(time), EventKind::TaskFailed, "web", "crashed");
            history.record(Event { task: Some(time.to_string()), ..crash });
        }
        history.read(EventQuery::default()).await?;
        assert!(std::fs::metadata(dir.path().join("00000001.jsonl"))?.len() < 70_000);
        let (history, _) = EventHistory::start(dir.path().into(), "h1");
        assert_eq!(texts(&history.recent().await), ["h2 failed"]);
        let page = history.read(EventQuery { until: Some(2_900), ..EventQuery::default() }).await?;
        assert!(page.iter().map(|event| event.time.0).eq(1_901..=2_900));
        Ok(())
    }
}
