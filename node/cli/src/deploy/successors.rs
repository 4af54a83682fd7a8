//! Refuses a deploy that would remove a renamed service for a successor that no host can take.
//!
//! The node plans without the removed services, so the capacity and the host ports that they hold count as free.

use shoal_compose::{Service, data};
use shoal_model::spec::Mode;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::ServiceChange;

use super::plan::Plan;
use super::refuse_any;
use super::steps::steps_of;
use crate::client::{Client, ClientError};
use crate::exit::Outcome;

pub(super) async fn check(client: &Client, plan: &Plan) -> Outcome {
    let mut reasons = Vec::new();
    for step in steps_of(plan) {
        for (service, change) in plan.changed() {
            if !step.successors.contains(&service.name) {
                continue;
            }
            let old = SubmittedSpec::of(plan.cluster.spec_of(&step.name));
            let volumes = data::common_data(&old, &service.fields());
            let mut obstacle = find_obstacle(service, change);
            if obstacle.is_some() && !volumes.is_empty() {
                // If the node cannot say, the obstacle stands.
                let remaining =
                    Box::pin(find_obstacle_without(client, plan, service, &volumes)).await;
                obstacle = remaining.unwrap_or(obstacle);
            }
            if let Some(obstacle) = obstacle {
                let (old, new) = (&step.name, &service.name);
                reasons.push(format!("{old} would stop, but no host can take {new}: {obstacle}"));
            }
        }
    }
    refuse_any(
        "a service would be removed for one that needs its port or its data, and cannot start. Correct the placement, or remove the old service with `shoal service rm`",
        &reasons,
    )
}

/// Why no replica of the service's new version is placed. `None` if one is, or if it has none.
pub(super) fn find_obstacle(service: &Service, change: &ServiceChange) -> Option<String> {
    let placed = change.starts.len() + change.restarts.len();
    if placed > 0 || !change.starts_tasks {
        return None;
    }
    // A global service has no pending replica for a host that it may not use.
    if change.pending.is_empty() && service.fields().mode.kind() == Mode::Global {
        return Some("it is global, and no host is suitable".to_owned());
    }
    change.pending.keys().next().cloned()
}

/// The plan ties a service to the current writer of the volumes that it takes over, although it may start on a standby. Only an
/// obstacle that remains with other volumes is therefore certain.
async fn find_obstacle_without(
    client: &Client,
    plan: &Plan,
    service: &Service,
    volumes: &[&str],
) -> Result<Option<String>, ClientError> {
    let mut specs = Vec::new();
    for mut other in plan.stack.services.clone() {
        if other.name == service.name {
            other.remove_bundle_label();
            for volume in volumes {
                other.rename_volume(volume, &format!("{volume}-planned"));
                // A label for a volume that is not mounted is refused.
                other.remove_volume_labels(volume);
            }
        }
        specs.push(other.spec);
    }
    let forecast = plan.forecast(client, specs).await?;
    let change = forecast.services.iter().find(|change| change.name == service.name);
    Ok(change.and_then(|change| find_obstacle(service, change)))
}
