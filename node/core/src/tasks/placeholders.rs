//! Expands Go template placeholders in a task template.
//!
//! As in Swarm, placeholders are allowed in the hostname, the environment, and a mount's source, target and volume
//! options. They are validated with dummy ids when a service is created or updated, and expanded on the node that
//! starts the task. If expansion fails there, the task is rejected with the reason.

use membership::id::TaskId;
use serde_json::{Value, json};
use shoal_model::slot::SlotId;
use shoal_model::spec::schema::{ContainerSpec, Mount, SubmittedSpec};
use shoal_model::spec::template::{TemplateError, expand};

use crate::desired::services::Service;
use crate::tasks::start::NodeContext;

/// The template context of a task: the values of `{{.Service.Name}}` and the other placeholders.
pub(crate) fn template_context(
    local_node: &NodeContext,
    service: &Service,
    slot_id: SlotId,
    task: TaskId,
    name: &str,
) -> Value {
    json!({
        "Service": {
            "ID": slot_id.service.to_string(),
            "Name": service.name(),
            "Labels": service.submitted.labels,
        },
        "Node": {
            "ID": local_node.node.to_string(),
            "Hostname": local_node.hostname,
            "Platform": { "OS": local_node.os, "Architecture": local_node.arch },
        },
        "Task": {
            "ID": task.to_string(), "Name": name,
            "Slot": service.slot_text(slot_id.slot, task), "Index": slot_id.slot.index().to_string(),
        },
    })
}

/// Validates the templates in a service spec.
///
/// # Errors
/// Names the invalid field and the problem.
pub(crate) fn check_templates(spec: &SubmittedSpec) -> Result<(), TemplateError> {
    let context = json!({
        "Service": { "ID": "service", "Name": spec.name, "Labels": spec.labels },
        "Node": {
            "ID": "node", "Hostname": "host",
            "Platform": { "OS": "linux", "Architecture": "x86_64" },
        },
        "Task": { "ID": "task", "Name": "task", "Slot": "1", "Index": "0" },
    });
    expand_container(&mut spec.container().clone(), &context)
}

/// Expands the templates in a container spec.
///
/// # Errors
/// Names the invalid field and the problem.
pub(crate) fn expand_container(
    container: &mut ContainerSpec,
    context: &Value,
) -> Result<(), TemplateError> {
    expand_field("ContainerSpec.Hostname", &mut container.hostname, context)?;
    for (index, entry) in container.env.iter_mut().enumerate() {
        expand_env_entry(&format!("ContainerSpec.Env[{index}]"), entry, context)?;
    }
    for (index, mount) in container.mounts.iter_mut().enumerate() {
        expand_mount(&format!("ContainerSpec.Mounts[{index}]"), mount, context)?;
    }
    Ok(())
}

fn expand_mount(field: &str, mount: &mut Mount, context: &Value) -> Result<(), TemplateError> {
    expand_field(&format!("{field}.Source"), &mut mount.source, context)?;
    expand_field(&format!("{field}.Target"), &mut mount.target, context)?;
    for (name, value) in &mut mount.volume_options.labels {
        expand_field(&format!("{field}.VolumeOptions.Labels.{name}"), value, context)?;
    }
    for (name, value) in &mut mount.volume_options.driver_config.options {
        expand_field(
            &format!("{field}.VolumeOptions.DriverConfig.Options.{name}"),
            value,
            context,
        )?;
    }
    Ok(())
}

/// Expands an environment entry. Swarm expands only the value, so braces in the name need not form a valid template.
fn expand_env_entry(field: &str, entry: &mut String, context: &Value) -> Result<(), TemplateError> {
    let Err(error) = expand_field(field, entry, context) else { return Ok(()) };
    if let Some((name, value)) = entry.split_once('=') {
        let value = expand(value, context).map_err(|_| error)?;
        *entry = format!("{name}={value}");
    }
    Ok(())
}

fn expand_field(field: &str, text: &mut String, context: &Value) -> Result<(), TemplateError> {
    *text = expand(text, context).map_err(|error| TemplateError(format!("{field}: {error}")))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(container: Value) -> Value {
        json!({
            "Name": "web", "Labels": {"tier": "front"},
            "TaskTemplate": {"ContainerSpec": container},
        })
    }

    fn container(json: Value) -> ContainerSpec {
        SubmittedSpec::of(&spec(json)).container().clone()
    }

    #[test]
    fn the_fields_that_swarm_expands_are_expanded() {
        let mut container = container(json!({
            "Hostname": "{{.Task.Slot}}",
            "Env": ["A={{.Task.Slot}}", "B=plain"],
            "Dir": "{{.Task.Slot}}",
            "Mounts": [{
                "Source": "v{{.Task.Slot}}", "Target": "/{{.Task.Slot}}",
                "VolumeOptions": {
                    "Labels": {"l": "{{.Task.Slot}}"},
                    "DriverConfig": {"Name": "local", "Options": {"o": "x{{.Task.Slot}}"}},
                },
            }],
        }));
        expand_container(&mut container, &json!({"Task": {"Slot": "7"}})).unwrap();
        assert_eq!(container.hostname, "7");
        assert_eq!(container.env, ["A=7", "B=plain"]);
        assert_eq!(container.dir, "{{.Task.Slot}}", "Swarm does not expand this field");
        let mount = &container.mounts[0];
        assert_eq!([&mount.source, &mount.target], ["v7", "/7"]);
        assert_eq!(mount.volume_options.labels["l"], "7");
        assert_eq!(mount.volume_options.driver_config.options["o"], "x7");
    }

    #[test]
    fn a_bad_template_is_refused_with_its_field() {
        let check = |spec: &Value| check_templates(&spec.into());
        for (container, field) in [
            (json!({"Hostname": "{{.Task.Slto}}"}), "ContainerSpec.Hostname"),
            (json!({"Env": ["A=1", "B={{.Service.Labels.none}}"]}), "ContainerSpec.Env[1]"),
            (json!({"Mounts": [{"Source": "{{x"}]}), "ContainerSpec.Mounts[0].Source"),
        ] {
            let error = check(&spec(container)).unwrap_err().to_string();
            assert!(error.starts_with(field), "{error}");
        }
        assert_eq!(check(&spec(json!({"Env": ["A={{.Service.Labels.tier}}"]}))), Ok(()));
        for odd in [json!(null), json!([]), json!({"TaskTemplate": 1}), spec(json!({"Env": [1]}))] {
            assert_eq!(check(&odd), Ok(()));
        }
    }

    #[test]
    fn braces_in_the_name_of_a_variable_are_kept() {
        let with = |env: Value| container(json!({ "Env": env }));
        let mut template = with(json!(["{{ left }}", "{{ a }}={{.N}}", "B{{.N}}=1"]));
        expand_container(&mut template, &json!({ "N": "2" })).unwrap();
        assert_eq!(template, with(json!(["{{ left }}", "{{ a }}=2", "B2=1"])));
        assert!(expand_container(&mut with(json!(["A={{ left }}"])), &json!({})).is_err());
    }
}
