//! Shoal's share of `docker events`: converts the core's notices to Docker events and keeps the most recent ones.
//!
//! A client that passes `since` gets the events still buffered on this node. Events are best effort; the list endpoints
//! are authoritative.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use membership::time::Wall;
use serde_json::{Map, Value, json};
use shoal_model::io::{AssetChange, HostChange, NetworkChange, NodeChange, Notice, ServiceChange};
use tokio::sync::broadcast;

use crate::node_view::NodeView;
use crate::responses::node_json;

/// Number of buffered events, the same as in dockerd. The oldest is dropped first.
const HISTORY_LEN: usize = 256;
/// Number of events that a slow reader may lag before it loses the oldest.
const MAX_LAG: usize = 256;

/// One event, ready to be sent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Event {
    /// Unix nanoseconds by this node's clock.
    pub(crate) at: i64,
    pub(crate) body: Value,
}

#[derive(Debug)]
pub(crate) struct EventLog {
    recent: Mutex<VecDeque<Arc<Event>>>,
    sender: broadcast::Sender<Arc<Event>>,
}

impl EventLog {
    pub(crate) fn new() -> Self {
        Self {
            recent: Mutex::new(VecDeque::with_capacity(HISTORY_LEN)),
            sender: broadcast::channel(MAX_LAG).0,
        }
    }

    /// Returns the buffered events and a subscription to later ones, with no gap or duplicate between them.
    pub(crate) fn replay_and_follow(&self) -> (Vec<Arc<Event>>, broadcast::Receiver<Arc<Event>>) {
        match self.recent.lock() {
            Ok(recent) => (recent.iter().cloned().collect(), self.sender.subscribe()),
            Err(_) => (Vec::new(), self.sender.subscribe()),
        }
    }

    fn add(&self, event: Event) {
        let event = Arc::new(event);
        let Ok(mut recent) = self.recent.lock() else { return };
        if recent.len() == HISTORY_LEN {
            recent.pop_front();
        }
        recent.push_back(Arc::clone(&event));
        // Having no subscribers is not an error.
        let _ = self.sender.send(event);
    }

    /// Converts notices to events until the node stops.
    pub(crate) async fn listen(&self, backend: &NodeView) {
        let mut notices = backend.notices();
        loop {
            match notices.recv().await {
                Ok(notice) => {
                    if let Some(event) = event_of(&notice, now_nanos()) {
                        self.add(event);
                    }
                }
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return,
            }
        }
    }
}

pub(crate) fn now_nanos() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

pub(crate) fn now_wall() -> Wall {
    Wall(u64::try_from(now_nanos() / 1_000_000).unwrap_or_default())
}

