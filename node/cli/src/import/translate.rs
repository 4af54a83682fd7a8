//! Plans an import from the objects of the Swarm and of this cluster. This module does no IO.
//!
//! shoal uses Swarm's spec format, so specs are copied unchanged except for ids: references to networks, secrets and
//! configs are rewritten to their ids in this cluster. An object that shoal cannot run is skipped with a reason, rather
//! than created without the unsupported part.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};

use crate::client::docker::{Asset, Document, Network, Service};
use crate::json::{items, text};

/// The objects read from a Swarm manager.
#[derive(Clone, Debug, Default)]
pub(super) struct Swarm {
    pub(super) services: Vec<Service>,
    pub(super) networks: Vec<Document<Network>>,
    pub(super) configs: Vec<Asset>,
    pub(super) secrets: Vec<Asset>,
}

/// The ids of the objects that already exist in this cluster, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct ExistingObjects {
    pub(super) networks: BTreeMap<String, String>,
    pub(super) services: BTreeMap<String, String>,
    pub(super) configs: BTreeMap<String, String>,
    pub(super) secrets: BTreeMap<String, String>,
}

/// The options of an import.
#[derive(Clone, Debug, Default)]
pub(super) struct ImportOptions {
    /// Import only these services and their dependencies. Empty means all.
    pub(super) only: Vec<String>,
    /// Replicated services are created with no replicas.
    pub(super) stopped: bool,
    pub(super) without_networks: bool,
    /// Convert routing mesh ports to host mode.
    pub(super) publish_on_hosts: bool,
    /// Names of the secrets that have a file in the `--secrets` directory.
    pub(super) known_secrets: BTreeSet<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ObjectKind {
    Network,
    Secret,
    Config,
    Service,
}

impl ObjectKind {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Service => "service",
        }
    }
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum ImportAction {
    /// Create the object with this request body. A secret's value is added when it is sent.
    Create(Value),
    Exists,
    /// Skip the object. Holds the reason and the remedy.
    Skip(String),
}

/// A Swarm object and its planned action.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct ImportItem {
    pub(super) kind: ObjectKind,
    pub(super) name: String,
    pub(super) action: ImportAction,
    /// Differences from the object in the Swarm.
    pub(super) notes: Vec<String>,
}

/// Returns the planned actions in dependency order: services last, because they refer to the other objects.
pub(super) fn plan(
    swarm: &Swarm,
    existing: &ExistingObjects,
    options: &ImportOptions,
) -> Vec<ImportItem> {
    let is_selected = |service: &&Service| {
        options.only.is_empty() || options.only.iter().any(|name| name == service.name())
    };
    let services: Vec<&Service> = swarm.services.iter().filter(is_selected).collect();
    let used = |list: &str, key: &str| -> BTreeSet<&str> {
        let all = services.iter().flat_map(|service| references(&service.spec, list));
        all.filter_map(|reference| reference[key].as_str()).collect()
    };
    let (secrets, configs) = (used("Secrets", "SecretName"), used("Configs", "ConfigName"));
    let all = options.only.is_empty();

    let mut items: Vec<ImportItem> = Vec::new();
    let used_networks: BTreeSet<&str> =
        services.iter().flat_map(|service| attachments(&service.spec)).collect();
    items.extend(swarm.networks.iter().filter_map(|network| {
        let id = network.id.as_str();
        let known =
            all || used_networks.contains(id) || used_networks.contains(network.name.as_str());
        known.then(|| overlay(network, existing, options)).flatten()
    }));
    let chosen = |asset: &&Asset, used: &BTreeSet<&str>| all || used.contains(asset.name());
    items.extend(
        swarm.secrets.iter().filter(|s| chosen(s, &secrets)).map(|s| secret(s, existing, options)),
    );
    items.extend(swarm.configs.iter().filter(|c| chosen(c, &configs)).map(|c| config(c, existing)));
    let missing: BTreeSet<String> = items
        .iter()
        .filter(|item| {
            item.kind == ObjectKind::Secret && matches!(item.action, ImportAction::Skip(_))
        })
        .map(|item| item.name.clone())
        .collect();
    items.extend(services.iter().map(|item| service(item, swarm, existing, options, &missing)));
    for name in &options.only {
        if !services.iter().any(|service| service.name() == name) {
            let reason = "the Swarm has no service of this name".to_owned();
            let action = ImportAction::Skip(reason);
            items.push(ImportItem {
                kind: ObjectKind::Service,
                name: name.clone(),
                action,
                notes: Vec::new(),
            });
        }
    }
    items.sort_by(|a, b| (a.kind, &a.name).cmp(&(b.kind, &b.name)));
    items
}

/// Returns the file in the `--secrets` directory that holds a secret's value, or `None` if the name would escape the
/// directory.
pub(super) fn secret_file(dir: &Path, name: &str) -> Option<std::path::PathBuf> {
    let safe = !name.is_empty() && !name.contains('/') && name != "." && name != "..";
    safe.then(|| dir.join(name))
}

