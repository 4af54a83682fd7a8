//! The differences between two service specs. They end up in CI logs, so they have only values that a viewer may read.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_model::access::fields;
use shoal_model::spec::is_equivalent;

use crate::v1::FieldChange;

const HIDDEN: &str = "(hidden)";

pub(crate) fn between(old: &Value, new: &Value) -> Vec<FieldChange> {
    let [old, new] = [old, new].map(FlatSpec::of);
    let paths = BTreeSet::from_iter(old.all.keys().chain(new.all.keys()));
    let changed = paths.into_iter().filter(|path| old.all.get(*path) != new.all.get(*path));
    changed
        .map(|path| FieldChange { path: path.clone(), old: old.show(path), new: new.show(path) })
        .collect()
}

/// The values of a spec by their paths.
struct FlatSpec {
    all: BTreeMap<String, String>,
    public: BTreeMap<String, String>,
}

impl FlatSpec {
    fn of(spec: &Value) -> Self {
        let mut redacted = spec.clone();
        fields::redact(fields::SERVICE, &mut redacted);
        let (mut all, mut public) = (BTreeMap::new(), BTreeMap::new());
        flatten("", spec, &mut all);
        flatten("", &redacted, &mut public);
        // Other programs' labels hold password hashes and tokens.
        public.retain(|path, _| !path.contains("Labels.") || path.contains("Labels.shoal."));
        Self { all, public }
    }

    fn show(&self, path: &str) -> Option<String> {
        self.all.get(path)?;
        Some(self.public.get(path).map_or(HIDDEN, String::as_str).to_owned())
    }
}

fn flatten(path: &str, value: &Value, out: &mut BTreeMap<String, String>) {
    let child = |key: &str| if path.is_empty() { key.to_owned() } else { format!("{path}.{key}") };
    // In these fields, an empty or zero value differs from the default.
    let keeps_zero = path.contains("Labels.")
        || [".Replicas", "RestartPolicy.Delay", ".StopGracePeriod"]
            .iter()
            .any(|end| path.ends_with(end));
    match value {
        Value::Null => {}
        Value::Object(map) => map.iter().for_each(|(key, inner)| flatten(&child(key), inner, out)),
        Value::Array(items) if path.ends_with(".Env") => {
            for variable in items.iter().filter_map(Value::as_str) {
                let name = variable.split('=').next().unwrap_or_default();
                out.insert(child(name), variable.to_owned());
            }
        }
        Value::Array(items) if items.iter().any(Value::is_object) => {
            for (index, item) in items.iter().enumerate() {
                let target = item["Target"].as_str().or(item["File"]["Name"].as_str());
                let key = target.map_or_else(|| index.to_string(), str::to_owned);
                flatten(&format!("{path}[{key}]"), item, out);
            }
        }
        _ if !keeps_zero && is_unset(value) => {}
        Value::String(text) => _ = out.insert(path.to_owned(), text.clone()),
        other => _ = out.insert(path.to_owned(), other.to_string()),
    }
}

fn is_unset(value: &Value) -> bool {
    is_equivalent(&serde_json::json!({ "field": value }), &serde_json::json!({}))
}
