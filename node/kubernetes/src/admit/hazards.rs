//! Combinations of fields with which shoal would send traffic elsewhere, store other data or leave work unfinished. The table
//! of fields refuses those that go wrong by themselves.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::spec::networks::PREFER_LABEL;

use crate::failure::Findings;
use crate::json::Json;
use crate::manifest::{Manifest, PodSpec};
use crate::names::{HASH_LABELS, POD_INDEX};
use crate::stored::template_of;
use crate::translate::{check_ingress_annotations, each, template_field};

pub(super) fn check(object: &Value, findings: &mut Findings) {
    check_ingress_annotations(object, findings);
    let spec = &object["spec"];
    match object["kind"].text() {
        "Service" => check_service(object, findings),
        "PersistentVolumeClaim" => {
            check_finalizers("metadata", &object["metadata"], findings);
            check_access_modes("spec", spec, findings);
        }
        "Secret" | "ConfigMap" | "Namespace" => {
            check_finalizers("metadata", &object["metadata"], findings)
        }
        "StatefulSet" => {
            for (path, claim) in
                each("spec", "volumeClaimTemplates", spec["volumeClaimTemplates"].items())
            {
                check_finalizers(&format!("{path}.metadata"), &claim["metadata"], findings);
                check_access_modes(&format!("{path}.spec"), &claim["spec"], findings);
            }
        }
        "HorizontalPodAutoscaler" => {
            for (direction, rules) in spec["behavior"].entries() {
                if rules["selectPolicy"] == "Disabled" {
                    let reason = "the autoscaler scales in both directions. Limit it with minReplicas and maxReplicas";
                    findings.refuse(&format!("spec.behavior.{direction}.selectPolicy"), reason);
                }
            }
        }
        _ => {}
    }
    let template = template_of(object);
    if let Some(workload) = Manifest::parse(object, template) {
        let path = format!("{}spec", template_field(object["kind"].text()));
        check_containers(&path, &workload.template.spec, findings);
        check_volumes(&path, &workload.template.spec, findings);
        check_node_affinity(&path, &workload.template.spec, findings);
        check_network(&path, &template["spec"], findings);
        let mut maps = [&workload.metadata, &workload.template.metadata]
            .into_iter()
            .flat_map(|metadata| [&metadata.labels, &metadata.annotations]);
        if maps.any(|map| map[PREFER_LABEL] == "local" || map[PREFER_LABEL] == "zone") {
            let reason =
                "the Service chooses the pods. Set its trafficDistribution, or use a hostPort";
            findings.refuse(&format!("metadata.annotations[{PREFER_LABEL}]"), reason);
        }
    }
}

fn check_access_modes(path: &str, claim: &Value, findings: &mut Findings) {
    if claim["accessModes"].items().iter().any(|mode| mode == "ReadWriteOncePod") {
        let reason = "ReadWriteOncePod is not enforced: all pods that mount the claim could write to it. Use ReadWriteOnce, with one replica and the strategy Recreate or a StatefulSet";
        findings.refuse(&format!("{path}.accessModes"), reason);
    }
}

/// Warns of the changes that replace the pods of a StatefulSet although its strategy is `OnDelete`.
pub(super) fn check_rollout(object: &Value, before: &Value, findings: &mut Findings) {
    let is_changed =
        |field: &&str| template_of(object)["spec"][field] != template_of(before)["spec"][field];
    if object["kind"] == "StatefulSet" && object["spec"]["updateStrategy"]["type"] == "OnDelete" {
        for field in ["nodeName", "nodeSelector", "affinity"].into_iter().filter(is_changed) {
            let text = "a pod whose node no longer matches moves without waiting for its deletion";
            findings.note(&format!("spec.template.spec.{field}"), text);
        }
    }
}

fn check_service(service: &Value, findings: &mut Findings) {
    let spec = &service["spec"];
    if spec["sessionAffinity"] != "None"
        && spec["clusterIP"] != "None"
        && spec["type"] != "ExternalName"
    {
        let reason = "the connections of one client would reach different pods. Set None, and use a headless Service or keep sessions outside the pods";
        findings.refuse("spec.sessionAffinity", reason);
    }
    let mut port_names = BTreeSet::new();
    for (path, port) in each("spec", "ports", spec["ports"].items()) {
        if port["name"].as_str().is_some_and(|name| !port_names.insert(name)) {
            findings.refuse(&format!("{path}.name"), "another port has this name. Rename one");
        }
        if port["targetPort"].text().parse::<u16>().is_ok() {
            let reason =
                "a string is the name of a container's port. Remove the quotes from a number";
            findings.refuse(&format!("{path}.targetPort"), reason);
        }
    }
    if spec["ipFamilies"][0] == "IPv6" {
        findings.refuse("spec.ipFamilies", "pods have only IPv4. List that first");
    }
    for label in HASH_LABELS.into_iter().chain([POD_INDEX]) {
        if spec["selector"][label].is_set() {
            let reason = "it would select no pod. Use the labels of a pod template, or statefulset.kubernetes.io/pod-name";
            findings.refuse(&format!("spec.selector[{label}]"), reason);
        }
    }
    for (key, value) in service["metadata"]["annotations"].entries() {
        if spec["type"] == "LoadBalancer" && restricts_clients(key, value.text()) {
            let reason = "the port would be open to every client that reaches a node. Use the type ClusterIP, or remove this and use a firewall";
            findings.refuse(&format!("metadata.annotations[{key}]"), reason);
        }
    }
}

