//! Entries of a service's spec that Swarm stores, and that do nothing there or keep every task from starting. Mostly a variable of a
//! stack file was empty. They are left out, so that members of every version run the rest, and a warning names each.

use std::net::IpAddr;

use serde_json::{Value, json};

use crate::api::read::spellings::{FILES, resolved};
use crate::predefined;

const CONTAINER: &str = "/TaskTemplate/ContainerSpec";
const NETWORKS: &str = "/TaskTemplate/Networks";

/// Why an entry is left out; `None` where it stays. One of the wrong type stays: `validate` refuses it.
type Rule = fn(&Value) -> Option<&'static str>;

const RULES: [(&str, &str, Rule); 5] = [
    ("the port", "/EndpointSpec/Ports", port),
    ("the name server", "/TaskTemplate/ContainerSpec/DNSConfig/Nameservers", name_server),
    ("the extra host", "/TaskTemplate/ContainerSpec/Hosts", extra_host),
    ("the environment variable", "/TaskTemplate/ContainerSpec/Env", variable),
    ("the generic resource", "/TaskTemplate/Resources/Reservations/GenericResources", resource),
];

/// Takes such entries out of a spec, and says which.
pub(super) fn leave_out(spec: &mut Value) -> Vec<String> {
    let mut said = Vec::new();
    for (what, pointer, rule) in RULES {
        said.extend(take_out(spec, pointer, |entry| {
            let why = rule(entry)?;
            // The value of a variable may be a password.
            let is_secret = pointer.ends_with("Env");
            Some(if is_secret { format!("{what} {why}") } else { format!("{what} {entry} {why}") })
        }));
    }
    said.extend(covered_files(spec));
    said.extend(beside_the_hosts_network(spec));
    said.extend(networks_named_again(spec));
    said.into_iter().map(|what| format!("{what}: it is left out")).collect()
}

/// Removes the entries of a list of which something is said.
fn take_out(
    spec: &mut Value,
    pointer: &str,
    mut say: impl FnMut(&Value) -> Option<String>,
) -> Vec<String> {
    let mut said = Vec::new();
    if let Some(list) = spec.pointer_mut(pointer).and_then(Value::as_array_mut) {
        list.retain(|entry| say(entry).map(|why| said.push(why)).is_none());
    }
    said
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
    server.as_str()?.parse::<IpAddr>().is_err().then_some("is no plain IP address")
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
    (!has_kind || is_negative).then_some("is no kind with a count, as in gpu=1")
}

/// Swarm mounts configs over secrets, these over other mounts, and later ones over earlier ones. An engine takes one mount for a path.
fn covered_files(spec: &mut Value) -> Vec<String> {
    // By path: the kind and the spelling of what is seen there.
    let mut seen = std::collections::BTreeMap::new();
    let mut said = Vec::new();
    for (kind, folder) in FILES.into_iter().rev() {
        let pointer = format!("{CONTAINER}/{kind}");
        let reverse = |spec: &mut Value| {
            spec.pointer_mut(&pointer).and_then(Value::as_array_mut).map(|list| list.reverse())
        };
        reverse(spec);
        said.extend(take_out(spec, &pointer, |reference| {
            let target = reference["File"]["Name"].as_str().filter(|target| !target.is_empty())?;
            let (path, spelt) = (resolved(folder, target), (kind, target.to_owned()));
            if path == "/" {
                return Some(format!("the file at {target:?} has no name"));
            }
            // The very same target twice is refused, as by Swarm.
            let is_covered = *seen.entry(path.clone()).or_insert_with(|| spelt.clone()) != spelt;
            is_covered.then(|| format!("a file at {path:?} lies under another one"))
        }));
        reverse(spec);
    }
    said.extend(take_out(spec, &format!("{CONTAINER}/Mounts"), |mount| {
        let path = resolved("/", mount["Target"].as_str()?);
        seen.contains_key(&path)
            .then(|| format!("the mount at {path:?} lies under a secret or config"))
    }));
    said
}

fn beside_the_hosts_network(spec: &mut Value) -> Vec<String> {
    let own = |network: &Value| network["Target"].as_str().and_then(predefined::named);
    let mut networks = spec.pointer(NETWORKS).and_then(Value::as_array).into_iter().flatten();
    if !networks.any(|network| own(network) == Some("host")) {
        return Vec::new();
    }
    take_out(spec, NETWORKS, |network| {
        let name = own(network).or(network["Target"].as_str())?;
        (!matches!(name, "host" | "none"))
            .then(|| format!("the network {name:?} cannot be had beside the host's"))
    })
}