/// Rewrites references to networks, secrets and configs to their ids in this cluster.
///
/// # Errors
/// Returns the name of an object that does not exist in this cluster.
pub(super) fn with_ids(mut spec: Value, existing: &ExistingObjects) -> Result<Value, String> {
    for (list, id, name, ids) in [
        ("Secrets", "SecretID", "SecretName", &existing.secrets),
        ("Configs", "ConfigID", "ConfigName", &existing.configs),
    ] {
        // Mutable indexing would insert an empty field into specs that lack it.
        let references = spec.pointer_mut(&format!("/TaskTemplate/ContainerSpec/{list}"));
        for reference in references.and_then(Value::as_array_mut).into_iter().flatten() {
            let target = text(&reference[name]).to_owned();
            reference[id] = json!(ids.get(&target).ok_or(target)?);
        }
    }
    let networks = spec.pointer_mut("/TaskTemplate/Networks").and_then(Value::as_array_mut);
    for network in networks.into_iter().flatten() {
        let target = text(&network["Target"]).to_owned();
        if !is_builtin_network(&target) {
            let id = existing.networks.get(&target);
            network["Target"] = json!(id.ok_or_else(|| format!("the network {target}"))?);
        }
    }
    Ok(spec)
}

/// Whether this is one of the networks that every engine has.
fn is_builtin_network(name: &str) -> bool {
    matches!(name, "host" | "bridge" | "none")
}

fn references<'a>(spec: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    items(&spec["TaskTemplate"]["ContainerSpec"][list])
}

/// Returns a service's network references, which are usually ids. Old clients put them outside the task template.
fn attachments(spec: &Value) -> impl Iterator<Item = &str> {
    [&spec["TaskTemplate"]["Networks"], &spec["Networks"]]
        .into_iter()
        .filter_map(Value::as_array)
        .flatten()
        .filter_map(|network| network["Target"].as_str())
}

/// Network option set by Swarm's VXLAN id allocator.
const VXLAN_IDS_OPTION: &str = "com.docker.network.driver.overlay.vxlanid_list";
/// Prefix of the subnets in Swarm's default address pool.
const DEFAULT_POOL_PREFIX: &str = "10.0.";

/// Plans a user-defined, swarm-scoped network. Returns `None` for others: built-in networks exist on every engine.
fn overlay(
    network: &Document<Network>,
    existing: &ExistingObjects,
    options: &ImportOptions,
) -> Option<ImportItem> {
    let name = network.name.clone();
    let is_imported = network.scope == "swarm"
        && !network.settings().ingress
        && !is_builtin_network(&name)
        && !options.without_networks;
    if !is_imported {
        return None;
    }
    let mut notes = Vec::new();
    let action = if existing.networks.contains_key(&name) {
        ImportAction::Exists
    } else if network.settings().driver != "overlay" {
        ImportAction::Skip(format!(
            "networks of the driver {} are not supported; import the services on it with --without-networks",
            network.json()["Driver"]
        ))
    } else {
        ImportAction::Create(create_request(network, &mut notes))
    };
    Some(ImportItem { kind: ObjectKind::Network, name, action, notes })
}

/// Builds the request that creates an equivalent network.
fn create_request(network: &Document<Network>, notes: &mut Vec<String>) -> Value {
    let original = network.json();
    let mut options = original["Options"].clone();
    if let Some(options) = options.as_object_mut() {
        options.shift_remove(VXLAN_IDS_OPTION);
    }
    let ranges = network.settings().ipam.config;
    let subnets = ranges.iter().map(|range| &range.subnet).filter(|subnet| !subnet.is_empty());
    // Drop subnets from Swarm's default pool: they were chosen arbitrarily, and are smaller than shoal's.
    let ipam_config: Vec<Value> = subnets
        .filter(|subnet| {
            let kept = !subnet.starts_with(DEFAULT_POOL_PREFIX);
            if !kept {
                notes.push(format!(
                    "gets a new subnet instead of {subnet}, which the Swarm assigned automatically"
                ));
            }
            kept
        })
        .map(|subnet| json!({ "Subnet": subnet }))
        .collect();
    json!({
        "Name": network.name, "Driver": "overlay", "CheckDuplicate": true,
        "Internal": original["Internal"], "Attachable": original["Attachable"],
        "Labels": original["Labels"], "Options": options,
        "IPAM": { "Driver": "default", "Config": ipam_config },
    })
}

fn secret(secret: &Asset, existing: &ExistingObjects, options: &ImportOptions) -> ImportItem {
    let name = secret.name().to_owned();
    let driver = &secret.spec["Driver"];
    let action = if existing.secrets.contains_key(&name) {
        ImportAction::Exists
    } else if !driver.is_null() && driver["Name"] != "" {
        ImportAction::Create(json!({
            "Name": name,
            "Labels": labels(secret),
            "Driver": driver,
            "Templating": templating(secret),
        }))
    } else if options.known_secrets.contains(&name) {
        ImportAction::Create(
            json!({ "Name": name, "Labels": labels(secret), "Templating": templating(secret) }),
        )
    } else {
        ImportAction::Skip(format!(
            "Swarm does not expose secret values. Create it with `shoal secret create {name} FILE` and import again, or put its value in a file of this name in the --secrets directory"
        ))
    };
    ImportItem { kind: ObjectKind::Secret, name, action, notes: Vec::new() }
}

