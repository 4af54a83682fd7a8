//! The identity of a task template, which decides whether an update replaces the tasks.

use serde_json::Value;

use super::json::with_replicas;
use super::{routes, scale, stored};
use crate::slot::TemplateId;

/// Hashes the fields that define a task: the task template and the published ports. Placement and restart policy are
/// excluded, since a replica that still fits need not be restarted. Empty and absent values are equal and key order is
/// ignored, so an unchanged redeploy restarts nothing.
pub fn template_id(spec: &Value) -> TemplateId {
    let mut template = spec.get("TaskTemplate").cloned().unwrap_or_default();
    if let Some(map) = template.as_object_mut() {
        map.remove("Placement");
        map.remove("RestartPolicy");
    }
    let mut text = String::new();
    canonical(&template, &mut text);
    canonical(&spec["EndpointSpec"]["Ports"], &mut text);
    if routes::has_baseline_routes(&spec["Labels"]) {
        // Routes give the tasks an additional address, so they must be replaced.
        text.push_str("routes");
    }
    TemplateId(membership::record::Digest::of_bytes(text.as_bytes()).0 as u64)
}

/// Like [`template_id`], but the same after a forced restart. It tells which release a service runs.
pub fn version_id(spec: &Value) -> TemplateId {
    template_id(&without_restarts(spec))
}

/// Hashes a whole spec, apart from forced restarts. Equivalent specs have the same hash.
pub fn spec_id(spec: &Value) -> u64 {
    let mut text = String::new();
    canonical(&without_restarts(spec), &mut text);
    membership::record::Digest::of_bytes(text.as_bytes()).0 as u64
}

/// Like [`spec_id`], but the same after a change of the replica count or the autoscaling.
pub fn unscaled_spec_id(spec: &Value) -> u64 {
    let mut spec = with_replicas(spec, 0);
    if let Some(labels) = spec.get_mut("Labels").and_then(Value::as_object_mut) {
        labels.retain(|name, _| !scale::LABELS.contains(&stored::upgrade_label_name(name)));
    }
    spec_id(&spec)
}

fn without_restarts(spec: &Value) -> Value {
    let mut spec = spec.clone();
    if let Some(template) = spec.get_mut("TaskTemplate").and_then(Value::as_object_mut) {
        template.remove("ForceUpdate");
    }
    spec
}

/// Whether two values are equal, apart from key order and the empty fields that Docker's clients add or omit.
pub fn is_equivalent(one: &Value, other: &Value) -> bool {
    let [one, other] = [one, other].map(|value| {
        let mut text = String::new();
        canonical(value, &mut text);
        text
    });
    one == other
}

/// Writes canonical JSON: keys are sorted, and values that Docker's clients may send or omit are dropped (nulls, empty
/// lists, objects and strings, zeros and `false`).
fn canonical(value: &Value, out: &mut String) {
    match value {
        Value::Object(map) => {
            let sorted: std::collections::BTreeMap<&String, &Value> =
                map.iter().filter(|(_, v)| !is_unset(v)).collect();
            out.push('{');
            for (key, value) in sorted {
                out.push_str(key);
                out.push(':');
                canonical(value, out);
                out.push(',');
            }
            out.push('}');
        }
        Value::Array(list) => {
            out.push('[');
            for value in list {
                canonical(value, out);
                out.push(',');
            }
            out.push(']');
        }
        other => out.push_str(&other.to_string()),
    }
}

pub(super) fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_i64() == Some(0),
        Value::String(s) => s.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.values().all(is_unset),
        Value::Bool(true) => false,
    }
}
