//! `/networks`: the cluster's networks together with the local engine's, as Swarm lists them.
//!
//! `network_ids` decides whether a reference means a cluster network or a local one. The engine network that backs a
//! cluster network has the same name and is hidden. Swarm also lists the engine's `host` and `bridge` as swarm-scoped
//! networks, so that services can attach to them; clients look them up before creating such a service.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Path, Request};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use shoal_core::desired::networks::INGRESS;
use shoal_core::query::networks::NetworkInfo;
use shoal_engine::predefined;
use shoal_model::io::command::{Command, Reply};
use shoal_model::io::runtime::label;
use shoal_model::rfc3339;
use shoal_model::spec::is_from_stack;
use shoal_model::spec::objects::NetworkSpec;

use crate::backend::{INGRESS_REMOVED, TaskQuery};
use crate::docker_api::network_ids::find;
use crate::docker_api::passthrough;
use crate::engine::EngineError;
use crate::error::ApiError;
use crate::requests::field_names::canonicalize;
use crate::requests::filters::{Filters, Params, json_label};
use crate::requests::lookup::{self, Named};
use crate::requests::normalise::network_targets;
use crate::requests::{no_effect, typed_with_nulls};
use crate::responses::network_json;
use crate::responses::swarm_json::updated_spec;
use crate::state::{Api, read_json};

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];

impl Named for NetworkInfo {
    const KIND: &'static str = "network";
    fn id_text(&self) -> String {
        self.id.to_string()
    }
    fn name_text(&self) -> &str {
        &self.name
    }
    fn owns_name(&self) -> bool {
        self.shadowed_by.is_none()
    }
}

pub(crate) async fn list(
    api: Api,
    params: Params,
    request: Request,
) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let query = request.uri().query().map(|query| format!("?{query}")).unwrap_or_default();
    // The engine has no swarm-scoped networks, so a query for only those skips it.
    let swarm_scope_only =
        filters.has("scope") && filters.values("scope").all(|scope| scope == "swarm");
    let mut response = if swarm_scope_only || !api.caller.is_admin() {
        Vec::new()
    } else {
        match api.engine.get_json(&format!("/networks{query}")).await {
            Ok(Value::Array(list)) => list,
            Ok(_) | Err(EngineError::None) => Vec::new(),
            Err(error) => return Err(ApiError::unavailable(error.to_string())),
        }
    };
    let mut matched_by_engine_id = Vec::new();
    response.retain(|network| {
        let cluster_id = json_label(network.get("Labels"), label::NETWORK);
        if filters.has("id") {
            matched_by_engine_id.extend(cluster_id.map(str::to_owned));
        }
        cluster_id.is_none()
    });
    let mut networks = api.backend.networks().await;
    networks.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    let is_selected = |view: &&NetworkInfo| {
        matches(&filters, view) || matched_by_engine_id.contains(&view.id.to_string())
    };
    response.extend(networks.iter().filter(is_selected).map(network_json::network));
    Ok(Json(response))
}

fn matches(filters: &Filters, view: &NetworkInfo) -> bool {
    let labels = &view.spec.fields().labels;
    let used = !view.services.is_empty() || !view.tasks.is_empty();
    filters.any("id", |id| view.id.to_string().starts_with(id))
        && filters.any("name", |name| view.name.contains(name))
        && filters.any("driver", |driver| driver == network_json::driver(view))
        && filters.any("scope", |scope| matches!(scope, "swarm" | "global"))
        && filters.any("type", |kind| kind == "custom")
        && filters.any("dangling", |dangling| matches!(dangling, "true" | "1") != used)
        && filters.labels("label", |name| labels.get(name).map(String::as_str))
}

pub(crate) async fn inspect(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
    request: Request,
) -> Result<Response, ApiError> {
    let scope = params.get("scope").unwrap_or_default();
    // Only admins see the engine's own networks.
    let swarm_wide = scope == "swarm" || !api.caller.is_admin();
    let cluster_network = if swarm_wide {
        // Local networks are excluded, so the engine need not be queried.
        match lookup::find(&api.backend.networks().await, &reference) {
            Ok(view) => Some(view.clone()),
            Err(error) if error.status == StatusCode::NOT_FOUND => None,
            Err(error) => return Err(error),
        }
    } else {
        find(&api, &reference).await?
    };
    if let Some(view) = cluster_network {
        if scope == "local" {
            return Err(ApiError::not_found("network", &reference));
        }
        let mut response = network_json::network(&view);
        if api.caller.is_admin()
            && let Some(containers) = local_containers(&api, &view).await
        {
            response["Containers"] = containers;
        }
        if params.flag("verbose") {
            let services = api.backend.services().await;
            let tasks = api.backend.tasks(TaskQuery::All).await;
            let services = network_json::services(&view, &services, &tasks);
            if !services.is_empty() {
                response["Services"] = Value::Object(services);
            }
        }
        return Ok(Json(response).into_response());
    }
    let by_id = !predefined::LISTED.contains(&reference.as_str());
    match predefined::resolve_listed(&reference) {
        Some(name) if swarm_wide || by_id => {
            let created = rfc3339::from_wall(api.backend.cluster().await.created);
            Ok(Json(predefined_network(name, &created)).into_response())
        }
        None if swarm_wide => Err(ApiError::not_found("network", &reference)),
        _ => Ok(passthrough::forward_or_refuse(api, request).await),
    }
}

