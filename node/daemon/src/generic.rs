//! Generic resources between Docker's words and the label in which a node tells the others of them.

use std::collections::BTreeSet;

use bollard::models::GenericResourcesInner;
use placement::generic::{Stock, pairs};
use serde_json::{Value, json};

pub(crate) use placement::generic::RESOURCES as LABEL;

/// The most that is told, in bytes: all that a host says of itself has to fit one message. Some eighty GPUs with whole ids.
const MAX_BYTES: usize = 4096;

/// The label's value for an engine's `node-generic-resources`.
pub(crate) fn told(resources: Vec<GenericResourcesInner>) -> String {
    let word =
        |one: GenericResourcesInner| match (one.named_resource_spec, one.discrete_resource_spec) {
            (Some(named), _) => Some(format!("{}={}", named.kind?, named.value?)),
            (_, Some(counted)) => Some(format!("{}={}", counted.kind?, counted.value?)),
            _ => None,
        };
    let mut told = String::new();
    for word in resources.into_iter().filter_map(word).collect::<BTreeSet<_>>() {
        if word.contains(char::is_whitespace) || told.len() + word.len() > MAX_BYTES {
            tracing::warn!(
                "no task gets the generic resource '{word}': names have no blanks, and {MAX_BYTES} bytes in all"
            );
        } else {
            told.extend([&word, " "]);
        }
    }
    told.trim_end().to_owned()
}

/// `Description.Resources.GenericResources` of a node.
pub(crate) fn shown(label: &str) -> Vec<Value> {
    let one = |(kind, value)| match Stock::of(label, kind) {
        Stock::Counted(count) => {
            json!({ "DiscreteResourceSpec": { "Kind": kind, "Value": count } })
        }
        Stock::Named(_) => json!({ "NamedResourceSpec": { "Kind": kind, "Value": value } }),
    };
    pairs(label).map(one).collect()
}
