//! The partition policy: how a service behaves during a network partition.

use super::{SpecError, SubmittedSpec, invalid};

/// Service label: `available`, `majority` or `fenced` in a [network partition](docs/concepts.md#network-partitions).
/// The default is `available`,
/// [except with a replicated volume](docs/reference/replication.md#leases-and-network-partitions).
pub const PARTITION_LABEL: &str = "shoal.partition";

/// A service's behaviour during a network partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Partition {
    /// Every side runs all replicas.
    #[default]
    Available,
    /// Only a side with more than half of the members starts new replicas.
    Majority,
    /// Like `Majority`, and the minority side stops its replicas after a timeout.
    Fenced,
}

impl Partition {
    /// Parses a value of the label.
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "" | "available" => Some(Self::Available),
            "majority" => Some(Self::Majority),
            "fenced" => Some(Self::Fenced),
            _ => None,
        }
    }
}

pub(super) fn parse(spec: &SubmittedSpec) -> Result<Partition, SpecError> {
    let name = spec.label(PARTITION_LABEL).unwrap_or_default();
    Partition::from_name(name).ok_or_else(|| {
        invalid(format!(
            "label {PARTITION_LABEL}: '{name}' is not one of available, majority, fenced"
        ))
    })
}
