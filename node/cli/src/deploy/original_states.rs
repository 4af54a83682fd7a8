//! The state of Compose's containers before an adoption. It is stored in the cluster, because the run that has to restore it may not
//! be the one that stopped them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use shoal_wire::containers::{InspectedContainer, RestartPolicy};

use super::attempts::LastAttempt;
use crate::client::Client;
use crate::exit::{Failure, Outcome};

/// Longer commands would not fit into the record of an unfinished operation.
const MAX_COMMAND_BYTES: usize = 1_000;

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct OriginalState {
    name: String,
    pub(super) is_running: bool,
    pub(super) restart_policy: RestartPolicy,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct OriginalStates {
    /// By id.
    containers: BTreeMap<String, OriginalState>,
    /// The API paths of the networks, secrets and configs that the adoption has added.
    pub(super) created: BTreeSet<String>,
}

async fn read_record(client: &Client, stack: &str) -> Result<LastAttempt, Failure> {
    LastAttempt::read(client, stack, "before-adopt", Some(stack)).await
}

impl OriginalStates {
    /// Returns what an interrupted run has stored for these containers, and the present state of those that it has not stopped.
    pub(super) async fn read(
        client: &Client,
        stack: &str,
        containers: &[InspectedContainer],
    ) -> Result<Self, Failure> {
        let stored = read_record(client, stack).await?.value();
        let Self { containers: mut stored, created } =
            stored.and_then(|value| serde_json::from_str(&value).ok()).unwrap_or_default();
        let state = |container: &InspectedContainer| {
            let present = || OriginalState {
                name: container.name().to_owned(),
                is_running: container.is_running(),
                restart_policy: container.host_config.restart_policy.clone(),
            };
            (container.id.clone(), stored.remove(&container.id).unwrap_or_else(present))
        };
        Ok(Self { containers: containers.iter().map(state).collect(), created })
    }

    pub(super) async fn save(&self, client: &Client, stack: &str) -> Outcome {
        read_record(client, stack)
            .await?
            .replace(client, &serde_json::json!(self).to_string())
            .await
    }

    /// Whether an adoption has been interrupted before it has replaced the containers.
    pub(super) async fn are_stored(client: &Client, stack: &str) -> Result<bool, Failure> {
        Ok(read_record(client, stack).await?.value().is_some())
    }

    /// Call it once the containers must not be started again.
    pub(super) async fn forget(client: &Client, stack: &str) -> Outcome {
        read_record(client, stack).await?.remove(client).await
    }

    pub(super) fn of(&self, container: &InspectedContainer) -> Option<&OriginalState> {
        self.containers.get(&container.id)
    }

    pub(super) fn has_running(&self) -> bool {
        self.containers.values().any(|state| state.is_running)
    }

    /// The commands that return to Compose. `docker compose up` might recreate the containers, which deletes the files inside them.
    pub(super) fn way_back(&self, stack: &str) -> String {
        let mut by_policy: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for OriginalState { name, restart_policy, .. } in self.containers.values() {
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
