//! Renders a member as a Docker node.
//!
//! Every node but a restricted host is a manager, in that it accepts any command, and none is the leader. A role set by an operator is
//! reported and used for constraints, but does not restrict the node.

use membership::member::MemberState;
use serde_json::{Value, json};
use shoal_engine::{generic, hardware, plugins};
use shoal_model::io::answers::{Availability, MemberInfo};
use shoal_model::rfc3339;

pub(crate) fn node(view: &MemberInfo) -> Value {
    let mut node = json!({
        "ID": view.id.to_string(),
        "Version": { "Index": view.version },
        "CreatedAt": rfc3339::from_wall(view.created),
        "UpdatedAt": rfc3339::from_wall(view.updated),
        "Spec": {
            "Labels": view.labels,
            "Role": role(view),
            "Availability": availability(view.availability),
        },
        "Description": description(view),
        "Status": status(view),
        "ManagerStatus": {
            "Reachability": if view.state.holds_claims() { "reachable" } else { "unreachable" },
            "Addr": view.addr,
        },
    });
    if let (Some(pool), Some(fields)) = (&view.pool, node.as_object_mut()) {
        fields.remove("ManagerStatus");
        fields["Description"]["Engine"]["Labels"][shoal_model::spec::pool::POOL_LABEL] =
            json!(pool);
    }
    // Include the name only if it was set, so that writing the spec back changes nothing.
    if let Some(name) = &view.given_name {
        node["Spec"]["Name"] = json!(name);
    }
    node
}

fn status(view: &MemberInfo) -> Value {
    let mut out = json!({ "State": state(view.state), "Addr": host_part(&view.addr) });
    if !view.reason.is_empty() {
        out["Message"] = json!(view.reason);
    }
    out
}

/// Docker's states are ready, unknown, down and disconnected. Only `down` makes the CLI ignore tasks.
pub(crate) fn state(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive | MemberState::Draining => "ready",
        MemberState::Unstable => "unknown",
        MemberState::Down | MemberState::Left => "down",
    }
}

pub(crate) fn role(view: &MemberInfo) -> &str {
    if view.role.is_empty() { "manager" } else { &view.role }
}

pub(crate) fn availability(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

/// Strips the port: `10.0.0.1:7946` becomes `10.0.0.1`.
pub(crate) fn host_part(addr: &str) -> &str {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn description(view: &MemberInfo) -> Value {
    let Some(profile) = &view.profile else {
        return json!({
            "Hostname": view.name,
            "Platform": { "Architecture": "", "OS": "" },
            // Portainer adds these up and needs numbers on every node.
            "Resources": { "NanoCPUs": 0, "MemoryBytes": 0 },
            "Engine": { "EngineVersion": "", "Plugins": [] },
        });
    };
    let mut labels = profile.labels.clone();
    labels.remove(hardware::LABEL);
    // Management UIs iterate over the plugins without a null check.
    let plugins = plugins::to_json(labels.remove(plugins::LABEL).as_ref());
    let mut resources = json!({
        "NanoCPUs": profile.capacity.cpu_milli.saturating_mul(1_000_000),
        "MemoryBytes": profile.capacity.memory_bytes,
    });
    if let Some(label) = labels.remove(generic::LABEL) {
        resources["GenericResources"] = generic::to_json(&label).into();
    }
    let mut engine = json!({ "EngineVersion": profile.engine_version, "Plugins": plugins });
    if !labels.is_empty() {
        engine["Labels"] = json!(labels);
    }
    json!({
        "Hostname": view.name,
        "Platform": { "Architecture": profile.arch, "OS": profile.os },
        "Resources": resources,
        "Engine": engine,
    })
}

pub(crate) fn spec_with_availability(view: &MemberInfo, availability: Availability) -> Value {
    let mut spec = node(view)["Spec"].take();
    spec["Availability"] = json!(availability);
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_part_strips_port_and_brackets() {
        for (addr, host) in
            [("10.0.0.1:7946", "10.0.0.1"), ("[fd00::1]:7946", "fd00::1"), ("", ""), ("x", "x")]
        {
            assert_eq!(host_part(addr), host);
        }
    }
}