/// Converts a notice to its Docker event. Tasks, conflicts and warnings have no equivalent.
fn event_of(notice: &Notice, at: i64) -> Option<Event> {
    let mut attributes = Map::new();
    let mut put = |key: &str, value: &str| {
        attributes.insert(key.to_owned(), json!(value));
    };
    let (kind, action, id) = match notice {
        // In Docker, draining is an availability set by the operator, not a node state.
        Notice::Member { from: Some(from), to, .. }
            if node_json::state(*from) == node_json::state(*to) =>
        {
            return None;
        }
        Notice::Member { id, name, from, to, .. } => {
            put("name", name);
            if let Some(from) = from {
                put("state.old", node_json::state(*from));
                put("state.new", node_json::state(*to));
            }
            ("node", if from.is_some() { "update" } else { "create" }, id.to_string())
        }
        Notice::Node { id, name, change } => {
            put("name", name);
            let action = match change {
                NodeChange::Removed => "remove",
                NodeChange::Updated { availability, role } => {
                    if let Some((old, new)) = availability {
                        put("availability.old", node_json::availability(*old));
                        put("availability.new", node_json::availability(*new));
                    }
                    if let Some((old, new)) = role {
                        put("role.old", old);
                        put("role.new", new);
                    }
                    "update"
                }
            };
            ("node", action, id.to_string())
        }
        // The host is not a member yet, or soon will not be, so its name serves as the id.
        Notice::Host { name, change, reason } => {
            put("name", name);
            put("reason", reason);
            let action = match change {
                HostChange::Provisioned => "order",
                HostChange::Draining => "leave",
                HostChange::Retained => "stay",
                HostChange::Gone => "delete",
            };
            ("node", action, name.clone())
        }
        Notice::Service { id, name, change } => {
            put("name", name);
            let action = match change {
                ServiceChange::Created => "create",
                ServiceChange::Removed => "remove",
                ServiceChange::Updated => "update",
                ServiceChange::Scaled { from, to } => {
                    put("replicas.old", &from.to_string());
                    put("replicas.new", &to.to_string());
                    "update"
                }
                ServiceChange::Rollout { from, to } => {
                    if !from.is_empty() {
                        put("updatestate.old", from);
                    }
                    put("updatestate.new", to);
                    "update"
                }
            };
            ("service", action, id.to_string())
        }
        Notice::Asset { kind, id, name, change } => {
            put("name", name);
            let action = match change {
                AssetChange::Created => "create",
                AssetChange::Updated => "update",
                AssetChange::Removed => "remove",
            };
            (kind.name(), action, id.to_string())
        }
        Notice::Network { id, name, change } => {
            put("name", name);
            put("type", "overlay");
            let action = match change {
                NetworkChange::Created => "create",
                NetworkChange::Removed => "remove",
            };
            ("network", action, id.to_string())
        }
        Notice::Task { .. }
        | Notice::Conflict { .. }
        | Notice::Warning(_)
        | Notice::WarningWithdrawn { .. }
        | Notice::Problems { .. }
        | Notice::FailoverSuspended { .. } => return None,
    };
    let body = json!({
        "Type": kind,
        "Action": action,
        "Actor": { "ID": id, "Attributes": attributes },
        "scope": "swarm",
        "time": at / 1_000_000_000,
        "timeNano": at,
    });
    Some(Event { at, body })
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::id::{NodeId, ServiceId};
    use membership::member::MemberState;
    use shoal_model::io::answers::Availability;

    #[test]
    fn scaling_is_one_update_with_old_and_new_count() {
        let notice = Notice::Service {
            id: ServiceId(7),
            name: "web".to_owned(),
            change: ServiceChange::Scaled { from: 2, to: 5 },
        };
        let event = event_of(&notice, 1_500_000_000_000_000_001).unwrap();
        assert_eq!(
            event.body,
            json!({
                "Type": "service", "Action": "update",
                "Actor": {
                    "ID": "0000000000000000000000007",
                    "Attributes": {"name": "web", "replicas.old": "2", "replicas.new": "5"},
                },
                "scope": "swarm", "time": 1_500_000_000, "timeNano": 1_500_000_000_000_000_001_i64,
            })
        );
    }

    #[test]
    fn node_failure_uses_dockers_state_names() {
        let notice = Notice::Member {
            id: NodeId(1),
            name: "a".to_owned(),
            from: Some(MemberState::Alive),
            to: MemberState::Down,
            reason: shoal_model::reason::MemberReason::Unresponsive,
        };
        let body = event_of(&notice, 0).unwrap().body;
        assert_eq!(body["Actor"]["Attributes"]["state.new"], "down");
    }

    #[test]
    fn availability_change_is_a_node_update() {
        let availability = Some((Availability::Active, Availability::Drain));
        let change = NodeChange::Updated { availability, role: None };
        let notice = Notice::Node { id: NodeId(1), name: "a".to_owned(), change };
        let body = event_of(&notice, 0).unwrap().body;
        assert_eq!((&body["Type"], &body["Action"]), (&json!("node"), &json!("update")));
        let expected =
            json!({"name": "a", "availability.old": "active", "availability.new": "drain"});
        assert_eq!(body["Actor"]["Attributes"], expected);
    }

    #[test]
    fn only_the_latest_events_are_kept() {
        let log = EventLog::new();
        for at in 0..300 {
            log.add(Event { at, body: json!({}) });
        }
        let (recent, _) = log.replay_and_follow();
        assert_eq!(recent.len(), HISTORY_LEN);
        assert_eq!(recent.first().map(|e| e.at), Some(44));
    }
}