fn labels(asset: &Asset) -> &Value {
    &asset.spec["Labels"]
}

fn templating(asset: &Asset) -> &Value {
    &asset.spec["Templating"]
}

fn config(config: &Asset, existing: &ExistingObjects) -> ImportItem {
    let name = config.name().to_owned();
    let action = if existing.configs.contains_key(&name) {
        ImportAction::Exists
    } else {
        ImportAction::Create(json!({
            "Name": name,
            "Labels": labels(config),
            "Data": config.spec["Data"],
            "Templating": templating(config),
        }))
    };
    ImportItem { kind: ObjectKind::Config, name, action, notes: Vec::new() }
}

fn service(
    service: &Service,
    swarm: &Swarm,
    existing: &ExistingObjects,
    options: &ImportOptions,
    missing: &BTreeSet<String>,
) -> ImportItem {
    let name = service.name().to_owned();
    let mut notes = Vec::new();
    let action = if existing.services.contains_key(&name) {
        ImportAction::Exists
    } else {
        let spec = service.spec.clone();
        translate_spec(spec, swarm, options, missing, &mut notes)
            .map_or_else(ImportAction::Skip, ImportAction::Create)
    };
    ImportItem { kind: ObjectKind::Service, name, action, notes }
}

fn translate_spec(
    mut spec: Value,
    swarm: &Swarm,
    options: &ImportOptions,
    missing: &BTreeSet<String>,
    notes: &mut Vec<String>,
) -> Result<Value, String> {
    let lacking = references(&spec, "Secrets")
        .filter_map(|item| item["SecretName"].as_str())
        .find(|name| missing.contains(*name));
    if let Some(secret) = lacking {
        return Err(format!("it needs the secret {secret}, which does not exist in this cluster"));
    }
    networks(&mut spec, swarm, options, notes);
    ports(&mut spec, options, notes);
    if options.stopped && spec["Mode"]["Replicated"].is_object() {
        let replicas = spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(1);
        spec["Mode"]["Replicated"]["Replicas"] = json!(0);
        notes.push(format!("has no replicas yet; it had {replicas} in the Swarm"));
    } else if options.stopped {
        notes.push(
            "starts immediately: only replicated services can be created without replicas"
                .to_owned(),
        );
    }
    let constraints = spec["TaskTemplate"]["Placement"]["Constraints"].as_array();
    for constraint in constraints.into_iter().flatten().filter_map(Value::as_str) {
        if constraint.trim_start().to_ascii_lowercase().starts_with("node.id") {
            notes.push(format!(
                "the constraint {constraint} names a node of the Swarm; node ids differ in this cluster"
            ));
        }
    }
    Ok(spec)
}

/// Replaces network ids with names. [`with_ids`] later resolves the names in this cluster.
fn networks(spec: &mut Value, swarm: &Swarm, options: &ImportOptions, notes: &mut Vec<String>) {
    let names: BTreeMap<&str, &str> =
        swarm.networks.iter().map(|network| (network.id.as_str(), network.name.as_str())).collect();
    let mut all = take_list(spec, "Networks");
    all.extend(take_list(&mut spec["TaskTemplate"], "Networks"));
    let mut kept = Vec::new();
    for mut network in all {
        let target = text(&network["Target"]).to_owned();
        let name = names.get(target.as_str()).copied().unwrap_or(&target).to_owned();
        if options.without_networks && !is_builtin_network(&name) {
            notes.push(format!("is not attached to the network {name}"));
        } else {
            network["Target"] = json!(name);
            kept.push(network);
        }
    }
    if !kept.is_empty() {
        spec["TaskTemplate"]["Networks"] = Value::Array(kept);
    }
}

/// Removes a list from a JSON object and returns it.
fn take_list(parent: &mut Value, key: &str) -> Vec<Value> {
    match parent.as_object_mut().and_then(|map| map.shift_remove(key)) {
        Some(Value::Array(list)) => list,
        _ => Vec::new(),
    }
}

/// Converts routing mesh ports to host mode if `--publish-on-hosts` was given.
fn ports(spec: &mut Value, options: &ImportOptions, notes: &mut Vec<String>) {
    if !options.publish_on_hosts {
        return;
    }
    let ports = spec.pointer_mut("/EndpointSpec/Ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten() {
        if port["PublishMode"].as_str().unwrap_or("ingress") == "host" {
            continue;
        }
        let number = port["PublishedPort"].as_u64().or(port["TargetPort"].as_u64()).unwrap_or(0);
        port["PublishMode"] = json!("host");
        notes.push(format!(
            "port {number} is open only on hosts that run a replica, with at most one replica per host"
        ));
    }
}

#[cfg(test)]
#[path = "translate_tests.rs"]
mod tests;
