//! The members of the cluster, as Nodes.

use std::collections::BTreeMap;

use membership::member::{EngineState, MemberState};
use serde_json::{Value, json};
use shoal_model::io::answers::{Availability, MemberInfo};

use super::{State, Workload, computed, condition};
use crate::failure::ApiFailure;
use crate::json::Json;
use crate::resources::Resource;
use crate::translate::misreads_empty_label;
use crate::{names, time};

/// The CPU and the memory that a node or a task uses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    pub cpu_milli: u64,
    pub memory_bytes: u64,
}

impl Usage {
    pub(super) fn to_json(self) -> Value {
        json!({ "cpu": format!("{}m", self.cpu_milli), "memory": format!("{}Ki", self.memory_bytes >> 10) })
    }
}

/// A restricted host runs no pods.
pub(super) fn members(state: &State) -> impl Iterator<Item = &MemberInfo> {
    state.members.iter().filter(|member| member.state != MemberState::Left && member.pool.is_none())
}

/// The labels that follow from a node's profile.
fn fixed_labels(member: &MemberInfo) -> BTreeMap<&'static str, &str> {
    let mut labels = BTreeMap::from([("kubernetes.io/hostname", member.name.as_str())]);
    if let Some(profile) = &member.profile {
        let arch = match profile.arch.as_str() {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        labels.extend([("kubernetes.io/os", profile.os.as_str()), ("kubernetes.io/arch", arch)]);
        if !profile.zone.is_empty() {
            labels.insert("topology.kubernetes.io/zone", &profile.zone);
        }
    }
    labels
}

pub(super) fn node(member: &MemberInfo) -> Value {
    let mut node = computed(
        "Node",
        ("", &member.name),
        &names::uid(member.id.0),
        member.version,
        member.created,
    );
    let fixed = fixed_labels(member);
    let profile = member.profile.as_ref();
    let shown = member.labels.iter().filter_map(|(key, value)| match value.as_str() {
        // Constraints take it for a missing label.
        "" => None,
        names::EMPTY_VALUE => Some((key, "")),
        value => Some((key, value)),
    });
    node["metadata"]["labels"] = shown.collect();
    node["metadata"]["labels"].append(json!(fixed));
    let has_engine = member.health.as_ref().is_none_or(|health| health.engine == EngineState::Ok);
    let mut ready =
        condition("Ready", member.state.holds_claims() && has_engine, None, member.since);
    ready["message"] = member.reason.as_str().into();
    let capacity = profile.map(|profile| {
        Usage { cpu_milli: profile.capacity.cpu_milli, memory_bytes: profile.capacity.memory_bytes }
            .to_json()
    });
    let address =
        profile.map(|profile| json!({ "type": "InternalIP", "address": profile.addr.ip() }));
    let info = profile.map(|profile| json!({
        "kubeletVersion": format!("shoal-{}", profile.shoal_version), "containerRuntimeVersion": format!("{}://{}", profile.runtime, profile.engine_version),
        "operatingSystem": profile.os, "architecture": fixed.get("kubernetes.io/arch"),
        // Members do not report these, but generated clients require them.
        "bootID": "", "machineID": "", "systemUUID": "", "kernelVersion": "", "osImage": "", "kubeProxyVersion": "",
    }));
    let addresses = Vec::from_iter(
        address.into_iter().chain([json!({ "type": "Hostname", "address": member.name })]),
    );
    node["spec"] =
        json!({ "unschedulable": (member.availability != Availability::Active).then_some(true) });
    node["status"] = json!({ "capacity": capacity, "allocatable": capacity, "conditions": [ready], "addresses": addresses, "nodeInfo": info });
    node
}

pub(super) fn metrics(member: &MemberInfo, state: &State) -> Option<Value> {
    let usage = state.node_usage.get(&member.id)?;
    let mut metrics = computed(
        "NodeMetrics",
        ("", &member.name),
        &names::uid(member.id.0),
        state.now.0,
        state.now,
    );
    metrics.append(
        json!({ "timestamp": time::format(state.now), "window": "1s", "usage": usage.to_json() }),
    );
    Some(metrics)
}

/// Returns Docker's `NodeSpec` for a changed Node.
///
/// # Errors
/// The change concerns a label that follows from the node's own settings, or an annotation, or it would drive away
/// the pods that select a new label.
pub fn node_spec(
    member: &MemberInfo,
    changed: &Value,
    workloads: &[Workload],
) -> Result<Value, ApiFailure> {
    let refuse = |path: &str, reason: &str| {
        Err(ApiFailure::invalid(
            Resource::known("Node"),
            &member.name,
            path,
            format!("Forbidden: {reason}"),
        ))
    };
    let mut labels = changed["metadata"]["labels"].clone();
    for (key, value) in fixed_labels(member) {
        if labels.take_field(key).is_none_or(|given| given != value) {
            return refuse(
                &format!("metadata.labels[{key}]"),
                "it follows from the node's own settings",
            );
        }
    }
    if labels["topology.kubernetes.io/zone"].is_set() {
        return refuse(
            "metadata.labels[topology.kubernetes.io/zone]",
            "set a zone with `shoal up --zone`",
        );
    }
    if changed["metadata"]["annotations"].is_set() {
        return refuse("metadata.annotations", "a node has only labels and unschedulable");
    }
    let is_new = |key: &str| member.labels.get(key).is_none_or(|old| old != names::EMPTY_VALUE);
    for (key, _) in labels.entries().filter(|(key, value)| **value == "" && is_new(key)) {
        let would_leave = |workload: &&Workload| {
            let placement = &workload.service.info.spec.fields().task_template.placement;
            misreads_empty_label(&workload.manifest.template.spec, &placement.constraints, key)
        };
        if let Some(workload) = workloads.iter().find(would_leave) {
            let reason = format!(
                "an earlier version stored {} {}/{} with a selector that would move its pods away from this label. First run `kubectl rollout restart` on it, or create it again",
                workload.stored.kind(),
                workload.namespace(),
                workload.name()
            );
            return refuse(&format!("metadata.labels[{key}]"), &reason);
        }
    }
    let labels = labels.object_at(&[]);
    labels
        .values_mut()
        .filter(|value| **value == "")
        .for_each(|value| *value = names::EMPTY_VALUE.into());
    for (hidden, _) in member.labels.iter().filter(|(_, value)| value.is_empty()) {
        labels.entry(hidden).or_insert("".into());
    }
    let availability = match (changed["spec"]["unschedulable"] == true, member.availability) {
        (false, _) => Availability::Active,
        (true, Availability::Active) => Availability::Pause,
        (true, unchanged) => unchanged,
    };
    Ok(
        json!({ "Name": member.given_name, "Role": member.role, "Labels": labels, "Availability": availability }),
    )
}
