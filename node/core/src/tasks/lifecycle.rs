//! Adds a task's lifecycle to its start request. The runtime resolves the variables that come from secrets and configs.

use membership::id::TaskId;
use serde_json::Value;
use shoal_model::spec::lifecycle::{self, Source, TaskField};
use shoal_model::spec::schema::StringMap;

use crate::desired::services::Service;
use crate::tasks::addresses::TaskNetworking;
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
        .filter(|(name, _)| lifecycle::is_label(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
    // The request that woke a service must not be forwarded before the task listens.
    let has_probe = template
        .lifecycle
        .as_ref()
        .is_some_and(|it| it.startup.is_some() || it.readiness.is_some());
    let spec = service.active().filter(|_| service.scales_to_zero() && !has_probe);
    if let Some(route) =
        spec.and_then(|spec| spec.routes.iter().find(|route| route.blocked.is_none()))
    {
        labels.insert(lifecycle::STARTUP.to_owned(), format!("tcp://:{}", route.port));
    }
    let value = serde_json::to_string(&labels).ok().filter(|_| !labels.is_empty())?;
    Some((lifecycle::stored_label(task), value))
}

/// Appends the variables that describe the task. `context` has the values of its placeholders.
pub(super) fn add_variables(
    task_spec: &TaskSpec,
    template: &mut Value,
    context: &Value,
    networking: &TaskNetworking,
) {
    let Some(lifecycle) = &task_spec.task_template.lifecycle else { return };
    let Some(container) = template.get_mut("ContainerSpec").and_then(Value::as_object_mut) else {
        return;
    };
    let mut env = container.get("Env").and_then(Value::as_array).cloned().unwrap_or_default();
    let text = |object: &str, field: &str| context[object][field].as_str().map(str::to_owned);
    for variable in &lifecycle.variables {
        let value = match variable.source {
            Source::Asset { .. } => continue,
            Source::Task(TaskField::Address) => {
                networking.networks.first().map(|it| it.address.to_string())
            }
            Source::Task(TaskField::Id) => text("Task", "ID"),
            Source::Task(TaskField::Name) => text("Task", "Name"),
            Source::Task(TaskField::Slot) => text("Task", "Slot"),
            Source::Task(TaskField::Node) => text("Node", "Hostname"),
            Source::Task(TaskField::Service) => text("Service", "Name"),
        };
        env.push(format!("{}={}", variable.name, value.unwrap_or_default()).into());
    }
    container.insert("Env".to_owned(), env.into());
}
