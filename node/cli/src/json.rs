//! Lenient access to the JSON of Docker's API, in which any key may be missing or null.

use serde_json::Value;
use shoal_model::spec::json::name_of;
use shoal_model::spec::schema::{SubmittedSpec, TaskTemplate};

/// Returns a string, or `""` for any other value.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Iterates over a list. Any other value has no items.
pub(crate) fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

pub(crate) fn service_name(service: &Value) -> &str {
    name_of(&service["Spec"]).unwrap_or_default()
}

pub(crate) fn service_spec(service: &Value) -> SubmittedSpec {
    SubmittedSpec::of(&service["Spec"])
}

pub(crate) fn task_template(task: &Value) -> TaskTemplate {
    TaskTemplate::of(&task["Spec"])
}
