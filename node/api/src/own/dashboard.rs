//! The web page that `shoal dashboard` opens, and the overview endpoint that it polls.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::{Path, Query};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::response::{IntoResponse, Response};
use membership::id::{NodeId, ServiceId};
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_model::io::answers::{DesiredState, MemberInfo, ServiceInfo, TaskInfo};
use shoal_model::rfc3339;
use shoal_model::slot::TaskState;
use shoal_model::spec::schema::ResourceRequirements;

use crate::backend::TaskQuery;
use crate::error::ApiError;
use crate::own::{namespaces, problems, state_name, timeline, volumes};
use crate::show::service_json;
use crate::state::Api;
use crate::timeline::{image_name, replica_name};

/// Forbids external resources and framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

/// The most tasks in `service_tasks` that only repeat another for a further slot, as pending ones do.
const MAX_REPEATS: usize = 1_000;

/// Pairs each file name with the content of that file in `page`.
macro_rules! embed {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../../dashboard/", $name)))),*] };
}

const FILES: &[(&str, &str)] = embed![
    "index.html",
    "style.css",
    "api.js",
    "app.js",
    "chart.js",
    "details.js",
    "dom.js",
    "events.js",
    "format.js",
    "hosts.js",
    "loader.js",
    "logs.js",
    "services.js",
    "shares.js",
    "usage.js",
    "volumes.js",
    "whatif.js"
];

/// Serves a static file of the dashboard.
pub(crate) async fn file(Path(name): Path<String>) -> Response {
    let Some((_, text)) = FILES.iter().find(|(known, _)| *known == name) else {
        return ApiError::no_such_page().into_response();
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html",
        Some("css") => "text/css",
        _ => "text/javascript",
    };
    let headers = [
        (CONTENT_TYPE, format!("{kind}; charset=utf-8")),
        (CONTENT_SECURITY_POLICY, POLICY.to_owned()),
        (X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
        (REFERRER_POLICY, "no-referrer".to_owned()),
        (CACHE_CONTROL, "no-store".to_owned()),
    ];
    (headers, *text).into_response()
}

/// The optional parts of [`overview`].
#[derive(Debug, Default, Deserialize)]
pub(crate) struct OverviewQuery {
    /// Adds the key `details`, which needs requests to other hosts and can therefore be slow.
    #[serde(default)]
    details: bool,
    /// Adds the key `service_tasks`: the current and past tasks of the service with this id.
    service: Option<String>,
}

/// A compact list of hosts, services and replicas. A replica is its host index, service index, slot and state.
///
/// Anyone with the dashboard's URL can read this, so it omits the commands, environments and labels of services.
pub(crate) async fn overview(api: Api, Query(query): Query<OverviewQuery>) -> Json<Value> {
    let details = if query.details { Some(details(&api).await) } else { None };
    let (status, members, services, list, conflicts, catalog) = tokio::join!(
        api.backend.status(),
        api.backend.members(),
        api.backend.services(),
        api.backend.task_list(TaskQuery::All),
        api.backend.conflicts(),
        api.backend.volume_catalog(),
    );
    let tasks = &list.distinct;
    let edits = conflicts.iter().filter(|conflict| !catalog.is_conflict_copy(conflict.id));
    let copies = volumes::conflict_copy_totals(&catalog).map(|total| total.text);
    let conflicts: Vec<String> =
        edits.map(|conflict| conflict.text.clone()).chain(copies).collect();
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
    let errors = latest_errors(tasks);
    let mut updated: BTreeMap<ServiceId, u64> = BTreeMap::new();
    for task in tasks.iter().filter(present) {
        let is_updated = task.up_to_date && task.state() == TaskState::Running;
        *updated.entry(task.service).or_default() += u64::from(is_updated);
    }
    let mut overview = json!({
        "me": status.name,
        "hosts": members.iter().map(|member| json!({
            "id": member.id.to_string(),
            "name": member.name,
            "state": state_name(member.state),
            "reason": member.reason,
            "zone": member.profile.as_ref().map(|profile| &profile.zone),
        })).collect::<Vec<_>>(),
        "services": services.iter().map(|info| service(info, &errors, &updated)).collect::<Vec<_>>(),
        "tasks": replicas,
        "warnings": status.warnings,
        "conflicts": conflicts,
    });
    if let Some(details) = details {
        overview["details"] = details;
    }
    if let Some(id) = query.service {
        let id = services.iter().map(|service| service.id).find(|known| known.to_string() == id);
        let tasks = tasks.iter().filter(|task| Some(task.service) == id);
        let repeats = tasks.clone().flat_map(|task| list.repeats_of(task)).take(MAX_REPEATS);
        overview["service_tasks"] =
            tasks.cloned().chain(repeats).map(|info| task(&info, &members)).collect();
    }
    Json(overview)
}

async fn details(api: &Api) -> Value {
    let backend = &api.backend;
    let (status, members, services, mut outages, reports, timeline, replicated, conflict_copies) = tokio::join!(
        backend.status(),
        backend.members(),
        backend.services(),
        backend.outages(),
        backend.host_reports(),
        timeline::if_allowed(api),
        backend.replicated_volumes(),
        volumes::conflict_copies(api.clone()),
    );
    outages.extend(super::unprotected::outages(&replicated));
    json!({
        "outages": problems::outages(outages, &reports),
        "warnings": problems::warnings(&status.warnings, &services, &reports),
        "members": members.iter().map(super::member).collect::<Vec<_>>(),
        "volumes": volumes::show(&replicated, &backend.volume_catalog().await),
        "conflict_copies": conflict_copies.0,
        "timeline": timeline,
    "shares": namespaces::shares(api.clone()).await.0,
    })
}

fn task(task: &TaskInfo, members: &[MemberInfo]) -> Value {
    json!({
        "id": task.id().to_string(),
        "replica": replica_name(task, members),
        "host": super::name_of(members, task.node),
        "state": task.state().name(),
        "desired": task.desired.name(),
        "since": rfc3339::from_wall(task.status.since),
        "up_to_date": task.up_to_date,
        "error": task.status.error.as_deref().or(task.status.pull_progress()),
    })
}

/// `updated` counts each service's running replicas that have its current spec.
fn service(
    service: &ServiceInfo,
    errors: &BTreeMap<ServiceId, String>,
    updated: &BTreeMap<ServiceId, u64>,
) -> Value {
    let ResourceRequirements { limits, reservations, .. } =
        &service.spec.fields().task_template.resources;
    let amount = |nano_cpus: i64, memory_bytes: i64| {
        json!({
            "cpu_milli": (nano_cpus > 0).then_some(nano_cpus / 1_000_000),
            "memory_bytes": (memory_bytes > 0).then_some(memory_bytes),
        })
    };
    let port = |port: &Value| {
        json!({
            "published": port["PublishedPort"],
            "target": port["TargetPort"],
            "protocol": port["Protocol"],
            "mode": port["PublishMode"],
        })
    };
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
        "why": if converged { None } else { errors.get(&service.id) },
        "stack": service.spec.fields().label("com.docker.stack.namespace"),
        "mode": service.spec.fields().mode.kind().name(),
        "image": image_name(&service.spec),
        "ports": service_json::ports(service).iter().map(port).collect::<Vec<_>>(),
        "limits": amount(limits.nano_cpus, limits.memory_bytes),
        "reservations": amount(reservations.nano_cpus, reservations.memory_bytes),
        "rollout": update.map(|update| json!({
            "state": update.state,
            "updated": updated.get(&service.id).unwrap_or(&0),
            "previous_image": service.previous_spec.as_ref().map(image_name),
        })),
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
