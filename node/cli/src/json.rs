//! Lenient access to documents that stay JSON, such as specs and Compose projects, in which any key may be missing or null.

use serde_json::Value;

/// Returns a string, or `""` for any other value.
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Iterates over a list. Any other value has no items.
pub(crate) fn items(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

/// Returns `None` for `""`, so that a string that a response has omitted is printed as null.
pub(crate) fn non_empty(string: &str) -> Option<&str> {
    (!string.is_empty()).then_some(string)
}
