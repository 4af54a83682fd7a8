//! Applies the [classes](Class) of a spec's fields for namespaces.
//!
//! A field without a class is refused in a namespace and hidden from viewers, so a new field of the engine cannot open a gap.

use serde_json::Value;

use crate::spec::backup::DUMP;
use crate::spec::declare::Class::{Checked, CheckedPrivate, Object, Open, Private, Privileged};
pub use crate::spec::declare::{Class, Fields};
use crate::spec::deployment::PREDEPLOY_LABEL;
use crate::spec::lifecycle;
use crate::spec::objects::AssetSpec;
use crate::spec::reader::is_empty;
use crate::spec::schema::{SubmittedSpec, TaskTemplate};

pub const SERVICE: Fields = SubmittedSpec::FIELDS;
pub const TASK_TEMPLATE: Fields = TaskTemplate::FIELDS;
pub const ASSET: Fields = AssetSpec::FIELDS;

/// Calls `visit` with the path of each field that is set and either unknown (`None`) or not an object.
pub(super) fn walk(
    fields: Fields,
    path: &str,
    value: &Value,
    visit: &mut impl FnMut(String, Option<Class>, &Value),
) {
    for item in value.as_array().into_iter().flatten() {
        walk(fields, path, item, visit);
    }
    for (name, value) in value.as_object().into_iter().flatten() {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        match fields.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            // The runtimes ignore case, so another spelling could replace the value that was checked.
            Some((known, _)) if known != name => visit(path, None, value),
            Some((_, Some(Object(inner)))) => walk(inner, &path, value, visit),
            _ if is_empty(value) => {}
            found => visit(path, found.and_then(|(_, class)| *class), value),
        }
    }
}

/// Whether a label may hold a command, a header or a variable. Of a task's lifecycle, only the images are public.
fn is_private_label(name: &str) -> bool {
    let is_image =
        matches!(Vec::from_iter(name.split('.'))[..], [_, "init" | "sidecar", _, "image"]);
    [PREDEPLOY_LABEL, DUMP].contains(&name) || lifecycle::is_label(name) && !is_image
}

/// Removes the private and unknown fields of an object, and its private labels.
pub fn redact(fields: Fields, value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| redact(fields, item)),
        Value::Object(map) => {
            map.retain(|name, value| match fields.iter().find(|(known, _)| known == name) {
                None | Some((_, None | Some(Private | CheckedPrivate))) => false,
                Some((_, Some(Object(inner)))) => {
                    redact(inner, value);
                    true
                }
                Some((_, Some(Open | Checked | Privileged))) => {
                    if let ("Labels", Value::Object(labels)) = (name.as_str(), value) {
                        labels.retain(|label, _| !is_private_label(label));
                    }
                    true
                }
            });
        }
        _ => {}
    }
}

/// The paths of the fields in which two values of a [`SERVICE`] differ.
pub fn changed(old: &Value, new: &Value) -> Vec<String> {
    let flatten = |spec: &Value| {
        let mut found = std::collections::BTreeMap::<String, Vec<Value>>::new();
        walk(SERVICE, "", spec, &mut |path, _, value| {
            found.entry(path).or_default().push(value.clone());
        });
        found
    };
    let [old, new] = [old, new].map(flatten);
    let paths: std::collections::BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    paths.into_iter().filter(|path| old.get(*path) != new.get(*path)).cloned().collect()
}
