//! Carries parts of a service's stored spec over to the spec of an update.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_kubernetes::names::OBJECT_LABEL;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::spec::{composition, is_equivalent, template_id};

use crate::error::ApiError;
use crate::requests::as_docker_spec;

pub(crate) fn image_of(spec: &Value) -> &str {
    spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap_or_default()
}

pub(crate) fn set_container_label(spec: &mut Value, name: &str, value: String) {
    spec["TaskTemplate"]["ContainerSpec"]["Labels"][name] = value.into();
}

/// Restricts the tasks to Linux hosts of these architectures. An empty set allows all hosts.
pub(crate) fn set_architectures(spec: &mut Value, architectures: &BTreeSet<String>) {
    let platforms = architectures.iter().map(|name| json!({"Architecture": name, "OS": "linux"}));
    spec["TaskTemplate"]["Placement"]["Platforms"] = platforms.collect();
}

/// Gives `spec` the image and the platforms of `current`.
pub(crate) fn restore_image(spec: &mut Value, current: &Value) {
    let template = &mut spec["TaskTemplate"];
    let current = &current["TaskTemplate"];
    template["ContainerSpec"]["Image"] = current["ContainerSpec"]["Image"].clone();
    if let Some(platforms) = current.pointer("/Placement/Platforms") {
        template["Placement"]["Platforms"] = platforms.clone();
    }
}

/// Keeps unchanged networks in the legacy `Spec.Networks` field if they were stored there. Moving them would change the
/// template and replace all tasks.
pub(crate) fn keep_legacy_networks(spec: &mut Value, stored: &Value) {
    let older = &stored["Networks"];
    let in_task = |spec: &Value| spec["TaskTemplate"]["Networks"].clone();
    let kept = older.is_array() && in_task(spec) == *older && in_task(stored) != *older;
    if kept && let Some(template) = spec["TaskTemplate"].as_object_mut() {
        template.shift_remove("Networks");
        spec["Networks"] = older.clone();
    }
}

/// Keeps the stored order of mounts and ulimits if only that would replace the tasks. Their order has no meaning, but it is part
/// of the template id, and `docker service update` sorts them even if it only changes a label.
pub(crate) fn keep_list_order(spec: &mut Value, stored: &Value) {
    let mut reordered = spec.clone();
    for pointer in ["/TaskTemplate/ContainerSpec/Mounts", "/TaskTemplate/ContainerSpec/Ulimits"] {
        if let Some(Value::Array(new)) = reordered.pointer_mut(pointer)
            && let Some(Value::Array(old)) = stored.pointer(pointer)
        {
            let positions: BTreeMap<_, _> = old.iter().map(entry_name).zip(0_usize..).collect();
            new.sort_by_key(|entry| positions.get(&entry_name(entry)).copied());
        }
    }
    if template_id(&reordered) == template_id(stored) {
        *spec = reordered;
    }
}

/// The target of a mount, or the name of a ulimit.
fn entry_name(entry: &Value) -> Option<&str> {
    entry["Target"].as_str().or(entry["Name"].as_str())
}

/// A service of the Kubernetes API can only be scaled here. Docker's clients drop the fields that they do not know, so the
/// stored spec gets the requested replica count.
pub(crate) fn scale_translated(
    requested: &Value,
    view: &ServiceInfo,
) -> Result<Option<Value>, ApiError> {
    let is_translated = view.spec["TaskTemplate"].get(composition::FIELD).is_some();
    let object = match view.spec.fields().label(OBJECT_LABEL) {
        Some(object) if is_translated => object,
        _ => return Ok(None),
    };
    if !requested["TaskTemplate"].is_object() {
        return Err(ApiError::bad_request(
            "the service spec must be a JSON object with a TaskTemplate",
        ));
    }
    let mut scaled = Value::clone(&view.spec);
    if let Some(replicas) = scaled.pointer_mut("/Mode/Replicated/Replicas") {
        *replicas = requested["Mode"]["Replicated"]["Replicas"].clone();
    }
    if !is_equivalent(&as_docker_spec(requested), &as_docker_spec(&scaled)) {
        let text = format!(
            "service {} belongs to the Kubernetes object {object}: it can be scaled here, and changed only with kubectl or helm",
            view.name
        );
        return Err(ApiError::conflict(text));
    }
    Ok(Some(scaled))
}
