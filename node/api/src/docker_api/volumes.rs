//! `/volumes`: proxied to the engine, with two exceptions. Volumes labelled `shoal.shared=true` are defined on every
//! host, and replicated volumes are removed together with their copies.
//!
//! A shared volume's definition is stored in the cluster. It is created in the local engine before each list or inspect
//! request, so that the engine shows it like any other volume. The engine mounts nothing until a container needs it.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use shoal_core::desired::volumes::SHARED;
use shoal_engine::http::filters;
use shoal_model::access::role::Role;
use shoal_model::io::command::Command;
use shoal_model::spec::labels;
use shoal_model::spec::objects::VolumeSpec;
use shoal_volumes::ANCHOR_LABEL;
use shoal_volumes::admin::check_name;

use crate::docker_api::networks::with_body;
use crate::docker_api::passthrough;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::requests::typed_with_nulls;
use crate::state::Api;

/// How long the removal of a replicated volume waits for this host's copy, which the host otherwise deletes later.
const LOCAL_COPY_TIMEOUT: Duration = Duration::from_secs(30);

fn is_shared(spec: &VolumeSpec) -> bool {
    spec.labels.get(SHARED).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"))
}

pub(crate) async fn create(api: Api, request: Request) -> Result<Response, ApiError> {
    let (request, bytes) = with_body(request).await;
    let json = serde_json::from_slice::<Value>(&bytes).unwrap_or_default();
    let spec = VolumeSpec::from(&json);
    api.claim(&spec.name)?;
    check_labels(&api, &spec).await?;
    if is_shared(&spec) {
        typed_with_nulls::<VolumeSpec>("volume", &json)?;
        api.command(Command::CreateVolume { spec: json }).await?;
    }
    Ok(passthrough::forward_or_refuse(api, request).await)
}

/// Refuses a `shoal.*` label that has no effect, because the response cannot carry a warning. Compose is exempt: its file
/// may also be a stack file, where the label is right.
async fn check_labels(api: &Api, spec: &VolumeSpec) -> Result<(), ApiError> {
    let volume = if spec.name.is_empty() { "NAME" } else { &spec.name };
    let problem =
        spec.labels.iter().find_map(|(name, value)| labels::problem_on_volume(volume, name, value));
    let Some(problem) = problem else { return Ok(()) };
    // Backup tools recreate a replicated volume with the labels that it had.
    if api.backend.volume_catalog().await.writers.contains_key(volume) {
        return Ok(());
    }
    if spec.labels.contains_key("com.docker.compose.project") {
        tracing::warn!(volume, "{problem}");
        return Ok(());
    }
    Err(ApiError::bad_request(format!("the volume was not created, because its {problem}")))
}

/// A deployer gets the volumes of its namespaces on this host.
pub(crate) async fn list(api: Api, params: Params, request: Request) -> Result<Response, ApiError> {
    if api.caller.is_admin() {
        return Ok(show(api, request).await);
    }
    let filters = Vec::from_iter(params.get("filters").map(|filters| ("filters", filters)));
    let path = format!("/volumes?{}", serde_urlencoded::to_string(filters).unwrap_or_default());
    let mut all =
        api.engine.get_json(&path).await.map_err(|error| passthrough::to_api_error(&error))?;
    let is_own = |volume: &Value| {
        api.caller.permissions.has_for(Role::Deployer, volume["Name"].as_str().unwrap_or_default())
    };
    let mut volumes = all["Volumes"].as_array_mut().map(std::mem::take).unwrap_or_default();
    volumes.retain(is_own);
    Ok(Json(json!({ "Volumes": volumes, "Warnings": null })).into_response())
}

pub(crate) async fn inspect(
    api: Api,
    Path(name): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let request = restrict(&api, &name, request)?;
    Ok(show(api, request).await)
}

/// Rebuilds the request of a caller who is not an admin.
fn restrict(api: &Api, name: &str, request: Request) -> Result<Request, ApiError> {
    if api.caller.is_admin() {
        return Ok(request);
    }
    if check_name(name).is_err() || !api.caller.permissions.has_for(Role::Viewer, name) {
        return Err(ApiError::not_found("volume", name));
    }
    api.claim(name)?;
    passthrough::rebuild(request.into_parts().0, &format!("/volumes/{name}"), None)
}

/// Lists or inspects volumes, including the cluster's shared ones.
async fn show(api: Api, request: Request) -> Response {
    for volume in api.backend.volumes().await {
        if let Err(error) = api.engine.post_body("/volumes/create", &volume.spec).await {
            // The engine's response to the forwarded request shows the client the result.
            tracing::debug!(name = volume.name, %error, "cannot create a shared volume on this host");
        }
    }
    passthrough::forward_or_refuse(api, request).await
}

