//! Mutations of the notifier's input.

use membership::time::Now;
use shoal_model::io::notifications::{Alert, AlertKey, AlertKind, AlertSnapshot, Urgency};

use super::Mutation;
use crate::models::node_core::Core;

pub(super) fn mutate_snapshot(
    mutation: Mutation,
    core: &dyn Core,
    now: Now,
) -> Option<AlertSnapshot> {
    let mut snapshot = core.alert_snapshot(now)?;
    match mutation {
        Mutation::HidesServiceOutages => {
            snapshot.alerts.retain(|alert| alert.key.kind != AlertKind::ServiceDown)
        }
        Mutation::LacksFallbackSenders if snapshot.senders.first() != Some(&snapshot.me) => {
            return None;
        }
        Mutation::IgnoresDeliveryLog => {
            snapshot.targets.iter_mut().for_each(|(_, log)| *log = Default::default())
        }
        Mutation::AlertsOnUpdates => {
            for service in core.services() {
                if service.update_status.is_some_and(|status| status.completed.is_none()) {
                    let key = AlertKey::new(AlertKind::ServiceDegraded, &service.name);
                    snapshot.alerts.push(Alert::new(key, Urgency::Failure, "updating"));
                }
            }
        }
        _ => {}
    }
    Some(snapshot)
}
