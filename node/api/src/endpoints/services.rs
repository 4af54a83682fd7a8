//! `/services`: list, create, inspect, update, roll back, remove.

use axum::body::Bytes;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use serde_json::{Value, json};
use shoal_core::query::networks::NetworkInfo;
use shoal_kubernetes::names::OBJECT_LABEL;
use shoal_model::access::fields;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::{Command, Reply};
use shoal_model::spec::registry_auth::AuthChange;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{composition, is_equivalent};

use crate::endpoints::passthrough::OriginalRequestUri;
use crate::endpoints::{distribution, networks, stale_images, user_images};
use crate::error::ApiError;
use crate::read::filters::Params;
use crate::read::normalise::{normalise, random_name};
use crate::read::unsupported::refuse_networks;
use crate::read::validate::validate;
use crate::read::version::{self, ApiVersion};
use crate::read::{as_docker_spec, no_effect, registry_auth};
use crate::show::legacy_networks;
use crate::show::service_json::{RenderOptions, mode_name, service};
use crate::state::{Api, read_json};

const FILTERS: &[&str] = &["id", "label", "mode", "name", "runtime"];

pub(crate) async fn list(
    api: Api,
    Extension(uri): Extension<OriginalRequestUri>,
    params: Params,
) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    let show = RenderOptions {
        status: params.strict_flag("status")?,
        defaults: false,
        legacy_networks: is_old_client(&api, &uri),
    };
    let mut services = api.backend.services().await;
    services.retain(|view| {
        filters.any("id", |id| view.id.to_string().starts_with(id))
            && filters.any("name", |name| view.name.starts_with(name))
            && filters.any("mode", |mode| mode == mode_name(view.spec.fields()))
            && filters.any("runtime", |runtime| runtime == "container")
            && filters.labels("label", |name| view.spec.fields().label(name))
    });
    services.sort_by_key(|view| view.id);
    let networks = networks_of(&api, &services).await;
    Ok(Json(services.iter().map(|view| service(view, &networks, show)).collect()))
}

pub(crate) async fn inspect(
    api: Api,
    Path(reference): Path<String>,
    Extension(uri): Extension<OriginalRequestUri>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let show = RenderOptions {
        status: false,
        defaults: params.strict_flag("insertDefaults")?,
        legacy_networks: is_old_client(&api, &uri),
    };
    let view = api.service(&reference).await?;
    let networks = networks_of(&api, std::slice::from_ref(&view)).await;
    Ok(Json(service(&view, &networks, show)))
}

/// Whether the request's API version still has `Spec.Networks`.
fn is_old_client(api: &Api, OriginalRequestUri(uri): &OriginalRequestUri) -> bool {
    let requested = version::split(uri.path()).0.unwrap_or_else(|| api.engine.info().api_version);
    requested < ApiVersion { major: 1, minor: 44 }
}

/// The networks needed to render the services' addresses. Most services have none, so the lookup is often skipped.
async fn networks_of(api: &Api, services: &[ServiceInfo]) -> Vec<NetworkInfo> {
    let uses_networks = |view: &ServiceInfo| {
        // The tree is rendered anyway, whereas a redacted spec has no typed fields yet.
        let spec = &view.spec;
        // A published port implies the ingress network.
        [&spec["EndpointSpec"]["Ports"], &spec["Networks"], &spec["TaskTemplate"]["Networks"]]
            .iter()
            .any(|list| list.get(0).is_some())
    };
    if services.iter().any(uses_networks) { api.backend.networks().await } else { Vec::new() }
}

