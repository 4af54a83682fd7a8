//! Finds the volumes and containers of a stack on all hosts, and deletes a volume that only one host's engine knows.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use shoal_engine::http::filters;
use shoal_model::access::role::Role;
use shoal_model::io::runtime::label;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_volumes::admin::check_name;
use shoal_wire::containers::{ANCHOR_LABEL, ListedContainer, PLACEHOLDER_LABEL, RETURNING_SUFFIX};

use super::peers;
use crate::docker_api::{containers, passthrough};
use crate::engine::EngineError;
use crate::error::ApiError;
use crate::requests::filters::Params;
use crate::state::Api;
use crate::v1::{ComposeContainer, HostLeftovers, Leftovers};

pub(crate) const LOCAL_PATH: &str = "/shoal/v1/leftovers/local";

/// `GET /shoal/v1/leftovers?stack=STACK&names=A,B`: the volumes that have the stack's label or one of the names.
pub(crate) async fn of_cluster(
    api: Api,
    params: Params,
) -> Result<Json<Vec<HostLeftovers>>, ApiError> {
    let [stack, names] = ["stack", "names"].map(|key| params.get(key).unwrap_or_default());
    if !stack.is_empty() {
        api.claim(stack)?;
    }
    let query = serde_urlencoded::to_string([("stack", stack), ("names", names)]);
    let path = format!("{LOCAL_PATH}?{}", query.unwrap_or_default());
    let (local, remote) = tokio::join!(
        read(&api, stack, names),
        peers::get_from_all_within(&api, &path, peers::ENGINE_TIMEOUT)
    );
    let me = api.node.members().await.into_iter().find(|member| member.is_me);
    let responses = remote.into_iter().chain(me.map(|me| (me, local.ok())));
    let mut hosts = Vec::from_iter(responses.map(|(member, found)| HostLeftovers {
        id: member.id.to_string(),
        host: member.name,
        found,
    }));
    for found in hosts.iter_mut().filter_map(|host| host.found.as_mut()) {
        found.volumes.retain(|name| api.caller.permissions.has_for(Role::Deployer, name));
        found.creators.retain(|name, _| found.volumes.contains(name));
    }
    hosts.sort_by(|one, other| one.host.cmp(&other.host));
    Ok(Json(hosts))
}

pub(crate) async fn of_this_node(api: Api, params: Params) -> Result<Json<Leftovers>, ApiError> {
    let [stack, names] = ["stack", "names"].map(|key| params.get(key).unwrap_or_default());
    read(&api, stack, names).await.map(Json).map_err(|error| passthrough::to_api_error(&error))
}

async fn read(api: &Api, stack: &str, names: &str) -> Result<Leftovers, EngineError> {
    if !api.engine.exists() {
        return Ok(Leftovers::default());
    }
    let names = BTreeSet::from_iter(names.split_terminator(','));
    let of_stack = filters(&json!({ "label": [format!("{STACK_LABEL}={stack}"), label::NODE] }));
    let containers = format!("/containers/json?{of_stack}");
    // Compose cannot take over until the placeholders are gone. Those of an earlier node are not this one's to remove.
    let me = api.node.members().await.into_iter().find(|member| member.is_me);
    let owner = format!("{ANCHOR_LABEL}={}", me.map(|me| me.id.to_string()).unwrap_or_default());
    let reserved = filters(&json!({ "label": [format!("{PLACEHOLDER_LABEL}={stack}"), owner] }));
    let placeholders = format!("/containers/json?all=1&{reserved}");
    let of_project = filters(&json!({ "label": [format!("com.docker.compose.project={stack}")] }));
    let project = format!("/containers/json?all=1&{of_project}");
    let (listed, running, placeholders, project): (Value, Value, Value, Value) = tokio::try_join!(
        api.engine.get_json("/volumes"),
        api.engine.get_json(&containers),
        api.engine.get_json(&placeholders),
        api.engine.get_json(&project)
    )?;
    let (mut volumes, mut creators) = (BTreeSet::new(), BTreeMap::new());
    let mut placeholders = placeholders.as_array().map_or(0, Vec::len);
    for volume in listed["Volumes"].as_array().into_iter().flatten() {
        let name = volume["Name"].as_str().unwrap_or_default();
        let creator = volume["Labels"][STACK_LABEL].as_str().filter(|label| !label.is_empty());
        // They stay until the data has been moved, which must not wait for them.
        if name.strip_suffix(RETURNING_SUFFIX) == Some(stack) {
            placeholders = 0;
        }
        if names.contains(name) || creator == Some(stack) {
            volumes.insert(name.to_owned());
            creators.extend(creator.map(|creator| (name.to_owned(), creator.to_owned())));
        }
    }
    let containers = running.as_array().map_or(0, Vec::len) + placeholders;
    let project = project.as_array().into_iter().flatten();
    let compose_containers = project.filter_map(describe_compose_container).collect();
    Ok(Leftovers { volumes, creators, containers, compose_containers })
}

/// Nothing starts a finished one-off container again.
fn describe_compose_container(listed: &Value) -> Option<ComposeContainer> {
    let container: ListedContainer = serde_json::from_value(listed.clone()).ok()?;
    let (service, is_running) = (container.labels.compose_service()?, container.is_running());
    (is_running || !service.is_one_off).then(|| ComposeContainer {
        name: container.name().to_owned(),
        service: service.key.to_owned(),
        is_running,
    })
}

/// `DELETE /shoal/v1/members/{id}/volumes/{name}`.
pub(crate) async fn remove_volume(
    api: Api,
    Path((member, name)): Path<(String, String)>,
) -> Result<Response, ApiError> {
    check_name(&name).map_err(ApiError::bad_request)?;
    api.claim(&name)?;
    api.begin_change().await?;
    let host = api.member(&member).await?;
    if host.is_me {
        return remove_here(api, &name).await;
    }
    let request = Request::delete(format!("{LOCAL_PATH}?volume={name}")).body(Body::empty());
    containers::forward(&api, &host, request.map_err(|_| ApiError::no_such_page())?).await
}

pub(crate) async fn remove_from_this_node(api: Api, params: Params) -> Result<Response, ApiError> {
    let name = params.get("volume").unwrap_or_default();
    check_name(name).map_err(ApiError::bad_request)?;
    remove_here(api, name).await
}

/// The engine refuses to remove a volume that a container uses, but knows nothing of a service that is between two tasks.
async fn remove_here(api: Api, name: &str) -> Result<Response, ApiError> {
    let catalog = api.node.volume_catalog().await;
    if let Some(mount) = catalog.mounts.iter().find(|mount| mount.source == name) {
        return Err(ApiError::conflict(format!("service {} uses it", mount.service)));
    }
    if catalog.writers.contains_key(name) {
        return Err(ApiError::conflict("it is replicated"));
    }
    let mut head = Request::new(()).into_parts().0;
    head.method = axum::http::Method::DELETE;
    let request = passthrough::rebuild(head, &format!("/volumes/{name}"), None)?;
    let removal = passthrough::forward_or_refuse(api.clone(), request);
    let response = match api.backend.volume_admin() {
        Some(admin) => admin.anchor.without(name, removal).await.map_err(ApiError::unavailable)?,
        None => removal.await,
    };
    if response.status() == StatusCode::NOT_FOUND {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    Ok(response)
}
