//! The record of a rolling update: which slots may be replaced by the new template.

use membership::clock::Stamp;
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use shoal_model::io::answers::UpdateStatus;
use shoal_model::slot::{Slot, TaskStatus, TemplateId};
use shoal_model::spec::{ServiceSpec, UpdateConfig};

use crate::desired::services::Service;

pub(crate) const UPDATING: &str = "update in progress";

/// The state of a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RolloutState {
    Updating,
    Paused,
    Completed,
    RollbackStarted,
    RollbackPaused,
    RollbackCompleted,
}

impl RolloutState {
    /// Returns the state's name in Docker's API.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }

    pub(crate) fn is_rollback(self) -> bool {
        matches!(self, Self::RollbackStarted | Self::RollbackPaused | Self::RollbackCompleted)
    }

    pub(crate) fn is_completed(self) -> bool {
        matches!(self, Self::Completed | Self::RollbackCompleted)
    }

    pub(crate) fn is_paused(self) -> bool {
        matches!(self, Self::Paused | Self::RollbackPaused)
    }

    pub(crate) fn is_running(self) -> bool {
        matches!(self, Self::Updating | Self::RollbackStarted)
    }
}

/// The body of a `Kind::Rollout` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rollout {
    pub v: u16,
    /// The template being rolled out. The record is ignored if the service has a different template.
    pub template: u64,
    pub state: RolloutState,
    pub started_ms: u64,
    pub completed_ms: Option<u64>,
    pub message: String,
    /// Slots that may be replaced, in the order in which they were permitted.
    pub permitted: Vec<Slot>,
    /// The service's canary has been promoted.
    #[serde(rename = "promoted", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_promoted: bool,
    /// See [`NoopUpdate`].
    #[serde(rename = "taken", default, skip_serializing_if = "Option::is_none")]
    pub noop_update: Option<Stamp>,
}

/// The body of a `Kind::Rollout` record while there is no rollout: the stamp of the last update that changed nothing.
///
/// The stamp advances the service's version, which tells clients that the update was accepted. It is not stored with
/// the spec or the replica count, because it must never win against a concurrent change to those.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NoopUpdate {
    pub v: u16,
    #[serde(rename = "taken")]
    pub noop_update: Option<Stamp>,
    /// The template whose update had paused before its status was cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<u64>,
    /// The template that the service had. A concurrent update may have replaced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<u64>,
}

impl NoopUpdate {
    /// The record that clears the status of a service's last rollout.
    pub(crate) fn of(service: &Service, noop_update: Option<Stamp>) -> Self {
        let template = service.spec.as_ref().ok().map(|spec| spec.template.0);
        Self { v: 1, noop_update, paused: service.paused, template }
    }

    /// Whether the update has repeated the spec with this template, whose record has the stamp `stored`.
    pub(super) fn repeats(&self, template: Option<u64>, stored: Stamp) -> bool {
        self.noop_update >= Some(stored) && self.template == template
    }
}

impl Rollout {
    pub(crate) fn begin(
        template: TemplateId,
        is_rollback: bool,
        message: &str,
        wall: Wall,
    ) -> Self {
        Self {
            v: 1,
            template: template.0,
            state: if is_rollback { RolloutState::RollbackStarted } else { RolloutState::Updating },
            started_ms: wall.0,
            completed_ms: None,
            message: message.to_owned(),
            permitted: Vec::new(),
            is_promoted: false,
            noop_update: None,
        }
    }

    /// Whether the owner of `slot` may replace its task with one from `template`.
    pub(crate) fn permits(&self, template: TemplateId, slot: Slot) -> bool {
        self.template == template.0 && (self.state.is_completed() || self.permitted.contains(&slot))
    }

    /// The spec's rules for an update or for a rollback, whichever this is.
    pub(crate) fn config(&self, spec: &ServiceSpec) -> UpdateConfig {
        if self.state.is_rollback() { spec.rollback } else { spec.update }
    }

    /// Whether a task was created by this rollout.
    pub(crate) fn has_created(&self, task: &TaskStatus) -> bool {
        task.template.0 == self.template && task.created.0 >= self.started_ms
    }

    pub(crate) fn is_running(&self) -> bool {
        self.state.is_running()
    }

    /// Whether this is an update that has not completed. It may be paused.
    pub(crate) fn is_pending_update(&self) -> bool {
        matches!(self.state, RolloutState::Updating | RolloutState::Paused)
    }

    /// Distinguishes two releases of one template.
    pub(crate) fn release(&self) -> u64 {
        self.template ^ self.started_ms
    }

    /// Returns the record that continues a paused update. Earlier failures no longer count.
    pub(crate) fn resumed(&self, wall: Wall) -> Self {
        Self {
            is_promoted: self.is_promoted,
            noop_update: self.noop_update,
            ..Self::begin(TemplateId(self.template), false, UPDATING, wall)
        }
    }

    pub(crate) fn status(&self) -> UpdateStatus {
        UpdateStatus {
            state: self.state.name().to_owned(),
            started: Wall(self.started_ms),
            completed: self.completed_ms.map(Wall),
            message: self.message.clone(),
            gate: None,
        }
    }
}

impl Service {
    /// Whether a watched update is running: one that keeps its last old task until the new version has shown that it
    /// works.
    pub(crate) fn is_being_watched(&self) -> bool {
        self.rollout.as_ref().zip(self.active()).is_some_and(|(rollout, spec)| {
            rollout.is_running()
                && rollout.template == spec.template.0
                && rollout.config(spec).is_watched
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollout_format_is_stable_and_distinct_from_a_noop_update() {
        let rollout = Rollout::begin(TemplateId(7), false, "update in progress", Wall(9));
        let stored = r#"{"v":1,"template":7,"state":"updating","started_ms":9,"completed_ms":null,"message":"update in progress","permitted":[]}"#;
        assert_eq!(serde_json::to_string(&rollout).unwrap(), stored);
        assert_eq!(serde_json::from_str::<NoopUpdate>(stored).unwrap().noop_update, None);
        let noop_update = Some(Stamp { ms: 5, counter: 6 });
        let taken = NoopUpdate { v: 1, noop_update, paused: None, template: None };
        let stored = serde_json::to_string(&taken).unwrap();
        assert_eq!(stored, r#"{"v":1,"taken":{"ms":5,"counter":6}}"#);
        assert!(serde_json::from_str::<Rollout>(&stored).is_err());
        let stored = serde_json::to_string(&NoopUpdate { template: Some(7), ..taken }).unwrap();
        assert_eq!(stored, r#"{"v":1,"taken":{"ms":5,"counter":6},"template":7}"#);
        assert!(serde_json::from_str::<Rollout>(&stored).is_err());
    }
}
