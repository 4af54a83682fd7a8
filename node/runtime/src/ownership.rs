//! Writes and reads the labels that identify this node's containers.
//!
//! A container is managed only if it carries this node's ID and this cluster's ID. Everything else that the core needs
//! after a restart (slot, epoch, template, ...) is also in labels, so a node that lost its disk still knows what it
//! runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::{ID_CHARS, TaskId};
use membership::time::{Millis, Wall};
use shoal_model::io::runtime::{ContainerState, ObservedContainer, StartTask, label};
use shoal_model::slot::{Epoch, PortStatus, Slot, TemplateId};
use shoal_model::spec::lifecycle::{Lifecycle, stored_label};

use super::Owner;

/// Why a container with shoal's labels is ignored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum OwnershipError {
    #[error("its label {0} is missing")]
    Missing(&'static str),
    #[error("its label {label} is '{value}', which is not {expected}")]
    Malformed { label: &'static str, value: String, expected: &'static str },
    #[error("its label {0} names another owner")]
    Foreign(&'static str),
}

/// Returns the labels for a new container. shoal's labels override the requested labels, so that a spec cannot forge
/// ownership.
pub(super) fn labels(owner: Owner, start: &StartTask) -> BTreeMap<String, String> {
    let mut labels = start.labels.clone();
    let ours = [
        (label::NODE, owner.node.to_string()),
        (label::CLUSTER, owner.cluster.to_string()),
        (label::SLOT, start.slot.to_string()),
        (label::EPOCH, start.epoch.0.to_string()),
        (label::TEMPLATE, start.template.to_string()),
        (label::CREATED, start.created.0.to_string()),
        (label::SWARM_NODE_ID, owner.node.to_string()),
        (label::SWARM_SERVICE_ID, start.service.to_string()),
        (label::SWARM_SERVICE_NAME, start.service_name.clone()),
        (label::SWARM_TASK_ID, start.task.to_string()),
    ];
    labels.extend(ours.map(|(name, value)| (name.to_owned(), value)));
    labels.entry(label::SWARM_TASK.to_owned()).or_default();
    labels.entry(label::SWARM_TASK_NAME.to_owned()).or_insert_with(|| start.name.clone());
    labels
}

/// Parses a container's labels. Its state, PID and ports come from the engine.
///
/// # Errors
/// [`OwnershipError`] if the container belongs to another node or its labels are incomplete. Its slot is then unknown,
/// and it is ignored.
pub(super) fn read(
    owner: Owner,
    container: &str,
    get: impl Fn(&str) -> Option<String>,
) -> Result<ObservedContainer, OwnershipError> {
    let required = |name: &'static str| get(name).ok_or(OwnershipError::Missing(name));
    if required(label::NODE)? != owner.node.to_string() {
        return Err(OwnershipError::Foreign(label::NODE));
    }
    if required(label::CLUSTER)? != owner.cluster.to_string() {
        return Err(OwnershipError::Foreign(label::CLUSTER));
    }
    fn parsed<T>(
        name: &'static str,
        value: String,
        expected: &'static str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<T, OwnershipError> {
        parse(&value).ok_or(OwnershipError::Malformed { label: name, value, expected })
    }
    let text = |name| required(name);
    Ok(ObservedContainer {
        container: container.to_owned(),
        task: parsed(label::SWARM_TASK_ID, text(label::SWARM_TASK_ID)?, "an id", |t| {
            t.parse().ok()
        })?,
        service: parsed(label::SWARM_SERVICE_ID, text(label::SWARM_SERVICE_ID)?, "an id", |t| {
            t.parse().ok()
        })?,
        service_name: text(label::SWARM_SERVICE_NAME)?,
        slot: parsed(label::SLOT, text(label::SLOT)?, "a slot number or a node id", parse_slot)?,
        epoch: parsed(label::EPOCH, text(label::EPOCH)?, "a number", |t| {
            t.parse().ok().map(Epoch)
        })?,
        template: parsed(label::TEMPLATE, text(label::TEMPLATE)?, "16 hexadecimal digits", |t| {
            u64::from_str_radix(t, 16).ok().map(TemplateId)
        })?,
        created: parsed(label::CREATED, text(label::CREATED)?, "a time in milliseconds", |t| {
            t.parse().ok().map(Wall)
        })?,
        state: ContainerState::Created,
        detail: None,
        is_primary: false,
        containers: Vec::new(),
        started: None,
        stopping: false,
        interrupted: false,
        stop_grace: None,
        health_allowance: Millis::ZERO,
        check_output: None,
        volumes: Vec::new(),
        pid: None,
        ports: Vec::<PortStatus>::new(),
        generic_resources: get(label::RESOURCES).unwrap_or_default().to_owned(),
        addresses: match get(label::ADDRESSES) {
            None => Vec::new(),
            Some(text) => {
                parsed(label::ADDRESSES, text, "a list of addresses", label::parse_addresses)?
            }
        },
    })
}

/// Reads a task's lifecycle from the labels of its start request or its container.
pub(super) fn lifecycle<'a>(
    task: TaskId,
    get: impl FnOnce(&str) -> Option<&'a String>,
) -> Option<Arc<Lifecycle>> {
    Lifecycle::from_stored(get(&stored_label(task))?).map(Arc::new)
}