pub(crate) async fn create(
    api: Api,
    headers: HeaderMap,
    body: Bytes,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let auth = registry_auth::from_headers(&headers)?.flatten();
    let mut spec = read_json(&body)?;
    let is_legacy = legacy_networks::is_used(&spec);
    let mut notes = normalise(&mut spec);
    if let Some(map) = spec.as_object_mut()
        && map.get("Name").is_none_or(|name| name.is_null() || name == "")
    {
        map.insert("Name".to_owned(), json!(unused_name(&api).await));
    }
    api.claim(spec["Name"].as_str().unwrap_or_default())?;
    notes.extend(check(&api, &mut spec).await?);
    user_images::check(&api, &spec, None, &headers).await?;
    legacy_networks::mark(&mut spec, is_legacy);
    let name = spec["Name"].as_str().unwrap_or_default();
    if api.backend.find_service(name).await.is_some_and(|view| view.name == name) {
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            format!("name conflicts with an existing object: service {name} already exists"),
        ));
    }
    let image = stale_images::image_of(&spec).to_owned();
    api.failed_lookups.take(&image);
    let creating = api.command(Command::CreateService { spec, auth });
    let (reply, image_warning) = tokio::join!(creating, distribution::warning(&api, &image));
    let Reply::Created { id, warnings } = reply? else {
        return Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "unexpected reply to a create request; check with docker service ls",
        ));
    };
    notes.extend(warnings);
    notes.extend(image_warning);
    Ok((StatusCode::CREATED, Json(json!({ "ID": id.to_string(), "Warnings": notes }))))
}

/// Validates the spec and resolves network names to ids. Returns warnings about options that have no effect.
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
    let mut name = random_name();
    for _ in 0..TRIES {
        if api.backend.find_service(&name).await.is_none() {
            break;
        }
        name = random_name();
    }
    name
}

pub(crate) async fn update(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Json<Value>, ApiError> {
    let version = params.version("service")?;
    let view = api.service(&reference).await?;
    api.claim(&view.name)?;
    let mut notes = Vec::new();
    // Set only if the update changes the image or is forced.
    let mut image = String::new();
    let command = match params.get("rollback").unwrap_or_default() {
        "" | "none" => 'update: {
            let mut spec = read_json(&body)?;
            if let Some(spec) = scale_translated(&spec, &view)? {
                break 'update Command::UpdateService {
                    id: view.id,
                    version,
                    spec,
                    auth: AuthChange::Keep,
                };
            }
            let is_legacy = legacy_networks::is_used(&spec);
            notes = normalise(&mut spec);
            keep_name(&mut spec, &view);
            notes.extend(check(&api, &mut spec).await?);
            keep_legacy_networks(&mut spec, &view.spec);
            legacy_networks::mark(&mut spec, is_legacy);
            check_immutable_fields(&spec, &view)?;
            notes.extend(stale_images::keep_digest(&api.failed_lookups, &mut spec, &view.spec));
            notes.extend(stale_images::check_age(&api, &mut spec, &view.spec).await);
            user_images::check(&api, &spec, Some(&view), &headers).await?;
            api.log.iter().for_each(|log| log.set_fields(fields::changed(&view.spec, &spec)));
            let template = &spec["TaskTemplate"];
            let requested = &template["ContainerSpec"]["Image"];
            let current = &view.spec["TaskTemplate"];
            if *requested != current["ContainerSpec"]["Image"]
                || template["ForceUpdate"] != current["ForceUpdate"]
            {
                image = requested.as_str().unwrap_or_default().to_owned();
            }
            let auth = registry_auth::change(&headers, params.get("registryAuthFrom"))?;
            Command::UpdateService { id: view.id, version, spec, auth }
        }
        "previous" if view.previous_spec.is_none() => {
            return Err(ApiError::bad_request(format!(
                "service {} does not have a previous spec",
                view.id
            )));
        }
        // The body, which holds the current spec, is ignored.
        "previous" => {
            api.log.iter().for_each(|log| log.set_fields(vec!["(rollback)".to_owned()]));
            Command::RollbackService { id: view.id, version }
        }
        other => {
            return Err(ApiError::bad_request(format!("unrecognized rollback option {other}")));
        }
    };
    let changing = api.command(command);
    let (reply, image_warning) = tokio::join!(changing, distribution::warning(&api, &image));
    let warnings = match reply? {
        Reply::Done { warnings } | Reply::Created { warnings, .. } => warnings,
        Reply::AssetCreated { .. }
        | Reply::NetworkCreated { .. }
        | Reply::WriterTerm { .. }
        | Reply::Dismissed => Vec::new(),
    };
    notes.extend(warnings);
    notes.extend(image_warning);
    // Docker returns null if there are no warnings.
    Ok(Json(json!({ "Warnings": (!notes.is_empty()).then_some(notes) })))
}