/// With the parameter `moved`, the client has taken the writer's data of a replicated volume, and any other writes are kept.
pub(crate) async fn remove(
    api: Api,
    Path(name): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let request = restrict(&api, &name, request)?;
    let catalog = api.backend.volume_catalog().await;
    let (is_replicated, is_move) = (catalog.writers.contains_key(&name), params.flag("moved"));
    let known = is_replicated || catalog.shared.iter().any(|volume| volume.name == name);
    if known {
        // If a service uses the volume, the core's refusal names it.
        if catalog.mounts.iter().all(|mount| mount.source != name) {
            check_unused(&api, &name).await?;
        }
        let idle_users = Vec::new();
        api.command(Command::RemoveVolume { name: name.clone(), idle_users, is_move }).await?;
    }
    // Only the replication can tell whether this host's copy has writes of its own.
    if is_move && catalog.writers.get(&name).is_some_and(|writer| !writer.is_me) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let forward = passthrough::forward_or_refuse(api.clone(), request);
    let admin = api.backend.volume_admin();
    let removal = async {
        match &admin {
            Some(admin) => {
                admin.anchor.without(&name, forward).await.map_err(ApiError::unavailable)
            }
            None => Ok(forward.await),
        }
    };
    let response = if is_replicated {
        // The removal is stored, and each host completes it. An error would tell the client that the data is still there.
        let _ = tokio::time::timeout(LOCAL_COPY_TIMEOUT, removal).await;
        Ok(StatusCode::NO_CONTENT.into_response())
    } else {
        removal.await
    };
    if let Some(admin) = &admin {
        admin.wake();
    }
    let is_absent_or_busy = |response: &Response| {
        matches!(response.status(), StatusCode::NOT_FOUND | StatusCode::CONFLICT)
    };
    if known && response.as_ref().is_ok_and(is_absent_or_busy) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    response
}

/// Refuses as the engine would, but before anything is removed. Only an engine that is stopped need not confirm that the volume is
/// unused: one that is slow or fails may well be running a container on it.
async fn check_unused(api: &Api, name: &str) -> Result<(), ApiError> {
    let path = format!("/containers/json?all=1&{}", filters(&json!({ "volume": [name] })));
    let containers = match api.engine.get_json(&path).await {
        Ok(containers) => containers,
        Err(_) if api.engine.is_stopped().await => return Ok(()),
        Err(error) => {
            return Err(ApiError::unavailable(format!(
                "volume {name} was not removed, because it is unknown whether a container uses it: {error}"
            )));
        }
    };
    let users = containers
        .as_array()
        .into_iter()
        .flatten()
        .filter(|container| container["Labels"][ANCHOR_LABEL].is_null());
    let ids = Vec::from_iter(users.filter_map(|container| container["Id"].as_str()));
    if ids.is_empty() {
        return Ok(());
    }
    Err(ApiError::conflict(format!("remove {name}: volume is in use - [{}]", ids.join(", "))))
}

/// Refuses a plain container that mounts a replicated volume on a host other than its writer's. The container would find an
/// empty directory or a changing standby copy there: a backup would be useless, and a restore would be lost.
pub(crate) async fn check_mounts(api: &Api, container: &Value) -> Result<(), ApiError> {
    let names: Vec<&str> = mounted_volumes(container).collect();
    if names.is_empty() {
        return Ok(());
    }
    let writers = api.backend.volume_catalog().await.writers;
    let mut replicated = names.into_iter().filter_map(|name| writers.get_key_value(name));
    let Some((name, writer)) = replicated.find(|(_, writer)| !writer.is_me) else { return Ok(()) };
    Err(ApiError::conflict(format!(
        "volume {name} is replicated, and its current data is on {}: this host has a standby copy at most. Nothing was created. \
             Run the container on that host, or use `shoal volume export {name}` and `shoal volume import {name}` on any node",
        writer.name
    )))
}

/// The sources of a container's `Binds` and volume `Mounts`. A bind of a host path starts with a slash and matches no volume.
fn mounted_volumes(container: &Value) -> impl Iterator<Item = &str> {
    let list = |key: &str| container["HostConfig"][key].as_array().into_iter().flatten();
    let binds = list("Binds").filter_map(|bind| Some(bind.as_str()?.split_once(':')?.0));
    let mounts = list("Mounts").filter(|mount| mount["Type"] == "volume");
    binds.chain(mounts.filter_map(|mount| mount["Source"].as_str()))
}
