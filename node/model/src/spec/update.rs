//! The rules of a service's updates and rollbacks.

use membership::time::Millis;

use super::schema::{RawUpdate, SubmittedSpec};
use super::{SpecError, invalid, unsigned};

/// The service label with which `shoal deploy` asks for [watched](UpdateConfig::is_watched) updates.
pub const WATCH_LABEL: &str = "x-shoal.watch";
/// The monitor period of a watched update that names none.
pub const DEFAULT_WATCH: Millis = Millis::from_secs(10);
/// Swarm's default.
const DEFAULT_MONITOR: Millis = Millis::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureAction {
    Pause,
    Continue,
    Rollback,
    /// A failing task is retried and keeps its turn, so the update goes on if it recovers. The highest slot goes first.
    Wait,
}

/// How tasks are replaced in an update or a rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UpdateConfig {
    /// Number of slots replaced at once. 0 means all.
    pub parallelism: u64,
    pub delay: Millis,
    pub action: FailureAction,
    pub monitor: Millis,
    /// The share of tasks that may fail, in thousandths.
    pub max_failures_per_mille: u64,
    pub start_first: bool,
    /// The hosts check each new task often, and keep the last old one, until the new version has been ready for `monitor`.
    pub is_watched: bool,
}

pub(super) fn parse_update(spec: &SubmittedSpec) -> Result<UpdateConfig, SpecError> {
    let is_watched = spec.label(WATCH_LABEL) == Some("true");
    parse(&spec.update_config.clone().unwrap_or_default(), "UpdateConfig", is_watched)
}

/// A rollback is never watched, because it returns to a version that has worked, and is urgent.
pub(super) fn parse_rollback(spec: &SubmittedSpec) -> Result<UpdateConfig, SpecError> {
    parse(&spec.rollback_config, "RollbackConfig", false)
}

fn parse(raw: &RawUpdate, field: &str, is_watched: bool) -> Result<UpdateConfig, SpecError> {
    let action = match raw.failure_action.as_str() {
        "" | "pause" => FailureAction::Pause,
        "continue" => FailureAction::Continue,
        "wait" => FailureAction::Wait,
        "rollback" if field == "UpdateConfig" => FailureAction::Rollback,
        other => {
            return Err(invalid(format!("{field}.FailureAction: '{other}' cannot be used here")));
        }
    };
    let start_first = match raw.order.as_str() {
        "" | "stop-first" => false,
        "start-first" => true,
        other => {
            return Err(invalid(format!(
                "{field}.Order: '{other}' is not one of stop-first, start-first"
            )));
        }
    };
    let ratio = raw.max_failure_ratio;
    if !(0.0..=1.0).contains(&ratio) {
        return Err(invalid(format!("{field}.MaxFailureRatio: expected 0 to 1, got {ratio}")));
    }
    let default_monitor = if is_watched { DEFAULT_WATCH } else { DEFAULT_MONITOR };
    Ok(UpdateConfig {
        parallelism: unsigned(field, raw.parallelism.unwrap_or(1))?,
        delay: Millis::from_nanos(raw.delay),
        action,
        monitor: if raw.monitor > 0 { Millis::from_nanos(raw.monitor) } else { default_monitor },
        // Between 0 and 1000 by the check above. Rounded once, here, so that all nodes compare integers.
        max_failures_per_mille: (ratio * 1000.0).round() as u64,
        start_first,
        is_watched,
    })
}