/// Whether an annotation asks a cloud for a private load balancer. Each cloud has its own spelling.
fn restricts_clients(key: &str, value: &str) -> bool {
    match value.to_lowercase().as_str() {
        _ if !key.contains("load-balancer") => false,
        "" | "false" => false,
        "internal" => true,
        ranges if key.ends_with("source-ranges") => ranges != "0.0.0.0/0",
        _ => key.contains("internal") || key.ends_with("disable-public-network"),
    }
}

/// A claim that is in use is protected without its finalizer.
fn check_finalizers(path: &str, metadata: &Value, findings: &mut Findings) {
    if metadata["finalizers"].items().iter().any(|name| name != "kubernetes.io/pvc-protection") {
        let reason =
            "they would not protect the data from a deletion. Remove them, and keep a backup";
        findings.refuse(&format!("{path}.finalizers"), reason);
    }
}

fn check_containers(path: &str, pod: &PodSpec, findings: &mut Findings) {
    for (path, container) in each(path, "containers", &pod.containers) {
        if container.restart_policy == "Always" && pod.restart_policy != "Always" {
            let reason =
                "the pod's restartPolicy would decide instead. Move a sidecar to initContainers";
            findings.refuse(&format!("{path}.restartPolicy"), reason);
        }
    }
}

fn check_volumes(path: &str, pod: &PodSpec, findings: &mut Findings) {
    for (path, volume) in each(path, "volumes", &pod.volumes) {
        let mounts = pod.mounts_of(&volume.name);
        let propagates =
            mounts.iter().any(|mount| mount.mount_propagation.as_deref() == Some("Bidirectional"));
        if propagates && volume.host_path.is_none() {
            let reason = "other containers would not see what is mounted in it. Use a hostPath for Bidirectional propagation";
            findings.refuse(&path, reason);
        }
        if volume.host_path.as_ref().is_some_and(|host| host.r#type == "FileOrCreate") {
            let reason = "the file would not be created. Create it on the nodes, and use File";
            findings.refuse(&format!("{path}.hostPath.type"), reason);
        }
    }
}

fn check_node_affinity(path: &str, pod: &PodSpec, findings: &mut Findings) {
    let field =
        "affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms";
    let terms = &pod.affinity.node_affinity.required.node_selector_terms;
    for (path, term) in each(path, field, terms) {
        if term.match_expressions.is_empty() && term.match_fields.is_empty() {
            let reason = "an empty term would select every node instead of none. Add an expression, or remove the affinity";
            findings.refuse(&path, reason);
        }
        for expression in term.match_expressions.iter().chain(&term.match_fields) {
            let needs_values = !matches!(expression.operator.as_str(), "Exists" | "DoesNotExist");
            if needs_values == expression.values.is_empty() {
                let reason = "it would select the wrong nodes. Give values to In and NotIn, and none to Exists and DoesNotExist";
                findings.refuse(&path, reason);
            }
        }
    }
}

fn check_network(path: &str, pod: &Value, findings: &mut Findings) {
    let is_on_host = pod["hostNetwork"] == true;
    if is_on_host && pod["dnsPolicy"] == "ClusterFirstWithHostNet" {
        let reason = "a pod on the host's network cannot resolve or reach Services. Use hostPort, or the policy Default if it needs none";
        findings.refuse(&format!("{path}.dnsPolicy"), reason);
    }
    let containers =
        ["containers", "initContainers"].map(|field| each(path, field, pod[field].items()));
    for (path, container) in containers.into_iter().flatten() {
        for field in [
            "startupProbe",
            "readinessProbe",
            "livenessProbe",
            "lifecycle.postStart",
            "lifecycle.preStop",
        ] {
            for (action, request) in
                field.split('.').fold(container, |value, name| &value[name]).entries()
            {
                let is_own =
                    is_on_host && matches!(request["host"].text(), "localhost" | "127.0.0.1");
                if request["host"].is_set() && !is_own {
                    let reason =
                        "the request would go to the pod itself. Omit the host, or use exec";
                    findings.refuse(&format!("{path}.{field}.{action}.host"), reason);
                }
            }
        }
    }
}
