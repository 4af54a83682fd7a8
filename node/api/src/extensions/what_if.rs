//! `/shoal/v1/plan`, `/queue` and `/explain/…`: what-if plans, and explanations of the current placement.
//!
//! All are computed on a snapshot of this node's view, outside the core loop, and change nothing.

use axum::Json;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use membership::id::{NodeId, ServiceId};
use shoal_core::what_if::{ChangeError, NewHost, PlanChange, Snapshot};
use shoal_model::access::role::Role;
use shoal_model::io::answers::TaskInfo;
use shoal_model::slot::Slot;
use shoal_system::task::spawn_blocking;
use tokio::sync::Semaphore;

use crate::docker_api::tasks;
use crate::docker_events::now_wall;
use crate::error::ApiError;
use crate::extensions::what_if_json::Renderer;
use crate::extensions::{load_factor, lost_images, lost_volumes, shared_paths};
use crate::requests::lookup;
use crate::state::{Api, read_json};
use crate::v1::{NodeLabel, Plan, PlanRequest, QueueEntry};

/// Maximum accepted load factor.
const MAX_LOAD_FACTOR: f64 = 1_000.0;

/// Every deployer can request plans. The permit stays with the computation, which a disconnect does not cancel.
pub(super) static PLANNERS: Semaphore = Semaphore::const_new(2);

impl From<ChangeError> for ApiError {
    fn from(error: ChangeError) -> Self {
        match error {
            ChangeError::UnknownNode(_) | ChangeError::UnknownService(_) => {
                Self::new(StatusCode::NOT_FOUND, error.to_string())
            }
            _ => Self::bad_request(error.to_string()),
        }
    }
}

/// Runs a computation on the blocking thread pool.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    spawn_blocking(work)
        .await
        .map_err(|_| ApiError::unavailable("the computation failed; nothing was changed"))
}

async fn snapshot(api: &Api) -> Result<Snapshot, ApiError> {
    let stopping = || ApiError::unavailable("this node is stopping: use another node");
    api.backend.snapshot().await.ok_or_else(stopping)
}

pub(crate) async fn plan(api: Api, body: Bytes) -> Result<Json<Plan>, ApiError> {
    let request: PlanRequest = serde_json::from_value(read_json(&body)?)
        .map_err(|error| ApiError::bad_request(format!("invalid plan request: {error}")))?;
    compute(&api, request).await.map(Json)
}

/// The plan names the services of all namespaces.
pub(super) async fn compute(api: &Api, request: PlanRequest) -> Result<Plan, ApiError> {
    let permit = PLANNERS.acquire().await;
    let load_factor = request.load;
    if load_factor.is_some_and(|factor| !(0.0..=MAX_LOAD_FACTOR).contains(&factor)) {
        return Err(ApiError::bad_request(format!(
            "load: expected a factor from 0 to {MAX_LOAD_FACTOR}"
        )));
    }
    let snapshot = snapshot(api).await?;
    let mut changes = changes(api, &snapshot, request).await?;
    let mut notes = Vec::new();
    if let Some(factor) = load_factor {
        let scaled;
        (scaled, notes) = load_factor::changes(api, factor).await;
        if scaled.is_empty() {
            return Err(ApiError::bad_request(
                "no service has autoscaling enabled: give one the label shoal.scale, such as 2..40",
            ));
        }
        changes.extend(scaled);
    }
    if changes.is_empty() {
        return Err(ApiError::bad_request(
            "the plan has no changes: specify something to kill, drain, add or scale",
        ));
    }
    let time = now_wall();
    let volumes = api.backend.replicated_volumes().await;
    let planned = run_blocking(move || {
        let _permit = permit;
        let mut result = snapshot.what_if(&changes)?;
        result.notes.extend(lost_volumes::notes(&result, &volumes));
        if load_factor.is_some() {
            result.notes.extend(load_factor::hosts(&snapshot, &changes, &result));
            result.notes.extend(notes);
        }
        Ok::<_, ChangeError>((snapshot, result))
    });
    let (snapshot, mut result) = planned.await??;
    lost_images::block_starts(api, &mut result).await;
    let paths = Box::pin(shared_paths::of_moves(api, &result)).await;
    result.notes.extend(paths);
    let render = move || Renderer { snapshot: &snapshot, hosts: &result.hosts, time }.plan(&result);
    run_blocking(render).await
}

