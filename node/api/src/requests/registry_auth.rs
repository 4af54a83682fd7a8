//! `X-Registry-Auth`: registry credentials sent with a service (`docker service create --with-registry-auth`).
//!
//! They are stored with the service and used for its pulls on every host. The API never returns them.

use axum::http::{HeaderMap, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE, URL_SAFE_NO_PAD};
use serde_json::Value;
use shoal_model::spec::registry_auth::{AuthChange, MAX_REGISTRY_AUTH_BYTES, RegistryAuth};

use crate::error::ApiError;

const HEADER: &str = "x-registry-auth";

/// Parses the header: `None` if it is absent, `Some(None)` if all fields are empty (clear the credentials).
///
/// # Errors
/// 400 if the header is not a base64-encoded JSON object of strings.
pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Option<RegistryAuth>>, ApiError> {
    let Some(value) = headers.get(HEADER).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    // The error must not echo any part of the header.
    let bad = || {
        ApiError::bad_request(
            "the X-Registry-Auth header is not a base64-encoded JSON object of strings: nothing was changed; run docker login, then retry with --with-registry-auth",
        )
    };
    let text = value.to_str().map_err(|_| bad())?;
    let bytes = URL_SAFE
        .decode(text)
        .or_else(|_| URL_SAFE_NO_PAD.decode(text))
        .or_else(|_| STANDARD.decode(text))
        .map_err(|_| bad())?;
    let auth: Value = serde_json::from_slice(&bytes).map_err(|_| bad())?;
    let fields = auth.as_object().ok_or_else(bad)?;
    if !fields.values().all(|value| value.is_string() || value.is_null()) {
        return Err(bad());
    }
    if !fields.values().any(|value| value.as_str().is_some_and(|text| !text.is_empty())) {
        return Ok(Some(None));
    }
    let auth = RegistryAuth::new(auth.to_string()).ok_or_else(|| {
        ApiError::new(
            StatusCode::BAD_REQUEST,
            format!("the credentials in X-Registry-Auth are longer than {MAX_REGISTRY_AUTH_BYTES} bytes: nothing was changed"),
        )
    })?;
    Ok(Some(Some(auth)))
}

/// Determines how an update changes the service's stored credentials.
///
/// # Errors
/// Like [`from_headers`], and 400 for a `from` value that Docker does not define.
pub(crate) fn change(headers: &HeaderMap, from: Option<&str>) -> Result<AuthChange, ApiError> {
    if let Some(auth) = from_headers(headers)? {
        return Ok(AuthChange::Set(auth));
    }
    match from.unwrap_or_default() {
        "" | "spec" => Ok(AuthChange::Keep),
        "previous-spec" => Ok(AuthChange::FromPrevious),
        other => Err(ApiError::bad_request(format!("unsupported registryAuthFrom value {other}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(value: &str) -> HeaderMap {
        HeaderMap::from_iter([(HEADER.parse().unwrap(), value.parse().unwrap())])
    }

    #[test]
    fn credentials_are_parsed_and_redacted_in_debug_output() {
        assert!(from_headers(&HeaderMap::new()).unwrap().is_none());
        assert_eq!(from_headers(&headers("e30=")).unwrap(), Some(None));
        let json = r#"{"username":"u","password":"p?>~"}"#;
        for encoded in [URL_SAFE.encode(json), URL_SAFE_NO_PAD.encode(json), STANDARD.encode(json)]
        {
            let auth = from_headers(&headers(&encoded)).unwrap().unwrap().unwrap();
            assert_eq!(auth.reveal(), json);
            assert_eq!(format!("{auth:?}"), "RegistryAuth(hidden)");
        }
        for garbage in ["%%%", "bm90IGpzb24=", "WzFd", "eyJ1c2VybmFtZSI6MX0="] {
            assert!(from_headers(&headers(garbage)).is_err(), "{garbage}");
        }
    }

    #[test]
    fn update_without_credentials_keeps_the_stored_ones() {
        let none = HeaderMap::new();
        assert_eq!(change(&none, None).unwrap(), AuthChange::Keep);
        assert_eq!(change(&none, Some("spec")).unwrap(), AuthChange::Keep);
        assert_eq!(change(&none, Some("previous-spec")).unwrap(), AuthChange::FromPrevious);
        assert!(change(&none, Some("elsewhere")).is_err());
        assert_eq!(change(&headers("e30="), Some("spec")).unwrap(), AuthChange::Set(None));
    }
}
