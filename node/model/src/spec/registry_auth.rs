//! The registry credentials that a client sent with a service.
//!
//! They are stored in the service's record, so that every node can pull with them, but outside the spec, so that they
//! are never shown. They are not part of the template either: new credentials replace no task, and apply to later
//! starts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum size of the credentials, in bytes. An identity provider's token has a few thousand.
pub const MAX_REGISTRY_AUTH_BYTES: usize = 64 * 1024;

/// Docker's AuthConfig as JSON text. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RegistryAuth(String);

impl RegistryAuth {
    /// Returns `None` if `json` exceeds [`MAX_REGISTRY_AUTH_BYTES`].
    pub fn new(json: String) -> Option<Self> {
        (json.len() <= MAX_REGISTRY_AUTH_BYTES).then_some(Self(json))
    }

    /// Returns the raw JSON. Pass it only to the engine.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for RegistryAuth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RegistryAuth(hidden)")
    }
}

/// How an update changes the credentials, according to Docker's `registryAuthFrom` and the auth header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AuthChange {
    /// Keep the current credentials.
    #[default]
    Keep,
    /// Use the credentials of the previous spec.
    FromPrevious,
    /// Replace or clear the credentials.
    Set(Option<RegistryAuth>),
}
