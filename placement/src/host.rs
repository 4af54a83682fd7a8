//! Placement's view of a host: its attributes, declared capacity and availability.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use membership::id::NodeId;
use membership::member::Resources;

/// Host label: The engine's volume plugins.
///
/// The value looks like `Volume/local Volume/rclone:latest`.
pub const PLUGINS: &str = "shoal.plugins";

/// Host label: The GPUs, CDI devices and runtimes that the node has found.
///
/// The value looks like `allow_privileged gpu driver=nvidia runtime=runc`. It is missing until the engine has responded.
pub const HARDWARE: &str = "shoal.hardware";

/// Host label: Space-separated [devices and runtimes](docs/guides/placement.md#gpus-in-compose-files) that the node does not find.
pub const DECLARED_HARDWARE: &str = "shoal.devices";

/// Host label: [Dedicates](docs/guides/placement.md#dedicated-hosts) the host.
pub const DEDICATED: &str = "shoal.dedicated";

/// Host label: Present while
/// [the engine's disk is full](docs/operations/troubleshooting.md#the-disk-is-full-or-read-only).
pub const DISK_FULL: &str = "shoal.disk-full";

/// Host label: Present while [the engine is slow](docs/operations/troubleshooting.md#a-host-is-slow).
pub const ENGINE_SLOW: &str = "shoal.engine-slow";

/// A host, built from the member's profile, from records (labels, availability) and from the view (`accepts`). It does
/// not include load.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    pub id: NodeId,
    pub name: String,
    /// Empty if not set. All hosts without a zone form one zone.
    pub zone: String,
    /// Set by operators (`docker node update --label-add`): `node.labels.*`.
    pub node_labels: BTreeMap<String, String>,
    /// Set on the host itself (`--label`): `engine.labels.*`.
    pub engine_labels: BTreeMap<String, String>,
    /// "manager" or "worker", for `node.role`.
    pub role: String,
    pub os: String,
    /// Either Go's name (`amd64`) or the kernel's (`x86_64`).
    pub arch: String,
    pub ip: IpAddr,
    /// The declared capacity. Zero in a dimension means unknown, and sets no limit.
    pub capacity: Resources,
    pub accepts: Accepts,
}

/// Whether a host accepts new replicas. Does not affect its existing ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Accepts {
    Yes,
    No(Closed),
}

/// The reason a host accepts no new replicas.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Closed {
    Down,
    Left,
    Draining,
    Paused,
    /// Some observers cannot reach it, or its shoal process is gone while the host responds.
    Unstable,
    /// It is in initial sync with its peers after a start or a partition.
    Settling,
    EngineUnavailable {
        reason: String,
    },
    /// It does not support the cluster's placement version.
    PlacementVersion {
        knows: u16,
    },
}

impl Closed {
    /// The engine is unavailable for new containers because it has no disk space.
    pub fn disk_full() -> Self {
        Self::EngineUnavailable { reason: "its disk is full".to_owned() }
    }
}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Down => f.write_str("is down"),
            Self::Left => f.write_str("has left"),
            Self::Draining => f.write_str("is draining"),
            Self::Paused => f.write_str("is paused"),
            Self::Unstable => f.write_str("is unstable"),
            Self::Settling => f.write_str("is still in initial sync with its peers"),
            full if *full == Self::disk_full() => f.write_str("has a full disk"),
            Self::EngineUnavailable { reason } => {
                write!(f, "has a container engine that is not responding ({reason})")
            }
            Self::PlacementVersion { knows } => {
                write!(f, "supports only placement version {knows}: upgrade it")
            }
        }
    }
}

impl Host {
    /// An unnamed Linux manager that accepts replicas, and has no zone, labels or capacity.
    pub fn new(id: NodeId) -> Self {
        Self {
            id,
            name: String::new(),
            zone: String::new(),
            node_labels: BTreeMap::new(),
            engine_labels: BTreeMap::new(),
            role: "manager".to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            ip: [0, 0, 0, 0].into(),
            capacity: Resources::default(),
            accepts: Accepts::Yes,
        }
    }

    /// Whether the node has found this device or runtime, or an operator has declared it.
    pub(crate) fn has_hardware(&self, name: &str) -> bool {
        let lists = [
            self.engine_labels.get(HARDWARE),
            self.engine_labels.get(DECLARED_HARDWARE),
            self.node_labels.get(DECLARED_HARDWARE),
        ];
        lists.into_iter().flatten().any(|list| list.split_whitespace().any(|word| word == name))
    }

    /// Returns the host's placement weight: `min(cpu_milli, memory_MiB / 2)`, at least 1, rounded to four significant
    /// bits. The two dimensions balance at 2 GiB per core, and an unknown (zero) dimension is ignored. Rounding gives
    /// equal weights to identical hosts whose reported memory differs by a few MiB. The weight depends only on the
    /// host's own declared capacity.
    pub fn weight(&self) -> u32 {
        weight(self.capacity)
    }
}

/// Computes [`Host::weight`] for a capacity.
pub fn weight(capacity: Resources) -> u32 {
    let by_memory = capacity.memory_bytes >> 21;
    let raw = match (capacity.cpu_milli, by_memory) {
        (0, 0) => 1,
        (0, memory) => memory,
        (cpu, 0) if capacity.memory_bytes == 0 => cpu,
        (cpu, memory) => cpu.min(memory),
    };
    // Cannot fail, because the value is clamped to 2^28.
    u32::try_from(round_to_four_bits(raw.clamp(1, 1 << 28))).unwrap_or(1 << 28)
}

/// Rounds to the nearest number with at most four significant bits, upward on a tie.
pub(crate) fn round_to_four_bits(value: u64) -> u64 {
    let shift = (u64::BITS - value.leading_zeros()).saturating_sub(4);
    if shift == 0 {
        return value;
    }
    (value >> shift).saturating_add(value >> (shift - 1) & 1) << shift
}
