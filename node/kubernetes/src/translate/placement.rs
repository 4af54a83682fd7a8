//! The node selector and the required affinities of a pod, as constraints.

use serde_json::{Value, json};

use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::json::Json;
use crate::manifest::PodSpec;
use crate::names;
use crate::selector::Selector;

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

pub(super) fn placement(pod: &Pod, findings: &mut Findings) -> Value {
    let affinity = &pod.spec.affinity;
    let path = format!("{}.affinity", pod.path);
    let mut constraints = Vec::new();
    if let Some(name) = &pod.spec.node_name {
        constraints.push(on_nodes("metadata.name", true, &[name]));
    }
    for (key, value) in pod.spec.node_selector.entries() {
        constraints.push(on_nodes(key, true, &[value.text()]));
    }
    let field = format!("nodeAffinity.{REQUIRED}.nodeSelectorTerms");
    let terms = each(&path, &field, &affinity.node_affinity.required.node_selector_terms);
    for (index, (path, term)) in terms.into_iter().enumerate() {
        if index > 0 {
            findings.refuse(&path, "alternative terms are not supported. List the alternatives as the values of one label");
        }
        for expression in term.match_expressions.iter().chain(&term.match_fields) {
            // A missing label is the only member of the empty set.
            let is_wanted = matches!(expression.operator.as_str(), "In" | "DoesNotExist");
            constraints.push(on_nodes(&expression.key, is_wanted, &expression.values));
        }
    }
    let mut max_per_node = 0;
    for (field, rules, operator) in [
        ("podAffinity", &affinity.pod_affinity, "=="),
        ("podAntiAffinity", &affinity.pod_anti_affinity, "!="),
    ] {
        for (path, term) in each(&format!("{path}.{field}"), REQUIRED, &rules.required) {
            let selector = Selector::new(&term.label_selector);
            if term.namespaces.iter().any(|namespace| namespace != pod.namespace) {
                findings.refuse(
                    &format!("{path}.namespaces"),
                    "affinity applies within the pod's own namespace",
                );
            }
            let matches_itself = !selector.is_empty()
                && selector.matches_labels(&pod.workload.template.metadata.labels);
            match selector.single_label().filter(|(_, value)| !value.is_empty()) {
                Some((key, value)) if operator == "!=" || !matches_itself => {
                    let label = names::pod_label(pod.namespace, key);
                    constraints.push(format!("service.labels.{label}{operator}{value}"));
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

/// Whether a pod selects the empty value of a label, and an earlier version stored that as the absence of the label.
pub(crate) fn misreads_empty_label(pod: &PodSpec, constraints: &[String], label: &str) -> bool {
    let terms = pod.affinity.node_affinity.required.node_selector_terms.iter();
    let expressions = terms.flat_map(|term| &term.match_expressions).filter(|expression| {
        expression.key == label
            && expression.operator == "In"
            && expression.values.iter().any(String::is_empty)
    });
    let selected = (pod.node_selector[label] == "").then(|| on_nodes(label, true, &[""]));
    let mut expected =
        expressions.map(|expression| on_nodes(label, true, &expression.values)).chain(selected);
    expected.any(|constraint| !constraints.contains(&constraint))
}

fn on_nodes(label: &str, is_wanted: bool, values: &[impl AsRef<str>]) -> String {
    let key = match label.trim_start_matches("beta.") {
        "metadata.name" | "kubernetes.io/hostname" => "node.hostname".to_owned(),
        "kubernetes.io/os" => "node.platform.os".to_owned(),
        "kubernetes.io/arch" => "node.platform.arch".to_owned(),
        "topology.kubernetes.io/zone" => "node.zone".to_owned(),
        _ => format!("node.labels.{label}"),
    };
    let values = values.iter().map(|value| match (key.as_str(), value.as_ref()) {
        ("node.platform.arch", "amd64") => "x86_64",
        ("node.platform.arch", "arm64") => "aarch64",
        (_, "") => names::EMPTY_VALUE,
        (_, value) => value,
    });
    match &Vec::from_iter(values)[..] {
        [value] => {
            format!("{key}{}{value}", if is_wanted { "==" } else { "!=" })
        }
        values => {
            format!("{key} {} ({})", if is_wanted { "in" } else { "notin" }, values.join(","))
        }
    }
}
