//! The page of the cluster, which `shoal dashboard` shows in a browser, and what it asks again and again.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Response};
use membership::id::{NodeId, ServiceId};
use node::io::answers::{DesiredState, ServiceInfo, TaskInfo};
use node::slot::TaskState;
use serde_json::{Value, json};

use crate::api::error::ApiError;
use crate::api::own::state_name;
use crate::api::state::Api;

/// Nothing is loaded from elsewhere, and nobody puts the page into a frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// One file of the page.
pub(crate) async fn file(Path(name): Path<String>) -> Response {
    let (kind, text) = match name.as_str() {
        "index.html" => ("text/html", include_str!("../../page/index.html")),
        "app.js" => ("text/javascript", include_str!("../../page/app.js")),
        "style.css" => ("text/css", include_str!("../../page/style.css")),
        _ => return ApiError::no_such_page().into_response(),
    };
    let headers = [
        (CONTENT_TYPE, format!("{kind}; charset=utf-8")),
        (CONTENT_SECURITY_POLICY, POLICY.to_owned()),
        (X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (REFERRER_POLICY, "no-referrer".to_owned()),
        (CACHE_CONTROL, "no-store".to_owned()),
    ];
    (headers, text).into_response()
}

/// Hosts, services and replicas in few bytes: a replica is the numbers of its host and its service, its slot and its state.
pub(crate) async fn overview(State(api): State<Api>) -> Json<Value> {
    let (status, members, services, tasks, conflicts, catalog) = tokio::join!(
        api.backend.status(),
        api.backend.members(),
        api.backend.services(),
        api.backend.tasks(crate::api::backend::TaskQuery::All),
        api.backend.conflicts(),
        api.backend.volume_catalog(),
    );
    let edits = conflicts.iter().filter(|conflict| !catalog.is_conflict_copy(conflict.id));
    let copies = super::volumes::conflict_copy_summary(&catalog).map(|mut it| it["text"].take());
    let conflicts: Vec<Value> = edits.map(|conflict| json!(conflict.text)).chain(copies).collect();
    let mut members: Vec<_> = members
        .into_iter()
        .filter(|member| member.state != membership::member::MemberState::Left)
        .collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    let hosts: BTreeMap<NodeId, usize> =
        members.iter().enumerate().map(|(at, member)| (member.id, at)).collect();
    let mut services = services;
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let known: BTreeMap<ServiceId, usize> =
        services.iter().enumerate().map(|(at, service)| (service.id, at)).collect();
    let present = |task: &&TaskInfo| {
        matches!(task.desired, DesiredState::Ready | DesiredState::Running)
            && !task.state().is_over()
    };
    let mut shown = BTreeSet::new();
    let squares: Vec<Value> = tasks
        .iter()
        .filter(present)
        .filter_map(|task| {
            let (host, service) = (hosts.get(&task.node?)?, known.get(&task.service)?);
            let slot = task.slot().to_string();
            // While one task replaces another, the slot is there once.
            shown.insert((*host, *service, slot.clone())).then_some(())?;
            Some(json!([host, service, slot, task.state().name()]))
        })
        .collect();
    let troubles = troubles(&tasks);
    Json(json!({
        "me": status.name,
        "hosts": members.iter().map(|member| json!({
            "id": member.id.to_string(),
            "name": member.name,
            "state": state_name(member.state),
            "reason": member.reason,
            "zone": member.profile.as_ref().map(|profile| &profile.zone),
        })).collect::<Vec<_>>(),
        "services": services.iter().map(|one| service(one, &troubles)).collect::<Vec<_>>(),
        "tasks": squares,
        "warnings": status.warnings,
        "conflicts": conflicts,
    }))
}

fn service(service: &ServiceInfo, troubles: &BTreeMap<ServiceId, String>) -> Value {
    let whole = service.running + service.completed >= service.desired;
    let update =
        service.update_status.as_ref().filter(|update| !update.state.ends_with("completed"));
    json!({
        "id": service.id.to_string(),
        "name": service.name,
        "running": service.running,
        "desired": service.desired,
        "completed": service.completed,
        "update": update.map(|update| &update.message),
        "why": troubles.get(&service.id).filter(|_| !whole),
    })
}

/// Why something of a service does not run: what its latest task that should says.
fn troubles(tasks: &[TaskInfo]) -> BTreeMap<ServiceId, String> {
    let mut latest: BTreeMap<ServiceId, &TaskInfo> = BTreeMap::new();
    let amiss =
        |task: &&TaskInfo| task.state() != TaskState::Running && task.status.error.is_some();
    for task in tasks.iter().filter(amiss) {
        let known = latest.entry(task.service).or_insert(task);
        if known.status.since < task.status.since {
            *known = task;
        }
    }
    latest.into_iter().filter_map(|(id, task)| Some((id, task.status.error.clone()?))).collect()
}
