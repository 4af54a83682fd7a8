//! The dashboard's actions. Each edits the stored spec as the CLI would, and passes it to the CLI's handler, so a browser never
//! holds a spec. Each needs the version of its [plan](super::plans), so it cannot overwrite a change that the user has not seen.

use axum::Json;
use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use shoal_core::query::preview::ServiceAction;
use shoal_kubernetes::names::OBJECT_LABEL;
use shoal_model::io::answers::{Availability, ServiceInfo};
use shoal_model::spec::Mode;

use crate::docker_api::{nodes, services};
use crate::error::ApiError;
use crate::kubernetes::dashboard::{self as workloads, Patch};
use crate::requests::filters::Params;
use crate::responses::{legacy_networks, node_json};
use crate::state::Api;

type Warnings = Result<Json<Value>, ApiError>;

/// The names of the actions that suit a service.
pub(super) fn offered(service: &ServiceInfo, has_canary: bool) -> Vec<&'static str> {
    let spec = service.spec.fields();
    let object = spec.label(OBJECT_LABEL).and_then(|object| object.split_once('/'));
    let all = [
        ("promote", ServiceAction::Promote, has_canary),
        ("scale", ServiceAction::Scale(0), spec.mode.kind() == Mode::Replicated),
        ("restart", ServiceAction::Restart, true),
        ("rollback", ServiceAction::Rollback, service.previous_spec.is_some()),
    ];
    let suitable = all.into_iter().filter(|(_, action, applies)| {
        *applies && object.is_none_or(|(kind, _)| workloads::supports(kind, *action))
    });
    suitable.map(|(name, ..)| name).collect()
}

pub(super) fn parse_scale(params: &Params) -> Result<ServiceAction, ApiError> {
    let replicas = params.get("replicas").and_then(|count| count.parse().ok());
    replicas
        .map(ServiceAction::Scale)
        .ok_or_else(|| ApiError::bad_request("replicas: expected a whole number, such as 3"))
}

pub(crate) async fn scale(api: Api, Path(service): Path<String>, params: Params) -> Warnings {
    update(api, &service, parse_scale(&params)?, &params).await
}

pub(crate) async fn restart(api: Api, Path(service): Path<String>, params: Params) -> Warnings {
    update(api, &service, ServiceAction::Restart, &params).await
}

pub(crate) async fn roll_back(api: Api, Path(service): Path<String>, params: Params) -> Warnings {
    update(api, &service, ServiceAction::Rollback, &params).await
}

async fn update(api: Api, reference: &str, action: ServiceAction, params: &Params) -> Warnings {
    let service = api.service(reference).await?;
    api.claim(&service.name)?;
    require_planned(&service.name, service.version, params.version("service")?)?;
    if let Some(workload) = workloads::find(&api, &service).await? {
        Patch::new(&workload, action)?.send(api, &workload, service.version).await?;
        return Ok(Json(json!({ "warnings": [] })));
    }
    let body = action.edit(legacy_networks::for_client(&service.spec, false))?.to_string();
    let rollback = if action == ServiceAction::Rollback { "previous" } else { "none" };
    let params = Params::of(&[("version", &service.version.to_string()), ("rollback", rollback)]);
    let id = Path(service.id.to_string());
    let Json(response) =
        Box::pin(services::update(api, id, params, HeaderMap::new(), body.into())).await?;
    Ok(Json(json!({ "warnings": response["Warnings"].as_array().cloned().unwrap_or_default() })))
}

pub(crate) async fn drain(
    api: Api,
    Path(member): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    set_availability(api, &member, Availability::Drain, params).await
}

pub(crate) async fn activate(
    api: Api,
    Path(member): Path<String>,
    params: Params,
) -> Result<StatusCode, ApiError> {
    set_availability(api, &member, Availability::Active, params).await
}

async fn set_availability(
    api: Api,
    reference: &str,
    availability: Availability,
    params: Params,
) -> Result<StatusCode, ApiError> {
    let member = api.member(reference).await?;
    require_planned(&member.name, member.version, params.version("node")?)?;
    let body = node_json::spec_with_availability(&member, availability).to_string();
    nodes::update(api, Path(member.id.to_string()), params, body.into()).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn require_planned(name: &str, current: u64, planned: u64) -> Result<(), ApiError> {
    if current == planned {
        return Ok(());
    }
    Err(ApiError::conflict(format!(
        "{name} has changed since the plan was made, so nothing was done: review the new plan"
    )))
}
