//! The responses about the cluster, its members, usage and volumes.

use std::collections::BTreeMap;

use membership::member::Resources;
use serde_json::Value;

use super::{HostLoad, MaintenancePage, Problem};

/// The steps that remain before a reboot or restart is safe. The key is required, because an empty list means "safe".
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct PendingSteps {
    pub pending: Vec<String>,
    /// Describes the members of groups that stay on a drained host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Says where a replaced member of a group starts, and where its old data is kept.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ReplacedMember {
    pub notes: Vec<String>,
}

responses! {
    pub struct Status {
        pub cluster: Cluster,
        pub node: LocalNode,
        pub members: Vec<Member>,
        pub services: ServiceTotals,
        pub conflicts: Vec<Conflict>,
        pub conflict_copies: Option<ConflictCopyTotals>,
        pub volume_problems: Vec<String>,
        /// What the failovers of the last day have lost. These are no current problems.
        pub lost_writes: Vec<String>,
        pub certificates: Vec<Certificate>,
        /// Sorted by kind.
        pub outages: Vec<Outage>,
        pub warnings: Vec<String>,
        /// The stacks that show a maintenance page. That is intended, and so no warning.
        pub maintenance: Vec<MaintenancePage>,
        /// Advice that is no problem.
        pub hint: Option<String>,
        /// The messages above, each with its kind.
        pub problems: Vec<Problem>,
    }

    pub struct Cluster {
        pub id: String,
        pub name: Option<String>,
        pub created: String,
    }

    pub struct LocalNode {
        pub id: String,
        pub name: String,
        pub addr: String,
        pub shoal_version: String,
        pub started: String,
        pub data_dir: String,
        pub profile: String,
        pub runtime: String,
        pub engine: Engine,
        pub engine_version: String,
        pub cpus: u64,
        pub memory_bytes: u64,
        pub failover_suspension: Option<FailoverSuspension>,
    }

    pub struct Engine {
        /// `ok` or `unavailable`. Only the latter has the other keys.
        pub state: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub since: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reason: Option<String>,
    }

    pub struct FailoverSuspension {
        pub reason: String,
        pub at_most_ms: u64,
        pub since: String,
    }

    /// The optional values are unknown until the member has published them.
    pub struct Member {
        pub id: String,
        pub name: String,
        pub is_me: bool,
        pub state: String,
        pub reason: String,
        pub since: String,
        pub addr: String,
        pub role: String,
        /// Set for a restricted host.
        pub pool: Option<String>,
        pub availability: String,
        pub labels: BTreeMap<String, String>,
        pub replicas: u32,
        pub zone: Option<String>,
        pub host_labels: Option<BTreeMap<String, String>>,
        pub runtime: Option<String>,
        pub engine_version: Option<String>,
        pub shoal_version: Option<String>,
        pub protocol_version: Option<u16>,
        pub placement_version: Option<u16>,
        pub platform: Option<String>,
        pub started: Option<String>,
        pub capacity: Option<Resources>,
        pub reserved: Option<Resources>,
        pub engine: Option<Engine>,
        pub leaving: bool,
        pub initial_sync: bool,
    }

    /// The responding node's path to a member.
    pub struct MemberPath {
        pub id: String,
        pub name: String,
        /// `self`, `direct`, `relayed` or `none`.
        pub path: String,
        pub relay: Option<String>,
        pub nat: bool,
        pub addr: String,
        /// The source address of the member's packets.
        pub observed: Option<String>,
        pub round_trip_us: Option<u64>,
    }

    pub struct ServiceTotals {
        pub count: usize,
        pub running: u64,
        pub desired: u64,
        pub shadowed: Vec<ShadowedService>,
    }

    pub struct ShadowedService {
        pub id: String,
        pub name: String,
        pub shadowed_by: String,
    }

    pub struct Conflict {
        pub id: String,
        pub text: String,
        pub service: Option<String>,
        pub writer: String,
        pub when: String,
        pub body: Option<Value>,
        pub conflict_copy: bool,
    }

    pub struct ConflictCopyTotals {
        pub count: usize,
        pub bytes: u64,
        pub text: String,
    }

    pub struct Certificate {
        pub name: String,
        pub expires: Option<String>,
        pub ordered_by: Option<String>,
        pub in_progress: bool,
        pub error: Option<String>,
    }

    pub struct Outage {
        pub kind: String,
        pub subject: String,
        pub text: String,
    }

    pub struct JoinToken {
        pub token: String,
        /// The address to join through.
        pub join: String,
        /// The lifetime of a single-use token.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub minutes: Option<u64>,
        /// With the join token: this node's settings that a new member should get too.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub settings: Option<BTreeMap<String, String>>,
        /// With the join token: the interface or the range that this node advertises. It is not among the `settings`, because a
        /// new host may lack it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub advertise: Option<String>,
    }

    pub struct Provisioning {
        pub provisioner: Option<String>,
        pub range: Option<String>,
        pub error: Option<String>,
        pub hosts: Vec<ProvisionedHost>,
    }

    pub struct ProvisionedHost {
        pub name: String,
        pub state: String,
        pub since: String,
        pub reason: String,
    }

    pub struct Load {
        pub hosts: Vec<NamedLoad>,
        pub unresponsive: Vec<UnresponsiveHost>,
    }

    pub struct NamedLoad {
        pub name: Option<String>,
        pub load: HostLoad,
    }

    pub struct UnresponsiveHost {
        pub name: Option<String>,
        pub reason: String,
    }

    pub struct Volume {
        pub name: String,
        /// The writer.
        pub host: String,
        pub since: String,
        pub bytes: Option<u64>,
        /// The configured size of a sized volume.
        pub size_bytes: Option<u64>,
        pub services: Vec<String>,
        /// The service whose host the others follow. `None` if none has a replica.
        pub owner: Option<String>,
        pub problem: Option<String>,
        /// Why no standby copy could take over, although the volume should have one.
        pub unprotected: Option<String>,
        /// It has no standby copy because the cluster has never had a second host, which is no outage.
        pub awaits_second_host: bool,
        /// How the latest round found the changes: `scan` or `snapshots`.
        pub method: Option<String>,
        /// How long that round froze the containers.
        pub freeze_ms: Option<u64>,
        pub copies: Vec<StandbyCopy>,
    }

    pub struct StandbyCopy {
        pub host: String,
        /// Like `status`, in a fixed wording for scripts.
        pub state: String,
        pub status: Option<String>,
        pub healthy: bool,
        pub behind_ms: Option<u64>,
        /// Like `behind_ms`, but also for a valid copy that is not in sync.
        pub age_ms: Option<u64>,
        pub verified_ms: Option<u64>,
        /// How often the scrub has found a difference, since shoal started on that host.
        pub mismatches: u64,
    }

    pub struct ConflictCopy {
        pub id: String,
        pub name: String,
        pub volume: String,
        pub host: String,
        pub host_reachable: bool,
        pub bytes: Option<u64>,
        pub created: String,
        pub expires: Option<String>,
        pub removing: bool,
        /// No reachable host has the volume's data or an in-sync copy.
        pub needed: bool,
        /// It has only the files that differed, and cannot be promoted.
        pub partial: bool,
    }
}
