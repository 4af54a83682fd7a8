//! `Spec.Networks`, where clients of API versions before 1.44 may list a service's networks.
//!
//! The list is stored in `TaskTemplate.Networks`. A marker in the stored spec records that it was submitted in the
//! legacy field, so that old clients find it there again. The marker itself is never shown.

use serde_json::Value;
use shoal_model::spec::json::{JsonText, LazySpec};

const MARKER: &str = "ShoalLegacyNetworks";

/// Whether an incoming spec lists its networks in the legacy field. If the two fields differ, the new one wins.
pub(crate) fn is_used(spec: &Value) -> bool {
    let is_list = |value: &Value| value.as_array().is_some_and(|list| !list.is_empty());
    let (old, new) = (&spec["Networks"], &spec["TaskTemplate"]["Networks"]);
    is_list(old) && (!is_list(new) || old == new)
}

/// Sets or clears the marker in a spec that is about to be stored. Specs stored by earlier releases keep the list
/// itself in the legacy field.
pub(crate) fn mark(spec: &mut Value, is_used: bool) {
    let Some(fields) = spec.as_object_mut() else { return };
    fields.shift_remove(MARKER);
    if is_used && fields.get("Networks").is_none_or(Value::is_null) {
        fields.insert(MARKER.to_owned(), true.into());
    }
}

/// Like [`for_client`], but parses the spec only if it may have the marker.
pub(crate) fn text_for_client(stored: &LazySpec, is_old_client: bool) -> JsonText {
    let text = stored.text();
    if text.as_str().contains(MARKER) {
        JsonText::from(&for_client(stored, is_old_client))
    } else {
        text
    }
}

/// A stored spec as a client sees it.
pub(crate) fn for_client(stored: &Value, is_old_client: bool) -> Value {
    let mut spec = stored.clone();
    let marker = spec.as_object_mut().and_then(|fields| fields.shift_remove(MARKER));
    if marker.is_some() && is_old_client {
        spec["Networks"] = stored["TaskTemplate"]["Networks"].clone();
    }
    spec
}
