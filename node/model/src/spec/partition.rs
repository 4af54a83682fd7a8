//! The partition policy: how a service behaves during a network partition.

use placement::Constraint;

use super::{Mode, ServiceSpec, SpecError, SubmittedSpec, invalid};

/// Service label: `available`, `majority` or `fenced` in a [network partition](docs/concepts.md#network-partitions).
/// The default is `available`, but `fenced` for jobs, lone workers and
/// [replicated volumes](docs/reference/replication.md#leases-and-network-partitions).
pub const PARTITION_LABEL: &str = "shoal.partition";

/// The service label with which a deploy marks a service of one replica that nothing connects to.
pub const LONE_WORKER_LABEL: &str = "x-shoal.lone-worker";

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

/// Fences work that must run only once, unless the spec has chosen a policy.
pub(super) fn apply_default(spec: &mut ServiceSpec) {
    let fields = &spec.submitted;
    // No other host ever takes over a pinned task or the container of `shoal run`, and restricted hosts have no vote.
    let is_job = spec.mode == Mode::ReplicatedJob && fields.one_off_origin().is_none();
    let is_worker = spec.mode == Mode::Replicated && fields.label(LONE_WORKER_LABEL).is_some();
    if (is_job || is_worker)
        && fields.label(PARTITION_LABEL).is_none()
        && fields.pool().is_none()
        && !spec.constraints.iter().any(Constraint::names_one_host)
        && !spec.is_member_group
    {
        (spec.partition, spec.has_tie_breaker) = (Partition::Fenced, true);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn jobs_and_lone_workers_are_fenced_unless_they_choose_a_policy() {
        let policy = |mode: &str, labels: Value| {
            let task = json!({ "ContainerSpec": { "Image": "app" } });
            let spec = json!({ "Name": "a", "Labels": labels, "Mode": { mode: {} }, "TaskTemplate": task });
            let spec = ServiceSpec::parse(&spec).unwrap();
            (spec.partition, spec.has_tie_breaker)
        };
        let (fenced, available) = ((Partition::Fenced, true), (Partition::Available, false));
        assert_eq!(policy("ReplicatedJob", json!({})), fenced);
        assert_eq!(policy("Replicated", json!({ LONE_WORKER_LABEL: "true" })), fenced);
        assert_eq!(policy("ReplicatedJob", json!({ PARTITION_LABEL: "available" })), available);
        assert_eq!(policy("GlobalJob", json!({})), available);
        assert_eq!(policy("Replicated", json!({})), available);
        let chosen = policy("ReplicatedJob", json!({ PARTITION_LABEL: "fenced" }));
        assert_eq!(chosen, (Partition::Fenced, false));
    }
}