/// The first place on a network gets the aliases of the others.
fn networks_named_again(spec: &mut Value) -> Vec<String> {
    let Some(networks) = spec.pointer_mut(NETWORKS).and_then(Value::as_array_mut) else {
        return Vec::new();
    };
    let mut places = std::collections::BTreeMap::new();
    let mut said = Vec::new();
    for network in std::mem::take(networks) {
        let target = network["Target"].as_str().map(str::to_owned);
        let place = target.map(|target| *places.entry(target).or_insert(networks.len()));
        let Some(first) = place.and_then(|place| networks.get_mut(place)) else {
            networks.push(network);
            continue;
        };
        said.push(format!("the network {} is named a second time", network["Target"]));
        let Some(more) = network["Aliases"].as_array() else { continue };
        match &mut first["Aliases"] {
            Value::Array(aliases) => aliases.extend_from_slice(more),
            none => *none = json!(more),
        }
    }
    said
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What is left, and how much was said. A second time nothing is.
    fn left(mut spec: Value) -> (Value, Vec<String>) {
        let said = leave_out(&mut spec);
        assert_eq!(leave_out(&mut spec.clone()), Vec::<String>::new());
        (spec, said)
    }

    fn container(container: Value) -> Value {
        json!({ "TaskTemplate": { "ContainerSpec": container } })
    }

    #[test]
    fn entries_that_mean_nothing_go_and_are_named() {
        let (spec, said) = left(container(json!({
            "DNSConfig": { "Nameservers": ["dns.example", "9.9.9.9", "", 7] },
            "Hosts": [" db", "10.0.0.1 cache", "10.0.0.2 "],
            "Env": ["", "A=1", "=hunter2", "B"],
        })));
        let wanted = json!({
            "DNSConfig": { "Nameservers": ["9.9.9.9", 7] }, "Hosts": ["10.0.0.1 cache"], "Env": ["A=1", "B"],
        });
        assert_eq!((spec, said.len()), (container(wanted), 6));
        assert_eq!(
            said[0],
            r#"the name server "dns.example" is no plain IP address: it is left out"#
        );
        assert!(!said.concat().contains("hunter2"));

        let good = json!({ "TargetPort": 80 });
        let ports =
            json!([{ "PublishedPort": 80 }, good, { "TargetPort": 80, "PublishedPort": 70_000 }]);
        let (spec, said) = left(json!({ "EndpointSpec": { "Ports": ports } }));
        assert_eq!((&spec["EndpointSpec"]["Ports"], said.len()), (&json!([good]), 2));

        let counted =
            |kind, count| json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } });
        let reserving = |all| json!({ "TaskTemplate": { "Resources": { "Reservations": { "GenericResources": all } } } });
        let (spec, _) =
            left(reserving(json!([counted("", 1), counted("gpu", 2), counted("fpga", -1)])));
        assert_eq!(spec, reserving(json!([counted("gpu", 2)])));
    }

    #[test]
    fn of_two_things_at_one_path_the_upper_one_stays() {
        let file = |name: &str| json!({ "File": { "Name": name } });
        let (spec, said) = left(container(json!({
            "Mounts": [{ "Target": "/etc/a/" }, { "Target": "/etc" }],
            "Secrets": [file("key"), file("/etc/a"), file("/run/secrets/key"), file("b"), file("b")],
            "Configs": [file("etc/a"), file("/")],
        })));
        let wanted = json!({
            "Mounts": [{ "Target": "/etc" }],
            "Secrets": [file("/run/secrets/key"), file("b"), file("b")],
            "Configs": [file("etc/a")],
        });
        assert_eq!((spec, said.len()), (container(wanted), 4));
    }

    #[test]
    fn a_service_is_on_each_network_once_and_on_the_hosts_alone() {
        let on = |networks| json!({ "TaskTemplate": { "Networks": networks } });
        let twice =
            json!([{ "Target": "a" }, { "Target": "b" }, { "Target": "a", "Aliases": ["x"] }]);
        let once = json!([{ "Target": "a", "Aliases": ["x"] }, { "Target": "b" }]);
        assert_eq!(left(on(twice)).0, on(once));
        let host = json!({ "Target": predefined::id("host") });
        let (spec, said) = left(on(json!([{ "Target": "a" }, host])));
        assert_eq!((spec, said.len()), (on(json!([host])), 1));
    }
}