// Distinguish a node ID from a slot number by length, because an ID with leading zeros can be all digits.
fn parse_slot(text: &str) -> Option<Slot> {
    if text.len() == ID_CHARS {
        text.parse().map(Slot::Node).ok()
    } else {
        text.parse().map(Slot::Index).ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use membership::id::{ClusterId, NodeId, ServiceId, TaskId};

    use super::*;

    const OWNER: Owner = Owner { cluster: ClusterId(7), node: NodeId(8) };

    fn start(slot: Slot) -> StartTask {
        StartTask {
            task: TaskId(1),
            service: ServiceId(2),
            service_name: "web".into(),
            slot,
            epoch: Epoch(u64::MAX),
            template: TemplateId(0xabc),
            created: Wall(1_700_000_000_123),
            name: "web.1.x".into(),
            labels: [(label::NODE.to_owned(), "forged".to_owned()), ("a".into(), "b".into())]
                .into(),
            task_template: Arc::default(),
            registry_auth: None,
            ports: Vec::new(),
            files: Arc::default(),
            networks: Vec::new(),
            local_networks: Vec::new(),
            name_servers: Vec::new(),
            confined_in: None,
            awaits_policies: false,
            awaits_closed_ports: false,
            is_new_version: false,
            priority: 0,
        }
    }

    #[test]
    fn labels_round_trip_and_cannot_be_forged_by_a_spec() {
        for slot in [Slot::Index(3), Slot::Node(NodeId(u128::MAX)), Slot::Node(NodeId(5))] {
            let start = start(slot);
            let labels = labels(OWNER, &start);
            let found = read(OWNER, "c", |name| labels.get(name).cloned()).unwrap();
            assert_eq!((found.task, found.service, found.slot), (start.task, start.service, slot));
            assert_eq!((found.epoch, found.template), (start.epoch, start.template));
            assert_eq!((found.created, found.service_name.as_str()), (start.created, "web"));
            assert_eq!(labels["a"], "b");
            assert_eq!(labels[label::SWARM_TASK_NAME], "web.1.x");
        }
    }

    #[test]
    fn foreign_missing_and_malformed_labels_are_distinct_errors() {
        let labels = labels(OWNER, &start(Slot::Index(1)));
        let other = Owner { node: NodeId(9), ..OWNER };
        assert_eq!(
            read(other, "c", |n| labels.get(n).cloned()),
            Err(OwnershipError::Foreign(label::NODE))
        );
        let other = Owner { cluster: ClusterId(9), ..OWNER };
        assert_eq!(
            read(other, "c", |n| labels.get(n).cloned()),
            Err(OwnershipError::Foreign(label::CLUSTER))
        );
        for broken in [label::SLOT, label::EPOCH, label::TEMPLATE, label::CREATED] {
            let without = read(OWNER, "c", |n| labels.get(n).filter(|_| n != broken).cloned());
            assert_eq!(without, Err(OwnershipError::Missing(broken)));
            let malformed = read(OWNER, "c", |n| {
                if n == broken { Some("no such".into()) } else { labels.get(n).cloned() }
            });
            assert!(
                matches!(malformed, Err(OwnershipError::Malformed { label, .. }) if label == broken)
            );
        }
    }
}
