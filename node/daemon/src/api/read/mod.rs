//! What came in: tidied, checked, and refused with a reason. Pure functions over JSON.

pub(super) mod field_names;
pub(super) mod filters;
mod left_out;
pub(super) mod lookup;
pub(super) mod no_effect;
pub(super) mod normalise;
pub(super) mod registry_auth;
mod spellings;
pub(super) mod unsupported;
pub(super) mod validate;
pub(super) mod validate_container;
pub(super) mod version;
