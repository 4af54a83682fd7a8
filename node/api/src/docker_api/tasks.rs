//! `/tasks`: list with Swarm's filters, inspect one.

use std::collections::BTreeSet;
use std::iter::once;

use axum::Json;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use membership::id::{NodeId, ServiceId};
use shoal_core::query::tasks::TaskList;
use shoal_model::io::answers::TaskInfo;

use crate::backend::TaskQuery;
use crate::error::ApiError;
use crate::json_stream;
use crate::requests::filters::{Filters, Params};
use crate::requests::lookup;
use crate::responses::network_json::{Attachments, attachments};
use crate::responses::task_json::task;
use crate::state::Api;

const FILTERS: &[&str] =
    &["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];

pub(crate) async fn list(api: Api, params: Params) -> Result<Response, ApiError> {
    let filters = params.filters(FILTERS)?;
    for state in filters.values("desired-state") {
        if !matches!(state, "accepted" | "ready" | "running" | "complete" | "shutdown" | "remove") {
            return Err(ApiError::bad_request(format!("invalid desired-state filter: '{state}'")));
        }
    }
    let mut tasks = select(&api, &filters).await?;
    tasks.distinct.sort_by_cached_key(TaskInfo::id);
    let attachments = attachments_of(&api, &tasks.distinct).await;
    let shows_reasons = params.flag("reasons");
    let response = json_stream::respond("[", |mut writer| async move {
        for view in &tasks.distinct {
            let mut item = task(view, &attachments);
            if shows_reasons {
                item.show_reason(view);
            }
            for (slot, id) in once((view.slot(), view.id())).chain(tasks.repeated_slots(view)) {
                item.set_identity(slot, id);
                let container_name = || format!("{}.{slot}.{id}", view.service_name);
                let is_selected = filters.any("id", |prefix| id.to_string().starts_with(prefix))
                    && filters.any("name", |prefix| container_name().starts_with(prefix));
                writer.push(is_selected.then_some(&item)).await?;
            }
        }
        writer.finish("]").await
    });
    Ok(response.await)
}

/// The lookup is skipped if no task has a node, because a waiting docker CLI lists tasks many times a second.
async fn attachments_of(api: &Api, tasks: &[TaskInfo]) -> Attachments {
    let placed = tasks.iter().filter(|task| task.node.is_some());
    let services = BTreeSet::from_iter(placed.map(|task| task.service));
    if services.is_empty() {
        return Attachments::new();
    }
    attachments(&api.backend.task_networks(services).await)
}

/// Applies the filters that treat a placeholder and its repeats alike.
async fn select(api: &Api, filters: &Filters) -> Result<TaskList, ApiError> {
    // Unknown services and nodes are a 404, as in Swarm: an empty list would look like "no tasks".
    let services = BTreeSet::from_iter(api.services_named(filters.values("service")).await?);
    let mut nodes: Vec<NodeId> = Vec::new();
    for name in filters.values("node") {
        nodes.push(api.member(name).await?.id);
    }
    let labelled = labelled_services(api, filters).await;
    let mut tasks = match (nodes.as_slice(), &labelled) {
        _ if !services.is_empty() => api.backend.tasks_of(services.iter().copied().collect()).await,
        ([node], _) => api.backend.task_list(TaskQuery::Node(*node)).await,
        (_, Some(labelled)) => api.backend.tasks_of(labelled.iter().copied().collect()).await,
        _ => api.backend.task_list(TaskQuery::All).await,
    };
    tasks.distinct.retain(|view| {
        (nodes.is_empty() || view.node.is_some_and(|node| nodes.contains(&node)))
            && labelled.as_ref().is_none_or(|ids| ids.contains(&view.service))
            && filters.any("desired-state", |state| {
                // The filter value `accepted` also matches `ready`.
                state == view.desired.name()
                    || (state == "accepted" && view.desired.name() == "ready")
            })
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

pub(crate) async fn find(api: &Api, reference: &str) -> Result<TaskInfo, ApiError> {
    if let Ok(id) = reference.parse()
        && let Ok(task) = lookup::find(&api.backend.tasks(TaskQuery::Task(id)).await, reference)
    {
        return Ok(task.clone());
    }
    let tasks = api.backend.task_list(TaskQuery::All).await;
    let mut first = None;
    let mut matches = 0;
    for task in tasks.expand() {
        if task.id().to_string().starts_with(reference) {
            first.get_or_insert(task);
            matches += 1;
        }
        tokio::task::coop::consume_budget().await;
    }
    if matches > 1 {
        return Err(lookup::ambiguous("task", reference, matches));
    }
    lookup::find(first.as_slice(), reference).cloned()
}

pub(crate) async fn inspect(api: Api, Path(reference): Path<String>) -> Result<Response, ApiError> {
    let view = find(&api, &reference).await?;
    let attachments = attachments_of(&api, std::slice::from_ref(&view)).await;
    Ok(Json(task(&view, &attachments)).into_response())
}
