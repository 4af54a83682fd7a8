//! Canonicalizes JSON field names. Docker matches them case-insensitively and clients rely on that: docker-py sends
//! `"replicated"` for `"Replicated"`. Known names are converted to the API's spelling before any other code reads a
//! spec; unknown names are kept.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use serde_json::{Map, Value};
use shoal_model::spec::{objects, schema};

/// The names that released versions store as written. Converting one would change the template id of a stack that spells it
/// differently, and so replace its tasks at the next deploy.
const KEPT_AS_WRITTEN: &[&[&str]] = &[
    &["Aliases", "DriverOpts", "Composition", "ShoalLegacyNetworks"],
    &["SwapBytes", "MemorySwappiness", "Soft", "Hard"],
    &["DiscreteResourceSpec", "NamedResourceSpec", "Kind", "Value"],
    &["SecretID", "SecretName", "ConfigID", "ConfigName", "File", "UID", "GID"],
    &["NonRecursive", "CreateMountpoint", "ReadOnlyNonRecursive", "ReadOnlyForceRecursive"],
    &["ImageOptions", "ClusterOptions"],
    &["Seccomp", "Profile", "AppArmor", "NoNewPrivileges", "Disable", "Level", "Registry"],
    &["CheckDuplicate", "Network", "AuxAddress", "DefaultAddrPool", "SubnetSize"],
    &["Orchestration", "TaskHistoryRetentionLimit", "EncryptionConfig", "AutoLockManagers"],
    &["CAConfig", "ExternalCAs", "ForceRotate"],
];

/// The struct fields of specs (not the keys of maps such as labels) that are converted.
static NAMES: LazyLock<BTreeSet<&str>> = LazyLock::new(|| {
    let kept = KEPT_AS_WRITTEN.concat();
    let fields = [schema::ALL_FIELDS, objects::ALL_FIELDS].concat().concat();
    fields.into_iter().map(|(name, _)| name).filter(|name| !kept.contains(name)).collect()
});

/// Fields whose keys are user-defined.
const MAPS: &[&str] = &["Labels", "Options", "Sysctls", "DriverOpts", "AuxiliaryAddresses"];

/// Maximum nesting depth of Docker's spec structs. Deeper values are left alone.
const MAX_DEPTH: usize = 16;

/// Recursively converts known field names to the API's spelling.
pub(crate) fn canonicalize(value: &mut Value) {
    walk(value, MAX_DEPTH);
}

fn walk(value: &mut Value, depth: usize) {
    if depth == 0 {
        return;
    }
    match value {
        Value::Array(list) => list.iter_mut().for_each(|item| walk(item, depth - 1)),
        Value::Object(map) => {
            if map.keys().any(|key| spelling(key).is_some_and(|known| known != key)) {
                *map = respelled(std::mem::take(map));
            }
            for (_, inner) in map.iter_mut().filter(|(key, _)| !MAPS.contains(&key.as_str())) {
                walk(inner, depth - 1);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn spelling(key: &str) -> Option<&'static str> {
    NAMES.iter().find(|name| name.eq_ignore_ascii_case(key)).copied()
}

/// If a field occurs in two spellings the last one wins, as in Go.
fn respelled(map: Map<String, Value>) -> Map<String, Value> {
    let known = |key: String| spelling(&key).map_or(key, str::to_owned);
    map.into_iter().map(|(key, value)| (known(key), value)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn known_fields_are_canonicalized_and_user_keys_are_kept() {
        let mut spec = json!({
            "name": "web",
            "Mode": {"replicated": {"replicas": 2}},
            "Labels": {"name": "kept", "mode": "kept"},
            "TaskTemplate": {"containerspec": {"image": "x", "Mounts": [{"target": "/a"}], "sysctls": {"dir": "1"}}},
            "FromTheFuture": {"image": "?"},
        });
        canonicalize(&mut spec);
        assert_eq!(
            spec,
            json!({
                "Name": "web",
                "Mode": {"Replicated": {"Replicas": 2}},
                "Labels": {"name": "kept", "mode": "kept"},
                "TaskTemplate": {"ContainerSpec": {"Image": "x", "Mounts": [{"Target": "/a"}], "Sysctls": {"dir": "1"}}},
                "FromTheFuture": {"Image": "?"},
            })
        );
    }

    #[test]
    fn only_the_released_names_are_converted() {
        assert_eq!(NAMES.len(), 121, "add new fields to KEPT_AS_WRITTEN");
    }

    #[test]
    fn canonical_spec_is_unchanged() {
        let spec = json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"TTY": true}}, "x": [1, null]});
        let mut same = spec.clone();
        canonicalize(&mut same);
        assert_eq!(same.to_string(), spec.to_string());
    }
}
