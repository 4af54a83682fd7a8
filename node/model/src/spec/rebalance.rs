//! Which replicas rebalancing may move.
//!
//! An even load is not worth an interruption. A replica with a replicated volume is down while it moves, and moving a
//! service's only replica ends all its connections, so these move only if a label asks for it.

use super::{ServiceSpec, SpecError, SubmittedSpec, invalid};

/// Service label: Whether [rebalancing](docs/guides/placement.md#rebalancing) may move replicas. The default is `true`,
/// except for an only replica, a `fenced` service and a replicated volume.
pub const LABEL: &str = "shoal.rebalance";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rebalancing {
    Never,
    UnlessOnlyReplica,
    Always,
}

impl Rebalancing {
    /// Whether a replica of a service with this replica count may be moved.
    pub fn allows(self, replicas: u32) -> bool {
        match self {
            Self::Never => false,
            Self::UnlessOnlyReplica => replicas > 1,
            Self::Always => true,
        }
    }
}

/// # Errors
/// The label is neither `true` nor `false`.
pub fn parse(spec: &SubmittedSpec) -> Result<Option<bool>, SpecError> {
    let Some(text) = spec.label(LABEL) else { return Ok(None) };
    let error = |_| invalid(format!("label {LABEL}: expected true or false, got {text:?}"));
    text.trim().parse().map(Some).map_err(error)
}

impl ServiceSpec {
    pub fn rebalancing(&self) -> Rebalancing {
        let leaves_data = !self.plain_volumes().is_empty()
            || self.replication.as_ref().is_some_and(|replication| replication.copies == 0);
        match self.rebalance {
            _ if leaves_data || self.runs_once() => Rebalancing::Never,
            Some(true) => Rebalancing::Always,
            None if !self.moves_stop_first() => Rebalancing::UnlessOnlyReplica,
            Some(false) | None => Rebalancing::Never,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_label_moves_a_database_or_an_only_replica_and_nothing_leaves_data_behind() {
        for (label, copies, expected) in [
            (None, None, [false, true]),
            (Some("true"), None, [true, true]),
            (Some("false"), None, [false, false]),
            (None, Some("1"), [false, false]),
            (Some("true"), Some("1"), [true, true]),
            (Some("true"), Some("0"), [false, false]),
        ] {
            let mount = |copies| json!([{ "Type": "volume", "Source": "db", "VolumeOptions": { "Labels": { "shoal.copies": copies } } }]);
            let spec = json!({
                "Name": "a", "Labels": label.map(|value| json!({ LABEL: value })),
                "TaskTemplate": { "ContainerSpec": { "Mounts": copies.map(mount) } },
            });
            let rule = ServiceSpec::parse(&spec).unwrap().rebalancing();
            assert_eq!([1, 2].map(|replicas| rule.allows(replicas)), expected, "{spec}");
        }
    }
}
