//! What came in: tidied, checked, and refused with a reason. Pure functions over JSON.

pub(super) mod field_names;
pub(super) mod filters;
mod left_out;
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

/// Reads a service's spec as a create does, as far as that needs no cluster: makes it what would be stored, and gives the warnings.
///
/// # Errors
/// What a client would be told.
pub fn service_spec(spec: &mut serde_json::Value) -> Result<Vec<String>, String> {
    let mut said = normalise::normalise(spec);
    validate::validate(spec).map_err(|error| error.message)?;
    said.extend(no_effect::of_service(spec));
    Ok(said)
}
