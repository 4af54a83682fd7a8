//! Documents: objects that an API other than Docker's stores in the cluster.
//!
//! The core reads no document's text, except for a Namespace's labels and one field of a ServiceAccount. It uses the keys,
//! which tasks get as files and variables, and the definition, which states the object's effect in the core's own terms.
//! Documents and services refer to documents by name, and references are resolved when they are used, so the order of their
//! arrival does not matter.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use membership::clock::Stamp;
use membership::id::NetworkId;
use membership::record::{MAX_BODY_BYTES, Record};
use membership::time::Millis;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use super::disruption::Budget;
use super::files::RedactedBytes;
use super::network_policy::NetworkPolicy;
use super::scale::{AutoscaleSpec, Metric};
use super::schema::StringMap;
use super::{Mode, ServiceSpec};
use crate::record_keys;
use crate::slot::Protocol;

/// The network label that names a DNS domain whose queries are never forwarded. The id of such a network is derived from its
/// name, so that several nodes can create it at the same time.
pub const DOMAIN_LABEL: &str = "shoal.domain";

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub text: String,
    pub keys: BTreeMap<String, Vec<u8>>,
}

impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} keys", self.keys.len())
    }
}

impl Versioned for Content {
    const TAG: u8 = b'D';
    const VERSION: u8 = 1;
    /// Leaves room in a record for the name and the encryption.
    const LIMIT: usize = MAX_BODY_BYTES - 4 * 1024;
}

/// An encoded [`Content`]. The daemon encrypts a secret one under the document's name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredContent {
    pub bytes: RedactedBytes,
    pub is_encrypted: bool,
}

impl Content {
    /// # Errors
    /// The content exceeds the size limit.
    pub fn encode(&self) -> Result<Vec<u8>, String> {
        wire::encode(self).map_err(|_| format!("it is larger than {} bytes", Self::LIMIT))
    }

    /// # Errors
    /// The bytes are damaged, or were written by a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        wire::decode(bytes).map_err(|error| error.to_string())
    }
}

/// The body of a document's record.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentBody {
    pub name: String,
    /// Random. It tells a document from an earlier one of the same name.
    pub id: u128,
    pub created: Stamp,
    /// A [`Definition`] as JSON, so that it can gain fields. `null` if there is none.
    pub definition: String,
    pub is_encrypted: bool,
    pub content: Vec<u8>,
}

impl Versioned for DocumentBody {
    const TAG: u8 = b'O';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_BODY_BYTES;
}

impl std::fmt::Debug for DocumentBody {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "document {}", self.name)
    }
}

impl DocumentBody {
    /// Returns `None` for the record of anything but a document.
    pub fn decode(record: &Record) -> Option<Self> {
        let body: Self = wire::decode(record.body.as_deref()?).ok()?;
        (record.key == record_keys::document(&body.name)).then_some(body)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Definition {
    /// Marks a binding of a role as active. The API evaluates its text.
    Binding,
    Endpoint(Endpoint),
    Routes(Routes),
    Autoscaler(Autoscaler),
    Budget(Budget),
    NetworkPolicy(NetworkPolicy),
}

/// A DNS name, a virtual IP and ports in front of the tasks that a selector matches. It reaches them on a network that they
/// already have, so a change restarts no task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    pub network: NetworkId,
    /// In lower case. A single task is `HOSTNAME.NAME`.
    pub name: String,
    /// The labels that a service must have. An empty selector matches nothing.
    pub selector: StringMap,
    /// Selects only the task with this hostname.
    pub hostname: Option<String>,
    /// The name resolves to the tasks' addresses instead of a virtual IP.
    pub is_headless: bool,
    /// The core chooses it.
    pub address: Option<Ipv4Addr>,
    /// The name is an alias of this other name.
    pub alias_of: Option<String>,
    pub includes_unready: bool,
    /// Connections go to the tasks in the client's zone, as long as one is ready.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub prefers_zone: bool,
    pub ports: Vec<EndpointPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointPort {
    /// The name in SRV records and routes.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub target: Target,
    /// A port on every node. The core replaces 0 with a free one.
    pub published: Option<u16>,
    /// Also publishes `port` itself, for as long as nothing else does.
    pub publishes_port: bool,
}

/// A port of the selected tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Target {
    Number(u16),
    /// The service label whose value is the number.
    Label(String),
}

impl Endpoint {
    pub fn has_virtual_ip(&self) -> bool {
        !self.is_headless && self.alias_of.is_none()
    }

    /// Whether a route can lead to the port with this name or number.
    pub fn has_tcp_port(&self, wanted: &str) -> bool {
        let mut ports = self.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        self.alias_of.is_none()
            && ports.any(|port| port.name == wanted || port.port.to_string() == wanted)
    }

    pub fn selects(&self, labels: &StringMap) -> bool {
        !self.selector.is_empty()
            && self.selector.iter().all(|(name, value)| labels.get(name) == Some(value))
    }
}

impl EndpointPort {
    /// The ports that it asks for on every node.
    pub fn node_ports(&self) -> impl Iterator<Item = u16> {
        self.published.into_iter().chain(self.publishes_port.then_some(self.port))
    }
}

impl Target {
    pub fn resolve(&self, labels: &StringMap) -> Option<u16> {
        match self {
            Self::Number(port) => Some(*port),
            Self::Label(name) => labels.get(name)?.parse().ok(),
        }
    }
}

/// HTTP routes to endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Routes {
    /// Routers and middlewares, as in [`super::routes`].
    pub labels: StringMap,
    /// By router.
    pub targets: BTreeMap<String, RouteTarget>,
    /// By host name, which may begin with `*.`: the document with the keys `tls.crt` and `tls.key`.
    pub certificates: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTarget {
    /// The document that defines the endpoint.
    pub endpoint: String,
    /// The name or the number of one of its ports.
    pub port: String,
}

/// Autoscaling of a service, apart from its spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Autoscaler {
    pub service: String,
    pub min: u32,
    pub max: u32,
    /// Scales by memory instead of CPU.
    pub by_memory: bool,
    pub target: TargetLoad,
    pub scale_down_delay: Millis,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetLoad {
    /// Of a replica's reservation, or else of one core or 2 GiB.
    Percent(u64),
    /// In the unit of the [`Metric`].
    Absolute(u64),
}

impl Autoscaler {
    /// Autoscales the spec, unless it cannot have that many replicas.
    pub fn apply(&self, spec: &mut ServiceSpec) {
        let (metric, reserved, default) = if self.by_memory {
            (Metric::Memory, spec.reservation.memory_bytes >> 10, 2 << 20)
        } else {
            (Metric::Cpu, spec.reservation.cpu_milli, 1_000)
        };
        let target_load = match self.target {
            TargetLoad::Percent(percent) => {
                percent.saturating_mul(if reserved > 0 { reserved } else { default }) / 100
            }
            TargetLoad::Absolute(load) => load,
        };
        let limit = spec.submitted.task_template.resources.limits.nano_cpus / 1_000_000;
        let declared = spec.scale.replace(AutoscaleSpec {
            min: self.min.max(1),
            max: self.max.max(self.min).max(1),
            scales_to_zero: false,
            metric,
            target_load: target_load.clamp(1, u32::MAX.into()),
            limit: u64::try_from(limit).ok().filter(|limit| *limit > 0 && !self.by_memory),
            scale_down_delay: self.scale_down_delay,
            warmup: None,
        });
        if spec.mode != Mode::Replicated || spec.check_single_writer().is_err() {
            spec.scale = declared;
        }
    }
}
