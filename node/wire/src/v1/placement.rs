//! The request for a what-if plan, the plan, and explanations of the current placement.

use std::collections::BTreeMap;

use membership::member::Resources;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The hypothetical changes of a plan. Nodes and services are given by name, id or id prefix.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PlanRequest {
    pub kill: Vec<String>,
    pub kill_zones: Vec<String>,
    pub drain: Vec<String>,
    pub pause: Vec<String>,
    pub activate: Vec<String>,
    pub add: Vec<AddedHosts>,
    pub add_labels: Vec<NodeLabel>,
    pub remove_labels: Vec<NodeLabel>,
    pub scale: BTreeMap<String, u64>,
    /// A multiple of the current load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<f64>,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AddedHosts {
    pub count: Option<usize>,
    pub like: Option<String>,
    pub zone: Option<String>,
    pub cpu_milli: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeLabel {
    pub node: String,
    pub key: String,
    #[serde(default)]
    pub value: String,
}

responses! {
    /// A reference to a node or a service.
    pub struct Named {
        pub id: String,
        pub name: String,
    }

    pub struct Change<T> {
        pub before: T,
        pub after: T,
    }

    /// A value now, after the immediate moves, and after rebalancing.
    pub struct Stages<T> {
        pub before: T,
        pub after: T,
        pub end: T,
    }

    pub struct Plan {
        pub assumptions: String,
        pub summary: String,
        pub fully_placed: bool,
        pub time: String,
        pub computed_by: Named,
        pub counts: PlanCounts,
        pub quorum: Quorum,
        pub services: Vec<ServicePlan>,
        pub hosts: Vec<HostPlan>,
        pub notes: Vec<String>,
    }

    pub struct PlanCounts {
        pub failed_over: usize,
        pub handed_over: usize,
        pub restarted: usize,
        pub started: usize,
        pub stopped: usize,
        pub rebalanced: usize,
        pub pending: usize,
        pub pending_already: usize,
    }

    pub struct Quorum {
        pub alive: usize,
        pub all: usize,
    }

    pub struct ServicePlan {
        pub id: String,
        pub name: String,
        pub global: bool,
        pub desired: Change<u64>,
        pub running: Change<u64>,
        pub moves: Vec<Move>,
        pub stops: Vec<Stop>,
        pub pending: Vec<PendingReplica>,
        pub rebalancing: Vec<Move>,
        pub spread: Stages<Spread>,
        pub remarks: Vec<String>,
    }

    pub struct Move {
        pub replica: String,
        /// A number, or the node's id for a global service. Every `slot` has this form.
        pub slot: Value,
        pub kind: String,
        pub from: Option<Named>,
        pub to: Named,
        pub next_candidates: Vec<Named>,
    }

    pub struct Stop {
        pub replica: String,
        pub slot: Value,
        pub node: Named,
        pub reason: String,
    }

    pub struct PendingReplica {
        pub replica: String,
        pub slot: Value,
        pub stays_on: Option<Named>,
        pub already: bool,
        pub reason: String,
    }

    /// Replica counts per host and per zone.
    pub struct Spread {
        pub hosts: Vec<HostReplicas>,
        pub zones: BTreeMap<String, u32>,
    }

    pub struct HostReplicas {
        pub id: String,
        pub name: String,
        pub replicas: u32,
    }

    pub struct HostPlan {
        pub id: String,
        pub name: String,
        pub zone: String,
        /// `before` is `None` for a host that the plan adds.
        pub state: Change<Option<String>>,
        pub capacity: Resources,
        pub reserved: Stages<Resources>,
        pub replicas: Stages<u32>,
        pub nearly_full: bool,
    }

    pub struct ServiceExplanation {
        pub service: Named,
        pub time: String,
        pub count: Option<ScalingDecision>,
        /// For a scheduled job: its next and last run.
        pub schedule: Option<String>,
        /// The predeploy job or the canary that the service's tasks are waiting for.
        pub update: Option<String>,
        /// May exceed the length of `slots`, which is limited.
        pub total_slots: usize,
        pub slots: Vec<SlotSummary>,
    }

    pub struct ScalingDecision {
        pub text: String,
        pub since: Option<String>,
    }

    pub struct SlotSummary {
        pub replica: String,
        pub slot: Value,
        pub outcome: String,
        pub text: String,
        pub to: Option<Named>,
        /// The winning claim, if its node is not down.
        pub holder: Option<Claim>,
        pub preferred_node: Option<Named>,
    }

    pub struct ReplicaExplanation {
        #[serde(flatten)]
        pub summary: SlotSummary,
        pub service: Named,
        pub time: String,
        pub computed_by: Named,
        pub holders: Vec<Claim>,
        pub hosts: Vec<Candidate>,
        pub task: Option<Task>,
        pub caveats: Vec<String>,
    }

    pub struct Claim {
        pub node: Named,
        pub live: bool,
        pub epoch: u64,
        pub phase: String,
        pub failures: u32,
        pub task: String,
        pub created: String,
        pub since: String,
        pub error: Option<String>,
 /// The stable name of the error.
 pub kind: Option<String>,
    }

    pub struct Task {
        pub id: String,
        pub state: String,
        pub since: String,
        pub node: Option<Named>,
        pub error: Option<String>,
 /// The stable name of the error.
 pub kind: Option<String>,
    }

    /// A host's rank for a slot. The keys after `reason` are null for a global service.
    pub struct Candidate {
        pub node: Named,
        pub zone: String,
        pub is_holder: bool,
        pub rank: Option<u32>,
        pub refused: bool,
        pub reason: String,
        pub replicas: Option<u32>,
        pub zone_replicas: Option<u64>,
        pub weight: Option<u32>,
        pub tasks: Option<u64>,
        pub cpu_percent: Option<u64>,
        pub memory_percent: Option<u64>,
        pub above_fair_share: Option<bool>,
        pub tiebreak: Option<u32>,
    }
}
