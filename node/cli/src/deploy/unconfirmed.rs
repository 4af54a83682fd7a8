//! Finds out through another member what has become of a write of a rollout, after the client has lost the node that got it.
//!
//! A write that the cluster has counts as confirmed. One that it lacks is sent again only once that node is down and can no longer
//! complete it. In any other case the result stays unknown, and the rollout fails.

use std::time::{Duration, Instant};

use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::with_replicas;
use shoal_release::Action;
use shoal_wire::v1::{StackPlan, StackPlanRequest};
use tokio::time::sleep;

use super::plan::{Plan, Purpose};
use super::release::stack_path;
use crate::client::docker::Service;
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};

/// This includes the grace period of a host whose shoal has stopped.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Stored,
    Lost,
    Unknown,
}

/// `member` is the id of the node that has got the write.
pub(super) async fn find_fate(client: &Client, plan: &Plan, action: &Action, member: &str) -> Fate {
    let deadline = Instant::now() + VERDICT_TIMEOUT;
    while Instant::now() < deadline {
        // The verdict is read first, because the write may arrive until then.
        let is_down = client.is_down(member).await;
        match look_up(client, plan, action).await {
            Ok(Fate::Lost) if !is_down => {}
            Ok(fate) => return fate,
            Err(error) if error.is_temporary() => {}
            Err(_) => break,
        }
        sleep(POLL_INTERVAL).await;
    }
    Fate::Unknown
}

async fn look_up(client: &Client, plan: &Plan, action: &Action) -> Result<Fate, ClientError> {
    // A second record of the same failure changes nothing.
    let Some(name) = action.service() else { return Ok(Fate::Lost) };
    let current = find_service(client, name).await?;
    let is_deployed = has_planned_spec(client, plan, name, current.as_ref()).await?;
    let version = |service: Option<&Service>| service.map(|service| service.version.index);
    let is_untouched = version(current.as_ref()) == version(plan.cluster.services.get(name));
    Ok(match action {
        Action::Submit(_) if is_untouched => Fate::Lost,
        Action::Submit(_) if is_deployed => Fate::Stored,
        // The cluster may have stored the update, and rolled it back.
        Action::Submit(_) => Fate::Unknown,
        Action::Remove(_) if current.is_some() => Fate::Lost,
        Action::Restore(_) | Action::Revert(_) if is_deployed => Fate::Lost,
        _ => Fate::Stored,
    })
}

/// Fails unless the current node has all new specs. Otherwise it has reported the progress of old tasks.
pub(super) async fn check_arrival(client: &Client, plan: &Plan) -> Outcome {
    for (service, _) in plan.changed() {
        let current = find_service(client, &service.name).await?;
        if !has_planned_spec(client, plan, &service.name, current.as_ref()).await? {
            return Err(Failure::failed(format!(
                "{} lacks the new spec of {}, which another member has confirmed: see `shoal status`",
                client.address(),
                service.name
            )));
        }
    }
    Ok(())
}

async fn find_service(client: &Client, name: &str) -> Result<Option<Service>, ClientError> {
    match client.service(name).await {
        Err(error) if error.is_not_found() => Ok(None),
        response => response.map(Some),
    }
}

/// The node compares the specs, because it completes those that it stores.
async fn has_planned_spec(
    client: &Client,
    plan: &Plan,
    name: &str,
    current: Option<&Service>,
) -> Result<bool, ClientError> {
    let planned = plan.stack.services.iter().find(|service| service.name == name);
    let (Some(planned), Some(current)) = (planned, current) else { return Ok(false) };
    let is_autoscaled = planned.fields().label(SCALE_LABEL).is_some();
    let spec = match current.fields().mode.count() {
        Some(count) if is_autoscaled => with_replicas(&planned.spec, count),
        _ => planned.spec.clone(),
    };
    let request = StackPlanRequest {
        services: vec![spec],
        is_rollback: plan.purpose == Purpose::Rollback,
        ..StackPlanRequest::default()
    };
    let path = format!("{}/plan", stack_path(&plan.stack.name));
    let StackPlan { services, .. } = client.post_as(&path, &request).await?;
    Ok(services.first().is_some_and(|change| change.fields.is_empty()))
}
