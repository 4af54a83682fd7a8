//! Reads the spec of a secret or config.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use shoal_model::spec::files::{AssetKind, SecretDriver};
use shoal_model::spec::is_from_stack;
use shoal_model::spec::objects::AssetSpec;
use zeroize::{Zeroize, Zeroizing};

use crate::error::ApiError;
use crate::requests::field_names::canonicalize;
use crate::requests::typed_with_nulls;

/// A submitted spec, with its data split off.
pub(crate) struct SubmittedAsset {
    pub spec: Value,
    pub fields: AssetSpec,
    pub data: Option<Zeroizing<Vec<u8>>>,
}

pub(crate) fn parse(kind: AssetKind, mut spec: Value) -> Result<SubmittedAsset, ApiError> {
    canonicalize(&mut spec);
    let data = match spec.as_object_mut().and_then(|fields| fields.shift_remove("Data")) {
        None | Some(Value::Null) => None,
        Some(Value::String(mut text)) => {
            let bytes = STANDARD.decode(&text).map(Zeroizing::new);
            text.zeroize();
            Some(bytes.map_err(|_| ApiError::bad_request("Data is not base64"))?)
        }
        Some(_) => return Err(ApiError::bad_request("Data must be base64 in a string")),
    };
    let fields: AssetSpec = typed_with_nulls(kind.name(), &spec)?;
    let templating = fields.templating.name.as_str();
    if !matches!(templating, "" | "golang") && !is_from_stack(&fields.labels) {
        return Err(ApiError::bad_request(format!(
            "unknown template driver '{templating}': only golang is supported"
        )));
    }
    if let Some(driver) = SecretDriver::of(kind, &fields) {
        if !driver.has_valid_name() {
            return Err(ApiError::bad_request(format!(
                "invalid secret driver '{}': use a plugin name as shown by docker plugin ls",
                driver.plugin.escape_debug()
            )));
        }
        // Swarm accepts data together with a driver, but never passes it to a task.
        return Ok(SubmittedAsset { spec, fields, data: None });
    }
    Ok(SubmittedAsset { spec, fields, data })
}
