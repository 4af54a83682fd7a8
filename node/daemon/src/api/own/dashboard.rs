//! The web page that `shoal dashboard` opens, and the overview endpoint that it polls.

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

/// Forbids external resources and framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// Serves a static file of the dashboard.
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

/// A compact list of hosts, services and replicas. A replica is its host index, service index, slot and state.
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
            && !task.state().is_terminal()
    };
    let mut shown = BTreeSet::new();
    let replicas: Vec<Value> = tasks
        .iter()
        .filter(present)
        .filter_map(|task| {
            let (host, service) = (hosts.get(&task.node?)?, known.get(&task.service)?);
            let slot = task.slot().to_string();
            // List a slot only once while one task replaces another.
            shown.insert((*host, *service, slot.clone())).then_some(())?;
            Some(json!([host, service, slot, task.state().name()]))
        })
        .collect();
    let errors = latest_errors(&tasks);
    Json(json!({
        "me": status.name,
        "hosts": members.iter().map(|member| json!({
            "id": member.id.to_string(),
            "name": member.name,
            "state": state_name(member.state),
            "reason": member.reason,
            "zone": member.profile.as_ref().map(|profile| &profile.zone),
        })).collect::<Vec<_>>(),
        "services": services.iter().map(|info| service(info, &errors)).collect::<Vec<_>>(),
        "tasks": replicas,
        "warnings": status.warnings,
        "conflicts": conflicts,
    }))
}

fn service(service: &ServiceInfo, errors: &BTreeMap<ServiceId, String>) -> Value {
    let converged = service.running + service.completed >= service.desired;
    let update =
        service.update_status.as_ref().filter(|update| !update.state.ends_with("completed"));
    json!({
        "id": service.id.to_string(),
        "name": service.name,
        "running": service.running,
        "desired": service.desired,
        "completed": service.completed,
        "update": update.map(|update| &update.message),
        "why": errors.get(&service.id).filter(|_| !converged),
    })
}

/// For each service, the error of its most recent task that is not running.
fn latest_errors(tasks: &[TaskInfo]) -> BTreeMap<ServiceId, String> {
    let mut latest: BTreeMap<ServiceId, &TaskInfo> = BTreeMap::new();
    let has_error =
        |task: &&TaskInfo| task.state() != TaskState::Running && task.status.error.is_some();
    for task in tasks.iter().filter(has_error) {
        let known = latest.entry(task.service).or_insert(task);
        if known.status.since < task.status.since {
            *known = task;
        }
    }
    latest.into_iter().filter_map(|(id, task)| Some((id, task.status.error.clone()?))).collect()
}
