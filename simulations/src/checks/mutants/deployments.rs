//! Mutations that affect probes, init containers, releases, endpoints and scaling to zero.

use std::sync::Arc;

use serde_json::{Map, Value};
use shoal_model::io::Input;
use shoal_model::io::command::Command;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::runtime::{ActionResult, RuntimeEvent, StartTask};
use shoal_model::lifecycle::probing::Outcome;
use shoal_model::spec::lifecycle::stored_label;
use shoal_model::spec::pod::{self, PodLayout, Role};
use shoal_model::spec::{RestartCondition, template_id};

use super::Mutation;
use crate::models::node_core::Core;

/// Removes a part of the task's lifecycle.
pub(super) fn strip_lifecycle(mutation: Mutation, start: &mut StartTask) {
    let prefix = if mutation == Mutation::SkipsProbes { "shoal.probe." } else { "shoal.init." };
    let Some(stored) = start.labels.get_mut(&stored_label(start.task)) else { return };
    let mut labels: Map<String, Value> = serde_json::from_str(stored).unwrap_or_default();
    labels.retain(|name, _| !name.starts_with(prefix));
    *stored = Value::Object(labels).to_string();
    change_layout(mutation, start);
}

pub(super) fn change_layout(mutation: Mutation, start: &mut StartTask) {
    let Some(stored) = start.labels.get_mut(&pod::stored_label(start.task)) else { return };
    let Ok(mut layout) = serde_json::from_str::<PodLayout>(stored) else { return };
    match mutation {
        Mutation::SkipsInitContainers => {
            layout.containers.retain(|container| container.role != Role::Init)
        }
        Mutation::StartsSidecarsLast => {
            layout.containers.sort_by_key(|container| container.role == Role::Sidecar)
        }
        Mutation::ReplacesPods => layout.restart = RestartCondition::Never,
        _ => {}
    }
    *stored = layout.to_label();
}

pub(super) fn mutate_counters(mutation: Mutation, input: &mut Input) {
    match (mutation, &mut *input) {
        (Mutation::IgnoresOpenRequests, Input::BusyReplicas(busy)) => busy.with_requests.clear(),
        (Mutation::TrustsChecks, Input::Done { result: ActionResult::Checked(result), .. }) => {
            result.outcome = Outcome::Passed
        }
        (Mutation::IgnoresLateRules, Input::BusyReplicas(busy)) => busy.in_rules = Arc::default(),
        _ => {}
    }
    let Input::RequestCounters(counters) = input else { return };
    for route in counters.values_mut() {
        match mutation {
            Mutation::IgnoresCanaryErrors => route.canary.errors = 0,
            Mutation::IgnoresHeldRequests => route.held = 0,
            _ => {}
        }
    }
}

pub(super) fn mutate_roles(mutation: Mutation, input: &mut Input) {
    if mutation != Mutation::IgnoresPrimaryProbe {
        return;
    }
    match input {
        Input::Runtime(RuntimeEvent::Container(found)) => found.is_primary = true,
        Input::Done { result: ActionResult::Listed(listed), .. } => {
            listed.iter_mut().for_each(|found| found.is_primary = true);
        }
        _ => {}
    }
}

pub(super) fn truncate_endpoints(
    mut config: Arc<DesiredNetworkConfig>,
) -> Arc<DesiredNetworkConfig> {
    for network in Arc::make_mut(&mut config).networks.values_mut() {
        network.endpoints.iter_mut().for_each(|endpoint| endpoint.backends.truncate(1));
    }
    config
}

pub(super) fn use_latest_template(core: &dyn Core, start: &mut StartTask) {
    if let Some(service) = core.services().iter().find(|service| service.id == start.service) {
        start.template = template_id(&service.spec);
    }
}

pub(super) fn skip_sleeping_update(core: &dyn Core, command: &mut Command) {
    if let Command::UpdateService { id, spec, .. } = command
        && let Some(service) = core.node().service(*id).filter(|service| service.desired == 0)
    {
        *spec = Value::clone(&service.spec);
    }
}
