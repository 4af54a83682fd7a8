//! Keeps Docker Compose from starting a second writer on the data of a stack's service.
//!
//! Compose does not see a stack's tasks, and the engine lets any container mount any volume. The obstacles are therefore put into
//! the engine's own state, where they also hold while shoal is stopped and after a reboot:
//!
//! - *Placeholders* are idle containers under the names that Compose would use, so `docker compose up` fails on a name.
//! - Compose finds its existing containers by their labels, which cannot be changed. Such a container is *blocked*: it is
//!   connected to a network that does not exist, so the engine refuses to start it, with an error that names that network.
//! - A *notice* is a stopped container that Compose takes for an orphan, and names in a warning before its error.
//!
//! `docker compose run` picks a random name. Its container is blocked as soon as it is created, and killed if it starts first.
//! [`plan`] decides all of this, and undoes it when the service is removed.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use hyper::Method;
use serde_json::{Value, json};
use shoal_engine::http::filters;
use shoal_model::io::runtime::label;
use shoal_wire::containers::{BLOCKING_NETWORK, ListedContainer, PLACEHOLDER_LABEL};
use tracing::warn;

use self::plan::{GuardStep, Placeholder, Purpose};
pub(crate) use self::plan::{GuardedService, YieldedNames, guarded_services};
use crate::{ANCHOR_LABEL, Anchor};

#[derive(Debug, thiserror::Error)]
pub(crate) enum GuardError {
    #[error("cannot list the engine's containers and volumes: {0}")]
    Listing(String),
    #[error("`docker compose up` may start a second writer on this host: {0}")]
    Change(String),
}

impl Anchor {
    /// Protects exactly these services from Compose. A step that fails does not hold up the others. Returns whether
    /// nothing has been deferred.
    pub(crate) async fn guard(
        &self,
        services: &[GuardedService],
        yielded: &mut YieldedNames,
    ) -> Result<bool, GuardError> {
        let listed = tokio::try_join!(self.list_containers(json!({})), self.engine.local_volumes());
        let (containers, volumes) = listed.map_err(GuardError::Listing)?;
        let volumes = BTreeSet::from_iter(volumes.into_iter().map(|volume| volume.name));
        yielded.update(services, &containers);
        let steps = plan::reconcile(self.owner, services, &containers, &volumes, yielded);
        let (mut result, mut is_released) = (Ok(()), true);
        for step in &steps {
            // The removal of a notice confirms that Compose can run again.
            if is_released || !matches!(step, GuardStep::RemoveNotice { .. }) {
                let executed = self.execute(step).await;
                let releases = matches!(step, GuardStep::Remove { .. } | GuardStep::Unblock { .. });
                is_released &= executed.is_ok() || !releases;
                result = result.and(executed);
            }
        }
        result.map(|()| !steps.contains(&GuardStep::Defer)).map_err(GuardError::Change)
    }

    /// Stops a container that has just been created or started, if it is a second writer of one of the `services`.
    pub(crate) async fn intercept(
        &self,
        id: &str,
        services: impl Future<Output = Vec<GuardedService>>,
    ) -> Result<(), String> {
        let (containers, services) =
            tokio::join!(self.list_containers(json!({ "id": [id] })), services);
        for step in containers?.iter().flat_map(|container| plan::intercept(&services, container)) {
            self.execute(&step).await?;
        }
        Ok(())
    }

    async fn list_containers(&self, filter: Value) -> Result<Vec<ListedContainer>, String> {
        let path = format!("/containers/json?all=1&{}", filters(&filter));
        let listed = self.engine.call(Method::GET, &path, None).await?;
        serde_json::from_value(listed.unwrap_or_default()).map_err(|error| error.to_string())
    }

    async fn execute(&self, step: &GuardStep) -> Result<(), String> {
        let (path, body) = match step {
            GuardStep::Create(placeholder) => return self.create_placeholder(placeholder).await,
            GuardStep::Remove { id } | GuardStep::RemoveNotice { id } => {
                return self.remove_container(id).await;
            }
            GuardStep::Defer => return Ok(()),
            GuardStep::Start { id } => (format!("/containers/{id}/start"), None),
            GuardStep::Rename { id, name } => {
                (format!("/containers/{id}/rename?name={name}"), None)
            }
            // A database that shuts down in order would write its stale state over the task's files.
            GuardStep::Kill { id, name, service } => {
                warn!(
                    container = name,
                    service, "killing a second writer that Compose has started"
                );
                (format!("/containers/{id}/kill"), None)
            }
            GuardStep::Block { id } => {
                (format!("/networks/{BLOCKING_NETWORK}/connect"), Some(json!({ "Container": id })))
            }
            GuardStep::Unblock { id } => (
                format!("/networks/{BLOCKING_NETWORK}/disconnect"),
                Some(json!({ "Container": id, "Force": true })),
            ),
        };
        self.engine.call(Method::POST, &path, body.as_ref()).await.map(drop)
    }

    async fn create_placeholder(&self, placeholder: &Placeholder) -> Result<(), String> {
        let path = format!("/containers/create?name={}", placeholder.name);
        let id = self.create_from_image(&path, self.placeholder_spec(placeholder)).await?;
        if placeholder.purpose == Purpose::RunningName {
            self.engine.call(Method::POST, &format!("/containers/{id}/start"), None).await?;
        }
        Ok(())
    }

    fn placeholder_spec(&self, Placeholder { stack, purpose, .. }: &Placeholder) -> Value {
        let mut labels = json!({
            ANCHOR_LABEL: self.owner.node.to_string(),
            label::CLUSTER: self.owner.cluster.to_string(),
            PLACEHOLDER_LABEL: stack,
        });
        if *purpose == Purpose::Notice {
            labels["com.docker.compose.project"] = json!(stack);
            labels["com.docker.compose.service"] = json!("run-by-shoal");
            labels["com.docker.compose.config-hash"] = json!("");
        }
        json!({
            "Image": Self::image(),
            "Entrypoint": [Self::entrypoint()],
            // The program ignores its argument, which is there for the reader of `docker ps`.
            "Cmd": [format!("shoal runs project {stack}: use `shoal deploy`, or `shoal down --to-compose` to return to Compose")],
            "User": "65534:65534",
            "Labels": labels,
            "StopSignal": "SIGKILL",
            "NetworkDisabled": true,
            "HostConfig": {
                "NetworkMode": "none",
                "CapDrop": ["ALL"],
                "ReadonlyRootfs": true,
                "Init": false,
                "LogConfig": { "Type": "none" },
                "RestartPolicy": { "Name": "always" },
            },
        })
    }
}
