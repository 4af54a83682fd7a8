//! The node selector and the required affinities of a pod, as constraints.

use serde_json::{Value, json};

use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::json::Json;
use crate::names;
use crate::selector::Selector;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

pub(super) fn placement(pod: &Pod, findings: &mut Findings) -> Value {
    let (spec, path) = (pod.spec(), format!("{}.affinity", pod.path));
    let mut constraints = Vec::from_iter(
        spec["nodeName"].as_str().map(|name| on_nodes("metadata.name", true, &[name])),
    );
    constraints.extend(
        spec["nodeSelector"].entries().map(|(key, value)| on_nodes(key, true, &[value.text()])),
    );
    let terms = each(
        &format!("{path}.nodeAffinity.{REQUIRED}"),
        &spec["affinity"]["nodeAffinity"][REQUIRED],
        "nodeSelectorTerms",
    );
    for (index, (path, term)) in terms.enumerate() {
        if index > 0 {
            findings.refuse(&path, "alternative terms are not supported. List the alternatives as the values of one label");
        }
        for it in term["matchExpressions"].items().iter().chain(term["matchFields"].items()) {
            // A missing label equals the empty value.
            let values = Vec::from_iter(it["values"].items().iter().map(Json::text));
            constraints.push(on_nodes(
                it["key"].text(),
                matches!(it["operator"].text(), "In" | "DoesNotExist"),
                &values,
            ));
        }
    }
    let mut max_per_node = 0;
    for (field, operator) in [("podAffinity", "=="), ("podAntiAffinity", "!=")] {
        for (path, term) in each(&format!("{path}.{field}"), &spec["affinity"][field], REQUIRED) {
            let (selector, namespace) =
                (Selector::of(&term["labelSelector"]), pod.workload.namespace());
            if term["namespaces"].items().iter().any(|it| it != namespace) {
                findings.refuse(
                    &format!("{path}.namespaces"),
                    "affinity applies within the pod's own namespace",
                );
            }
            let matches_itself = !selector.is_empty()
                && selector.matches_labels(&pod.template["metadata"]["labels"]);
            match selector.single_label().filter(|(_, value)| !value.is_empty()) {
                Some((key, value)) if operator == "!=" || !matches_itself => {
                    constraints.push(format!(
                        "service.labels.{}{operator}{value}",
                        names::pod_label(namespace, key)
                    ));
                }
                None if operator == "!=" && matches_itself => max_per_node = 1,
                _ => findings.refuse(
                    &format!("{path}.labelSelector"),
                    "name one label of another workload, or, for anti-affinity, labels of this one",
                ),
            }
        }
    }
    json!({ "Constraints": constraints, "MaxReplicas": max_per_node })
}

fn on_nodes(label: &str, is_wanted: bool, values: &[&str]) -> String {
    let key = match label.trim_start_matches("beta.") {
        "metadata.name" | "kubernetes.io/hostname" => "node.hostname".to_owned(),
        "kubernetes.io/os" => "node.platform.os".to_owned(),
        "kubernetes.io/arch" => "node.platform.arch".to_owned(),
        "topology.kubernetes.io/zone" => "node.zone".to_owned(),
        _ => format!("node.labels.{label}"),
    };
    let values = values.iter().map(|value| match (key.as_str(), *value) {
        ("node.platform.arch", "amd64") => "x86_64",
        ("node.platform.arch", "arm64") => "aarch64",
        (_, value) => value,
    });
    match &Vec::from_iter(values)[..] {
        [value] if !value.is_empty() => {
            format!("{key}{}{value}", if is_wanted { "==" } else { "!=" })
        }
        values => {
            format!("{key} {} ({})", if is_wanted { "in" } else { "notin" }, values.join(","))
        }
    }
}
