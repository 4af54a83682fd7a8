//! A service's placement requirements.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use membership::id::{NodeId, ServiceId};
use membership::member::Resources;
use serde::{Deserialize, Serialize};

use crate::constraint::Constraint;
use crate::generic::Amounts;
use crate::host::Host;
use crate::refusal::Refusal;

/// The requirements and preferences of each replica of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    pub service: ServiceId,
    /// The reservation per replica. Zero reserves nothing in that dimension.
    pub resources: Resources,
    /// The generic resources that each replica reserves exclusively.
    pub generic: Amounts,
    /// A host must satisfy all of these.
    pub constraints: Vec<Constraint>,
    /// Labels to spread over before zones, in priority order. As in Swarm, each value gets the same number of replicas
    /// regardless of how many hosts have it.
    pub preferences: Vec<Preference>,
    pub max_per_node: Option<MaxPerNode>,
    /// Ports published in host mode, which allow only one replica per host.
    pub host_ports: BTreeSet<HostPort>,
    /// A host must match one of these. Empty allows all platforms.
    pub platforms: Vec<Platform>,
    /// Required engine plugins, such as `Volume/rclone`.
    pub plugins: BTreeSet<String>,
    /// (slot, node) pairs that are temporarily excluded because the node declined the slot or failed to start it.
    pub passed_over: BTreeSet<(u32, NodeId)>,
    /// The replicated volume of its replicas. Such replicas are spread over the hosts across services, and a host that is passed
    /// over is reported as having no copy of this volume.
    pub volume: Option<String>,
}

impl Request {
    /// Returns the refusal to report for a host in `passed_over`.
    pub(crate) fn exclusion_reason(&self) -> Refusal {
        self.volume.clone().map_or(Refusal::PassedOver, Refusal::Data)
    }
}

/// The maximum number of replicas of the service per host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaxPerNode {
    /// May be exceeded if no other host is available.
    Soft(u32),
    /// Never exceeded (Swarm's `--replicas-max-per-node`).
    Hard(u32),
}

/// Spread over the values of a label. Hosts without the label form one group together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Preference {
    NodeLabel(String),
    EngineLabel(String),
}

/// An invalid spread descriptor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("placement preference '{0}' is invalid: expected node.labels.NAME or engine.labels.NAME")]
pub struct PreferenceError(String);

impl Preference {
    /// Parses a Swarm spread descriptor: `node.labels.NAME` or `engine.labels.NAME`.
    pub fn parse(descriptor: &str) -> Result<Self, PreferenceError> {
        let invalid = || PreferenceError(descriptor.chars().take(128).collect());
        let label = |prefix: &str| {
            let (head, name) = descriptor.split_at_checked(prefix.len())?;
            (head.eq_ignore_ascii_case(prefix) && !name.is_empty()).then(|| name.to_owned())
        };
        if let Some(name) = label("node.labels.") {
            return Ok(Self::NodeLabel(name));
        }
        label("engine.labels.").map(Self::EngineLabel).ok_or_else(invalid)
    }

    /// Returns the host's value for the label, or an empty string if it has none.
    pub fn value<'h>(&self, host: &'h Host) -> &'h str {
        let (labels, name) = match self {
            Self::NodeLabel(name) => (&host.node_labels, name),
            Self::EngineLabel(name) => (&host.engine_labels, name),
        };
        labels.get(name).map_or("", String::as_str)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

/// A port published on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HostPort {
    pub protocol: Protocol,
    pub port: u16,
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
            Protocol::Sctp => "sctp",
        };
        write!(f, "{}/{protocol}", self.port)
    }
}

/// A platform that an image supports. An empty field matches every host.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Platform {
    pub os: String,
    pub arch: String,
}

impl Platform {
    pub fn fits(&self, host: &Host) -> bool {
        (self.os.is_empty() || self.os.eq_ignore_ascii_case(&host.os))
            && (self.arch.is_empty() || go_arch(&self.arch) == go_arch(&host.arch))
    }
}

/// Normalises a kernel architecture name to Go's name.
fn go_arch(arch: &str) -> String {
    match arch.to_ascii_lowercase().as_str() {
        "x86_64" => "amd64".to_owned(),
        "aarch64" => "arm64".to_owned(),
        "i386" | "i686" => "386".to_owned(),
        other => other.to_owned(),
    }
}

/// Reference counts of the host ports in use. During a handover, two replicas may claim the same port.
pub type HostPorts = BTreeMap<HostPort, u32>;
