//! `/tasks`: list with Swarm's filters, inspect one.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Path;
use membership::id::{NodeId, ServiceId};
use serde_json::Value;
use shoal_core::query::networks::NetworkInfo;
use shoal_model::io::answers::TaskInfo;

use crate::backend::TaskQuery;
use crate::error::ApiError;
use crate::read::filters::{Filters, Params};
use crate::read::lookup;
use crate::show::task_json::task;
use crate::state::Api;

const FILTERS: &[&str] =
    &["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

pub(crate) async fn list(api: Api, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    let filters = params.filters(FILTERS)?;
    for state in filters.values("desired-state") {
        if !matches!(state, "accepted" | "ready" | "running" | "complete" | "shutdown" | "remove") {
            return Err(ApiError::bad_request(format!("invalid desired-state filter: '{state}'")));
        }
    }
    let mut tasks = select(&api, &filters).await?;
    tasks.sort_by_key(TaskInfo::id);
    let networks = networks_of(&api, &tasks).await;
    Ok(Json(tasks.iter().map(|view| task(view, &networks)).collect()))
}

/// The networks needed to render the tasks' addresses. The lookup is skipped if there are no tasks, because a waiting
/// docker CLI lists tasks many times a second.
async fn networks_of(api: &Api, tasks: &[TaskInfo]) -> Vec<NetworkInfo> {
    if tasks.is_empty() { Vec::new() } else { api.backend.networks().await }
}

async fn select(api: &Api, filters: &Filters) -> Result<Vec<TaskInfo>, ApiError> {
    // Unknown services and nodes are a 404, as in Swarm: an empty list would look like "no tasks".
    let services = api.services_named(filters.values("service")).await?;
    let mut nodes: Vec<NodeId> = Vec::new();
    for name in filters.values("node") {
        nodes.push(api.member(name).await?.id);
    }
    let query = match (services.as_slice(), nodes.as_slice()) {
        ([service], _) => TaskQuery::Service(*service),
        ([], [node]) => TaskQuery::Node(*node),
        _ => TaskQuery::All,
    };
    let labelled = labelled_services(api, filters).await;
    let mut tasks = api.backend.tasks(query).await;
    tasks.retain(|view| {
        (services.is_empty() || services.contains(&view.service))
            && (nodes.is_empty() || view.node.is_some_and(|node| nodes.contains(&node)))
            && labelled.as_ref().is_none_or(|ids| ids.contains(&view.service))
            && filters.any("desired-state", |state| {
                // The filter value `accepted` also matches `ready`.
                state == view.desired.name()
                    || (state == "accepted" && view.desired.name() == "ready")
            })
            && filters.any("id", |id| view.id().to_string().starts_with(id))
            && filters.any("name", |name| full_name(view).starts_with(name))
            && filters.any("runtime", |runtime| runtime == "container")
            && (!filters.has("_up-to-date") || view.up_to_date)
    });
    Ok(tasks)
}

/// The `label` filter of tasks matches the labels of their service.
async fn labelled_services(api: &Api, filters: &Filters) -> Option<BTreeSet<ServiceId>> {
    if !filters.has("label") {
        return None;
    }
    let services = api.backend.services().await;
    let with_labels = services
        .iter()
        .filter(|service| filters.labels("label", |name| service.spec.fields().label(name)));
    Some(with_labels.map(|service| service.id).collect())
}

/// The container name, such as `web.3.<task id>`.
fn full_name(view: &TaskInfo) -> String {
    format!("{}.{}.{}", view.service_name, view.slot(), view.id())
}

pub(crate) async fn find(api: &Api, reference: &str) -> Result<TaskInfo, ApiError> {
    let tasks = match reference.parse() {
        Ok(id) => api.backend.tasks(TaskQuery::Task(id)).await,
        Err(_) => api.backend.tasks(TaskQuery::All).await,
    };
    lookup::find(&tasks, reference).cloned()
}

pub(crate) async fn inspect(
    api: Api,
    Path(reference): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let view = find(&api, &reference).await?;
    let networks = networks_of(&api, std::slice::from_ref(&view)).await;
    Ok(Json(task(&view, &networks)))
}
