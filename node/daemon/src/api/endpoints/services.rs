//! `/services`: list, create, inspect, update, roll back, remove.

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use node::io::answers::ServiceInfo;
use node::io::command::{Command, Reply};
use node::query::networks::NetworkInfo;
use serde_json::{Value, json};

use crate::api::endpoints::passthrough::AsWritten;
use crate::api::endpoints::{distribution, networks, stale_images};
use crate::api::error::ApiError;
use crate::api::read::filters::{Params, json_label};
use crate::api::read::normalise::{normalise, random_name};
use crate::api::read::unsupported::refuse_networks;
use crate::api::read::validate::validate;
use crate::api::read::version::{self, ApiVersion};
use crate::api::read::{no_effect, registry_auth};
use crate::api::show::legacy_networks;
use crate::api::show::service_json::{Show, mode_name, service};
use crate::api::state::{Api, read_json};

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

pub(crate) async fn list(
    State(api): State<Api>,
    Extension(uri): Extension<AsWritten>,
    params: Params,
) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let show = Show {
        status: params.strict_flag("status")?,
        defaults: false,
        legacy_networks: is_old_client(&api, &uri),
    };
    let mut services = api.backend.services().await;
    services.retain(|view| {
        let labels = view.spec.get("Labels");
        filters.any("id", |id| view.id.to_string().starts_with(id))
            && filters.any("name", |name| view.name.starts_with(name))
            && filters.any("mode", |mode| mode == mode_name(&view.spec))
            && filters.any("runtime", |runtime| runtime == "container")
            && filters.labels("label", |name| json_label(labels, name))
    });
    services.sort_by_key(|view| view.id);
    let networks = networks_of(&api, &services).await;
    Ok(Json(services.iter().map(|view| service(view, &networks, show)).collect()))
}

pub(crate) async fn inspect(
    State(api): State<Api>,
    Path(wanted): Path<String>,
    Extension(uri): Extension<AsWritten>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let show = Show {
        status: false,
        defaults: params.strict_flag("insertDefaults")?,
        legacy_networks: is_old_client(&api, &uri),
    };
    let view = api.service(&wanted).await?;
    let networks = networks_of(&api, std::slice::from_ref(&view)).await;
    Ok(Json(service(&view, &networks, show)))
}

/// Whether the request's API version still has `Spec.Networks`.
fn is_old_client(api: &Api, AsWritten(uri): &AsWritten) -> bool {
    let asked = version::split(uri.path()).0.unwrap_or_else(|| api.engine.facts().api_version);
    asked < ApiVersion { major: 1, minor: 44 }
}

/// The networks that services may show addresses of: most have none.
async fn networks_of(api: &Api, services: &[ServiceInfo]) -> Vec<NetworkInfo> {
    let has = |view: &ServiceInfo| {
        let lists = [
            &view.spec["Networks"],
            &view.spec["TaskTemplate"]["Networks"],
            // A published port is one of the ingress network.
            &view.spec["EndpointSpec"]["Ports"],
        ];
        lists.iter().any(|list| list.as_array().is_some_and(|list| !list.is_empty()))
    };
    if services.iter().any(has) { api.backend.networks().await } else { Vec::new() }
}

pub(crate) async fn create(
    State(api): State<Api>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let auth = registry_auth::sent(&headers)?.flatten();
    let mut spec = read_json(&body)?;
    let is_legacy = legacy_networks::is_used(&spec);
    let mut said = normalise(&mut spec);
    if let Some(map) = spec.as_object_mut()
        && map.get("Name").is_none_or(|name| name.is_null() || name == "")
    {
        map.insert("Name".to_owned(), json!(unused_name(&api).await));
    }
    said.extend(check(&api, &mut spec).await?);
    legacy_networks::mark(&mut spec, is_legacy);
    let name = spec["Name"].as_str().unwrap_or_default();
    if api.backend.services().await.iter().any(|view| view.name == name) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("name conflicts with an existing object: service {name} already exists"),
        ));
    }
    let image = spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str();
    let image = image.unwrap_or_default().to_owned();
    api.failed_lookups.take(&image);
    let creating = api.backend.command(Command::CreateService { spec, auth });
    let (reply, differs) = tokio::join!(creating, distribution::warning(&api, &image));
    let Reply::Created { id, warnings } = reply? else {
        return Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the node answered a create with something else; look with docker service ls",
        ));
    };
    said.extend(warnings);
    said.extend(differs);
    Ok((StatusCode::CREATED, Json(json!({ "ID": id.to_string(), "Warnings": said }))))
}