/// Keeps unchanged networks in the legacy `Spec.Networks` field if they were stored there. Moving them would change the
/// template and replace all tasks.
fn keep_legacy_networks(spec: &mut Value, stored: &Value) {
    let older = &stored["Networks"];
    let in_task = |spec: &Value| spec["TaskTemplate"]["Networks"].clone();
    let kept = older.is_array() && in_task(spec) == *older && in_task(stored) != *older;
    if kept && let Some(template) = spec["TaskTemplate"].as_object_mut() {
        template.shift_remove("Networks");
        spec["Networks"] = older.clone();
    }
}

/// A service of the Kubernetes API can only be scaled here. Docker's clients drop the fields that they do not know, so the
/// stored spec gets the requested replica count.
fn scale_translated(requested: &Value, view: &ServiceInfo) -> Result<Option<Value>, ApiError> {
    let is_translated = view.spec["TaskTemplate"].get(composition::FIELD).is_some();
    let Some(object) = view.spec.fields().label(OBJECT_LABEL).filter(|_| is_translated) else {
        return Ok(None);
    };
    if !requested["TaskTemplate"].is_object() {
        return Err(ApiError::bad_request(
            "the service spec must be a JSON object with a TaskTemplate",
        ));
    }
    let mut scaled = Value::clone(&view.spec);
    if let Some(replicas) = scaled.pointer_mut("/Mode/Replicated/Replicas") {
        *replicas = requested["Mode"]["Replicated"]["Replicas"].clone();
    }
    if !is_equivalent(&as_docker_spec(requested), &as_docker_spec(&scaled)) {
        let text = format!(
            "service {} belongs to the Kubernetes object {object}: it can be scaled here, and changed only with kubectl or helm",
            view.name
        );
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    Ok(Some(scaled))
}

/// docker-py leaves the name out of an update that does not change it.
fn keep_name(spec: &mut Value, view: &ServiceInfo) {
    if let Some(map) = spec.as_object_mut()
        && map.get("Name").is_none_or(|name| name.is_null() || name == "")
    {
        map.insert("Name".to_owned(), json!(view.name));
    }
}

fn check_immutable_fields(spec: &Value, view: &ServiceInfo) -> Result<(), ApiError> {
    let refuse = |message: &str| Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message));
    if spec["Name"].as_str() != Some(&view.name) {
        return refuse(
            "renaming services is not supported: create one with the new name and remove the old one",
        );
    }
    if SubmittedSpec::of(spec).mode.kind() != view.spec.fields().mode.kind() {
        return refuse(
            "service mode change is not allowed: going from one mode to another is not supported, \
             remove the service and create it again",
        );
    }
    Ok(())
}

pub(crate) async fn remove(
    api: Api,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let view = api.service(&reference).await?;
    api.claim(&view.name)?;
    api.command(Command::RemoveService { id: view.id }).await?;
    Ok(StatusCode::OK)
}

/// `POST /shoal/v1/services/{id}/promote?force=true`: lets the canary's version replace all replicas. With `version`, it fails
/// if the service has changed since the client read it.
pub(crate) async fn promote(
    api: Api,
    Path(reference): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let view = api.service(&reference).await?;
    api.claim(&view.name)?;
    let version =
        if params.get("version").is_some() { params.version("service")? } else { view.version };
    api.command(Command::PromoteService {
        id: view.id,
        version,
        force: params.strict_flag("force")?,
    })
    .await?;
    Ok(StatusCode::NO_CONTENT)
}

/// `POST /shoal/v1/services/{id}/resume`: ends the hold that a restore has put on the service.
pub(crate) async fn resume(
    api: Api,
    Path(reference): Path<String>,
) -> Result<StatusCode, ApiError> {
    let view = api.service(&reference).await?;
    api.claim(&view.name)?;
    api.command(Command::ResumeService { id: view.id }).await?;
    Ok(StatusCode::NO_CONTENT)
}
