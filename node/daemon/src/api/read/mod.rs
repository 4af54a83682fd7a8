//! Parses, normalises and validates requests. Pure functions over JSON.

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
pub(super) mod validate;
pub(super) mod validate_container;
pub(super) mod version;

/// Normalises and validates a service spec as a create request does, except for the checks that need a cluster. Returns
/// the warnings.
///
/// # Errors
/// The error message that a client would get.
pub fn service_spec(spec: &mut serde_json::Value) -> Result<Vec<String>, String> {
    let mut warnings = normalise::normalise(spec);
    validate::validate(spec).map_err(|error| error.message)?;
    warnings.extend(no_effect::of_service(spec));
    Ok(warnings)
}
