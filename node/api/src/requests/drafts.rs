//! Prepares the specs of a deploy for admission, before the deploy has created or removed anything.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{AssetId, NetworkId};
use serde_json::Value;
use shoal_core::query::deploy::ServiceDraft;
use shoal_model::spec::endpoints;
use shoal_model::spec::network_policy::allow_from;
use shoal_model::spec::private_ports;
use shoal_model::spec::schema::SubmittedSpec;

use crate::requests::normalise::network_targets;
use crate::requests::spellings::list;

const ASSET_LISTS: [(&str, &str); 2] = [
    ("/TaskTemplate/ContainerSpec/Secrets", "SecretID"),
    ("/TaskTemplate/ContainerSpec/Configs", "ConfigID"),
];

/// Gives placeholder ids to the references to new networks, secrets and configs, and returns these ids.
pub(crate) fn add_placeholders(spec: &mut Value, new_networks: &[String]) -> BTreeSet<String> {
    let mut placeholders = BTreeSet::new();
    for target in network_targets(spec) {
        if let Some(index) = new_networks.iter().position(|name| name == target) {
            *target = network_placeholder(index);
            placeholders.insert(target.clone());
        }
    }
    for (pointer, key) in ASSET_LISTS {
        for reference in list(spec, pointer).iter_mut().filter_map(Value::as_object_mut) {
            if reference.get(key).is_none_or(Value::is_null) {
                let id = AssetId(u128::MAX / 2 - placeholders.len() as u128).to_string();
                reference.insert(key.to_owned(), id.as_str().into());
                placeholders.insert(id);
            }
        }
    }
    placeholders
}

pub(crate) fn network_placeholder(index: usize) -> String {
    NetworkId(u128::MAX / 4 - index as u128).to_string()
}

/// `released_ports` are in use now, by services that the deploy removes or changes before this one.
pub(crate) fn prepare(
    spec: Value,
    placeholders: &BTreeSet<String>,
    released_ports: &BTreeSet<i64>,
) -> ServiceDraft {
    let mut admissible = spec.clone();
    for (pointer, key) in ASSET_LISTS.into_iter().chain([("/TaskTemplate/Networks", "Target")]) {
        if let Some(Value::Array(items)) = admissible.pointer_mut(pointer) {
            items.retain(|item| !item[key].as_str().is_some_and(|id| placeholders.contains(id)));
        }
    }
    if let Some(Value::Array(ports)) = admissible.pointer_mut("/EndpointSpec/Ports") {
        ports.retain(|port| {
            !port["PublishedPort"].as_i64().is_some_and(|number| released_ports.contains(&number))
        });
    }
    if let Ok(mut ports) = private_ports::read(&SubmittedSpec::of(&spec)) {
        ports.retain(|port| !released_ports.contains(&port.published.into()));
        private_ports::write(&mut admissible, ports);
    }
    let networks = |spec: &Value| SubmittedSpec::of(spec).all_networks().count();
    // The label needs an overlay network. It is checked again when the new ones exist.
    if networks(&admissible) < networks(&spec)
        && let Some(Value::Object(labels)) = admissible.pointer_mut("/Labels")
    {
        labels.shift_remove(allow_from::LABEL);
    }
    if !placeholders.is_empty() {
        // These labels refer to the service's secrets, configs and networks.
        for (pointer, prefix) in
            [("/TaskTemplate/ContainerSpec/Labels", "shoal.env"), ("/Labels", endpoints::PREFIX)]
        {
            if let Some(Value::Object(labels)) = admissible.pointer_mut(pointer) {
                labels.retain(|name, _| !name.starts_with(prefix));
            }
        }
    }
    ServiceDraft { spec, admissible }
}

/// Returns a spec that refers to networks, secrets and configs only by name, for a reader.
pub(crate) fn without_ids(mut spec: Value, network_names: &BTreeMap<String, String>) -> Value {
    for target in network_targets(&mut spec) {
        if let Some(name) = network_names.get(target.as_str()) {
            target.clone_from(name);
        }
    }
    for (pointer, key) in ASSET_LISTS {
        for reference in list(&mut spec, pointer).iter_mut().filter_map(Value::as_object_mut) {
            reference.shift_remove(key);
        }
    }
    spec
}
