//! Expands Go template placeholders in a task template.
//!
//! As in Swarm, placeholders are allowed in the hostname, the environment, and a mount's source, target and volume
//! options. They are validated with dummy ids when a service is created or updated, and expanded on the node that
//! starts the task. If expansion fails there, the task is rejected with the reason.

use serde_json::{Value, json};
use shoal_model::slot::SlotId;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::template::{TemplateError, expand};

use crate::desired::services::Service;
use crate::tasks::start::NodeContext;

/// The template context of a task: the values of `{{.Service.Name}}` and the other placeholders.
pub(crate) fn template_context(
    local_node: &NodeContext,
    service: &Service,
    slot_id: SlotId,
    task: &str,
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
            "ID": task, "Name": name,
            "Slot": slot_id.slot.to_string(), "Index": slot_id.slot.index().to_string(),
        },
    })
}

/// Validates the templates in a service spec in Docker's API format.
///
/// # Errors
/// Names the invalid field and the problem.
pub fn check_templates(spec: &Value) -> Result<(), TemplateError> {
    let fields = SubmittedSpec::of(spec);
    let context = json!({
        "Service": { "ID": "service", "Name": fields.name, "Labels": fields.labels },
        "Node": {
            "ID": "node", "Hostname": "host",
            "Platform": { "OS": "linux", "Architecture": "x86_64" },
        },
        "Task": { "ID": "task", "Name": "task", "Slot": "1", "Index": "0" },
    });
    expand_template(&mut spec["TaskTemplate"].clone(), &context)
}

/// Expands the templates in a `TaskTemplate`.
///
/// # Errors
/// Names the invalid field and the problem.
pub(crate) fn expand_template(template: &mut Value, context: &Value) -> Result<(), TemplateError> {
    let Some(container) = template.get_mut("ContainerSpec").and_then(Value::as_object_mut) else {
        return Ok(());
    };
    if let Some(hostname) = container.get_mut("Hostname") {
        expand_field("ContainerSpec.Hostname", hostname, context)?;
    }
    for (n, env) in list(container.get_mut("Env")).enumerate() {
        expand_env_entry(&format!("ContainerSpec.Env[{n}]"), env, context)?;
    }
    for (n, mount) in list(container.get_mut("Mounts")).enumerate() {
        expand_mount(&format!("ContainerSpec.Mounts[{n}]"), mount, context)?;
    }
    Ok(())
}

fn list(value: Option<&mut Value>) -> impl Iterator<Item = &mut Value> {
    value.and_then(Value::as_array_mut).into_iter().flatten()
}

fn expand_mount(field: &str, mount: &mut Value, context: &Value) -> Result<(), TemplateError> {
    for name in ["Source", "Target"] {
        if let Some(text) = mount.get_mut(name) {
            expand_field(&format!("{field}.{name}"), text, context)?;
        }
    }
    for path in ["/VolumeOptions/Labels", "/VolumeOptions/DriverConfig/Options"] {
        let values = mount.pointer_mut(path).and_then(Value::as_object_mut);
        for (name, value) in values.into_iter().flatten() {
            expand_field(&format!("{field}{}.{name}", path.replace('/', ".")), value, context)?;
        }
    }
    Ok(())
}

/// Expands an environment entry. Swarm expands only the value, so braces in the name need not form a valid template.
fn expand_env_entry(field: &str, entry: &mut Value, context: &Value) -> Result<(), TemplateError> {
    let Err(error) = expand_field(field, entry, context) else { return Ok(()) };
    if let Some((name, value)) = entry.as_str().and_then(|text| text.split_once('=')) {
        let value = expand(value, context).map_err(|_| error)?;
        *entry = json!(format!("{name}={value}"));
    }
    Ok(())
}

fn expand_field(field: &str, value: &mut Value, context: &Value) -> Result<(), TemplateError> {
    let Some(text) = value.as_str() else { return Ok(()) };
    let filled = expand(text, context).map_err(|e| TemplateError(format!("{field}: {e}")))?;
    *value = Value::String(filled);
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

    #[test]
    fn the_fields_that_swarm_expands_are_expanded() {
        let mut template = json!({"ContainerSpec": {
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
        }});
        expand_template(&mut template, &json!({"Task": {"Slot": "7"}})).unwrap();
        let container = &template["ContainerSpec"];
        assert_eq!(container["Hostname"], "7");
        assert_eq!(container["Env"], json!(["A=7", "B=plain"]));
        assert_eq!(container["Dir"], "{{.Task.Slot}}", "Swarm does not expand this field");
        let mount = &container["Mounts"][0];
        assert_eq!((&mount["Source"], &mount["Target"]), (&json!("v7"), &json!("/7")));
        assert_eq!(mount["VolumeOptions"]["Labels"]["l"], "7");
        assert_eq!(mount["VolumeOptions"]["DriverConfig"]["Options"]["o"], "x7");
    }

    #[test]
    fn a_bad_template_is_refused_with_its_field() {
        for (container, field) in [
            (json!({"Hostname": "{{.Task.Slto}}"}), "ContainerSpec.Hostname"),
            (json!({"Env": ["A=1", "B={{.Service.Labels.none}}"]}), "ContainerSpec.Env[1]"),
            (json!({"Mounts": [{"Source": "{{x"}]}), "ContainerSpec.Mounts[0].Source"),
        ] {
            let error = check_templates(&spec(container)).unwrap_err().to_string();
            assert!(error.starts_with(field), "{error}");
        }
        assert_eq!(check_templates(&spec(json!({"Env": ["A={{.Service.Labels.tier}}"]}))), Ok(()));
        for odd in [json!(null), json!([]), json!({"TaskTemplate": 1}), spec(json!({"Env": [1]}))] {
            assert_eq!(check_templates(&odd), Ok(()));
        }
    }

    #[test]
    fn braces_in_the_name_of_a_variable_are_kept() {
        let with = |env: Value| json!({ "ContainerSpec": { "Env": env } });
        let mut template = with(json!(["{{ left }}", "{{ a }}={{.N}}", "B{{.N}}=1"]));
        expand_template(&mut template, &json!({ "N": "2" })).unwrap();
        assert_eq!(template, with(json!(["{{ left }}", "{{ a }}=2", "B2=1"])));
        assert!(expand_template(&mut with(json!(["A={{ left }}"])), &json!({})).is_err());
    }
}
