//! Parses, normalises and validates requests. Pure functions over JSON.

pub(super) mod asset;
pub(super) mod drafts;
pub(super) mod field_names;
pub(super) mod filters;
mod invalid_entries;
pub(super) mod lookup;
pub(super) mod no_effect;
pub(super) mod normalise;
pub(super) mod registry_auth;
mod spellings;
pub(super) mod task_names;
pub(super) mod unsupported;
pub(super) mod updates;
pub(super) mod validate;
pub(super) mod validate_container;
pub(super) mod version;

use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_model::spec::reader::{BadSpec, Mode, read};
use shoal_model::spec::schema::SubmittedSpec;

use crate::error::ApiError;

/// Reads a client's spec, and refuses a value of the wrong type. If one were stored, Docker's clients could no longer list
/// any object of this kind.
pub(crate) fn typed<T: DeserializeOwned>(kind: &str, spec: &Value) -> Result<T, ApiError> {
    if !spec.is_object() {
        return Err(ApiError::bad_request(format!("the {kind} spec must be a JSON object")));
    }
    read(spec, Mode::Request).map_err(|bad| mistyped(kind, &bad))
}

/// Like [`typed`], but accepts `null` as the value of a label or an option, as Docker does.
pub(crate) fn typed_with_nulls<T: DeserializeOwned>(
    kind: &str,
    spec: &Value,
) -> Result<T, ApiError> {
    fn remove_nulls(value: &mut Value) {
        match value {
            Value::Object(entries) => {
                entries.retain(|_, entry| !entry.is_null());
                entries.values_mut().for_each(remove_nulls);
            }
            Value::Array(items) => items.iter_mut().for_each(remove_nulls),
            _ => {}
        }
    }
    let mut spec = spec.clone();
    remove_nulls(&mut spec);
    typed(kind, &spec)
}

fn mistyped(kind: &str, bad: &BadSpec) -> ApiError {
    ApiError::bad_request(format!("cannot read the {kind} spec: invalid {bad}"))
}

/// Normalises and validates a service spec as a create request does, except for the checks that need a cluster. Returns
/// the warnings.
///
/// # Errors
/// The error message that a client would get.
pub fn service_spec(spec: &mut Value) -> Result<Vec<String>, String> {
    let mut warnings = normalise::normalise(spec);
    validate::validate(spec).map_err(|error| error.message)?;
    warnings.extend(no_effect::of_service(&SubmittedSpec::of(spec)));
    Ok(warnings)
}

/// A translated spec in Docker's terms: normalised, and without the values that only the core knows.
pub(crate) fn as_docker_spec(translated: &Value) -> Value {
    let mut spec = translated.clone();
    if let Some(template) = spec["TaskTemplate"].as_object_mut() {
        template.shift_remove(shoal_model::spec::composition::FIELD);
    }
    for pointer in ["/UpdateConfig/FailureAction", "/RollbackConfig/FailureAction"] {
        if let Some(action) = spec.pointer_mut(pointer).filter(|action| **action == "wait") {
            *action = "pause".into();
        }
    }
    normalise::normalise(&mut spec);
    spec
}
