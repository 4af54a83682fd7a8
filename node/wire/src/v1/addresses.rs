//! Floating addresses.

use serde::{Deserialize, Serialize};
pub use shoal_model::io::floating::AddressInfo;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressSettings {
    /// `arp`, `provider` or `dns`.
    pub method: String,
    #[serde(default)]
    pub constraints: Vec<String>,
}
