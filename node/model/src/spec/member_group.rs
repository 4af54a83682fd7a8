//! Member groups: services whose replicas replicate data among themselves, such as etcd, or PostgreSQL with Patroni.
//!
//! Each replica is a *member*. Its volumes are replicated volumes without a standby copy, so their writer terms bind it to one
//! host. They need no lease, because they never fail over. A member group is unrelated to a replication group, which is the set of
//! volumes of one slot.

use super::schema::SubmittedSpec;
use super::volumes::{COPIES, VolumeReplication};
use super::{Mode, PARTITION_LABEL, Partition, ServiceSpec, SpecError, invalid, rebalance};

/// Service label: `true` makes the replicas the members of a [group](docs/reference/services.md#groups).
pub const LABEL: &str = "shoal.group";

/// Whether the spec asks for a group. [`ServiceSpec::is_member_group`] tells whether it is one.
pub fn is_declared(spec: &SubmittedSpec) -> bool {
    spec.label(LABEL) == Some("true")
}

/// # Errors
/// The spec declares a group, and has a setting that contradicts that.
pub fn check(spec: &ServiceSpec) -> Result<(), SpecError> {
    if !is_declared(&spec.submitted) {
        return Ok(());
    }
    if let Some(conflict) = find_conflict(spec) {
        return Err(invalid(format!("label {LABEL}: {conflict}")));
    }
    volumes_per_slot(spec).map(drop)
}

fn find_conflict(spec: &ServiceSpec) -> Option<String> {
    let has_standbys = spec.replication.as_ref().is_some_and(|replication| replication.copies > 0);
    Some(if spec.mode != Mode::Replicated {
        format!("a group needs the mode replicated, not {}", spec.mode.name())
    } else if spec.controller.is_some() || spec.submitted.pool().is_some() {
        "a Kubernetes workload or a service on restricted hosts cannot be a group".to_owned()
    } else if spec.restart.can_finish() {
        "members must always be restarted. Use the restart condition any".to_owned()
    } else if spec.scale.is_some() {
        "a group cannot be autoscaled. Give it a fixed number of replicas".to_owned()
    } else if spec.canary().is_some() {
        "a canary would be a second instance of a member. Remove the canary".to_owned()
    } else if spec.max_per_node > 1 || spec.pin().is_some() {
        "each member needs a host of its own. Remove the pin, or the limit of replicas per node"
            .to_owned()
    } else if spec.partition != Partition::Available {
        format!("members keep running in a minority. Remove the label {PARTITION_LABEL}")
    } else if spec.rebalance == Some(true) {
        format!("members are not rebalanced. Remove the label {}", rebalance::LABEL)
    } else if has_standbys {
        format!("the volumes of members have no standby copies. Remove the label {COPIES}")
    } else {
        return None;
    })
}

/// The mount sources of local volumes that name a separate volume for each slot.
fn volumes_per_slot(spec: &ServiceSpec) -> Result<Vec<String>, SpecError> {
    let names = VolumeReplication::new(&spec.submitted, Vec::new(), 0);
    let mut sources = Vec::new();
    for source in spec.persistent_volumes() {
        if names.expand(source, 1)? != names.expand(source, 2)? {
            sources.push(source.clone());
        }
    }
    Ok(sources)
}

/// Gives a spec the settings of a group, if it declares one. An older release may have stored the label beside settings that
/// contradict it. That service keeps running as it did.
pub(super) fn apply(spec: &mut ServiceSpec) {
    if !is_declared(&spec.submitted) || find_conflict(spec).is_some() {
        return;
    }
    let Ok(sources) = volumes_per_slot(spec) else { return };
    spec.is_member_group = true;
    if !sources.is_empty() {
        spec.replication = Some(VolumeReplication::new(&spec.submitted, sources, 0));
    }
    for config in [&mut spec.update, &mut spec.rollback] {
        (config.parallelism, config.start_first) = (1, false);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::spec::rebalance::Rebalancing;

    fn group() -> Value {
        let mounts = ["db-{{.Task.Slot}}", "scratch-{{.Task.ID}}", "certificates"]
            .map(|source| json!({"Type": "volume", "Source": source, "Target": source}));
        json!({
            "Name": "db",
            "Labels": {"shoal.group": "true"},
            "TaskTemplate": {"ContainerSpec": {"Image": "db", "Mounts": mounts}},
            "Mode": {"Replicated": {"Replicas": 3}},
            "UpdateConfig": {"Parallelism": 0, "Order": "start-first"},
        })
    }

    #[test]
    fn a_member_has_its_own_volumes_without_standby_copies() {
        let spec = ServiceSpec::parse(&group()).unwrap();
        assert_eq!(check(&spec), Ok(()));
        let replication = spec.replication.as_ref().unwrap();
        assert_eq!(replication.volumes(2).unwrap(), ["db-2"]);
        assert_eq!(replication.copies, 0);
        assert!(replication.policy.waits_for_host && replication.policy.never_fails_over);
        assert_eq!((spec.update.parallelism, spec.update.start_first), (1, false));
        assert_eq!(spec.rebalancing(), Rebalancing::Never);
        assert_eq!(spec.ended_replication_warning(), None);
    }

    #[test]
    fn a_setting_that_contradicts_the_group_is_named() {
        let cases = [
            ("", "Mode", json!({"Global": {}}), "mode replicated"),
            ("/TaskTemplate", "RestartPolicy", json!({"Condition": "none"}), "restarted"),
            ("/TaskTemplate", "Placement", json!({"MaxReplicas": 2}), "host of its own"),
            ("/TaskTemplate", "Placement", json!({"Constraints": ["node.hostname==a"]}), "pin"),
            ("/Labels", "shoal.scale", json!("3..5"), "autoscaled"),
            ("/Labels", "shoal.partition", json!("fenced"), "minority"),
            ("/Labels", "shoal.rebalance", json!("true"), "rebalanced"),
            ("/Labels", "shoal.copies.db-{{.Task.Slot}}", json!("1"), "standby"),
        ];
        for (object, field, value, word) in cases {
            let mut json = group();
            json.pointer_mut(object).unwrap()[field] = value;
            let spec = ServiceSpec::parse(&json).unwrap();
            assert!(!spec.is_member_group, "{field}");
            let error = check(&spec).unwrap_err().to_string();
            assert!(error.contains(word), "{error} should name {word}");
        }
    }

    #[test]
    fn another_value_declares_no_group() {
        let mut json = group();
        json["Labels"][LABEL] = json!("backend");
        let spec = ServiceSpec::parse(&json).unwrap();
        assert!(!spec.is_member_group && spec.replication.is_none());
    }
}
