//! Adds a task's lifecycle to its start request. The runtime resolves the variables that come from secrets and configs.

use membership::id::TaskId;
use shoal_model::spec::RestartCondition;
use shoal_model::spec::lifecycle::{self, Action, Source, TaskField, Variable};
use shoal_model::spec::pod::{self, PodLayout, SandboxStart};
use shoal_model::spec::schema::{StringMap, TaskTemplate};

use crate::desired::services::Service;
use crate::tasks::start::TaskSpec;

/// Returns the label from which runtimes read the task's lifecycle, if it has one.
pub(super) fn label(
    service: &Service,
    task: TaskId,
    task_spec: &TaskSpec,
) -> Option<(String, String)> {
    let template = &task_spec.task_template;
    let labels = template.lifecycle.iter().flat_map(|_| &template.container().labels);
    let mut labels: StringMap = labels
        .filter(|(name, _)| lifecycle::is_label(name) || *name == lifecycle::OTHER_PORTS)
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    // The request that woke a service must not be forwarded before the task listens.
    let has_probe = template
        .lifecycle
        .as_ref()
        .is_some_and(|lifecycle| lifecycle.startup.is_some() || lifecycle.readiness.is_some());
    let spec = if service.scales_to_zero() && !has_probe { service.active() } else { None };
    if let Some(route) =
        spec.and_then(|spec| spec.routes.iter().find(|route| route.blocked.is_none()))
    {
        labels.extend(Action::Tcp { port: route.port }.to_labels(lifecycle::STARTUP));
    }
    if labels.is_empty() {
        return None;
    }
    let value = serde_json::to_string(&labels).ok()?;
    Some((lifecycle::stored_label(task), value))
}

/// Returns the label from which runtimes read the layout, if the task is a pod. Admission has refused an invalid one.
pub(super) fn pod_label(
    service: &Service,
    task: TaskId,
    task_spec: &TaskSpec,
    networks: usize,
) -> Option<(String, String)> {
    let restart = service.active().map_or(RestartCondition::Never, |spec| spec.restart.condition);
    let mut layout = PodLayout::of(&task_spec.task_template, restart).ok()??;
    let composition = task_spec.task_template.composition().ok()?;
    // A later sandbox could neither take over a tmpfs nor be process 1, and the engine creates it with only one network.
    let can_wait = layout.containers.len() == 1
        && layout.memory_volumes.is_empty()
        && composition.is_none_or(|composition| !composition.shares_processes)
        && networks <= 1;
    layout.sandbox = if can_wait { SandboxStart::BeforeRestart } else { SandboxStart::First };
    Some((pod::stored_label(task), layout.to_label()))
}

/// The variables from labels that describe the task, as `NAME=VALUE`.
pub(super) fn task_variables(
    template: &TaskTemplate,
    value: impl Fn(TaskField) -> String,
) -> Vec<String> {
    let mut assignments = Vec::new();
    for variable in template.lifecycle.iter().flat_map(|lifecycle| &lifecycle.variables) {
        if let Variable::One { name, source: Source::Task(field) } = variable {
            assignments.push(format!("{name}={}", value(*field)));
        }
    }
    assignments
}
