//! Renders the cluster as a Docker swarm: `/swarm` and the `Swarm` section of `/info`.
//!
//! There is no Raft, dispatcher or CA. Their settings are reported as Swarm's defaults, or as last set, because clients
//! read them unconditionally and compare them with their desired values.

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use serde_json::{Value, json};
use shoal_core::desired::address_pools::{self, SubnetPools};
use shoal_model::io::answers::MemberInfo;
use shoal_model::rfc3339;

use crate::backend::{CLUSTER_NAME, ClusterInfo, INGRESS_REMOVED};

/// Number of finished tasks kept per slot; Swarm's default.
pub(crate) const TASK_HISTORY: u64 = 5;

/// In nanoseconds.
const SECOND: u64 = 1_000_000_000;

/// The Cluster object, without join tokens.
pub(crate) fn cluster(view: &ClusterInfo) -> Value {
    let mut spec = spec(view);
    let pools = SubnetPools::of_cluster(&spec);
    if let Some(spec) = spec.as_object_mut() {
        spec.shift_remove(address_pools::KEY);
        spec.shift_remove(INGRESS_REMOVED);
        spec.shift_remove(CLUSTER_NAME);
    }
    let (ranges, size) = SubnetPools::to_api_fields(pools.as_ref());
    json!({
        "ID": view.id.to_string(),
        "Version": { "Index": view.version },
        "CreatedAt": rfc3339::from_wall(view.created),
        "UpdatedAt": rfc3339::from_wall(view.updated),
        "Spec": spec,
        "TLSInfo": { "TrustRoot": "", "CertIssuerSubject": "", "CertIssuerPublicKey": "" },
        "RootRotationInProgress": false,
        "DefaultAddrPool": ranges,
        "SubnetSize": size,
        "DataPathPort": 4789,
    })
}

pub(crate) fn set_autolock(cluster: &mut Value, is_locked: bool) {
    cluster["Spec"]["EncryptionConfig"] = json!({ "AutoLockManagers": is_locked });
}

/// The complete spec: the stored values merged over the defaults.
fn spec(view: &ClusterInfo) -> Value {
    let mut spec = default_spec();
    merge(&mut spec, view.spec.as_ref().unwrap_or(&Value::Null));
    spec
}

/// The spec after a partial update. As in Swarm, zero and empty values leave a field unchanged.
pub(crate) fn updated_spec(view: &ClusterInfo, given: &Value) -> Value {
    let mut spec = spec(view);
    merge(&mut spec, given);
    spec
}

fn merge(spec: &mut Value, given: &Value) {
    let (Some(spec), Some(given)) = (spec.as_object_mut(), given.as_object()) else { return };
    for (key, value) in given {
        // Zero is a meaningful value for these fields.
        let zero_is_value =
            matches!(key.as_str(), "TaskHistoryRetentionLimit" | "KeepOldSnapshots");
        let is_unset = match value {
            Value::Null => true,
            Value::Number(number) => number.as_f64() == Some(0.0) && !zero_is_value,
            Value::String(text) => text.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Array(_) | Value::Bool(_) => false,
        };
        if is_unset {
            continue;
        }
        match spec.get_mut(key) {
            Some(current) if current.is_object() && key != "Labels" => merge(current, value),
            _ => drop(spec.insert(key.clone(), value.clone())),
        }
    }
}

fn default_spec() -> Value {
    json!({
        "Name": "default",
        "Labels": {},
        "Orchestration": { "TaskHistoryRetentionLimit": TASK_HISTORY },
        "Raft": {
            "SnapshotInterval": 10_000,
            "KeepOldSnapshots": 0,
            "LogEntriesForSlowFollowers": 500,
            "ElectionTick": 10,
            "HeartbeatTick": 1,
        },
        "Dispatcher": { "HeartbeatPeriod": 5 * SECOND },
        "CAConfig": { "NodeCertExpiry": 90 * 24 * 3600 * SECOND },
        "TaskDefaults": {},
        "EncryptionConfig": { "AutoLockManagers": false },
    })
}

/// The kind of client that queries a pristine node's swarm state. The docker CLI needs the node id to resolve `self`.
/// Other clients, such as Ansible, take any id to mean that the node is in a swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClientKind {
    CommandLine,
    Sdk,
}

impl ClientKind {
    pub(crate) fn from_headers(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        if agent.is_some_and(|agent| agent.starts_with("Docker-Client/")) {
            Self::CommandLine
        } else {
            Self::Sdk
        }
    }
}

/// The `Swarm` section of `/info`. `stack deploy` needs `ControlAvailable`, and `Nodes` is the number of rows in
/// `docker node ls`. A pristine node reports `inactive`, but still accepts every command.
pub(crate) fn swarm_info(view: &ClusterInfo, members: &[MemberInfo], client: ClientKind) -> Value {
    let managers: Vec<Value> = members
        .iter()
        .filter(|member| member.state.holds_claims() && member.pool.is_none())
        .map(|member| json!({ "NodeID": member.id.to_string(), "Addr": member.addr }))
        .collect();
    json!({
        "NodeID": if view.pristine && client == ClientKind::Sdk { String::new() } else { view.me.to_string() },
        "NodeAddr": crate::responses::node_json::host_part(&view.my_addr),
        "LocalNodeState": if view.pristine { "inactive" } else { "active" },
        "ControlAvailable": !members.iter().any(|member| member.is_me && member.pool.is_some()),
        "Error": "",
        "RemoteManagers": managers,
        "Nodes": members.len(),
        "Managers": members.iter().filter(|member| member.pool.is_none()).count(),
        "Cluster": cluster(view),
    })
}
