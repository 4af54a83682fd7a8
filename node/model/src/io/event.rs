//! The entries of the event history. They are stored and served as JSON; docs/operations/monitoring.md lists the keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;

use membership::record::Digest;
use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

use crate::slot::truncate_middle;

/// With this limit an event fits into a peer request, and a page of events into a response.
const MAX_TEXT_BYTES: usize = 700;
/// Equal observations of two nodes within this time describe one incident.
const SAME_INCIDENT: Millis = Millis(30_000);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Info,
    Ok,
    Warning,
    Error,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    #[serde(rename = "task.started")]
    TaskStarted,
    #[serde(rename = "task.stopped")]
    TaskStopped,
    #[serde(rename = "task.completed")]
    TaskCompleted,
    #[serde(rename = "task.failed")]
    TaskFailed,
    #[serde(rename = "service.created")]
    ServiceCreated,
    #[serde(rename = "service.updated")]
    ServiceUpdated,
    #[serde(rename = "service.scaled")]
    ServiceScaled,
    #[serde(rename = "service.rollout")]
    ServiceRollout,
    #[serde(rename = "service.skipped")]
    ServiceSkipped,
    #[serde(rename = "service.removed")]
    ServiceRemoved,
    #[serde(rename = "object.created")]
    ObjectCreated,
    #[serde(rename = "object.updated")]
    ObjectUpdated,
    #[serde(rename = "object.removed")]
    ObjectRemoved,
    #[serde(rename = "node.started")]
    NodeStarted,
    #[serde(rename = "node.joined")]
    NodeJoined,
    #[serde(rename = "node.up")]
    NodeUp,
    #[serde(rename = "node.down")]
    NodeDown,
    #[serde(rename = "node.draining")]
    NodeDraining,
    #[serde(rename = "node.left")]
    NodeLeft,
    #[serde(rename = "node.updated")]
    NodeUpdated,
    #[serde(rename = "node.removed")]
    NodeRemoved,
    #[serde(rename = "cluster.provisioning")]
    ClusterProvisioning,
    #[serde(rename = "cluster.conflict")]
    ClusterConflict,
    #[serde(rename = "cluster.warning")]
    ClusterWarning,
    #[serde(rename = "problem.started")]
    ProblemStarted,
    #[serde(rename = "problem.resolved")]
    ProblemResolved,
    #[serde(rename = "operation.started")]
    OperationStarted,
    #[serde(rename = "operation.ended")]
    OperationEnded,
    #[serde(rename = "container.restarted")]
    ContainerRestarted,
    #[serde(rename = "address.acquired")]
    AddressAcquired,
    #[serde(rename = "address.released")]
    AddressReleased,
    #[serde(rename = "backup.deleted")]
    BackupDeleted,
    /// A kind of a later version.
    #[serde(rename = "unknown", other)]
    Unknown,
}

impl EventKind {
    pub fn is_of_task(self) -> bool {
        matches!(
            self,
            Self::TaskStarted
                | Self::TaskStopped
                | Self::TaskCompleted
                | Self::TaskFailed
                | Self::ContainerRestarted
        )
    }

    /// Whether each node notices such an event by itself, and therefore gives it another id.
    fn is_observation(self) -> bool {
        matches!(
            self,
            Self::NodeJoined
                | Self::NodeUp
                | Self::NodeDown
                | Self::NodeDraining
                | Self::NodeLeft
                | Self::ClusterProvisioning
                | Self::ClusterConflict
                | Self::ClusterWarning
                | Self::ProblemStarted
                | Self::ProblemResolved
        )
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// It comes first in a line, so that a search can skip the line without parsing it.
    #[serde(with = "rfc3339_time")]
    pub time: Wall,
    pub id: String,
    pub level: Level,
    pub kind: EventKind,
    /// The name of the service, host or other object.
    pub subject: String,
    /// A sentence with the reason. Consequences follow after semicolons.
    pub text: String,
    /// The name of the node that recorded the event.
    pub observer: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// The namespace that owned the subject at the time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// The user who requested the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
}

impl Event {
    /// The id is derived from `source`, so that two records of the same occurrence can be merged.
    pub fn new(
        source: impl Display,
        time: Wall,
        kind: EventKind,
        subject: &str,
        text: &str,
    ) -> Self {
        Self {
            time,
            id: format!("{:016x}", Digest::of_bytes(source.to_string().as_bytes()).0 as u64),
            level: Level::Info,
            kind,
            subject: subject.to_owned(),
            text: truncate_middle(&text.replace(char::is_control, " "), MAX_TEXT_BYTES),
            observer: String::new(),
            service: None,
            node: None,
            task: None,
            namespace: None,
            author: None,
        }
    }

    /// The text without the consequences.
    pub fn headline(&self) -> &str {
        crate::reason::stored::headline(&self.text)
    }

    /// Whether another node has observed the same incident.
    pub fn is_duplicate_of(&self, other: &Self) -> bool {
        self.kind.is_observation()
            && self.kind == other.kind
            && self.observer != other.observer
            && self.time.0.abs_diff(other.time.0) <= SAME_INCIDENT.0
            && self.headline() == other.headline()
    }

    /// Whether this is the better of two records with one id. `known` was read first.
    fn supersedes(&self, known: &Self) -> bool {
        // An observation is written again when more of its consequences are known.
        self.kind.is_observation()
            || (self.author.is_none(), self.time) < (known.author.is_none(), known.time)
    }

    /// Keeps one record of each occurrence, oldest first. Events of the same millisecond keep their order.
    pub fn merge(events: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut by_id = BTreeMap::<String, (usize, Self)>::new();
        for (position, event) in events.into_iter().enumerate() {
            match by_id.entry(event.id.clone()) {
                Entry::Vacant(entry) => _ = entry.insert((position, event)),
                Entry::Occupied(mut known) if event.supersedes(&known.get().1) => {
                    known.get_mut().1 = event;
                }
                Entry::Occupied(_) => {}
            }
        }
        let mut distinct = Vec::from_iter(by_id.into_values());
        distinct.sort_by_key(|(position, event)| (event.time, *position));
        let mut merged: Vec<Self> = Vec::new();
        for (_, event) in distinct {
            let mut recent = merged.iter_mut().rev().take_while(|kept| {
                event.kind.is_observation() && event.time.since(kept.time) <= SAME_INCIDENT
            });
            match recent.find(|kept| event.is_duplicate_of(kept)) {
                // A host that drains itself notices that first, but shuts down before it has seen all consequences.
                Some(kept)
                    if kept.kind == EventKind::NodeDraining && kept.observer == kept.subject =>
                {
                    kept.text = event.text;
                }
                Some(_) => {}
                None => merged.push(event),
            }
        }
        merged
    }
}

mod rfc3339_time {
    use membership::time::Wall;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::rfc3339;

    pub(super) fn serialize<S: Serializer>(time: &Wall, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&rfc3339::from_wall(*time))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Wall, D::Error> {
        rfc3339::to_wall(&String::deserialize(from)?).ok_or_else(|| D::Error::custom("not a time"))
    }
}
