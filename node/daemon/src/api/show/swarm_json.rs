//! The cluster as Docker's API shows a swarm: `/swarm` and the `Swarm` part of `/info`.
//!
//! There is no raft, no dispatcher and no certificate authority. Their settings are shown as Swarm's own defaults, or as
//! somebody set them, because clients read them without looking and compare them with what they want.

use axum::http::HeaderMap;
use axum::http::header::USER_AGENT;
use node::desired::pools::{self, Pools};
use node::io::answers::MemberInfo;
use serde_json::{Value, json};

use crate::api::backend::{ClusterInfo, INGRESS_REMOVED};
use crate::api::show::rfc3339;

/// How many ended tasks are kept for each slot, as Swarm's default has it.
pub(crate) const TASK_HISTORY: u64 = 5;

/// In nanoseconds.
const SECOND: u64 = 1_000_000_000;

/// The Cluster object, without join tokens.
pub(crate) fn cluster(view: &ClusterInfo) -> Value {
    let mut spec = spec(view);
    let pools = Pools::of_cluster(&spec);
    if let Some(spec) = spec.as_object_mut() {
        spec.shift_remove(pools::KEY);
        spec.shift_remove(INGRESS_REMOVED);
    }
    let (ranges, size) = Pools::shown(pools.as_ref());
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

/// The whole spec: what is stored, over the defaults.
fn spec(view: &ClusterInfo) -> Value {
    let mut spec = default_spec();
    put_over(&mut spec, view.spec.as_ref().unwrap_or(&Value::Null));
    spec
}

/// The spec after an update that may name a part of it. As in Swarm what is zero or empty says nothing.
pub(crate) fn changed(view: &ClusterInfo, given: &Value) -> Value {
    let mut spec = spec(view);
    put_over(&mut spec, given);
    spec
}

fn put_over(spec: &mut Value, given: &Value) {
    let (Some(spec), Some(given)) = (spec.as_object_mut(), given.as_object()) else { return };
    for (key, value) in given {
        // Of these zero is a number like any other.
        let counts = matches!(key.as_str(), "TaskHistoryRetentionLimit" | "KeepOldSnapshots");
        let says_nothing = match value {
            Value::Null => true,
            Value::Number(number) => number.as_f64() == Some(0.0) && !counts,
            Value::String(text) => text.is_empty(),
            Value::Object(map) => map.is_empty(),
            Value::Array(_) | Value::Bool(_) => false,
        };
        if says_nothing {
            continue;
        }
        match spec.get_mut(key) {
            Some(there) if there.is_object() && key != "Labels" => put_over(there, value),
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

/// Who asks an untouched node about its swarm. The docker command line finds there what `self` stands for; others, Ansible
/// among them, take any id for a sign that the node is in a swarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Asks {
    CommandLine,
    Sdk,
}

impl Asks {
    pub(crate) fn who(headers: &HeaderMap) -> Self {
        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        if agent.is_some_and(|agent| agent.starts_with("Docker-Client/")) {
            Self::CommandLine
        } else {
            Self::Sdk
        }
    }
}

/// What stands under `Swarm` in `/info`. `stack deploy` needs `ControlAvailable`, and `Nodes` is the
/// number of rows of `docker node ls`. An untouched node is `inactive`, and takes every command nevertheless.
pub(crate) fn swarm_info(view: &ClusterInfo, members: &[MemberInfo], asks: Asks) -> Value {
    let managers: Vec<Value> = members
        .iter()
        .filter(|member| member.state.holds_claims())
        .map(|member| json!({ "NodeID": member.id.to_string(), "Addr": member.addr }))
        .collect();
    json!({
        "NodeID": if view.untouched && asks == Asks::Sdk { String::new() } else { view.me.to_string() },
        "NodeAddr": crate::api::show::node_json::host_part(&view.my_addr),
        "LocalNodeState": if view.untouched { "inactive" } else { "active" },
        "ControlAvailable": true,
        "Error": "",
        "RemoteManagers": managers,
        "Nodes": members.len(),
        "Managers": members.len(),
        "Cluster": cluster(view),
    })
}
