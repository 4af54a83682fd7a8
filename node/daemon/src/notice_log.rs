//! Writes the core's notices to the node's log.

use shoal_model::io::Notice;
use tracing::{info, warn};

/// Logs one line for each state change.
pub(super) fn log(notice: &Notice) {
    match notice {
        Notice::Member { id, name, from, to, reason } => {
            info!(node = %id, %name, ?from, ?to, %reason, "member");
        }
        Notice::Node { id, name, change } => info!(node = %id, %name, ?change, "node"),
        Notice::Service { id, name, change } => info!(service = %id, %name, ?change, "service"),
        Notice::Asset { kind, id, name, change } => {
            info!(%id, %name, ?change, "{}", kind.name())
        }
        Notice::Network { id, name, change } => info!(network = %id, %name, ?change, "network"),
        Notice::Task { service_name, slot, task, state, text, .. } => {
            info!(service = %service_name, %slot, %task, state = state.name(), %text, "task");
        }
        Notice::Host { name, change, reason } => info!(%name, ?change, %reason, "host"),
        Notice::Conflict { text } => warn!("{text}"),
        Notice::Warning(problem) => warn!("{problem}"),
        Notice::WarningWithdrawn { text } => info!("no longer applies: {text}"),
        Notice::Problems { about, texts } if texts.is_empty() => info!("{about}: resolved"),
        Notice::Problems { texts, .. } => texts.iter().for_each(|text| warn!("{text}")),
        Notice::FailoverSuspended { on, reason, at_most } => {
            info!(on, %reason, %at_most, "failover suspension")
        }
    }
}
