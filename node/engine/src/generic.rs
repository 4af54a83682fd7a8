//! Converts generic resources between Docker's format and the label that advertises them to peers.

use std::collections::BTreeSet;

use bollard::models::GenericResourcesInner;
use placement::generic::{Stock, pairs};
use serde_json::{Value, json};

pub use placement::generic::RESOURCES as LABEL;

/// Maximum size of the label, in bytes, because a host's profile must fit in one message. Enough for about 80 GPUs with
/// full ids.
const MAX_BYTES: usize = 4096;

/// Builds the label's value from an engine's `node-generic-resources`.
pub fn to_label(resources: Vec<GenericResourcesInner>) -> String {
    let word = |resource: GenericResourcesInner| match (
        resource.named_resource_spec,
        resource.discrete_resource_spec,
    ) {
        (Some(named), _) => Some(format!("{}={}", named.kind?, named.value?)),
        (_, Some(counted)) => Some(format!("{}={}", counted.kind?, counted.value?)),
        _ => None,
    };
    let mut label = String::new();
    for word in resources.into_iter().filter_map(word).collect::<BTreeSet<_>>() {
        if word.contains(char::is_whitespace) || label.len() + word.len() > MAX_BYTES {
            tracing::warn!(
                "ignoring the generic resource '{word}': names must not contain whitespace or exceed {MAX_BYTES} bytes in total"
            );
        } else {
            label.extend([&word, " "]);
        }
    }
    label.trim_end().to_owned()
}

/// `Description.Resources.GenericResources` of a node.
pub fn to_json(label: &str) -> Vec<Value> {
    let render = |(kind, value)| match Stock::of(label, kind) {
        Stock::Counted(count) => {
            json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } })
        }
        Stock::Named(_) => json!({ "NamedResourceSpec": { "Kind": kind, "Value": value } }),
    };
    pairs(label).map(render).collect()
}
