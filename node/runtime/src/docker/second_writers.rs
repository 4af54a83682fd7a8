//! Keeps a task from starting while a container outside the cluster writes one of its replicated volumes.
//!
//! A promotion waits for such a container too. But jobs and the services that share another's volume start without one, and an
//! image may take minutes to arrive after it.

use std::collections::HashMap;

use bollard::models::{ContainerSummary, ContainerSummaryStateEnum as State};
use membership::id::TaskId;
use shoal_model::io::runtime::StartFailure;
use shoal_volumes::{Writer, WriterKind, container_name, writer_kind};

use super::RuntimeState;
use super::start::StartError;

pub(super) async fn check(shared: &RuntimeState, task: TaskId) -> Result<(), StartError> {
    let volumes = shared.fence.get().map(|fence| fence.volumes_of(task)).unwrap_or_default();
    if volumes.is_empty() {
        return Ok(());
    }
    let filters = HashMap::from([("volume", volumes.clone())]);
    let listed = shared.engine.list_containers("list the containers of volumes", &filters).await;
    let containers = listed.map_err(|error| {
        let message = format!("cannot find out whether its volumes are in use: {error}");
        StartError::new(StartFailure::EngineUnavailable, message)
    })?;
    match containers.iter().find_map(|container| as_second_writer(container, &volumes)) {
        Some(writer) => Err(StartError::new(StartFailure::SecondWriter, writer.describe())),
        None => Ok(()),
    }
}

/// A container that the engine is about to restart counts as running.
fn as_second_writer(container: &ContainerSummary, volumes: &[String]) -> Option<Writer> {
    let is_stopped = matches!(
        container.state,
        Some(State::CREATED | State::EXITED | State::REMOVING | State::DEAD)
    );
    let kind = writer_kind(|key| container.labels.as_ref()?.get(key).map(String::as_str));
    if is_stopped || kind != WriterKind::Undeclared {
        return None;
    }
    let writable = container.mounts.iter().flatten().filter(|mount| mount.rw != Some(false));
    let volume =
        writable.filter_map(|mount| mount.name.as_ref()).find(|name| volumes.contains(name))?;
    let names = container.names.as_deref().unwrap_or_default();
    let name = container_name(names, container.id.as_deref().unwrap_or_default());
    Some(Writer { volume: volume.clone(), container: name.to_owned(), kind })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn readers_and_declared_or_managed_containers_are_no_second_writers() {
        for (state, labels, volume, is_writable, expected) in [
            ("running", json!({}), "db", true, true),
            ("paused", json!({}), "db", true, true),
            ("restarting", json!({"shoal.shares-volumes": "false"}), "db", true, true),
            ("exited", json!({}), "db", true, false),
            ("running", json!({}), "db", false, false),
            ("running", json!({}), "other", true, false),
            ("running", json!({"shoal.shares-volumes": "true"}), "db", true, false),
            ("running", json!({"shoal.node.id": "1"}), "db", true, false),
        ] {
            let mounts = json!([{"Name": volume, "RW": is_writable}]);
            let listed = json!({"Names": ["/web/db", "/shop-db-1"], "State": state, "Labels": labels, "Mounts": mounts});
            let found = as_second_writer(&from_value(listed.clone()).unwrap(), &["db".to_owned()]);
            let name = found.map(|writer| writer.container);
            assert_eq!(name.as_deref(), expected.then_some("shop-db-1"), "{listed}");
        }
    }
}