/// Resolves the request's names to ids and builds the list of changes.
async fn changes(
    api: &Api,
    snapshot: &Snapshot,
    request: PlanRequest,
) -> Result<Vec<PlanChange>, ApiError> {
    let members = api.backend.members().await;
    let node = |reference: &String| lookup::member(&members, reference).map(|member| member.id);
    let mut changes = Vec::new();
    for reference in &request.kill {
        changes.push(PlanChange::Kill(node(reference)?));
    }
    for zone in &request.kill_zones {
        changes.extend(in_zone(snapshot, zone)?.into_iter().map(PlanChange::Kill));
    }
    for reference in &request.drain {
        changes.push(PlanChange::Drain(node(reference)?));
    }
    for reference in &request.pause {
        changes.push(PlanChange::Pause(node(reference)?));
    }
    for reference in &request.activate {
        changes.push(PlanChange::Activate(node(reference)?));
    }
    let mut number = 0;
    for added in request.add {
        let like = added.like.as_ref().map(node).transpose()?;
        for _ in 0..added.count.unwrap_or(1).min(shoal_core::what_if::changes::MAX_ADDED + 1) {
            number += 1;
            changes.push(PlanChange::Add(Box::new(NewHost {
                like,
                name: format!("new-{number}"),
                zone: added.zone.clone(),
                cpu_milli: added.cpu_milli,
                memory_bytes: added.memory_bytes,
                labels: added.labels.clone().into_iter().collect(),
            })));
        }
    }
    for NodeLabel { node: reference, key, value } in request.add_labels {
        changes.push(PlanChange::SetLabel { node: node(&reference)?, key, value });
    }
    for NodeLabel { node: reference, key, .. } in request.remove_labels {
        changes.push(PlanChange::RemoveLabel { node: node(&reference)?, key });
    }
    for (reference, replicas) in request.scale {
        changes.push(PlanChange::Scale { service: api.service(&reference).await?.id, replicas });
    }
    Ok(changes)
}

/// The current cluster members in a zone.
fn in_zone(snapshot: &Snapshot, zone: &str) -> Result<Vec<NodeId>, ApiError> {
    let members = snapshot.members.iter().filter(|(_, member)| member.belongs);
    let zone_of = |member: &shoal_core::what_if::MemberSnapshot| {
        member.host.as_ref().map(|host| host.zone.clone()).unwrap_or_default()
    };
    let found: Vec<NodeId> =
        members.clone().filter(|(_, m)| zone_of(m) == zone).map(|(id, _)| *id).collect();
    if !found.is_empty() {
        return Ok(found);
    }
    let mut zones: Vec<String> = members.map(|(_, member)| zone_of(member)).collect();
    zones.sort();
    zones.dedup();
    zones.retain(|zone| !zone.is_empty());
    let hint = match zones.as_slice() {
        [] => "no member has a zone (--zone of `shoal up`)".to_owned(),
        zones => format!("known zones: {}", zones.join(", ")),
    };
    Err(ApiError::new(StatusCode::NOT_FOUND, format!("zone {zone} not found: {hint}")))
}

/// The subject of an explanation: a service, or one slot with an optional task.
enum ExplainTarget {
    Service(ServiceId),
    Slot(ServiceId, Slot, Option<Box<TaskInfo>>),
}

pub(crate) async fn queue(api: Api) -> Result<Json<Vec<QueueEntry>>, ApiError> {
    let snapshot = snapshot(&api).await?;
    let all = (1..).zip(run_blocking(move || snapshot.queue()).await?);
    let visible =
        all.filter(|(_, entry)| api.caller.permissions.has_for(Role::Viewer, &entry.name));
    let show = |(position, entry): (usize, shoal_core::what_if::QueueEntry)| QueueEntry {
        position,
        service_id: entry.service.to_string(),
        service: entry.name,
        priority: entry.priority,
        owed: entry.is_owed,
        running: entry.running,
        waiting: entry.waiting,
        reason: entry.reason,
    };
    Ok(Json(visible.map(show).collect()))
}

pub(crate) async fn explain(api: Api, Path(reference): Path<String>) -> Result<Response, ApiError> {
    let target = resolve_target(&api, &reference).await?;
    let snapshot = snapshot(&api).await?;
    let explanation = run_blocking(move || {
        let renderer = Renderer { snapshot: &snapshot, hosts: &[], time: now_wall() };
        Some(match target {
            ExplainTarget::Service(id) => Json(renderer.explain_service(id)?).into_response(),
            ExplainTarget::Slot(id, slot, task) => {
                Json(renderer.explain_replica(id, slot, task.as_deref())?).into_response()
            }
        })
    });
    explanation.await?.ok_or_else(|| ApiError::not_found("service", &reference))
}

async fn resolve_target(api: &Api, reference: &str) -> Result<ExplainTarget, ApiError> {
    let unknown = match api.service(reference).await {
        Ok(service) => return Ok(ExplainTarget::Service(service.id)),
        Err(error) if error.status != StatusCode::NOT_FOUND => return Err(error),
        Err(error) => error,
    };
    if let Some((service, slot)) = reference.rsplit_once('.')
        && let Ok(service) = api.service(service).await
    {
        let slot = match slot.parse::<u32>() {
            Ok(index) => Slot::Index(index),
            Err(_) => Slot::Node(api.member(slot).await?.id),
        };
        return Ok(ExplainTarget::Slot(service.id, slot, None));
    }
    match tasks::find(api, reference).await {
        Ok(task) => Ok(ExplainTarget::Slot(task.service, task.slot(), Some(Box::new(task)))),
        Err(error) if error.status != StatusCode::NOT_FOUND => Err(error),
        Err(_) => Err(ApiError::new(
            unknown.status,
            format!("{reference} is not a service, a SERVICE.SLOT or a task"),
        )),
    }
}
