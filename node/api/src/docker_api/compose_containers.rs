//! Refuses a Compose container that would write the data of the same service in a stack.
//!
//! Compose does not see a stack's tasks. `docker compose up`, and `docker compose run` for its dependencies, would therefore start
//! a second database on the files of the first. Other containers may mount the data, as a backup does.

use serde::Deserialize;
use serde_json::Value;
use shoal_compose::data::written_mounts;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_wire::containers::{InspectedContainer, Labels, Mount};

use crate::docker_api::passthrough::to_api_error;
use crate::error::ApiError;
use crate::state::Api;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CreateRequest {
    labels: Labels,
    host_config: RequestedStorage,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RequestedStorage {
    /// Each is `SOURCE:TARGET[:OPTION,...]`.
    binds: Option<Vec<String>>,
    mounts: Option<Vec<RequestedMount>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct RequestedMount {
    source: String,
    read_only: bool,
}

impl RequestedStorage {
    fn written(&self) -> Vec<&str> {
        let binds = self.binds.iter().flatten().filter_map(|bind| {
            let mut parts = bind.split(':');
            let (source, options) = (parts.next()?, parts.nth(1).unwrap_or_default());
            options.split(',').all(|option| option != "ro").then_some(source)
        });
        let mounts = self.mounts.iter().flatten().filter(|mount| !mount.read_only);
        binds.chain(mounts.map(|mount| mount.source.as_str())).collect()
    }
}

/// Checks the body of `POST /containers/create`.
pub(super) async fn check_create(api: &Api, body: &Value) -> Result<(), ApiError> {
    // Compose sends labels and a host configuration. The engine reports a malformed request.
    let Ok(request) = CreateRequest::deserialize(body) else { return Ok(()) };
    check(api, &request.labels, &request.host_config.written()).await
}

/// Checks an existing container, such as one that an adoption has left.
pub(super) async fn check_start(api: &Api, id: &str) -> Result<(), ApiError> {
    let found = api.engine.find(&format!("/containers/{id}/json")).await;
    let Some(found) = found.map_err(|error| to_api_error(&error))? else { return Ok(()) };
    let container = InspectedContainer::deserialize(&found).map_err(|error| {
        ApiError::unavailable(format!("cannot read the engine's description of {id}: {error}"))
    })?;
    let written = Vec::from_iter(container.mounts.iter().filter_map(Mount::written_source));
    check(api, &container.config.labels, &written).await
}

async fn check(api: &Api, labels: &Labels, written: &[&str]) -> Result<(), ApiError> {
    let Some(compose) = labels.compose_service() else { return Ok(()) };
    let name = shoal_compose::service_name(compose.project, compose.key);
    let Some(service) = api.backend.find_service(&name).await else { return Ok(()) };
    let spec = service.spec.fields();
    let may_run = service.desired > 0 || service.running > 0 || spec.label(SCALE_LABEL).is_some();
    // A job is meant to run beside the others.
    if spec.stack() != Some(compose.project) || spec.mode.kind().is_job() || !may_run {
        return Ok(());
    }
    match written_mounts(spec).find(|mount| written.contains(&mount.source.as_str())) {
        Some(mount) => Err(ApiError::conflict(format!(
            "{} of project {} already runs as service {name}, and a second container would corrupt {}. Use `shoal run {name} COMMAND` for a one-off command, and `shoal deploy` instead of `docker compose up`",
            compose.key, compose.project, mount.source
        ))),
        None => Ok(()),
    }
}
