//! Drops invalid entries that Swarm stores in a service spec, where they have no effect or keep every task from
//! starting. The usual cause is an empty variable in a stack file. Dropping them lets members of every version run the
//! rest of the spec, and each one produces a warning.
//!
//! These are all corrections, including those made while the spec is normalised:
//!
//! - Omitted: a port without a target or above 65535, a DNS server that is not an address, an extra host without name
//!   or address, an environment variable without a name, and a generic resource without a kind or below 0.
//! - Of mounts, secrets or configs with the same target, the one that Swarm would show stays: a config before a secret,
//!   a secret before a mount.
//! - A network that is listed twice becomes one attachment with all aliases. `host` replaces all other networks.
//! - A file owner given by name becomes 0, and a negative `stop_grace_period` 24 hours.
//! - A negative rollback delay or monitor, or a failure ratio outside 0 to 1, becomes the nearest valid value.
//! - An unknown protocol, publish mode or isolation becomes `tcp`, `ingress` or `default`.
//! - `TCP` or `Host` in capitals, `..` in a file's target and a file mode above 07777 get Swarm's interpretation,
//!   without a warning.

use std::net::IpAddr;

use serde_json::{Value, json};
use shoal_engine::predefined;

use crate::requests::spellings::{FILES, resolve_path};

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
const NETWORKS: &str = "/TaskTemplate/Networks";

/// Returns the reason to drop an entry, or `None` to keep it. Entries of the wrong type are kept for `validate` to
/// reject.
type Rule = fn(&Value) -> Option<&'static str>;

const RULES: [(&str, &str, Rule); 5] = [
    ("the port", "/EndpointSpec/Ports", port),
    ("the name server", "/TaskTemplate/ContainerSpec/DNSConfig/Nameservers", name_server),
    ("the extra host", "/TaskTemplate/ContainerSpec/Hosts", extra_host),
    ("the environment variable", "/TaskTemplate/ContainerSpec/Env", variable),
    ("the generic resource", "/TaskTemplate/Resources/Reservations/GenericResources", resource),
];

/// Removes invalid entries from a spec and returns a warning for each.
pub(super) fn drop_invalid(spec: &mut Value) -> Vec<String> {
    let mut warnings = Vec::new();
    for (subject, pointer, rule) in RULES {
        warnings.extend(remove_entries(spec, pointer, |entry| {
            let reason = rule(entry)?;
            // The value of a variable may be a password.
            let is_secret = pointer.ends_with("Env");
            Some(if is_secret {
                format!("{subject} {reason}")
            } else {
                format!("{subject} {entry} {reason}")
            })
        }));
    }
    warnings.extend(drop_hidden_mounts(spec));
    warnings.extend(drop_networks_beside_host(spec));
    warnings.extend(merge_duplicate_networks(spec));
    warnings.into_iter().map(|problem| format!("{problem}: it is ignored")).collect()
}

/// Removes the list entries for which `check` returns a warning.
fn remove_entries(
    spec: &mut Value,
    pointer: &str,
    mut check: impl FnMut(&Value) -> Option<String>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if let Some(list) = spec.pointer_mut(pointer).and_then(Value::as_array_mut) {
        list.retain(|entry| check(entry).map(|reason| warnings.push(reason)).is_none());
    }
    warnings
}

fn port(port: &Value) -> Option<&'static str> {
    let number = |field| port.as_object()?.get(field).map_or(Some(0), Value::as_u64);
    match (number("TargetPort")?, number("PublishedPort")?) {
        (0, _) => Some("has no target"),
        (65_536.., _) | (_, 65_536..) => Some("is above 65535"),
        _ => None,
    }
}

fn name_server(server: &Value) -> Option<&'static str> {
    server.as_str()?.parse::<IpAddr>().is_err().then_some("is not a plain IP address")
}

fn extra_host(line: &Value) -> Option<&'static str> {
    (line.as_str()?.split_whitespace().count() < 2).then_some("lacks its name or its address")
}

fn variable(entry: &Value) -> Option<&'static str> {
    let entry = entry.as_str()?;
    (entry.is_empty() || entry.starts_with('=')).then_some("has no name")
}

fn resource(resource: &Value) -> Option<&'static str> {
    let counted = resource.get("DiscreteResourceSpec").filter(|counted| counted.is_object())?;
    let has_kind = !counted["Kind"].is_null() && counted["Kind"] != "";
    let is_negative = counted["Value"].as_i64().is_some_and(i64::is_negative);
    (!has_kind || is_negative).then_some("needs a kind and a count, as in gpu=1")
}

/// Drops mounts that are hidden by another one, since an engine accepts one mount per path. Swarm mounts configs over
/// secrets, secrets over other mounts, and later entries over earlier ones.
fn drop_hidden_mounts(spec: &mut Value) -> Vec<String> {
    // For each path, the kind and spelling of the topmost file.
    let mut seen = std::collections::BTreeMap::new();
    let mut warnings = Vec::new();
    for (kind, dir) in FILES.into_iter().rev() {
        let pointer = format!("{CONTAINER}/{kind}");
        let reverse = |spec: &mut Value| {
            spec.pointer_mut(&pointer).and_then(Value::as_array_mut).map(|list| list.reverse())
        };
        reverse(spec);
        warnings.extend(remove_entries(spec, &pointer, |reference| {
            let target = reference["File"]["Name"].as_str().filter(|target| !target.is_empty())?;
            let (path, spelt) = (resolve_path(dir, target), (kind, target.to_owned()));
            if path == "/" {
                return Some(format!("the file at {target:?} has no name"));
            }
            // An identical target given twice is kept here and rejected later, as in Swarm.
            let is_covered = *seen.entry(path.clone()).or_insert_with(|| spelt.clone()) != spelt;
            is_covered.then(|| format!("a file at {path:?} is hidden by another one"))
        }));
        reverse(spec);
    }
    warnings.extend(remove_entries(spec, &format!("{CONTAINER}/Mounts"), |mount| {
        let path = resolve_path("/", mount["Target"].as_str()?);
        seen.contains_key(&path)
            .then(|| format!("the mount at {path:?} is hidden by a secret or config"))
    }));
    warnings
}

