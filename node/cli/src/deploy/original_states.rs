//! The state of Compose's containers before an adoption. It is stored in the cluster, because the run that has to restore it may not
//! be the one that stopped them.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::stack_record::{Adoption, OriginalState, PortUse};
use shoal_wire::containers::InspectedContainer;

use super::record;
use crate::client::Client;
use crate::exit::{Failure, Outcome};

/// Longer commands would not fit into the record of an unfinished operation.
const MAX_COMMAND_BYTES: usize = 1_000;

pub(super) struct OriginalStates(Adoption);

impl OriginalStates {
    /// Returns what an interrupted run has stored for these containers, and the present state of those that it has not stopped.
    pub(super) async fn read(
        client: &Client,
        stack: &str,
        containers: &[InspectedContainer],
    ) -> Result<Self, Failure> {
        let Adoption { containers: mut stored, created } =
            record::read(client, stack).await?.adoption.unwrap_or_default();
        let state = |container: &InspectedContainer| {
            let present = || OriginalState {
                name: container.name().to_owned(),
                is_running: container.is_running(),
                restart_policy: container.host_config.restart_policy.clone(),
                port_use: PortUse::default(),
            };
            (container.id.clone(), stored.remove(&container.id).unwrap_or_else(present))
        };
        Ok(Self(Adoption { containers: containers.iter().map(state).collect(), created }))
    }

    /// Returns the API paths of all objects that the adoption has added, including those that this run has `created`.
    pub(super) async fn save(
        &self,
        client: &Client,
        stack: &str,
        created: Vec<String>,
    ) -> Result<BTreeSet<String>, Failure> {
        let mut adoption = self.0.clone();
        adoption.created.extend(created);
        record::update(client, stack, |record| record.adoption = Some(adoption.clone())).await?;
        Ok(adoption.created)
    }

    /// Whether an adoption has been interrupted before it has replaced the containers.
    pub(super) async fn are_stored(client: &Client, stack: &str) -> Result<bool, Failure> {
        Ok(record::read(client, stack).await?.adoption.is_some())
    }

    /// Call it once the containers must not be started again.
    pub(super) async fn forget(client: &Client, stack: &str) -> Outcome {
        record::update(client, stack, |record| record.adoption = None).await
    }

    pub(super) fn of(&self, container: &InspectedContainer) -> Option<&OriginalState> {
        self.0.containers.get(&container.id)
    }

    /// `containers` are the replicas of one service, which share the finding.
    pub(super) fn set_port_use(&mut self, containers: &[&InspectedContainer], port_use: PortUse) {
        for container in containers {
            if let Some(state) = self.0.containers.get_mut(&container.id) {
                state.port_use = port_use;
            }
        }
    }

    pub(super) fn port_use(&self, containers: &[&InspectedContainer]) -> PortUse {
        let states = containers.iter().filter_map(|container| self.of(container));
        states.map(|state| state.port_use).max().unwrap_or_default()
    }

    pub(super) fn has_running(&self) -> bool {
        self.0.containers.values().any(|state| state.is_running)
    }

    /// The commands that return to Compose. `docker compose up` might recreate the containers, which deletes the files inside them.
    pub(super) fn way_back(&self, stack: &str) -> String {
        let mut by_policy: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for OriginalState { name, restart_policy, .. } in self.0.containers.values() {
            let policy = match (restart_policy.name.as_str(), restart_policy.maximum_retry_count) {
                ("" | "no", _) => continue,
                (policy, 0) => policy.to_owned(),
                (policy, count) => format!("{policy}:{count}"),
            };
            by_policy.entry(policy).or_default().push(name);
        }
        let updates = by_policy.iter().map(|(policy, names)| {
            format!(" and `docker update --restart {policy} {}`", names.join(" "))
        });
        let mut updates = String::from_iter(updates);
        if updates.len() > MAX_COMMAND_BYTES {
            " and `docker update --restart` with the file's policy for each container"
                .clone_into(&mut updates);
        }
        format!(
            "`docker stack rm {stack}` and, once its containers have stopped, `docker compose start`{updates}"
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_use_of_its_ports_is_known_after_a_container_has_stopped() {
        let stopped: InspectedContainer = serde_json::from_value(json!({
            "Id": "c", "Name": "/c", "Image": "i", "State": {"Running": false}, "Mounts": [],
            "Config": {"Image": "x:1", "Labels": {}},
            "HostConfig": {"RestartPolicy": {"Name": "no"}},
        }))
        .unwrap();
        let state = json!({"name": "c", "is_running": true, "restart_policy": {"Name": "no"}});
        let stored = json!({"containers": {"c": state}, "created": []});
        let mut first = OriginalStates(serde_json::from_value(stored).unwrap());
        assert_eq!(first.port_use(&[&stopped]), PortUse::Likely);
        first.set_port_use(&[&stopped], PortUse::Never);
        let repeated = OriginalStates(serde_json::from_value(json!(first.0)).unwrap());
        assert_eq!(repeated.port_use(&[&stopped]), PortUse::Never);
    }
}