/// The containers attached to the network on this host, according to the engine.
async fn local_containers(api: &Api, view: &NetworkInfo) -> Option<Value> {
    let network = backing_network(api, view).await?;
    network.get("Containers").filter(|containers| containers.is_object()).cloned()
}

/// The local engine's network that backs this cluster network.
async fn backing_network(api: &Api, view: &NetworkInfo) -> Option<Value> {
    if view.gateway.is_none() && !view.is_engine_local() {
        return None;
    }
    let network = api.engine.try_get_json(&format!("/networks/{}", view.name)).await?;
    let cluster_id = json_label(network.get("Labels"), label::NETWORK);
    (cluster_id == Some(view.id.to_string().as_str())).then_some(network)
}

fn predefined_network(name: &str, created: &str) -> Value {
    json!({
        "Name": name,
        "Id": predefined::id(name),
        "Created": created,
        "Scope": "swarm",
        "Driver": name,
        "EnableIPv6": false,
        "IPAM": { "Driver": "", "Options": null, "Config": null },
        "Internal": false,
        "Attachable": false,
        "Ingress": false,
        "ConfigFrom": { "Network": "" },
        "ConfigOnly": false,
        "Containers": null,
        "Options": null,
        "Labels": null,
    })
}

pub(crate) async fn create(api: Api, request: Request) -> Result<Response, ApiError> {
    let (request, bytes) = with_body(request).await;
    let mut json = read_json(&bytes)?;
    canonicalize(&mut json);
    let spec = NetworkSpec::from(&json);
    let name = spec.name.as_str();
    api.claim(name)?;
    let name_conflict = || {
        let text = format!("network with name {name} already exists");
        ApiError::conflict(text)
    };
    let swarm_wide = spec.driver == "overlay" || spec.scope == "swarm" || spec.ingress;
    if !swarm_wide && !is_stack_plugin_network(&spec) {
        if !api.caller.is_admin() {
            return Err(api.caller.lacks("admin", "a network without --driver overlay"));
        }
        let cluster_networks = api.backend.networks().await;
        if cluster_networks.iter().any(|view| view.name == name && view.id != INGRESS) {
            return Err(name_conflict());
        }
        return Ok(passthrough::forward_or_refuse(api, request).await);
    }
    typed_with_nulls::<NetworkSpec>("network", &json)?;
    if !api.engine.exists() {
        return Err(ApiError::unsupported(
            "an overlay network",
            "this node runs its services as plain processes, which share the host's network; run nodes with Docker to use cluster-wide networks",
        ));
    }
    if swarm_wide {
        check_create(&spec)?;
    }
    if let Some(Value::Array(local)) = api.engine.get_json_unless_hung("/networks").await {
        let is_backing =
            |network: &Value| json_label(network.get("Labels"), label::NETWORK).is_some();
        if local.iter().any(|network| network["Name"] == name && !is_backing(network)) {
            return Err(name_conflict());
        }
    }
    let mut notes = no_effect::of_network(&spec);
    match api.command(Command::CreateNetwork { spec: json }).await? {
        Reply::NetworkCreated { id, warnings } => {
            notes.extend(warnings);
            let created = json!({ "Id": id.to_string(), "Warning": notes.join("; ") });
            Ok((StatusCode::CREATED, Json(created)).into_response())
        }
        _ => Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "unexpected reply to a create request; check with docker network ls",
        )),
    }
}

/// Whether a stack requests a plugin driver. Its services need a cluster-wide network, which a plugin cannot create
/// without a swarm, so they get an overlay network.
fn is_stack_plugin_network(spec: &NetworkSpec) -> bool {
    let driver = spec.driver.as_str();
    is_from_stack(&spec.labels)
        && !spec.is_engine_local()
        && !matches!(driver, "" | "host" | "null")
}