/// Whether the spec can be accepted; names of networks become ids. Says what of it will not work.
async fn check(api: &Api, spec: &mut Value) -> Result<Vec<String>, ApiError> {
    validate(spec)?;
    if !api.engine.exists() {
        refuse_networks(spec)?;
    }
    networks::resolve(api, spec).await?;
    Ok(no_effect::of_service(spec))
}

async fn unused_name(api: &Api) -> String {
    const TRIES: usize = 8;
    let services = api.backend.services().await;
    let mut name = random_name();
    for _ in 0..TRIES {
        if services.iter().all(|view| view.name != name) {
            break;
        }
        name = random_name();
    }
    name
}

pub(crate) async fn update(
    State(api): State<Api>,
    Path(wanted): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let version = params.version("service")?;
    let view = api.service(&wanted).await?;
    let mut said = Vec::new();
    // Of the image, where the update brings another one.
    let mut image = String::new();
    let command = match params.get("rollback").unwrap_or_default() {
        "" | "none" => {
            let mut spec = read_json(&body)?;
            let is_legacy = legacy_networks::is_used(&spec);
            said = normalise(&mut spec);
            keep_name(&mut spec, &view);
            said.extend(check(&api, &mut spec).await?);
            keep_place_of_networks(&mut spec, &view.spec);
            legacy_networks::mark(&mut spec, is_legacy);
            keep_identity(&spec, &view)?;
            said.extend(stale_images::keep_digest(&api.failed_lookups, &mut spec, &view.spec));
            let template = &spec["TaskTemplate"];
            let wanted = &template["ContainerSpec"]["Image"];
            let present = &view.spec["TaskTemplate"];
            if *wanted != present["ContainerSpec"]["Image"]
                || template["ForceUpdate"] != present["ForceUpdate"]
            {
                image = wanted.as_str().unwrap_or_default().to_owned();
            }
            let auth = registry_auth::change(&headers, params.get("registryAuthFrom"))?;
            Command::UpdateService { id: view.id, version, spec, auth }
        }
        "previous" if view.previous_spec.is_none() => {
            return Err(ApiError::bad(format!(
                "service {} does not have a previous spec",
                view.id
            )));
        }
        // The body, which holds the present spec, is ignored.
        "previous" => Command::RollbackService { id: view.id, version },
        other => return Err(ApiError::bad(format!("unrecognized rollback option {other}"))),
    };
    said.extend(
        stale_images::warn_if_older(&api, stale_images::image_of(&view.spec), &image).await,
    );
    let changing = api.backend.command(command);
    let (reply, differs) = tokio::join!(changing, distribution::warning(&api, &image));
    let warnings = match reply? {
        Reply::Done { warnings } | Reply::Created { warnings, .. } => warnings,
        Reply::AssetCreated { .. }
        | Reply::NetworkCreated { .. }
        | Reply::Tenure { .. }
        | Reply::Dismissed => Vec::new(),
    };
    said.extend(warnings);
    said.extend(differs);
    // Docker's null where there is nothing to say.
    Ok(Json(json!({ "Warnings": (!said.is_empty()).then_some(said) })))
}

/// A service whose networks were stored in the older place keeps them there until they change: another place makes
/// another template, and all tasks would be replaced for it.
fn keep_place_of_networks(spec: &mut Value, stored: &Value) {
    let older = &stored["Networks"];
    let in_task = |spec: &Value| spec["TaskTemplate"]["Networks"].clone();
    let kept = older.is_array() && in_task(spec) == *older && in_task(stored) != *older;
    if kept && let Some(template) = spec["TaskTemplate"].as_object_mut() {
        template.shift_remove("Networks");
        spec["Networks"] = older.clone();
    }
}

/// docker-py leaves the name out of an update that does not change it.
fn keep_name(spec: &mut Value, view: &ServiceInfo) {
    if let Some(map) = spec.as_object_mut()
        && map.get("Name").is_none_or(|name| name.is_null() || name == "")
    {
        map.insert("Name".to_owned(), json!(view.name));
    }
}

fn keep_identity(spec: &Value, view: &ServiceInfo) -> Result<(), ApiError> {
    let refuse = |message: &str| Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message));
    if spec["Name"].as_str() != Some(&view.name) {
        return refuse(
            "renaming services is not supported: create one with the new name and remove the old one",
        );
    }
    if mode_name(spec) != mode_name(&view.spec) {
        return refuse(
            "service mode change is not allowed: going from one mode to another is not supported, \
             remove the service and create it anew",
        );
    }
    Ok(())
}

pub(crate) async fn remove(
    State(api): State<Api>,
    Path(wanted): Path<String>,
) -> Result<StatusCode, ApiError> {
    let view = api.service(&wanted).await?;
    api.backend.command(Command::RemoveService { id: view.id }).await?;
    Ok(StatusCode::OK)
}