fn drop_networks_beside_host(spec: &mut Value) -> Vec<String> {
    let predefined_name =
        |network: &Value| network["Target"].as_str().and_then(predefined::resolve);
    let mut networks = spec.pointer(NETWORKS).and_then(Value::as_array).into_iter().flatten();
    if !networks.any(|network| predefined_name(network) == Some("host")) {
        return Vec::new();
    }
    remove_entries(spec, NETWORKS, |network| {
        let name = predefined_name(network).or(network["Target"].as_str())?;
        (!matches!(name, "host" | "none"))
            .then(|| format!("the network {name:?} cannot be combined with the host network"))
    })
}

/// Merges duplicate network attachments. The first one gets the aliases of the others.
fn merge_duplicate_networks(spec: &mut Value) -> Vec<String> {
    let Some(networks) = spec.pointer_mut(NETWORKS).and_then(Value::as_array_mut) else {
        return Vec::new();
    };
    let mut indices = std::collections::BTreeMap::new();
    let mut warnings = Vec::new();
    for network in std::mem::take(networks) {
        let target = network["Target"].as_str().map(str::to_owned);
        let index = target.map(|target| *indices.entry(target).or_insert(networks.len()));
        let Some(first) = index.and_then(|index| networks.get_mut(index)) else {
            networks.push(network);
            continue;
        };
        warnings.push(format!("the network {} is listed more than once", network["Target"]));
        let Some(more) = network["Aliases"].as_array() else { continue };
        match &mut first["Aliases"] {
            Value::Array(aliases) => aliases.extend_from_slice(more),
            none => *none = json!(more),
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the cleaned spec and the warnings, and asserts that a second pass finds nothing.
    fn cleaned(mut spec: Value) -> (Value, Vec<String>) {
        let warnings = drop_invalid(&mut spec);
        assert_eq!(drop_invalid(&mut spec.clone()), Vec::<String>::new());
        (spec, warnings)
    }

    fn container(container: Value) -> Value {
        json!({ "TaskTemplate": { "ContainerSpec": container } })
    }

    #[test]
    fn invalid_entries_are_dropped_with_a_warning() {
        let (spec, warnings) = cleaned(container(json!({
            "DNSConfig": { "Nameservers": ["dns.example", "9.9.9.9", "", 7] },
            "Hosts": [" db", "10.0.0.1 cache", "10.0.0.2 "],
            "Env": ["", "A=1", "=hunter2", "B"],
        })));
        let expected = json!({
            "DNSConfig": { "Nameservers": ["9.9.9.9", 7] }, "Hosts": ["10.0.0.1 cache"], "Env": ["A=1", "B"],
        });
        assert_eq!((spec, warnings.len()), (container(expected), 6));
        assert_eq!(
            warnings[0],
            r#"the name server "dns.example" is not a plain IP address: it is ignored"#
        );
        assert!(!warnings.concat().contains("hunter2"));

        let good = json!({ "TargetPort": 80 });
        let ports =
            json!([{ "PublishedPort": 80 }, good, { "TargetPort": 80, "PublishedPort": 70_000 }]);
        let (spec, warnings) = cleaned(json!({ "EndpointSpec": { "Ports": ports } }));
        assert_eq!((&spec["EndpointSpec"]["Ports"], warnings.len()), (&json!([good]), 2));

        let counted =
            |kind, count| json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } });
        let reserving = |all| json!({ "TaskTemplate": { "Resources": { "Reservations": { "GenericResources": all } } } });
        let (spec, _) =
            cleaned(reserving(json!([counted("", 1), counted("gpu", 2), counted("fpga", -1)])));
        assert_eq!(spec, reserving(json!([counted("gpu", 2)])));
    }

    #[test]
    fn topmost_mount_at_a_path_is_kept() {
        let file = |name: &str| json!({ "File": { "Name": name } });
        let (spec, warnings) = cleaned(container(json!({
            "Mounts": [{ "Target": "/etc/a/" }, { "Target": "/etc" }],
            "Secrets": [file("key"), file("/etc/a"), file("/run/secrets/key"), file("b"), file("b")],
            "Configs": [file("etc/a"), file("/")],
        })));
        let expected = json!({
            "Mounts": [{ "Target": "/etc" }],
            "Secrets": [file("/run/secrets/key"), file("b"), file("b")],
            "Configs": [file("etc/a")],
        });
        assert_eq!((spec, warnings.len()), (container(expected), 4));
    }

    #[test]
    fn duplicate_networks_merge_and_host_network_is_exclusive() {
        let on = |networks| json!({ "TaskTemplate": { "Networks": networks } });
        let twice =
            json!([{ "Target": "a" }, { "Target": "b" }, { "Target": "a", "Aliases": ["x"] }]);
        let once = json!([{ "Target": "a", "Aliases": ["x"] }, { "Target": "b" }]);
        assert_eq!(cleaned(on(twice)).0, on(once));
        let host = json!({ "Target": predefined::id("host") });
        let (spec, warnings) = cleaned(on(json!([{ "Target": "a" }, host])));
        assert_eq!((spec, warnings.len()), (on(json!([host])), 1));
    }
}