/// Rejects unsupported options in a network spec.
fn check_create(spec: &NetworkSpec) -> Result<(), ApiError> {
    if spec.enable_ipv4 == Some(false) {
        return Err(ApiError::bad_request("IPv4 cannot be disabled in a Swarm scoped network"));
    }
    let driver = spec.driver.as_str();
    if spec.is_engine_local() && !spec.config_only && !spec.ingress {
        // Each engine creates the network itself, from a local config network if one is named.
        return Ok(());
    }
    if !matches!(driver, "" | "overlay") {
        return Err(ApiError::new(
            StatusCode::NOT_FOUND,
            format!(
                "plugin \"{driver}\" not found: cluster-wide networks are created with -d overlay, or with {}",
                NetworkSpec::LOCAL_DRIVERS.join(", ")
            ),
        ));
    }
    if spec.config_only || spec.config_name().is_some() {
        return Err(ApiError::unsupported(
            "creating a network from a local configuration",
            "pass its options to docker network create -d overlay",
        ));
    }
    Ok(())
}

pub(crate) async fn remove(
    api: Api,
    Path(reference): Path<String>,
    request: Request,
) -> Result<Response, ApiError> {
    let Some(view) = find(&api, &reference).await? else {
        if !api.caller.is_admin() {
            return Err(ApiError::not_found("network", &reference));
        }
        return Ok(passthrough::forward_or_refuse(api, request).await);
    };
    api.claim(&view.name)?;
    // Containers on other hosts are not known here. Those hosts keep the network until their containers are gone.
    let containers = local_containers(&api, &view).await;
    let plain = containers.iter().filter_map(Value::as_object).flatten().find(|(_, endpoint)| {
        let address = endpoint["IPv4Address"].as_str().unwrap_or_default();
        let address = address.split('/').next().and_then(|text| text.parse().ok());
        let of_task = view.tasks.values().any(|(_, task)| Some(*task) == address);
        !of_task && view.services.is_empty() && !is_task_endpoint(endpoint)
    });
    if let Some((_, endpoint)) = plain {
        let text = format!(
            "error while removing network: network {} has active endpoints ({})",
            view.name,
            endpoint["Name"].as_str().unwrap_or_default()
        );
        return Err(ApiError::forbidden(text));
    }
    api.command(Command::RemoveNetwork { id: view.id }).await?;
    if view.id == INGRESS {
        let cluster = api.backend.cluster().await;
        let mut spec = updated_spec(&cluster, &Value::Null);
        spec[INGRESS_REMOVED] = json!(true);
        api.command(Command::UpdateCluster { version: cluster.version, spec }).await?;
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Whether the endpoint belongs to a task, whose containers' names begin with `<service>.<slot>.<task>`. Tasks of a
/// just-removed service are still stopping, and clients remove its networks without waiting.
fn is_task_endpoint(endpoint: &Value) -> bool {
    let name = endpoint["Name"].as_str().unwrap_or_default();
    name.split('.').skip(2).any(|part| part.parse::<membership::id::TaskId>().is_ok())
}

/// Returns the request and a copy of its body, which the guard has already read.
pub(crate) async fn with_body(request: Request) -> (Request, Bytes) {
    let (head, body) = request.into_parts();
    let bytes = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    (replace_body(head, bytes.clone()), bytes)
}

/// Rebuilds a request with a new body.
pub(crate) fn replace_body(head: axum::http::request::Parts, bytes: Bytes) -> Request {
    let mut request = Request::from_parts(head, Body::empty());
    request.headers_mut().remove(header::TRANSFER_ENCODING);
    request.headers_mut().insert(header::CONTENT_LENGTH, bytes.len().into());
    *request.body_mut() = Body::from(bytes);
    request
}

/// Replaces network names in a spec with ids, as Swarm does. `normalise` has already done so for the predefined
/// networks.
pub(crate) async fn resolve(api: &Api, spec: &mut Value) -> Result<(), ApiError> {
    resolve_except(api, spec, &BTreeSet::new()).await
}

/// Like [`resolve`], but keeps the placeholders for networks that do not exist yet.
pub(crate) async fn resolve_except(
    api: &Api,
    spec: &mut Value,
    placeholders: &BTreeSet<String>,
) -> Result<(), ApiError> {
    let mut known: Option<Vec<NetworkInfo>> = None;
    for target in network_targets(spec) {
        if predefined::resolve(target).is_some() || placeholders.contains(target.as_str()) {
            continue;
        }
        if let Some(id) = api.backend.find_network(target).await {
            *target = id.to_string();
            continue;
        }
        if known.is_none() {
            known = Some(api.backend.networks().await);
        }
        let found = lookup::find(known.as_deref().unwrap_or_default(), target)?;
        *target = found.id.to_string();
    }
    Ok(())
}
